"""When contact was lost: remembered over restarts as far as it is known, and never made up. And
what is known of a node that is no peer any more."""

from __future__ import annotations

from copy import deepcopy
from dataclasses import replace
from typing import Any

from repl.core.membership.promotion import PromoteRequest, judge
from repl.core.model.lineage import LINEAGE_KEPT
from repl.core.model.record import PeerRecord, VolumeRecord
from repl.core.model.states import Phase
from repl.core.replication.checkpoint import CHECKPOINT_INTERVAL_S
from tests.core.asking import left, promote
from tests.core.every_phase import at
from tests.core.pair_of_cores import (
    BETA_ID,
    BLOCK,
    EXTENT,
    SIZE,
    Metadata,
    Node,
    Pair,
    data,
    established_pair,
)

VOUCH_BETA = PromoteRequest(peer_dead="beta")
VOUCH_GAMMA = PromoteRequest(peer_dead="gamma")

#: The wall clock of `pair_of_cores` is 1000 s ahead of its monotonic one.
WALL_S = 1000


def shown(node: Node) -> dict[str, Any]:
    [peer] = node.volume.status()["peers"]
    assert isinstance(peer, dict)
    return peer


def lost(node: Node) -> tuple[int | None, int | None]:
    peer = shown(node)
    return peer["contact_lost_time_s"], peer["contact_lost_before_s"]


def wall(pair: Pair) -> int:
    return WALL_S + int(pair.now_s)


def test_contact_that_was_never_had_was_never_lost() -> None:
    assert lost(Pair().alpha) == (None, None)


def test_a_connected_peer_has_no_time_of_loss() -> None:
    pair = established_pair()
    assert lost(pair.alpha) == lost(pair.beta) == (None, None)


def test_the_time_of_loss_is_that_of_the_last_contact_not_of_a_later_attempt() -> None:
    pair = established_pair()
    pair.advance(10.0)
    at_s = wall(pair)
    pair.cut()
    pair.run()
    assert lost(pair.beta) == (at_s, None)
    pair.advance(30.0)
    pair.alpha.hold_incoming = pair.beta.hold_incoming = True
    pair.connect()
    pair.run()
    assert pair.beta.peer_state.phase is Phase.HANDSHAKE
    assert lost(pair.beta) == (at_s, None), "a connection without a word is no contact"
    pair.cut()
    pair.run()
    assert lost(pair.beta) == (at_s, None), "no word was exchanged: nothing is newer"


def lost_s(node: Node) -> int:
    at_s, before_s = lost(node)
    assert at_s is not None and before_s is None
    return at_s


def test_a_node_that_stood_still_lost_contact_before_that_whatever_its_buffers_have() -> None:
    """The other one may have gone on alone, and have been stopped, while this one did not run."""
    pair = established_pair()
    pair.advance(10.0)
    pair.beta.hold_incoming = True
    pair.advance(2.0)
    assert pair.beta.incoming
    at_s = wall(pair)
    pair.alpha.hold_incoming = True
    pair.now_s += 50.0
    pair.beta.hold_incoming = False
    pair.run()
    pair.cut()
    pair.run()
    assert at_s - 2 <= lost_s(pair.beta) <= at_s


def test_contact_is_had_again_after_a_standstill_once_the_peer_answers() -> None:
    pair = established_pair()
    pair.advance(10.0)
    pair.now_s += 50.0
    pair.advance(2.0)
    at_s = wall(pair)
    pair.cut()
    pair.run()
    assert at_s - 2 <= lost_s(pair.beta) <= at_s


def test_contact_is_had_again_only_when_the_copy_lacks_nothing() -> None:
    """Else a node that is behind would show a time after which its peer acknowledged nothing."""
    pair = established_pair()
    pair.advance(10.0)
    pair.cut()
    pair.run()
    at_s = lost_s(pair.beta)
    pair.alpha.write(0, data(1))
    pair.advance(20.0)
    pair.connect()
    while shown(pair.beta)["replication_state"] == "off":
        assert pair.alpha.step() | pair.beta.step()
    pair.cut()
    pair.run()
    assert lost_s(pair.beta) == at_s
    pair.connect()
    pair.run()
    assert lost(pair.beta) == (None, None)
    at_s = wall(pair)
    pair.cut()
    pair.run()
    assert lost_s(pair.beta) == at_s


