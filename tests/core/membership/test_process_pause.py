"""A primary that did not run for a while answers nobody before it has met its members anew."""

from __future__ import annotations

from dataclasses import replace

import pytest

from repl.core.model.states import Phase
from repl.core.model.timeouts import PAUSE_S, Timeouts
from repl.core.wire import PeerError, Type
from tests.core.asking import VOUCH_ALPHA, contact_until_rest, promote
from tests.core.every_phase import behind_pair
from tests.core.pair_of_cores import Pair, data, established_pair

LONG_PAUSE_S = 10.0
#: How often the engine looks at the clock.
TICK_S = 0.2


def after_absence(pair: Pair) -> None:
    """Let time pass in which neither node runs: for alpha it is its own absence."""
    pair.now_s += LONG_PAUSE_S
    pair.alpha.begin_turn()


def test_requests_wait_for_the_answer_to_a_ping_of_now() -> None:
    pair = established_pair()
    pair.beta.hold_incoming = True
    after_absence(pair)
    read, write = pair.alpha.read(), pair.alpha.write(0, data(1))
    pair.run()
    assert pair.alpha.volume.parts.writes.freezes.is_frozen
    assert not pair.alpha.reads and not pair.alpha.replies
    pair.beta.hold_incoming = False
    pair.run()
    assert pair.alpha.reads == [read]
    assert pair.alpha.replies == [write]


def test_answers_from_before_the_absence_prove_nothing() -> None:
    pair = established_pair()
    pair.alpha.hold_incoming = True
    write = pair.alpha.write(0, data(1))
    pair.advance(3.0)
    assert pair.alpha.incoming, "an acknowledgement and pongs lie in the buffer"
    pair.beta.hold_incoming = True
    after_absence(pair)
    read = pair.alpha.read()
    pair.alpha.hold_incoming = False
    pair.run()
    assert pair.alpha.peer_state.acked_seq == pair.alpha.peer_state.sent_seq
    assert not pair.alpha.reads and not pair.alpha.replies
    pair.beta.hold_incoming = False
    pair.run()
    assert (pair.alpha.reads, pair.alpha.replies) == ([read], [write])


def test_leave_to_resume_from_before_the_absence_serves_nobody() -> None:
    pair = established_pair()
    pair.restart(pair.alpha)
    pair.run()
    pair.connect()
    while pair.alpha.volume.state.role_task is None:
        pair.alpha.step()
        if pair.alpha.volume.state.role_task is None:
            pair.beta.step()
    pair.beta.step()
    pair.beta.hold_incoming = True
    after_absence(pair)
    pair.run()
    assert pair.alpha.volume.is_primary, "beta agreed before"
    read = pair.alpha.read()
    pair.run()
    assert not pair.alpha.reads, "beta may be primary by now"
    pair.beta.hold_incoming = False
    pair.run()
    assert pair.alpha.reads == [read]


def test_primary_that_was_superseded_meanwhile_answers_nothing() -> None:
    pair = established_pair()
    pair.cut()
    assert promote(pair.beta, VOUCH_ALPHA) == ""
    theirs = pair.beta.write(0, data(2))
    pair.run()
    assert pair.beta.replies == [theirs]
    after_absence(pair)
    read, write = pair.alpha.read(), pair.alpha.write(0, data(1))
    pair.connect()
    pair.run()
    assert not pair.alpha.volume.is_primary
    assert not pair.alpha.reads and not pair.alpha.replies
    assert {read, write} <= set(pair.alpha.forgotten)
    pair.connect()
    pair.run()
    assert pair.equal() and pair.alpha.disk[0] == 2


def test_handshake_of_before_the_absence_proves_nothing() -> None:
    pair = established_pair()
    pair.cut()
    pair.connect()
    # beta has answered alpha's hello with its decision; alpha is gone before that arrives.
    told = len(pair.beta.sent)
    while Type.DECISION not in [header.type for header in pair.beta.sent[told:]]:
        pair.alpha.step()
        pair.beta.step()
    assert pair.alpha.incoming and pair.alpha.peer_state.phase is Phase.HANDSHAKE
    pair.beta.hold_incoming = True
    after_absence(pair)
    read = pair.alpha.read()
    pair.run()
    assert pair.alpha.peer_state.phase is not Phase.HANDSHAKE
    assert not pair.alpha.reads
    pair.beta.hold_incoming = False
    pair.run()
    assert pair.alpha.reads == [read]


