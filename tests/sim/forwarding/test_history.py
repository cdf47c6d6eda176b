"""The history of both nodes' clients rejects the reads that it is there to find."""

import pytest

from tests.sim.forwarding.history import History
from tests.sim.ledger import Ledger, Op, OpKind, sector_bytes
from tests.sim.violation import Rule, Violation


def answer(history, ledger, session, op):
    request = history.on_request(session, op)
    ledger.submitted(op)
    ledger.answered(op, {"alpha"})
    history.on_answer(request, op)


@pytest.mark.parametrize(
    ("reader", "loses_power", "version", "rule"),
    [
        ("other", False, 2, None),
        ("other", False, 1, Rule.STALE_READ),
        ("other", True, 1, None),
        ("writer", True, 1, Rule.UNSEEN_LOSS),
    ],
)
def test_a_read_is_judged_by_all_writes_and_by_what_its_client_has_seen(
    reader, loses_power, version, rule
):
    history, ledger = History(), Ledger(4096)
    sessions = {
        "writer": history.on_connected(None, "alpha", False),
        "other": history.on_connected(None, "beta", False),
    }
    for number in (1, 2):
        answer(history, ledger, sessions["writer"], Op(number, OpKind.WRITE, 0, 512, False))
    if loses_power:
        ledger.power_lost("alpha")
    read = Op(3, OpKind.READ, 0, 512, False)
    read.found = sector_bytes(version, 0)
    try:
        answer(history, ledger, sessions[reader], read)
    except Violation as violation:
        assert violation.rule is rule
    else:
        assert rule is None
