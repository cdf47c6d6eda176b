"""Who may be primary: every kind of evidence, and every refusal with its code."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from repl.core import actions, queries
from repl.core.membership.promotion import PromoteRequest, judge
from repl.core.model.record import PeerRecord, VolumeRecord
from repl.core.model.states import Phase
from tests.core.asking import LOSE_DATA, VOUCH_ALPHA, left, nobody_speaks, promote
from tests.core.every_phase import at, behind_pair, established_pair_cut, split_pair
from tests.core.lacking_copies import cache_lost, half_copied, outdated
from tests.core.pair_of_cores import (
    BETA_ID,
    SIZE,
    Metadata,
    Node,
    Pair,
    data,
    established_pair,
)

# Evidence.


def test_a_connected_peer_that_agrees_is_evidence() -> None:
    pair = established_pair(primary=False)
    assert promote(pair.alpha) == ""
    assert "agreed" in pair.alpha.metadata.record.generation.permit
    assert pair.alpha.metadata.record.is_primary


def test_the_resync_target_of_this_node_may_agree_too() -> None:
    node = at("source")
    pair = node.pair
    pair.restart(node)
    pair.run()
    node.demote()
    pair.run()
    node.hold_copies = True
    pair.connect()
    pair.run()
    assert node.peer_state.phase is Phase.SOURCE
    assert promote(node) == ""
    node.hold_copies = False
    pair.run()
    assert node.peer_state.is_established
    assert pair.equal()


def test_a_copy_is_not_promoted_beside_one_of_another_volume_until_that_is_left_alone() -> None:
    """One of the two was declared the good one by mistake, and the other one may be in use."""
    node = at("refused")
    assert promote(node) == "PROMOTE_PEER_REFUSED"
    node.pair.cut()
    nobody_speaks(node.pair)
    assert promote(node) == ""


def test_the_only_whole_copy_is_promoted_while_a_new_disk_is_filled_from_it() -> None:
    pair = established_pair(primary=False)
    pair.cut()
    pair.beta.metadata = Metadata(VolumeRecord(33, SIZE, peers=(PeerRecord("alpha"),)))
    pair.beta.boot("boot-2", discarded_id=22)
    pair.alpha.hold_copies = True
    pair.connect()
    pair.run()
    assert pair.alpha.peer_state.phase is Phase.SOURCE
    assert promote(pair.alpha) == ""
    assert pair.alpha.metadata.record.alone
    answered_by_its_end(pair)


def test_the_only_whole_copy_is_promoted_while_an_incomplete_member_is_mended_from_it() -> None:
    pair = established_pair(primary=False)
    number = pair.beta.ask(actions.StartFullResync("alpha", ""))
    pair.run()
    assert pair.beta.answers[number].ok
    pair.alpha.hold_copies = True
    pair.connect()
    pair.run()
    assert pair.alpha.peer_state.phase is Phase.SOURCE and pair.alpha.peer_state.is_member
    assert promote(pair.alpha) == ""
    assert pair.alpha.metadata.record.alone
    answered_by_its_end(pair)


def answered_by_its_end(pair: Pair) -> None:
    """alpha serves while the copy to beta goes on, and both are equal at its end."""
    assert not pair.beta.volume.state.is_changing_role, "what it agreed to has happened"
    pair.alpha.hold_syncs = True
    during = pair.alpha.write(0, data(1))
    pair.run()
    assert during in pair.alpha.replies, "no write waits for a sync, for as long as a copy takes"
    pair.alpha.hold_syncs = False
    pair.alpha.hold_copies = False
    pair.run()
    assert pair.alpha.peer_state.is_established and pair.beta.peer_state.is_established
    assert pair.equal()


def test_a_lone_survivor_is_promoted_again_after_a_restart() -> None:
    pair = behind_pair()
    pair.alpha.demote()
    pair.run()
    pair.restart(pair.alpha)
    pair.run()
    assert not pair.alpha.volume.is_primary
    assert promote(pair.alpha) == "PROMOTE_HANDSHAKE", "beta may say yet that it went on"
    nobody_speaks(pair)
    assert promote(pair.alpha) == ""


def test_an_adopted_copy_is_promoted_without_its_peer() -> None:
    pair = Pair(known_zeroes=False)
    pair.alpha.adopt()
    pair.run()
    assert promote(pair.alpha) == ""


def test_a_release_by_the_last_primary_is_evidence() -> None:
    pair = established_pair()
    left(pair, pair.alpha)
    pair.cut()
    assert promote(pair.beta) == ""


def test_an_operators_vouching_is_evidence_and_is_recorded() -> None:
    pair = established_pair_cut()
    assert promote(pair.beta, VOUCH_ALPHA) == ""
    assert "confirmed" in pair.beta.metadata.record.generation.permit


def test_accepted_loss_of_data_needs_no_evidence_and_voids_the_bases() -> None:
    pair = established_pair_cut()
    assert promote(pair.beta, LOSE_DATA) == ""
    record = pair.beta.metadata.record
    assert record.generation.members == (BETA_ID,)
    assert (record.peer("alpha").base_from, record.peer("alpha").base_to) == (0, 0)


# Refusals.


def failed() -> Node:
    node = established_pair_cut().beta
    node.begin_turn().disk_failed("test")
    node.pair.run()
    return node


def released() -> Node:
    pair = established_pair()
    left(pair, pair.alpha)
    pair.restart(pair.alpha)
    pair.run()
    return pair.alpha


def peer_is_primary() -> Node:
    return at("established-secondary")


def cut_off() -> Node:
    return established_pair_cut().beta


def busy() -> Node:
    node = established_pair(primary=False).alpha
    node.promote()
    return node


REFUSALS: list[tuple[str, Callable[[], Node], PromoteRequest]] = [
    ("DISK_FAILED", failed, PromoteRequest()),
    ("DISK_FAILED", failed, LOSE_DATA),
    ("PROMOTE_FRESH", lambda: Pair().alpha, PromoteRequest()),
    ("PROMOTE_FRESH", lambda: Pair().alpha, LOSE_DATA),
    ("VOLUME_BUSY", busy, PromoteRequest()),
    ("PROMOTE_INCONSISTENT", half_copied, PromoteRequest()),
    ("PROMOTE_INCONSISTENT", half_copied, VOUCH_ALPHA),
    ("PROMOTE_INCONSISTENT", half_copied, LOSE_DATA),
    ("PROMOTE_SETTLING", lambda: at("target"), PromoteRequest()),
    ("PROMOTE_SETTLING", lambda: at("settle-target"), PromoteRequest()),
    ("PROMOTE_SETTLING", lambda: at("target-starting"), PromoteRequest()),
    ("PROMOTE_HANDSHAKE", lambda: at("greeting").other, PromoteRequest()),
    ("SPLIT_BRAIN", lambda: split_connected().beta, PromoteRequest()),
    ("PROMOTE_OUTDATED", outdated, PromoteRequest()),
    ("PROMOTE_OUTDATED", outdated, VOUCH_ALPHA),
    ("PROMOTE_CACHE_LOST", cache_lost, PromoteRequest()),
    ("PROMOTE_CACHE_LOST", cache_lost, VOUCH_ALPHA),
    ("PEER_IS_CONNECTED", peer_is_primary, VOUCH_ALPHA),
    ("PROMOTE_PEER_REFUSED", peer_is_primary, PromoteRequest()),
    ("PROMOTE_RELEASED", released, PromoteRequest()),
    ("PROMOTE_NO_EVIDENCE", cut_off, PromoteRequest()),
    ("NO_SUCH_PEER", cut_off, PromoteRequest(peer_dead="gamma")),
]


def split_connected() -> Pair:
    pair = split_pair()
    number = pair.beta.demote()
    pair.run()
    assert pair.beta.answers[number].ok
    pair.connect()
    pair.run()
    assert pair.beta.peer_state.phase is Phase.SPLIT_BRAIN
    return pair


@pytest.mark.covers("field/promoted-before-contact")
@pytest.mark.parametrize(
    ("code", "build", "request_"),
    REFUSALS,
    ids=[f"{code}-{place}" for place, (code, _, _) in enumerate(REFUSALS)],
)
def test_a_refusal_has_its_code_its_reason_and_a_next_step(
    code: str, build: Callable[[], Node], request_: PromoteRequest
) -> None:
    node = build()
    stored = node.metadata.record.lineage
    number = node.promote(request_)
    if code == "PROMOTE_PEER_REFUSED":
        node.pair.run()
    verdict = node.answers.get(number) or dict(node.volume.state.outbox.answers)[number]
    assert (verdict.ok, verdict.code) == (False, code)
    assert verdict.reason and str(verdict.advice)
    assert not node.volume.is_primary
    assert node.metadata.record.lineage == stored, "a refused promotion leaves nothing behind"


def test_a_half_copied_copy_is_promoted_only_if_even_that_is_accepted() -> None:
    node = half_copied()
    assert promote(node, PromoteRequest(lose_data=True, accept_half_copied=True)) == ""
    assert not node.metadata.record.inconsistent
    assert not node.metadata.maps().remaining.count


def test_a_stale_copy_is_promoted_if_its_loss_is_accepted() -> None:
    node = outdated()
    assert promote(node, LOSE_DATA) == ""
    node = cache_lost()
    assert promote(node, LOSE_DATA) == ""
    assert not node.metadata.record.cache_lost


def test_lone_power_cut() -> None:
    """The mark means nothing while the set is {me}."""
    pair = behind_pair()
    pair.alpha.demote()
    pair.run()
    pair.restart(pair.alpha, power_loss=True)
    pair.run()
    assert pair.alpha.volume.record.cache_lost
    nobody_speaks(pair)
    assert promote(pair.alpha) == ""


def test_mark_lost_by_clean_stop() -> None:
    node = cache_lost()
    left(node.pair, node)
    node.pair.restart(node)
    node.pair.run()
    assert node.metadata.record.cache_lost
    assert judge(node.volume.state, VOUCH_ALPHA).verdict.code == "PROMOTE_CACHE_LOST"


def test_a_promoted_node_is_promoted_already() -> None:
    pair = established_pair()
    counter = pair.alpha.metadata.record.generation.counter
    assert promote(pair.alpha) == ""
    assert pair.alpha.metadata.record.generation.counter == counter


def test_a_release_is_warned_of_until_its_holder_has_given_it_up() -> None:
    """Else somebody vouches here, and the holder may later be promoted without a word."""
    pair = established_pair()
    left(pair, pair.alpha)
    pair.restart(pair.alpha)
    pair.run()
    pair.beta.hold_incoming = True
    pair.connect()
    pair.run()
    pair.cut()
    pair.beta.hold_incoming = False
    pair.run()
    assert pair.beta.metadata.record.holds_release
    assert promote(pair.alpha) == "PROMOTE_RELEASED"
    pair.connect()
    pair.run()
    for node in pair.nodes:
        assert not node.metadata.record.holds_release and not node.metadata.record.released


def released_and_superseded() -> Pair:
    """alpha released the volume to beta, and was promoted by a true word while beta was stopped."""
    pair = established_pair()
    left(pair, pair.alpha)
    left(pair, pair.beta)
    pair.restart(pair.alpha)
    pair.run()
    assert promote(pair.alpha, PromoteRequest(peer_dead="beta")) == ""
    pair.alpha.write(0, data(1))
    pair.run()
    assert pair.alpha.replies
    return pair


def test_a_release_counts_only_once_the_peer_had_time_to_say_that_it_went_on() -> None:
    pair = established_pair()
    left(pair, pair.alpha)
    left(pair, pair.beta)
    pair.restart(pair.beta)
    pair.run()
    assert promote(pair.beta) == "PROMOTE_HANDSHAKE"
    pair.advance(pair.beta.volume.timeouts.meeting_s)
    assert promote(pair.beta) == ""


@pytest.mark.parametrize("restarted", [False, True])
def test_a_release_is_void_once_its_giver_shows_that_it_went_on(restarted: bool) -> None:
    """Also one whose disk failed, and that takes no connection or refuses what this copy is."""
    pair = released_and_superseded()
    pair.alpha.begin_turn().disk_failed("it is old")
    pair.run()
    if restarted:
        pair.restart(pair.alpha)
    pair.restart(pair.beta)
    pair.run()
    pair.connect()
    pair.run()
    pair.advance(10.0)
    assert not pair.beta.metadata.record.holds_release
    assert promote(pair.beta) == "PROMOTE_NO_EVIDENCE"


def test_a_release_does_not_count_against_a_peer_that_runs_and_refuses_to_connect() -> None:
    """An operator may have disconnected it, and it may have been promoted before."""
    pair = released_and_superseded()
    pair.restart(pair.beta)
    pair.run()
    session = pair.beta.peer_state
    session.absence.refusal, session.absence.refusal_code = (
        "an operator disconnected it",
        "disconnected",
    )
    pair.advance(10.0)
    assert promote(pair.beta) == "PROMOTE_PEER_REFUSED"
    # That may be old news: on the side that does not dial, nothing tells that the peer is gone.
    verdict = judge(pair.beta.volume.state, PromoteRequest()).verdict
    assert str(verdict.advice).endswith("replctl promote r0 --peer-dead alpha")


def test_a_release_is_void_once_its_giver_shows_a_history_that_was_cut() -> None:
    """As `--lose-data` leaves it: the two copies seem to have nothing in common."""
    pair = released_and_superseded()
    pair.alpha.begin_turn().disk_failed("it is old")
    pair.run()
    pair.restart(pair.alpha)
    pair.run()
    assert promote(pair.alpha, PromoteRequest(lose_data=True, accept_half_copied=True)) == ""
    pair.restart(pair.beta)
    pair.run()
    pair.connect()
    pair.run()
    assert not pair.beta.metadata.record.holds_release
    assert promote(pair.beta) != ""


def test_data_loss_is_refused_only_beside_a_connected_up_to_date_primary() -> None:
    beta = at("established-secondary")
    assert beta.volume.query(queries.judge_data_loss).code == "PROMOTE_PEER_REFUSED"
    assert beta.other.volume.query(queries.judge_data_loss).ok
    beta.pair.cut()
    beta.pair.run()
    assert beta.volume.query(queries.judge_data_loss).ok