def test_a_pong_amid_a_handshake_does_not_say_that_the_peer_still_follows() -> None:
    pair = established_pair()
    pair.cut()
    assert promote(pair.beta, VOUCH_ALPHA) == ""
    pair.beta.write(0, data(2))
    pair.run()
    after_absence(pair)
    # alpha's disk is slow: it cannot end the handshake, and stands still once more.
    pair.alpha.hold_commits = True
    pair.alpha.begin_turn().state.record = replace(pair.alpha.volume.record)
    pair.connect()
    pair.run()
    assert pair.alpha.peer_state.phase is Phase.HANDSHAKE
    after_absence(pair)
    read = pair.alpha.read()
    pair.run()
    assert not pair.alpha.reads, "beta has newer data"
    assert "peer-is-newer" in pair.alpha.situation(), "it may last"
    pair.alpha.hold_commits = False
    contact_until_rest(pair)
    assert not pair.alpha.volume.is_primary
    assert pair.alpha.forgotten == [read] and not pair.alpha.reads


def test_peer_that_came_back_and_follows_ends_the_doubt() -> None:
    pair = established_pair()
    pair.cut()
    after_absence(pair)
    read = pair.alpha.read()
    pair.run()
    assert not pair.alpha.reads
    pair.connect()
    pair.run()
    assert pair.alpha.reads == [read]


def test_nobody_is_given_up_before_there_was_time_to_meet() -> None:
    pair = established_pair()
    pair.cut()
    after_absence(pair)
    write = pair.alpha.write(0, data(1))
    meeting_s = pair.alpha.volume.timeouts.meeting_s
    pair.advance(meeting_s - 0.5)
    assert not pair.alpha.replies
    pair.advance(pair.alpha.volume.timeouts.reconnect_grace_s + 1.0)
    assert pair.alpha.replies == [write]
    assert not pair.alpha.volume.state.unconfirmed_peers and pair.alpha.metadata.record.alone


def test_a_machine_that_stands_still_again_and_again_does_not_wait_for_ever() -> None:
    pair = established_pair()
    pair.cut()
    after_absence(pair)
    write = pair.alpha.write(0, data(1))
    for _ in range(3):
        assert not pair.alpha.replies
        pair.advance(2.0, TICK_S)
        pair.now_s += PAUSE_S + 0.1
        pair.alpha.begin_turn()
    pair.advance(2.0, TICK_S)
    assert pair.alpha.replies == [write]


def test_an_old_connection_that_nobody_answers_on_does_not_stand_for_the_peer() -> None:
    # A firewall forgot it while alpha hung: its end, and what is sent on it, arrive nowhere.
    pair = established_pair()
    alpha, beta = pair.alpha, pair.beta
    pair.nodes = (beta,)
    pair.advance(LONG_PAUSE_S)
    assert promote(beta, VOUCH_ALPHA) == ""
    beta.write(0, data(2))
    pair.run()
    alpha.incoming.clear()
    pair.nodes = (alpha, beta)
    read = alpha.read()
    pair.run()
    while alpha.connected:
        pair.advance(TICK_S, TICK_S)
    pair.advance(1.0)
    assert not alpha.reads, "beta has newer data"
    contact_until_rest(pair)
    assert alpha.peer_state.is_established and not alpha.volume.is_primary
    assert alpha.forgotten == [read] and not alpha.reads


def test_a_slow_member_has_all_of_its_time_after_an_absence() -> None:
    pair = established_pair()
    for node in pair.nodes:
        node.volume.state.timeouts = Timeouts(peer_timeout_s=30.0)
    pair.beta.hold_incoming = True
    after_absence(pair)
    write = pair.alpha.write(0, data(1))
    pair.advance(20.0, TICK_S)
    assert pair.alpha.connected and not pair.alpha.replies
    pair.beta.hold_incoming = False
    pair.run()
    assert pair.alpha.replies == [write] and pair.alpha.peer_state.is_established


def test_a_member_whose_hello_says_that_it_was_promoted_is_not_given_up() -> None:
    # alpha does not know that it was away: its machine's clock stood still with it.
    pair = established_pair()
    pair.alpha.write(0, data(1))
    pair.run()
    pair.cut()
    assert promote(pair.beta, VOUCH_ALPHA) == ""
    pair.beta.write(0, data(2))
    pair.run()
    write = pair.alpha.write(0, data(3))
    pair.alpha.hold_commits = True
    pair.alpha.begin_turn().state.commits.request()
    pair.connect()
    pair.advance(3.0)
    # beta begins the handshake anew when what it said has changed.
    pair.cut()
    pair.advance(TICK_S, TICK_S)
    pair.connect()
    pair.advance(3.0)
    pair.alpha.hold_commits = False
    contact_until_rest(pair)
    assert pair.alpha.peer_state.is_established and not pair.alpha.volume.is_primary
    assert write not in pair.alpha.replies and pair.equal()


def test_lone_primary_that_has_answered_waits_for_nobody() -> None:
    pair = behind_pair()
    after_absence(pair)
    read = pair.alpha.read()
    pair.run()
    assert pair.alpha.reads == [read]


