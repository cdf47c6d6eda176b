"""`promote` and `demote`: the requests, the warnings, and the confirmations."""

from __future__ import annotations

import io
import json

import pytest

from repl.api.placeholders import unanswered_volume, unknown_volume
from repl.attach.attachments import Attachment, Attachments
from repl.attach.host.host import Host
from repl.attach.host.mounts import Mount
from repl.messages import errors
from tests.cli import recorded
from tests.cli.conftest import Operator
from tests.cli.fake_daemon import FakeDaemon

PROMOTE = "/v1/volumes/r0/promote"
#: The end of the question for the volume's name.
QUESTION = "(r0): "
#: The status between the daemon's start and the worker's first report.
NOT_SPOKEN = unanswered_volume(
    unknown_volume("r0", 1 << 20, ("beta",)),
    errors.Refused("r0 does not answer", "its worker has just started", "", code="WORKER_SILENT"),
)


class Terminal(io.StringIO):
    """A standard stream that claims to be a terminal."""

    def isatty(self) -> bool:
        return True


def at_a_terminal(monkeypatch: pytest.MonkeyPatch, typed: str) -> Terminal:
    """Let `typed` come from a terminal and return the terminal's stderr."""
    screen = Terminal()
    monkeypatch.setattr("sys.stdin", Terminal(typed))
    monkeypatch.setattr("sys.stderr", screen)
    return screen


def mount_on(monkeypatch: pytest.MonkeyPatch, directory: str) -> list[Mount]:
    """Let r0 seem attached as /dev/loop9 and mounted. Return the table of mounts."""
    device = Attachment("r0", "/dev/loop9", "nbdfuse", "mount")
    monkeypatch.setattr(Attachments, "find", lambda *_: device)
    mounted = [Mount(directory, "ext4", "/dev/loop9", "7:9")]
    monkeypatch.setattr(Host, "mounts", lambda _: mounted)
    monkeypatch.setattr("repl.attach.host.stack.mounts_of", lambda table, _: table)
    return mounted


def posted(daemon: FakeDaemon) -> list[object]:
    return [body for method, _, body in daemon.requests if method == "POST"]


def test_plain_promote_asks_for_nothing_special(daemon: FakeDaemon, replctl: Operator) -> None:
    daemon.on("POST", PROMOTE, (200, {"reason": "beta agreed"}))
    result = replctl("promote", "r0")
    assert (result.exit_status, result.out) == (0, "") and "beta agreed" in result.err
    assert posted(daemon) == [{"peer_dead": None, "lose_data": False, "accept_half_copied": False}]


def test_reply_without_words_still_says_what_happened(
    daemon: FakeDaemon, replctl: Operator
) -> None:
    daemon.on("POST", PROMOTE, (200, {}))
    assert "primary" in replctl("promote", "r0").err
    result = replctl("--json", "promote", "r0")
    assert (json.loads(result.out), result.err) == ({}, "")


def test_refusal_is_three_lines_or_json(daemon: FakeDaemon, replctl: Operator) -> None:
    refusal = errors.Refused(
        "Cannot promote r0 on alpha: beta may be primary.",
        "beta was primary when contact was lost",
        "replctl promote r0 --peer-dead beta",
    )
    daemon.on("POST", PROMOTE, (409, {"error": refusal.to_json()}))
    result = replctl("promote", "r0")
    assert result.exit_status == 5
    assert result.err.splitlines() == [
        f"{refusal.what}  [PROMOTE_NO_EVIDENCE]",
        f"Why   {refusal.why}",
        f"Next  {refusal.next_step}",
    ]
    as_json = replctl("--json", "promote", "r0")
    assert (as_json.exit_status, as_json.err) == (5, "")
    assert as_json.error() == refusal.to_json()


@pytest.mark.parametrize("flags", [[], ["--json"]])
def test_peer_dead_shows_what_the_operator_confirms(
    daemon: FakeDaemon, replctl: Operator, flags: list[str]
) -> None:
    daemon.serve_status(recorded.status(recorded.cut_off()))
    daemon.on("POST", PROMOTE, (200, {}))
    result = replctl(*flags, "promote", "r0", "--peer-dead", "beta")
    assert result.exit_status == 0
    vouched = result.err.splitlines()[0]
    assert "beta" in vouched and "2026-" in vouched
    assert posted(daemon) == [
        {"peer_dead": "beta", "lose_data": False, "accept_half_copied": False}
    ]


def test_the_confirmation_waits_for_the_volume_record_after_a_start(
    daemon: FakeDaemon, replctl: Operator, monkeypatch: pytest.MonkeyPatch
) -> None:
    fields = recorded.cut_off()
    fields["released"] = True
    daemon.serve_status(recorded.status(NOT_SPOKEN))
    daemon.on("POST", PROMOTE, (200, {}))
    pauses = []

    def speak(pause_s: float) -> None:
        pauses.append(pause_s)
        daemon.serve_status(recorded.status(fields))

    monkeypatch.setattr("time.sleep", speak)
    said = replctl("promote", "r0", "--peer-dead", "beta").err
    assert len(pauses) == 1
    assert "2026-" in said
    assert said == replctl("promote", "r0", "--peer-dead", "beta").err


