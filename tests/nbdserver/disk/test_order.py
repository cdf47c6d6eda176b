"""In whatever order a disk ends its operations, they act as if they had run one by one."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from nbdserver.disk.order import Claim, Order

#: Ranges lie inside one bucket, at its borders, and across several.
UNIT_BYTES = 64 << 10

OPERATIONS = st.tuples(
    st.sampled_from(["read", "write", "background", "sync"]), st.integers(0, 12), st.integers(1, 6)
)


def must_follow(later: Claim, earlier: Claim) -> bool:
    if later.start == later.end:
        return earlier.holds_sync
    overlaps = later.start < earlier.end and earlier.start < later.end
    return overlaps and (later.changes or earlier.changes)


#: A running operation gets so far, or these waiting ones are withdrawn.
PROGRESS = st.tuples(st.just("advance"), st.integers(0, 9), st.integers(0, 5))
WITHDRAWALS = st.tuples(st.just("withdraw"), st.integers(0, 2), st.integers(1, 3))


@pytest.mark.covers("nbd/long-zeroing")
@given(st.lists(OPERATIONS | PROGRESS | WITHDRAWALS | st.integers(0, 9), max_size=40))
def test_an_operation_runs_exactly_when_no_earlier_one_conflicts(
    steps: list[tuple[str, int, int] | int],
) -> None:
    order = Order()
    queued: list[Claim] = []
    running: list[Claim] = []
    for step in [*steps, *[0] * len(steps)]:
        match step:
            case ("sync", _, _):
                queued.append(claim := Claim(0, 0, False, False))
                running += [claim] * order.add_sync(claim)
            case ("advance", which, units):
                if long := [each for each in running if each.changes and not each.holds_sync]:
                    claim = long[which % len(long)]
                    start = min(claim.start + units * UNIT_BYTES, claim.end - 1)
                    running += order.advance(claim, start)
            case ("withdraw", first, stride):
                waiting = [each for each in queued if each not in running and each.end]
                running += order.withdraw(dropped := waiting[first::stride])
                queued = [each for each in queued if each not in dropped]
            case (kind, start, length):
                span = start * UNIT_BYTES, (start + length) * UNIT_BYTES
                queued.append(claim := Claim(*span, kind != "read", kind == "write"))
                is_clear = order.is_clear(*span, claim.changes)
                assert order.add(claim) == is_clear
                running += [claim] * is_clear
            case which if running:
                claim = running.pop(which % len(running))
                queued.remove(claim)
                if claim.start != claim.end:
                    running += order.remove(claim) or ()
        free = [
            claim
            for index, claim in enumerate(queued)
            if not any(must_follow(claim, earlier) for earlier in queued[:index])
        ]
        assert len(running) == len(free) and set(running) == set(free)
    assert not queued and not order.claims() and not order.changing
