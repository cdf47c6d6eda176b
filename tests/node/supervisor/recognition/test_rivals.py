"""Which dialers count as a second machine with the peer's name."""

from repl.node.supervisor.recognition.rivals import Rivals

WINDOW_S = 4


def attempts(rivals, *times_s):
    return [rivals.is_rival("r0", "beta", "10.0.0.9", at_s, WINDOW_S) for at_s in times_s]


def test_dialer_that_outlasts_the_reconnect_window_is_a_rival():
    assert attempts(Rivals(), 0, 2, 4, 6) == [False, False, False, True]


def test_attempts_that_are_far_apart_make_no_rival():
    assert attempts(Rivals(), 0, 60, 120) == [False, False, False]


def test_handshake_shows_that_the_attempts_were_the_peers():
    rivals = Rivals()
    attempts(rivals, 0, 2, 4)
    rivals.on_connected("r0", "beta")
    assert attempts(rivals, 6) == [False]
