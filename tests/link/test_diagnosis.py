"""Which of the link's recent failures status reports."""

import errno

import pytest

from repl.link import causes
from repl.link.causes import LinkCause
from repl.link.diagnosis import ENDED, INCOMING, Diagnosis
from repl.messages.wording.link import KINDS
from tests.support.daemon import ROOT

SILENT, CLOSED, PORT = "LINK_SILENT", "LINK_CLOSED", "LINK_PORT_CLOSED"
SLOW = "LINK_PEER_SLOW"
DROPS = [(at_s, ENDED, CLOSED) for at_s in range(3)]
STALLS = [(0, ENDED, SILENT), (6, ENDED, SILENT)]


def after(history):
    """Play (time, source, code). The peer answers on each connection, unless it is slow."""
    diagnosis = Diagnosis(peer_timeout_s=5, meeting_s=4)
    for at_s, source, code in history:
        if source == ENDED:
            if was_answered := at_s == 0 or history[0][2] != SLOW:
                diagnosis.on_answered()
            diagnosis.on_ended(LinkCause(code, code), at_s, was_answered=was_answered)
        else:
            diagnosis.on_failed(source, LinkCause(code, f"{code} at {source}"), at_s)
    return diagnosis


@pytest.mark.parametrize(
    ("history", "now_s", "apart", "connected"),
    [
        ([], 0, None, None),
        ([(0, ENDED, SILENT)], 100, SILENT, None),
        ([(0, ENDED, CLOSED), (1, "a", PORT)], 2, PORT, None),
        ([(0, ENDED, "LINK_CORRUPT"), (99, "a", PORT)], 100, PORT, None),
        ([(0, INCOMING, "LINK_TLS_PIN"), (1, "a", PORT)], 2, "LINK_TLS_PIN", None),
        ([(0, INCOMING, "LINK_TLS_PIN"), (99, "a", PORT)], 100, PORT, None),
        (STALLS, 7, "LINK_STALLS", "LINK_STALLS"),
        ([(0, ENDED, SILENT), (6, ENDED, SILENT)], 100, SILENT, None),
        ([(0, ENDED, SILENT), (100, ENDED, SILENT)], 101, SILENT, None),
        ([(0, ENDED, SILENT), (6, ENDED, SILENT), (11, "a", PORT)], 12, PORT, "LINK_STALLS"),
        ([(0, ENDED, SLOW), (1, ENDED, "LINK_RESTARTED"), (6, ENDED, SILENT)], 7, SLOW, None),
        ([(0, ENDED, CLOSED), (1, ENDED, CLOSED)], 2, CLOSED, None),
        (DROPS, 3, "LINK_DROPS", "LINK_DROPS"),
        ([*DROPS, (2.1, "a", "LINK_DISABLED")], 3, "LINK_DISABLED", None),
        ([*DROPS, (2.1, "a", "LINK_PEER_STOPPED")], 3, "LINK_PEER_STOPPED", None),
        ([*DROPS[:2], (1.1, "a", "LINK_DISABLED"), DROPS[2]], 3, CLOSED, None),
        ([*STALLS, (6.1, "a", "LINK_DISABLED")], 7, "LINK_DISABLED", "LINK_STALLS"),
        ([(at_s, ENDED, "LINK_RESTARTED") for at_s in range(9)], 9, "LINK_RESTARTED", None),
    ],
)
def test_most_telling_recent_cause_is_reported(history, now_s, apart, connected):
    diagnosis = after(history)
    found = diagnosis.while_apart(now_s), diagnosis.while_connected(now_s)
    assert [cause and cause.code for cause in found] == [apart, connected]


def test_every_address_that_fails_is_named():
    cause = after([(0, "a", "LINK_TIMEOUT"), (1, "b", PORT)]).while_apart(2)
    assert cause == LinkCause(PORT, f"{PORT} at b; LINK_TIMEOUT at a")


@pytest.mark.parametrize(
    ("number", "code"),
    [
        (errno.EMFILE, "LINK_LOCAL"),
        (errno.EPERM, "LINK_LOCAL"),
        (errno.EHOSTUNREACH, "LINK_NO_ROUTE"),
        (errno.ECONNRESET, CLOSED),
        (-2, "LINK_ADDRESS"),
    ],
)
def test_socket_errors_are_classified(number, code):
    assert causes.of_error(OSError(number, "text")).code == code


def test_manual_lists_every_code_with_its_meaning():
    page = (ROOT / "docs/reference/errors.md").read_text()
    for code, kind in KINDS.items():
        assert f"| `{code}` | {kind.meaning} |" in page
        assert "{" not in LinkCause(code, "").check("r0", "beta")
