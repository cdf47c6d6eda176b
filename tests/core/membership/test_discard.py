"""A replica is never discarded while it is in use or may be the last complete one."""

from __future__ import annotations

import pytest

from repl.core import queries
from repl.core.membership.adopt import _may_be_last_replica
from repl.core.model.states import Phase
from repl.core.volume import Volume
from tests.core.every_phase import STAGES, at, behind_pair
from tests.core.split_pairs import resolve, split, until


def may_be_last_copy(volume: Volume) -> bool:
    last = _may_be_last_replica(volume.state, volume.parts.splits.values())
    code = "ADOPT_PRIMARY" if volume.is_primary else "ADOPT_LAST_COPY" if last else ""
    verdict = volume.query(queries.judge_discard)
    assert (verdict.ok, verdict.code) == (not code, code)
    return last


@pytest.mark.covers("drbd/storage-migration-uuid")
@pytest.mark.parametrize("stage", STAGES)
def test_a_copy_is_the_last_one_unless_another_is_known_to_be_complete(stage: str) -> None:
    elsewhere = {
        "refused",
        "split-brain",
        "target",
        "settle-target",
        "first-copy-target",
        "established-primary",
        "established-secondary",
    }
    # A copy that is fresh or half copied is nobody's last one.
    worthless = {"idle", "target-starting", "target", "first-copy-target"}
    assert may_be_last_copy(at(stage).volume) == (stage not in elsewhere | worthless)


def test_the_whole_copy_is_not_discarded_for_one_whose_disk_failed() -> None:
    pair = behind_pair()
    pair.alpha.begin_turn().disk_failed("test")
    pair.run()
    pair.restart(pair.alpha)
    pair.connect()
    pair.run()
    assert pair.beta.peer_state.phase is Phase.REFUSED
    assert may_be_last_copy(pair.beta.volume)
    assert not may_be_last_copy(pair.alpha.volume)


def test_a_copy_that_was_chosen_to_be_kept_is_never_discarded() -> None:
    pair = split()
    resolve(pair.alpha, "alpha")
    assert not may_be_last_copy(pair.alpha.volume)
    until(pair, "DISCARD")
    assert may_be_last_copy(pair.alpha.volume)
    assert not may_be_last_copy(pair.beta.volume)


@pytest.mark.parametrize(
    ("stage", "peer"),
    [("established-secondary", "alpha"), ("down", ""), ("target", ""), ("split-brain", "")],
)
def test_only_a_valid_replica_with_a_peer_in_sync_hands_over_first(stage: str, peer: str) -> None:
    assert at(stage).volume.query(queries.handover_peer) == peer