def test_an_image_of_a_copy_is_not_taken_for_the_one_that_was_made_anew_after_it() -> None:
    """Its node was taken back to before the two first met, copied, and then to that image."""
    pair = established_pair()
    image = deepcopy(pair.beta.metadata), bytes(pair.beta.disk)
    pair.beta.metadata = Metadata(VolumeRecord(BETA_ID, SIZE, peers=(PeerRecord("alpha"),)))
    pair.restart(pair.beta)
    pair.connect()
    pair.run()
    assert pair.equal()
    pair.alpha.write(0, data(1))
    pair.run()
    assert pair.equal()
    pair.beta.metadata, pair.beta.disk = image[0], bytearray(image[1])
    pair.restart(pair.beta)
    pair.connect()
    pair.run()
    assert pair.alpha.peer_state.phase is Phase.REFUSED
    decision = pair.alpha.peer_state.decision
    assert decision and decision.rule == "no-common-contact"


def test_the_time_of_loss_survives_a_restart() -> None:
    pair = established_pair()
    pair.advance(10.0)
    at_s = wall(pair)
    pair.cut()
    pair.run()
    pair.advance(50.0)
    pair.restart(pair.beta, power_loss=True)
    pair.run()
    assert lost(pair.beta) == (at_s, None)


def test_a_node_that_went_down_in_contact_says_that_it_does_not_know() -> None:
    pair = established_pair()
    pair.advance(10.0)
    pair.restart(pair.beta, power_loss=True)
    pair.run()
    opened_s = pair.beta.volume.state.contact.opened_wall_s
    assert lost(pair.beta) == (None, opened_s)


def test_a_peer_that_came_back_is_shown_with_the_time_it_was_away() -> None:
    pair = established_pair()
    pair.advance(10.0)
    from_s = wall(pair)
    pair.cut()
    pair.advance(20.0)
    to_s = wall(pair)
    pair.connect()
    pair.run()
    for node in pair.nodes:
        assert shown(node)["last_away"] == {"from_s": from_s, "to_s": to_s}
        assert lost(node) == (None, None)
        assert node.metadata.record.peer(node.peer_name).contact_lost_s == 0


def test_a_refused_connection_is_no_contact() -> None:
    node = at("refused")
    node.pair.cut()
    node.pair.run()
    assert node.metadata.record.peer(node.peer_name).contact_lost_s == 0


def test_a_peer_that_was_not_configured_for_a_while_is_compared_as_a_whole() -> None:
    pair = established_pair()
    alpha = pair.alpha
    pair.cut()
    alone = alpha.write(0, b"a" * BLOCK)
    pair.advance(alpha.volume.timeouts.reconnect_grace_s + 1.0)
    assert alone in alpha.replies
    alpha.boot(alpha.boot_id, peers=())
    pair.run()
    unknown = alpha.write(2 * EXTENT, b"b" * BLOCK)
    pair.run()
    assert unknown in alpha.replies
    for _ in range(4):
        pair.advance(CHECKPOINT_INTERVAL_S)
    assert not alpha.metadata.maps(()).intents.any_in(0, SIZE)
    alpha.boot(alpha.boot_id)
    pair.connect()
    pair.run()
    assert pair.beta.peer_state.decision is not None
    assert pair.beta.peer_state.decision.rule == "ancestor-without-base"
    assert pair.equal()


def test_a_volume_whose_peer_was_taken_out_asks_for_a_word_about_that_very_node() -> None:
    pair = established_pair()
    alpha = pair.alpha
    pair.cut()
    alpha.boot(alpha.boot_id, peers=())
    pair.run()
    assert not alpha.volume.is_primary
    snapshot = alpha.volume.status()
    assert "beta" in snapshot["why"]
    assert "replctl promote r0 --peer-dead beta" in snapshot["next"]
    assert [member["name"] for member in snapshot["removed_members"]] == ["beta"]
    assert promote(alpha) == "PROMOTE_NO_EVIDENCE"
    assert promote(alpha, VOUCH_BETA) == ""
    assert alpha.volume.status()["removed_members"] == []


def name_gamma_in_betas_place(alpha: Node) -> None:
    record = alpha.metadata.record
    alpha.metadata.record = replace(record, peers=(*record.peers, PeerRecord("gamma")))
    alpha.peer_name = "gamma"


def test_a_node_in_a_members_place_is_no_evidence_about_that_member() -> None:
    """beta is primary, and goes on; alpha's configuration names gamma in its place."""
    pair = established_pair(primary=False)
    alpha, beta = pair.alpha, pair.beta
    assert promote(beta) == ""
    pair.cut()
    name_gamma_in_betas_place(alpha)
    pair.beta = gamma = Node(
        pair,
        "gamma",
        "alpha",
        VolumeRecord(33, SIZE, known_zeroes=True, peers=(PeerRecord("alpha"),)),
    )
    pair.nodes = (alpha, gamma)
    alpha.boot(alpha.boot_id, peers=("gamma",))
    pair.run()
    assert promote(alpha, VOUCH_GAMMA) == "PROMOTE_NO_EVIDENCE"

    pair.connect()
    pair.run()
    pair.advance(30.0)
    assert alpha.peer_state.phase is Phase.SOURCE, "gamma joins no set that beta may be primary of"
    assert promote(alpha) == "PROMOTE_NO_EVIDENCE"
    assert beta.volume.is_primary
    [peer] = alpha.volume.status()["peers"]
    assert "beta" in peer["resync"]["stalled"]

    assert promote(alpha, VOUCH_BETA) == ""
    pair.run()
    assert alpha.peer_state.is_established and gamma.peer_state.is_established
    assert pair.equal()