def test_demotion_that_a_mount_bars_names_it_and_its_umount(
    daemon: FakeDaemon, replctl: Operator, monkeypatch: pytest.MonkeyPatch
) -> None:
    refusal = errors.Refused("1 client holds it.", "unix pid 7", "detach", code="DEMOTE_CLIENTS")
    daemon.on("POST", "/v1/volumes/r0/demote", (409, {"error": refusal.to_json()}))
    assert replctl("demote", "r0").err.splitlines()[2] == "Next  detach"
    mounted = mount_on(monkeypatch, "/srv/my data")
    lines = replctl("demote", "r0").err.splitlines()
    assert "/dev/loop9" in lines[1] and lines[1].endswith("/srv/my data")
    assert lines[2] == "Next  replctl umount '/srv/my data' --demote"
    assert lines[3].endswith("--drop-clients")
    mounted.clear()
    assert "Next  replctl detach r0 && replctl demote r0" in replctl("demote", "r0").err


def test_demotion_that_freezes_a_mounted_device_says_so(
    daemon: FakeDaemon, replctl: Operator, monkeypatch: pytest.MonkeyPatch
) -> None:
    daemon.on("POST", "/v1/volumes/r0/demote", (200, {}))
    mount_on(monkeypatch, "/srv/data")
    said = replctl("demote", "r0", "--drop-clients").err.splitlines()
    assert "secondary" in said[0]
    assert said[1].count("/dev/loop9") == 1 and "/srv/data" in said[1]


def test_peer_dead_of_an_unknown_node_sends_nothing(daemon: FakeDaemon, replctl: Operator) -> None:
    daemon.serve_status(recorded.status(recorded.cut_off()))
    result = replctl("--json", "promote", "r0", "--peer-dead", "gamma")
    assert result.exit_status == 4
    assert result.error()["code"] == "NO_SUCH_PEER"
    assert "beta" in result.error()["why"]
    assert posted(daemon) == []


@pytest.mark.parametrize("half_copied", [False, True])
def test_lose_data_by_name_needs_no_terminal(
    daemon: FakeDaemon, replctl: Operator, half_copied: bool
) -> None:
    fields = recorded.cut_off()
    fields["released"] = True
    daemon.serve_status(recorded.status(fields))
    daemon.on("POST", PROMOTE, (200, {}))
    flags = ["--accept-half-copied"] if half_copied else []
    result = replctl("promote", "r0", "--lose-data", "r0", *flags)
    assert result.exit_status == 0
    assert "beta" in result.err
    assert posted(daemon) == [
        {"peer_dead": None, "lose_data": True, "accept_half_copied": half_copied}
    ]


@pytest.mark.parametrize("given", [[], ["r1"], ["R0"], ["r0 "], [""]])
def test_lose_data_without_the_name_is_not_confirmed_off_a_terminal(
    daemon: FakeDaemon, replctl: Operator, monkeypatch: pytest.MonkeyPatch, given: list[str]
) -> None:
    monkeypatch.setattr("sys.stdin", io.StringIO("r0\n"))
    result = replctl("promote", "r0", "--lose-data", *given)
    assert result.exit_status == 7
    assert "[NOT_CONFIRMED]" in result.err
    assert "replctl promote r0 --lose-data r0" in result.err
    assert daemon.requests == []


def test_wrong_name_given_is_not_asked_about_again_on_a_terminal(
    daemon: FakeDaemon, replctl: Operator, monkeypatch: pytest.MonkeyPatch
) -> None:
    screen = at_a_terminal(monkeypatch, "r0\n")
    assert replctl("promote", "r0", "--lose-data", "r1").exit_status == 7
    assert QUESTION not in screen.getvalue()
    assert daemon.requests == []


def test_typed_name_confirms_after_the_stake_was_shown(
    daemon: FakeDaemon, replctl: Operator, monkeypatch: pytest.MonkeyPatch
) -> None:
    daemon.serve_status(recorded.status(recorded.cut_off()))
    daemon.on("POST", PROMOTE, (200, {}))
    screen = at_a_terminal(monkeypatch, "r0\n")
    assert replctl("promote", "r0", "--lose-data", "--accept-half-copied").exit_status == 0
    stake, question, _ = screen.getvalue().partition(QUESTION)
    assert question and "consistent" in stake and "discarded" in stake
    assert recorded.cut_off()["promotable"]["reason"] in stake
    assert "Otherwise it is resynced from this one" in stake
    assert len(posted(daemon)) == 1


@pytest.mark.parametrize("typed", ["", "\n", "y\n", "yes\n", "R0\n", " r0\n", "r00\n"])
def test_anything_else_typed_changes_nothing(
    daemon: FakeDaemon, replctl: Operator, monkeypatch: pytest.MonkeyPatch, typed: str
) -> None:
    daemon.serve_status(recorded.status(recorded.cut_off()))
    screen = at_a_terminal(monkeypatch, typed)
    assert replctl("promote", "r0", "--lose-data").exit_status == 7
    assert "[NOT_CONFIRMED]" in screen.getvalue()
    assert posted(daemon) == []


def test_accepting_an_inconsistent_replica_needs_lose_data(
    daemon: FakeDaemon, replctl: Operator
) -> None:
    result = replctl("promote", "r0", "--accept-half-copied")
    assert result.exit_status == 2
    assert "--lose-data" in result.err
    assert daemon.requests == []


@pytest.mark.parametrize("drop", [False, True])
def test_demote_drops_clients_only_when_told(
    daemon: FakeDaemon, replctl: Operator, drop: bool
) -> None:
    daemon.on("POST", "/v1/volumes/r0/demote", (200, {}))
    result = replctl("demote", "r0", *(["--drop-clients"] if drop else []))
    assert result.exit_status == 0 and "secondary" in result.err
    assert posted(daemon) == [{"drop_clients": drop}]
