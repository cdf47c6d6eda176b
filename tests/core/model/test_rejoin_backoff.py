"""A peer that drops right after joining waits before its next join, longer each time, then not."""

from __future__ import annotations

from repl.core.model.liveness import JOIN_STABLE_S, JOIN_WAIT_S_MAX, RejoinBackoff


def test_a_peer_that_never_joined_waits_for_nothing() -> None:
    rejoin_backoff = RejoinBackoff(5.0)
    assert rejoin_backoff.over(5.0)
    rejoin_backoff.dropped(6.0)
    assert rejoin_backoff.over(6.0)


def test_each_hasty_loss_doubles_the_wait_up_to_its_maximum() -> None:
    rejoin_backoff, now_s, waits = RejoinBackoff(0.0), 0.0, []
    for _ in range(7):
        rejoin_backoff.joined(now_s)
        rejoin_backoff.dropped(now_s + 1)
        wait_s = 0.0
        while not rejoin_backoff.over(now_s + 1 + wait_s):
            wait_s += 0.5
        waits.append(wait_s)
        now_s += 1 + wait_s
    assert waits == [1.0, 2.0, 4.0, 8.0, JOIN_WAIT_S_MAX, JOIN_WAIT_S_MAX, JOIN_WAIT_S_MAX]


def test_a_peer_that_stayed_for_long_is_forgiven() -> None:
    rejoin_backoff = RejoinBackoff(0.0)
    rejoin_backoff.joined(0.0)
    rejoin_backoff.dropped(1.0)
    rejoin_backoff.joined(2.0)
    rejoin_backoff.dropped(2.0 + JOIN_STABLE_S)
    assert rejoin_backoff.over(2.0 + JOIN_STABLE_S)
