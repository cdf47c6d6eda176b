"""The choice among a peer's paths."""

import pytest

from repl.config.addresses import Address
from repl.link.paths import PathState, PeerPaths, Probe

FAST = Address("10.0.1.2", 7790)
SPARE = Address("10.0.0.2", 7790)


class Peer(PeerPaths):
    """Two paths that work, with a round of probes every 5 s."""

    def __init__(self):
        super().__init__()
        self.configure([FAST, SPARE])
        self.fast, self.spare = self.paths
        self.now_s = 0
        self.rounds(1)

    def rounds(self, count, *dead):
        for _round in range(count):
            self.now_s += 5
            probes = {each: Probe("no answer" if each in dead else "") for each in (FAST, SPARE)}
            self.on_round(probes, self.now_s, 60)

    def recovery_s(self):
        """Fail the fast path, and return how long it takes until connections return to it."""
        self.rounds(2, FAST)
        began_s = self.now_s
        while not self.should_leave(self.spare):
            self.rounds(1)
        return self.now_s - began_s


def test_one_miss_turns_only_new_connections_away():
    peer = Peer()
    peer.rounds(1, FAST)
    assert peer.ranked() == [peer.spare, peer.fast]
    assert not any(map(peer.should_leave, peer.paths))


def test_a_peer_that_is_down_is_no_fault_of_a_path():
    peer = Peer()
    peer.rounds(10, FAST, SPARE)
    peer.rounds(1)
    assert {each.state for each in peer.paths} == {PathState.UP}


def test_the_wait_doubles_with_each_failure_up_to_a_limit():
    peer = Peer()
    assert [peer.recovery_s() for _failure in range(6)] == [60, 120, 240, 480, 960, 960]


def test_a_link_that_fails_only_between_the_probes_is_found_flapping():
    peer = Peer()
    for _flap in range(2):
        peer.rounds(12)
        peer.on_changed(peer.fast, peer.spare, peer.now_s, 60)
        peer.rounds(1)
        assert not peer.should_leave(peer.spare)
    assert peer.fast.is_flapping


def test_a_calm_hour_forgives_the_failures():
    peer = Peer()
    peer.recovery_s()
    peer.rounds(720)
    assert peer.recovery_s() == 60


def test_a_recovering_path_is_used_at_once_if_the_other_dies():
    peer = Peer()
    peer.rounds(2, FAST)
    peer.rounds(2, SPARE)
    assert peer.ranked()[0] is peer.fast
    assert peer.should_leave(peer.spare) and not peer.should_leave(peer.fast)


def test_an_address_that_was_removed_is_left():
    peer = Peer()
    peer.configure([SPARE])
    assert peer.should_leave(peer.find(str(FAST)))


@pytest.mark.parametrize("remote", ["10.0.0.2:7790", "10.0.0.2"])
def test_a_connection_in_either_direction_has_its_path(remote):
    peer = Peer()
    assert peer.find(remote) is peer.spare
