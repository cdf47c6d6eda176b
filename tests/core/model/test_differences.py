"""The bounded list of differences against a plain set of blocks, and the merging of results."""

from __future__ import annotations

from dataclasses import replace
from itertools import product
from unittest import mock

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from repl.core.model import differences, verify_results
from repl.core.model.damage import Seen
from repl.core.model.differences import BLOCK_BYTES, Difference, revise, total_bytes, union
from repl.core.model.verify_results import Results, RunState, VerifyRun, merge
from repl.core.wire import PeerError

BLOCKS = 48
RUN = VerifyRun(7, 0, 0, 8 * BLOCK_BYTES, 0, True, "uid 0", 100)
RUNNING = Results().begin(RUN)
AHEAD = RUNNING.record(Seen(0, BLOCK_BYTES, (1, 2), [(0, BLOCK_BYTES)]), 0, 105).advance(
    BLOCK_BYTES, 0
)
FINISHED = AHEAD.advance(RUN.end, 0).finish(120)


@given(st.lists(st.sets(st.integers(0, BLOCKS - 1)), max_size=3), st.integers(1, 9))
@example([{8, 12, 16, 20, 24}, {9, 11}], 3)
def test_list_is_bounded_covers_every_difference_and_counts_exactly(passes, chunk) -> None:
    known, unseen = (), set()
    for truth in passes:
        for first in range(0, BLOCKS, chunk):
            last = first + chunk
            left = [(n * BLOCK_BYTES, BLOCK_BYTES) for n in truth if first <= n < last]
            with mock.patch.object(differences, "RANGES_MAX", 4):
                known = revise(known, first * BLOCK_BYTES, last * BLOCK_BYTES, left, 0)
            listed = {n // BLOCK_BYTES for a, b, _ in known for n in range(a, b, BLOCK_BYTES)}
            assert len(known) <= 4
            assert {n for n in truth if n < last} | {n for n in unseen if n >= last} <= listed
            value = Results(differences=known)
            assert verify_results.from_json(verify_results.to_json(value)) == value
        assert total_bytes(known) == len(truth) * BLOCK_BYTES
        unseen = truth


@pytest.mark.parametrize(
    ("one", "other", "both"),
    [
        ([], [], []),
        ([(0, 1, 1)], [], [(0, 1, 1)]),
        ([(4, 5, 1)], [(0, 1, 1)], [(0, 1, 1), (4, 5, 1)]),
        ([(0, 1, 1)], [(1, 2, 1)], [(0, 2, 2)]),
        ([(0, 3, 3)], [(2, 5, 3)], [(0, 5, 5)]),
        ([(0, 9, 2)], [(3, 4, 1)], [(0, 9, 2)]),
    ],
)
def test_union_has_each_range_once(one, other, both) -> None:
    def ranges(blocks):
        return tuple(Difference(*(n * BLOCK_BYTES for n in each)) for each in blocks)

    assert union(ranges(one), ranges(other)) == union(ranges(other), ranges(one)) == ranges(both)


def test_both_nodes_merge_to_the_same_results() -> None:
    stops = [each.stop(110, reason) for each in (RUNNING, AHEAD) for reason in "ab"]
    rivals = [Results().begin(replace(RUN, id=8)), FINISHED.begin(RUN), AHEAD.void(130)]
    for one, other in product([Results(), RUNNING, AHEAD, FINISHED, *stops, *rivals], repeat=2):
        assert merge(one, other) == merge(other, one)


def test_stop_keeps_the_progress_of_the_other_node_and_yields_to_its_end() -> None:
    stopped = RUNNING.stop(110, "an operator")
    merged = merge(stopped, AHEAD)
    assert (merged.run.state, merged.differences) == (RunState.STOPPED, AHEAD.differences)
    assert merge(stopped, FINISHED) == FINISHED


@pytest.mark.parametrize(
    "change",
    [
        {"differences": [0, 4096]},
        {"differences": [4096, 8192, 4096, 0, 4096, 4096]},
        {"differences": [0, 4096, 8192]},
        {"differences": [1, 4097, 4096]},
        {"number": -1},
        {"runs": [verify_results.to_json(RUNNING)["runs"][0] | {"state": 3}]},
        {"runs": [verify_results.to_json(RUNNING)["runs"][0] | {"cursor": 1 << 40}]},
        {"runs": [verify_results.to_json(RUNNING)["runs"][0] | {"cursor": 1}]},
    ],
)
def test_impossible_results_are_refused(change) -> None:
    with pytest.raises(PeerError):
        verify_results.from_json(verify_results.to_json(AHEAD) | change)
