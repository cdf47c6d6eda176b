"""In whatever order a disk ends its operations, they act as if they had run one by one."""

from __future__ import annotations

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


@given(st.lists(OPERATIONS | st.integers(0, 9), max_size=40))
def test_an_operation_runs_exactly_when_no_earlier_one_conflicts(
    steps: list[tuple[str, int, int] | int],
) -> None:
    order = Order()
    queued: list[Claim] = []
    running: list[Claim] = []
    for step in [*steps, *[0] * len(steps)]:
        if isinstance(step, tuple):
            kind, start, length = step
            if kind == "sync":
                claim = Claim(0, 0, False, False)
                begins = order.add_sync(claim)
            else:
                span = start * UNIT_BYTES, (start + length) * UNIT_BYTES
                claim = Claim(*span, kind != "read", kind == "write")
                is_clear = order.is_clear(*span, claim.changes)
                begins = order.add(claim)
                assert is_clear == begins
            queued.append(claim)
            running += [claim] * begins
        elif running:
            claim = running.pop(step % len(running))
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
