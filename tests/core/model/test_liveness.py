"""What a peer owes, for how long, and when that is worth showing or too long."""

from __future__ import annotations

import pytest

from repl.core.model.liveness import PROMPT_S, SYNC_TIMEOUT_FACTOR, Liveness
from repl.core.model.states import Phase
from repl.core.model.timeouts import Timeouts
from repl.core.wire import PeerError
from repl.messages.wording.reasons import reason
from tests.core.every_phase import STAGES, at
from tests.core.pair_of_cores import Pair, data, established_pair

TIMEOUTS = Timeouts(peer_timeout_s=5.0, ping_interval_s=1.0)


def test_silence_of_an_idle_peer_is_nothing_to_show() -> None:
    live = Liveness(100.0)
    assert live.slow_s(101.3, TIMEOUTS) is None
    assert live.slow_s(104.0, TIMEOUTS) == 4.0
    assert live.worst(105.1, TIMEOUTS).part > 1


def test_syncs_and_generations_get_more_time_than_an_ordinary_answer() -> None:
    live = Liveness(100.0)
    live.unsynced_since_s = live.unconfirmed_since_s = 100.0
    live.received_s = 110.0
    worst = live.worst(110.0, TIMEOUTS)
    assert (worst.for_s, worst.part) == (10.0, 10.0 / (SYNC_TIMEOUT_FACTOR * 5.0))


def test_time_in_which_this_node_was_away_is_not_the_peers() -> None:
    live = Liveness(100.0)
    live.unapplied_since_s = live.unsynced_since_s = live.unconfirmed_since_s = 100.0
    live.excuse(50.0)
    assert live.slow_s(151.0, TIMEOUTS) is None


def test_pongs_are_counted_in_the_order_of_the_pings() -> None:
    live = Liveness(0.0)
    assert (live.ping_sent(0.0), live.ping_sent(0.0)) == (1, 2)
    assert (live.on_pong(0.0), live.ping_sent(0.0)) == (1, 3)
    assert (live.on_pong(0.0), live.on_pong(0.0)) == (2, 3)
    with pytest.raises(PeerError):
        live.on_pong(0.0)


def test_slow_peer_is_shown_and_said_once_before_it_is_dropped() -> None:
    pair = established_pair()
    pair.beta.hold_incoming = True
    pair.alpha.write(0, data(1))
    pair.run()
    pair.advance(3.0)
    shown = pair.alpha.volume.status()
    assert shown["peers"][0]["slow_s"] >= 2
    assert list(pair.alpha.situation()) == ["slow"]
    assert pair.alpha.codes.count("PEER_SLOW") == 1
    assert pair.alpha.peer_state.connected
    pair.advance(4.0)
    assert not pair.alpha.peer_state.connected


def test_what_used_up_most_of_its_time_is_named() -> None:
    live = Liveness(100.0)
    live.received_s = 103.0
    live.unapplied_since_s = 101.0
    live.unsynced_since_s = 100.0
    debt = live.worst(104.0, TIMEOUTS)
    assert (debt.what.name, debt.for_s, debt.limit_s) == ("owes-write", 3.0, 5.0)
    live.unapplied_since_s, live.received_s = None, 131.0
    debt = live.worst(131.0, TIMEOUTS)
    assert debt.what.name == "owes-sync" and debt.part > 1
    live.unsynced_since_s, live.unconfirmed_since_s = None, 125.0
    assert live.worst(131.0, TIMEOUTS).what.name == "owes-generation"
    live.unconfirmed_since_s = None
    assert live.worst(135.0, TIMEOUTS).what.name == "owes-all"


def changed(live: Liveness, now_s: float) -> bool:
    return live.slowness_changed(now_s, live.worst(now_s, TIMEOUTS))


def test_a_slow_peer_is_prompt_only_after_a_while() -> None:
    live = Liveness(0.0)
    assert changed(live, 4.0) and live.reported_slow
    live.received_s = 4.1
    assert not changed(live, 4.2), "one answer is not yet promptness"
    live.received_s = 4.0 + PROMPT_S
    assert changed(live, 4.0 + PROMPT_S) and not live.reported_slow


def test_a_round_trip_is_from_ping_to_pong_and_none_over_an_absence() -> None:
    live = Liveness(0.0)
    with pytest.raises(PeerError):
        live.on_pong(1.0)
    assert live.round_trip_s is None, "nothing was asked"
    live.ping_sent(1.0)
    live.ping_sent(2.0)
    live.on_pong(2.5)
    assert live.round_trip_s == 1.5, "of the oldest ping without an answer"
    live.excuse(3600.0)
    live.on_pong(3700.0)
    assert live.round_trip_s == 1.5


def test_syncs_that_each_end_in_time_never_drop_a_busy_peer() -> None:
    """Under load a newer sync is always asked for before the last one ends."""
    pair = established_pair()
    pair.alpha.write(0, data(1))
    pair.run()
    for round_no in range(4 * SYNC_TIMEOUT_FACTOR):
        pair.beta.hold_syncs = True
        pair.alpha.write(0, data(round_no % 250 + 1))
        pair.alpha.flush()
        pair.advance(1.0)
        pair.alpha.write(0, data(round_no % 250 + 2))
        pair.alpha.flush()
        pair.beta.hold_syncs = False
        pair.beta.step()
        pair.beta.hold_syncs = True
        pair.alpha.step()
        pair.advance(1.0)
    assert pair.alpha.peer_state.phase is Phase.ESTABLISHED, pair.alpha.drops


def slow_pair() -> Pair:
    pair = established_pair()
    pair.beta.hold_incoming = True
    # beta itself has patience: what it cannot read is its own doing here.
    pair.beta.peer_state.live.received_s += 1000
    pair.alpha.write(0, data(3))
    pair.advance(3.0)
    return pair


def test_status_shows_a_slow_peer_and_an_event_tells_it_once() -> None:
    pair = slow_pair()
    [peer] = pair.alpha.volume.status()["peers"]
    assert peer["connection_state"] == "connected"
    assert peer["dropped_after_s"] == 5.0
    assert peer["slow_why"] == reason("owes-write").why
    assert 2.0 < peer["slow_s"] <= 3.0
    pair.advance(1.0)
    assert [code for code in pair.alpha.codes if code.startswith("PEER_")][-1] == "PEER_SLOW"
    assert pair.alpha.codes.count("PEER_SLOW") == 1
    pair.beta.hold_incoming = False
    pair.advance(4.0)
    assert pair.alpha.codes[-1] == "PEER_PROMPT"
    [peer] = pair.alpha.volume.status()["peers"]
    assert (peer["slow_s"], peer["slow_why"], peer["dropped_after_s"]) == (None, "", None)


@pytest.mark.covers("field/resync-waits-for-third", "field/stuck-resync")
@pytest.mark.parametrize("stage", [stage for stage in STAGES if stage != "down"])
def test_no_phase_outlasts_a_peer_that_falls_silent(stage: str) -> None:
    node = at(stage)
    node.pair.nodes = (node,)
    node.pair.advance(TIMEOUTS.peer_timeout_s + 1)
    assert node.peer_state.phase is Phase.DOWN
    assert reason("owes-all").why in node.drops[-1]


def test_a_dropped_peer_is_told_with_what_it_owed() -> None:
    pair = slow_pair()
    pair.advance(4.0)
    assert pair.alpha.peer_state.phase is Phase.DOWN
    assert reason("owes-write").why in pair.alpha.drops[-1]
    disconnected = pair.alpha.event("PEER_DISCONNECTED")
    assert reason("owes-write").why in disconnected.fields["reason"]
