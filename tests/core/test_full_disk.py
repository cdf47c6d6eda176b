"""No room on a disk: the primary's writes wait, a receiver lets go, nothing is forgotten."""

from __future__ import annotations

from repl.core import actions
from repl.core.membership.promotion import PromoteRequest
from repl.core.model.states import Phase
from tests.core.pair_of_cores import BLOCK, Pair, data, established_pair


def full_primary() -> tuple[Pair, str]:
    """Return a pair whose primary finds no room for a write, and that write."""
    pair = established_pair()
    pair.alpha.hold_disk = True
    op = pair.alpha.write(0, data(1))
    pair.run()
    pair.alpha.begin_turn().no_space("No space left")
    return pair, op


def test_full_primary_keeps_its_write_and_its_peer() -> None:
    pair, op = full_primary()
    pair.advance(30)
    assert op not in pair.alpha.replies
    assert pair.alpha.peer_state.phase is Phase.ESTABLISHED
    assert pair.alpha.volume.is_primary
    pair.alpha.hold_disk = False
    pair.alpha.begin_turn().space_back()
    pair.run()
    assert op in pair.alpha.replies


def test_checkpoint_keeps_the_intent_of_a_write_that_waits_for_room() -> None:
    pair = established_pair()
    pair.alpha.hold_disk = True
    pair.alpha.write(0, data(1))
    pair.run()
    volume = pair.alpha.begin_turn()
    volume.no_space("No space left")
    assert volume.parts.writes.written_number < volume.parts.writes.number
    pair.alpha.hold_disk = False
    pair.run()
    assert volume.parts.writes.written_number == volume.parts.writes.number


def test_full_primary_demotes_without_draining_and_the_copies_are_compared() -> None:
    pair, op = full_primary()
    number = pair.alpha.ask(actions.Demote(drop_clients=True))
    pair.run()
    assert pair.alpha.answers[number].ok
    assert not pair.alpha.metadata.record.is_primary
    assert not pair.alpha.connected, "the copies may differ: they meet again by a handshake"
    # The engine lets go of what waits for room without carrying it out.
    pair.alpha.disk_jobs.clear()
    pair.alpha.begin_turn().space_back()
    pair.alpha.hold_disk = False
    pair.alpha.events.clear()
    pair.connect()
    pair.run()
    assert pair.alpha.volume.state.abandoned_writes
    assert not pair.alpha.event_kinds("send DECISION"), "its disk still works on the write"
    pair.alpha.begin_turn().disk_done(op)
    pair.run()
    assert pair.alpha.peer_state.phase is Phase.ESTABLISHED
    assert pair.equal() and op not in pair.alpha.replies
    number = pair.beta.promote()
    pair.run()
    assert pair.beta.answers[number].ok


def test_node_is_not_promoted_while_its_disk_works_on_abandoned_writes() -> None:
    """They would land on top of what its new clients write."""
    pair, op = full_primary()
    pair.alpha.demote()
    pair.run()
    pair.alpha.begin_turn().space_back()
    early = pair.alpha.promote(PromoteRequest(peer_dead="beta"))
    pair.run()
    assert pair.alpha.answers[early].code == "VOLUME_BUSY"
    pair.alpha.begin_turn().disk_done(op)
    later = pair.alpha.promote(PromoteRequest(peer_dead="beta"))
    pair.run()
    assert pair.alpha.answers[later].ok


def test_full_secondary_lets_go_and_refuses_until_there_is_room() -> None:
    pair = established_pair()
    pair.beta.begin_turn().no_space("No space left")
    pair.run()
    assert not pair.beta.connected
    assert pair.alpha.peer_state.absence.refusal_code == "DISK_FULL"
    op = pair.alpha.write(BLOCK, data(2))
    pair.advance(3)
    assert op in pair.alpha.replies, "the primary goes on without it"
    pair.connect()
    pair.run()
    assert not pair.beta.connected and not pair.alpha.connected
    pair.beta.begin_turn().space_back()
    pair.connect()
    pair.run()
    assert pair.alpha.peer_state.phase is Phase.ESTABLISHED
    assert pair.equal()


def test_demotion_that_found_the_disk_full_on_its_way_ends_without_draining() -> None:
    pair = established_pair()
    pair.alpha.hold_disk = True
    pair.alpha.write(0, data(1))
    pair.run()
    number = pair.alpha.demote()
    pair.run()
    assert number not in pair.alpha.answers
    pair.alpha.begin_turn().no_space("No space left")
    pair.run()
    assert pair.alpha.answers[number].ok
    assert not pair.alpha.volume.is_primary


def test_stop_of_a_full_primary_leaves_no_sign_of_answers_that_nobody_got() -> None:
    """The peer is lost to it while the last sync goes on, and may be promoted from then on."""
    pair = established_pair()
    node = pair.alpha
    node.hold_disk = True
    node.write(0, data(1))
    pair.run()
    node.begin_turn().no_space("No space left")
    pair.beta.hold_incoming = True
    op = node.write(BLOCK, data(2))
    number = node.leave()
    pair.run()
    assert node.answers[number].ok
    node.hold_syncs = True
    node.peer_state.drop("it is being stopped")
    node.begin_turn().close()
    pair.advance(3)
    node.hold_syncs = node.hold_disk = False
    pair.advance(1)
    assert node.closings and op not in node.replies
    stored = node.metadata.record.generation
    assert len(stored.members) == 2 or not stored.answered
    pair.restart(node)
    pair.advance(1)
    assert not node.volume.is_primary, "the other one may be"
