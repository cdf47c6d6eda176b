"""How a monitor acquires a volume whose local status shows a hold that has ended."""

import pytest

from repl.attach.holding import Hold
from repl.messages.errors import Refused


class PrimaryWithoutThatHold:
    def run(self, command, _volume):
        if command.stale:
            raise Refused("Cannot attach r0 on beta.", "the hold has ended", code="HOLD_LOST")
        return {"number": 8, "ticket": "a ticket"}


@pytest.mark.parametrize("beside", ["", "alpha"])
def test_a_node_whose_replica_is_behind_gets_a_new_hold(beside):
    hold = Hold(PrimaryWithoutThatHold(), "r0", "beta", force=False, stale=7, beside=beside)
    assert hold.acquire() == (8, "a ticket")


def test_an_attach_for_a_program_does_not_undo_that_programs_release():
    hold = Hold(PrimaryWithoutThatHold(), "r0", "beta", force=False, stale=7, keep=True)
    with pytest.raises(Refused):
        hold.acquire()
