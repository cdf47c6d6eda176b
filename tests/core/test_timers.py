"""How long a peer that is expected back is waited for (peer-loss rule)."""

from __future__ import annotations

import pytest

from repl.core.model.states import Phase
from repl.core.model.timeouts import Timeouts
from tests.core.pair_of_cores import data, established_pair


@pytest.mark.covers("field/handshake-blocks-writes")
def test_a_peer_that_never_says_hello_holds_writes_no_longer_than_one_that_is_away() -> None:
    pair = established_pair()
    pair.cut()
    op = pair.alpha.write(0, data(1))
    pair.beta.hold_incoming = True
    pair.connect()
    pair.run()
    assert pair.alpha.peer_state.phase is Phase.HANDSHAKE and op not in pair.alpha.replies
    pair.advance(Timeouts().reconnect_grace_s)
    assert op in pair.alpha.replies


def test_a_peer_that_is_back_and_prepares_its_part_of_a_settle_is_not_given_up() -> None:
    pair = established_pair()
    pair.cut()
    op = pair.alpha.write(0, data(1))
    pair.connect()
    while pair.alpha.peer_state.phase is not Phase.SOURCE_STARTING:
        pair.alpha.step()
        pair.beta.step()
    pair.beta.hold_commits = True
    pair.advance(Timeouts().reconnect_grace_s + 1.0)
    assert pair.alpha.peer_state.phase is Phase.SOURCE_STARTING and op not in pair.alpha.replies
    pair.beta.hold_commits = False
    pair.run()
    assert op in pair.alpha.replies and not pair.alpha.metadata.record.alone


def test_a_peer_that_has_synced_by_itself_is_not_dropped_for_a_later_request_to_sync() -> None:
    """It sends no further ACK. A primary with a follower asks for such syncs after writes end."""
    pair = established_pair()
    pair.alpha.write(0, data(1))
    pair.run()
    pair.beta.begin_turn()
    pair.beta.session.receiver.sync()
    pair.run()
    peer = pair.alpha.peer_state
    assert peer.durable_seq == peer.sent_seq
    pair.alpha.begin_turn()
    peer.ask_sync()
    pair.advance(120.0)  # twice the time that a sync may take
    assert peer.is_in_sync
