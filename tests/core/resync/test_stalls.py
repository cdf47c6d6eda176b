"""A copy that stands still says what it waits for; one that moves says nothing."""

from __future__ import annotations

from repl.core.model.progress import STALLED_AFTER_S
from repl.core.model.states import Phase
from repl.core.stalls import why_stalled
from repl.messages.wording.reasons import reason
from tests.core.every_phase import STAGES, at
from tests.core.pair_of_cores import Node

LONG_PAUSE_S = STALLED_AFTER_S + 2


def stalled(node: Node) -> str:
    """Let time pass in which nothing of the copy moves, while the connection lives."""
    node.pair.advance(LONG_PAUSE_S)
    assert node.peer_state.phase in (Phase.SOURCE, Phase.TARGET), node.drops
    stall = why_stalled(node.peer_state)
    assert stall is not None and stall.fields["for_s"] >= STALLED_AFTER_S
    return str(stall.fields["cause"].name)


def test_nothing_is_stalled_where_nothing_is_copied_or_time_has_not_passed() -> None:
    for stage in STAGES:
        assert why_stalled(at(stage).peer_state) is None, stage


def test_a_source_that_waits_for_its_own_disk_says_so() -> None:
    node = at("source")
    assert stalled(node) == "awaits-read"


def test_a_target_says_that_the_source_sends_nothing() -> None:
    node = at("target")
    assert stalled(node) == "source-silent"


def test_a_source_that_waits_for_the_peers_disk_says_so() -> None:
    node = at("source")
    node.other.hold_syncs = True
    node.hold_copies = False
    assert stalled(node) == "awaits-peer-sync"


def test_a_source_that_waits_for_the_local_sync_at_the_end_says_so() -> None:
    node = at("source")
    node.hold_syncs = True
    node.hold_copies = False
    assert stalled(node) == "awaits-sync"


def test_a_peer_that_waits_before_it_joins_again_is_named() -> None:
    node = at("source")
    node.peer_state.rejoin_backoff._wait_s = 1e6
    node.hold_copies = False
    assert stalled(node) == "awaits-rejoin"


def test_a_stall_and_its_end_are_told_once_each() -> None:
    node = at("source")
    stalled(node)
    node.pair.advance(LONG_PAUSE_S)
    assert node.codes.count("RESYNC_STALLED") == 1
    assert node.event("RESYNC_STALLED").fields["why"].startswith(reason("awaits-read").why)
    node.hold_copies = False
    node.pair.run()
    assert node.peer_state.phase is Phase.ESTABLISHED
    assert node.codes.count("RESYNC_FINISHED") == 1


def test_a_copy_that_moves_again_is_told_so() -> None:
    node = at("source")
    stalled(node)
    # Read, sent and applied, but not durable there: it moved, and is not done.
    node.other.hold_syncs = True
    node.hold_copies = False
    node.pair.advance(1.0)
    assert node.codes[-1] == "RESYNC_MOVING"