def test_lone_primary_that_has_answered_nobody_can_still_give_way() -> None:
    pair = established_pair()
    pair.cut()
    assert promote(pair.beta, VOUCH_ALPHA) == ""
    theirs = pair.beta.write(0, data(2))
    pair.run()
    assert pair.beta.replies == [theirs]
    # alpha went on alone, too, but nobody has got an answer under that generation.
    pair.alpha.volume.parts.generations.lose([pair.alpha.peer_state], "a test")
    pair.run()
    assert pair.alpha.metadata.record.alone
    after_absence(pair)
    read = pair.alpha.read()
    pair.run()
    assert not pair.alpha.reads
    for _ in range(3):
        pair.connect()
        pair.run()
        if pair.alpha.connected:
            break
    assert not pair.alpha.reads and read in pair.alpha.forgotten
    assert pair.equal() and pair.alpha.disk[0] == 2


def alone_with_an_answer_on_its_way(pair: Pair, held: str) -> str:
    """alpha, alone, is about to mark that it has answered when it ceases to run; beta takes over,
    which is right, for nobody has got an answer; return alpha's write."""
    pair.cut()
    pair.alpha.volume.parts.generations.lose([pair.alpha.peer_state], "a test")
    pair.run()
    assert pair.alpha.metadata.record.alone
    setattr(pair.alpha, f"hold_{held}", True)
    write = pair.alpha.write(0, data(1))
    pair.run()
    assert promote(pair.beta, VOUCH_ALPHA) == ""
    theirs = pair.beta.write(0, data(2))
    pair.run()
    assert pair.beta.replies == [theirs] and not pair.alpha.replies
    return write


@pytest.mark.parametrize("held", ["commits", "disk"])
def test_an_answer_on_its_way_does_not_keep_a_lone_primary_from_giving_way(held: str) -> None:
    pair = established_pair()
    write = alone_with_an_answer_on_its_way(pair, held)
    after_absence(pair)
    setattr(pair.alpha, f"hold_{held}", False)
    pair.run()
    assert not pair.alpha.replies and not pair.alpha.metadata.record.generation.answered
    for _ in range(3):
        pair.connect()
        pair.run()
        if pair.alpha.connected:
            break
    assert not pair.alpha.replies and write in pair.alpha.forgotten
    assert pair.equal() and pair.alpha.disk[0] == 2


@pytest.mark.parametrize("held", ["commits", "syncs"])
def test_loss_under_way_does_not_keep_a_lone_primary_from_giving_way(held: str) -> None:
    pair = established_pair()
    pair.alpha.write(0, data(3))
    pair.run()
    pair.cut()
    setattr(pair.alpha, f"hold_{held}", True)
    write = pair.alpha.write(0, data(1))
    pair.advance(3.0)
    assert pair.alpha.volume.state.is_changing_generation
    assert promote(pair.beta, VOUCH_ALPHA) == ""
    theirs = pair.beta.write(0, data(2))
    pair.run()
    after_absence(pair)
    setattr(pair.alpha, f"hold_{held}", False)
    pair.run()
    assert write not in pair.alpha.replies
    for _ in range(3):
        pair.connect()
        pair.run()
        if pair.alpha.connected:
            break
    assert pair.beta.replies == [theirs]
    assert write not in pair.alpha.replies and write in pair.alpha.forgotten
    assert pair.equal() and pair.alpha.disk[0] == 2


def test_a_primary_that_waits_for_the_other_to_give_way_answers_nobody_yet() -> None:
    """The other one has decided to, and may answer its clients until it has done so."""
    pair = established_pair()
    pair.cut()
    pair.alpha.volume.parts.generations.lose([pair.alpha.peer_state], "a test")
    pair.run()
    assert promote(pair.beta, VOUCH_ALPHA) == ""
    after_absence(pair)
    write = pair.alpha.write(0, data(1))
    place = len(pair.beta.sent)
    pair.connect()
    while Type.DECISION not in [header.type for header in pair.beta.sent[place:]]:
        assert pair.beta.step() or pair.alpha.step()
    pair.beta.hold_incoming = True
    pair.run()
    assert pair.alpha.peer_state.phase is Phase.IDLE and pair.beta.volume.is_primary
    assert write not in pair.alpha.replies
    pair.now_s += LONG_PAUSE_S
    pair.alpha.begin_turn()
    pair.alpha.feed(Type.PONG)
    pair.run()
    assert write not in pair.alpha.replies, "beta was there, and had not given way"
    pair.beta.hold_incoming = False
    pair.run()
    if not pair.alpha.connected:
        pair.connect()
        pair.run()
    assert not pair.beta.volume.is_primary and write in pair.alpha.replies
    assert pair.equal() and pair.beta.disk[0] == 1