def replaced_by_gamma(pair: Pair) -> Node:
    """alpha's configuration names gamma, a new node, in beta's place; not connected."""
    pair.cut()
    name_gamma_in_betas_place(pair.alpha)
    pair.beta = gamma = Node(
        pair,
        "gamma",
        "alpha",
        VolumeRecord(33, SIZE, known_zeroes=True, peers=(PeerRecord("alpha"),)),
    )
    pair.nodes = (pair.alpha, gamma)
    pair.alpha.boot(pair.alpha.boot_id, peers=("gamma",))
    pair.run()
    return gamma


def test_a_member_that_was_left_behind_without_an_answer_is_not_forgotten_with_its_name() -> None:
    """alpha went on alone for a flush only: beta may have been promoted, and have newer writes."""
    pair = established_pair()
    pair.cut()
    flush = pair.alpha.flush()
    pair.advance(5.0)
    assert flush in pair.alpha.replies and pair.alpha.metadata.record.alone
    left(pair, pair.alpha)
    replaced_by_gamma(pair)
    pair.connect()
    pair.run()
    assert promote(pair.alpha) == "PROMOTE_NO_EVIDENCE"
    assert promote(pair.alpha, PromoteRequest(peer_dead="beta")) == ""


def test_a_primary_that_was_stopped_in_order_is_replaced_without_a_word_about_it() -> None:
    pair = established_pair(primary=False)
    assert promote(pair.beta) == ""
    left(pair, pair.beta)
    gamma = replaced_by_gamma(pair)
    pair.alpha.hold_copies = True
    pair.connect()
    pair.run()
    assert pair.alpha.peer_state.phase is Phase.SOURCE
    assert promote(pair.alpha) == "", "beta gave its right to alpha, and gamma knows nothing of it"
    pair.alpha.hold_copies = False
    pair.run()
    assert pair.alpha.peer_state.is_established and gamma.peer_state.is_established


def test_a_release_to_a_removed_peer_is_not_forgotten_on_meeting_another_node() -> None:
    """beta was given the right to be promoted by a plain order, and nobody took it back."""
    pair = established_pair()
    left(pair, pair.alpha)
    replaced_by_gamma(pair)
    pair.connect()
    pair.run()
    assert promote(pair.alpha) == "PROMOTE_NO_EVIDENCE"
    cause = judge(pair.alpha.volume.state, PromoteRequest()).verdict.cause
    assert cause.fields["peer_dead"].name == "peer-dead-after-release"
    assert promote(pair.alpha, VOUCH_BETA) == ""
    pair.cut()
    pair.connect()
    pair.run()
    assert not pair.alpha.metadata.record.released, "an operator has answered for beta"


def test_a_handshake_of_a_new_copy_may_break_off() -> None:
    pair = Pair(known_zeroes=False)
    pair.beta.adopt()
    pair.run()
    pair.alpha.hold_commits = True
    pair.alpha.begin_turn().state.record = replace(pair.alpha.volume.record)
    pair.connect()
    pair.run()
    assert pair.alpha.peer_state.phase is Phase.HANDSHAKE and pair.alpha.peer_state.shows_data
    pair.cut()
    assert not pair.alpha.peer_state.connected


def test_a_peer_that_is_lost_at_each_join_leaves_no_endless_history() -> None:
    """It is offered one generation after the other and stores none: a hello takes 256."""
    node = at("joining")
    pair = node.pair
    for version in range(LINEAGE_KEPT // 2 + 8):
        pair.cut()
        op = node.write(0, data(version))
        pair.advance(3.0)
        assert op in node.replies
        pair.restart(node.other)
        node.other.hold_commits = False
        pair.run()
        pair.connect()
        _until_it_joins(pair)
        node.other.hold_commits = True
        pair.run()
    assert len(node.volume.record.lineage) <= LINEAGE_KEPT + 3
    node.other.hold_commits = False
    pair.run()
    assert node.peer_state.is_established and pair.equal()


def _until_it_joins(pair: Pair) -> None:
    for _ in range(1000):
        for node in pair.nodes:
            node.step()
            if pair.alpha.peer_state.phase is Phase.JOINING:
                return
        pair.now_s += 0.05
        for node in pair.nodes:
            node.begin_turn().tick()
    raise AssertionError("it never joins")