def test_a_mark_that_was_taken_back_is_made_again_before_the_answer() -> None:
    pair = established_pair()
    pair.cut()
    pair.alpha.volume.parts.generations.lose([pair.alpha.peer_state], "a test")
    pair.run()
    pair.alpha.hold_commits = True
    write = pair.alpha.write(0, data(1))
    pair.run()
    after_absence(pair)
    pair.alpha.hold_commits = False
    pair.run()
    assert not pair.alpha.replies
    pair.advance(pair.alpha.volume.timeouts.meeting_s + 1.0)
    assert pair.alpha.replies == [write] and pair.alpha.metadata.record.generation.answered


def test_answers_that_a_hung_disk_kept_back_are_decided_anew() -> None:
    pair = established_pair()
    read, write = pair.alpha.read(), pair.alpha.write(0, data(1))
    pair.run()
    assert (pair.alpha.reads, pair.alpha.replies) == ([read], [write])
    pair.beta.hold_incoming = True
    after_absence(pair)
    pair.alpha.volume.resubmit([write], [read])
    pair.run()
    assert (pair.alpha.reads, pair.alpha.replies) == ([read], [write])
    pair.beta.hold_incoming = False
    pair.run()
    assert (pair.alpha.reads, pair.alpha.replies) == ([read] * 2, [write] * 2)


def test_a_first_answer_that_a_hung_disk_kept_back_is_none() -> None:
    """beta was promoted by a true word meanwhile: alpha had answered nobody without it."""
    pair = established_pair()
    pair.cut()
    write = pair.alpha.write(0, data(1))
    pair.alpha.hangs_s = 8.0
    pair.advance(5.0)
    assert pair.alpha.hangs_s == 0 and write not in pair.alpha.replies
    assert promote(pair.beta, VOUCH_ALPHA) == ""
    pair.beta.write(0, data(2))
    pair.run()
    contact_until_rest(pair)
    assert write not in pair.alpha.replies
    assert pair.beta.volume.is_primary and not pair.alpha.volume.is_primary
    assert pair.equal() and pair.alpha.disk[0] == 2


def test_a_peer_that_connects_at_the_last_moment_is_not_out_of_reach() -> None:
    """beta is being promoted by a true word, which takes it a while, and says no hello before."""
    pair = established_pair()
    write = pair.alpha.write(0, data(1))
    pair.cut()
    after_absence(pair)
    pair.beta.hold_syncs = True
    pair.beta.promote(VOUCH_ALPHA)
    pair.advance(pair.alpha.volume.timeouts.meeting_s - 0.5)
    pair.connect()
    pair.advance(5.0)
    assert write not in pair.alpha.replies
    pair.beta.hold_syncs = False
    pair.run()
    contact_until_rest(pair)
    assert pair.beta.volume.is_primary and not pair.alpha.volume.is_primary
    assert write not in pair.alpha.replies and pair.equal()


def test_a_peer_that_says_that_it_went_on_is_not_left_out_after_all() -> None:
    """alpha has begun to go on alone; beta was promoted meanwhile by a true word."""
    pair = established_pair()
    pair.cut()
    write = pair.alpha.write(0, data(1))
    pair.alpha.hold_syncs = True
    pair.advance(5.0)
    assert pair.alpha.volume.state.is_changing_generation
    assert promote(pair.beta, VOUCH_ALPHA) == ""
    pair.beta.write(0, data(2))
    pair.run()
    pair.connect()
    pair.run()
    pair.alpha.hold_syncs = False
    contact_until_rest(pair)
    assert write not in pair.alpha.replies
    assert pair.beta.volume.is_primary and not pair.alpha.volume.is_primary
    assert pair.equal() and pair.alpha.disk[0] == 2


def test_status_says_whom_clients_wait_for() -> None:
    pair = established_pair()
    pair.beta.hold_incoming = True
    after_absence(pair)
    pair.run()
    assert pair.alpha.situation()["revalidating"].fields["peer"] == "beta"
    assert "NODE_WAS_ABSENT" in pair.alpha.codes


def test_pong_that_nobody_asked_for_breaks_the_protocol() -> None:
    pair = established_pair()
    with pytest.raises(PeerError, match="PONG"):
        pair.alpha.feed(Type.PONG)


def test_a_long_pause_is_reported_with_its_length() -> None:
    pair = established_pair()
    after_absence(pair)
    pair.run()
    assert pair.alpha.event("NODE_WAS_ABSENT").fields == {"away_s": LONG_PAUSE_S}


def test_ordinary_pause_is_no_absence() -> None:
    pair = established_pair()
    pair.beta.hold_incoming = True
    pair.advance(2.0, step_s=TICK_S)
    read = pair.alpha.read()
    pair.run()
    assert pair.alpha.reads == [read]
    assert TICK_S < PAUSE_S / 2
