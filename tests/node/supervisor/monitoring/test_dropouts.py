"""Which of a worker's statuses count as dropouts."""

from __future__ import annotations

import pytest

from repl.api.status import read_volume
from repl.cluster.catalogue.model.entries import Catalogue, NodeEntry, NodeState
from repl.config.addresses import Address
from repl.health import health
from repl.link.paths import PeerPaths
from repl.node.supervisor.monitoring.dropouts import Dropouts
from tests.cli import recorded

IN_SYNC = recorded.volume()


def apart(**fields):
    return recorded.peer(**{"connection_state": "connecting", "silent_s": 3.0} | fields)


def without_beta(**fields):
    return recorded.volume(peers=[apart(**fields)])


LOST = without_beta()


class Alpha:
    """The observer, and its copy of the catalogue."""

    def __init__(self):
        self.now_s = 0.0
        self.running = {"alpha", "beta"}
        self.catalogue = Catalogue()
        self.events = []
        self.dropouts = Dropouts("alpha", self._emit, lambda: self.now_s)
        self.dropouts.follow(self)

    def _emit(self, volume, code, _text, **fields):
        self.events.append((volume, code, fields["peer"]))

    def running_nodes(self, _within_s):
        return self.running

    def set_beta(self, state):
        self.catalogue = Catalogue({"beta": NodeEntry("beta", "beta:7790", state=state)})

    def repeat(self, *statuses):
        """Show each status for 10 s, in four rounds. Return the counts and times."""
        for _ in range(4):
            self.now_s += 60
            for status in (IN_SYNC, *statuses, IN_SYNC):
                for _ in range(11):
                    self.now_s += 1
                    self.dropouts.on_status(status)
        return [(each["count"], each["unusable_s"]) for each in self.dropouts.status("r0")]


def test_a_series_has_one_event():
    alpha = Alpha()
    alpha.repeat(LOST)
    assert alpha.events == [("r0", "REPLICA_UNSTABLE", "beta")]


def test_the_resync_adds_no_time():
    assert Alpha().repeat(LOST, recorded.resyncing()) == [(4, 40)]


def test_a_primary_that_this_node_takes_over_from_has_dropped_out():
    statuses = (recorded.secondary("r0"), recorded.secondary("r0", peers=[apart()]), LOST)
    assert Alpha().repeat(*statuses) == [(4, 40)]


NO_DROPOUTS = {
    "clean stop": [without_beta(stopped=True), LOST],
    "disconnected here": [LOST | {"cut_by": "root"}, LOST],
    "disconnected there": [LOST, without_beta(link_problem={"code": "LINK_DISABLED"})],
    "stopped there": [LOST, without_beta(link_problem={"code": "LINK_PEER_STOPPED"})],
    "quick reconnection": [without_beta(silent_s=1.5)],
    "reconnection of a member": [without_beta(member=True)],
    "split-brain": [LOST, without_beta(split_brain=True)],
    "own worker restarts": [recorded.closed("r0"), LOST],
    "replaced as primary": [LOST, recorded.secondary("r0", peers=[apart()])],
    "secondary": [recorded.secondary("r0"), recorded.secondary("r0", peers=[apart()])],
}


@pytest.mark.parametrize("case", NO_DROPOUTS)
def test_no_dropout(case):
    assert Alpha().repeat(*NO_DROPOUTS[case]) == []


def on_path(remote):
    return IN_SYNC | {"connections": [{"peer": "beta", "kind": "replication", "remote": remote}]}


@pytest.mark.parametrize(
    ("absence", "remote", "counted"),
    [
        ([LOST], "10.0.0.2:7790", []),
        ([LOST], "10.0.1.2", [(4, 40)]),  # the same path, dialled from its other end
        ([LOST, LOST], "10.0.0.2:7790", [(4, 84)]),
    ],
)
def test_only_a_prompt_change_of_path_is_no_dropout(absence, remote, counted):
    paths = PeerPaths()
    paths.configure([Address("10.0.1.2", 7790), Address("10.0.0.2", 7790)])
    alpha = Alpha()
    alpha.dropouts.find_path = lambda _peer, remote: paths.find(remote)
    assert alpha.repeat(on_path("10.0.1.2:7790"), *absence, on_path(remote)) == counted


def test_a_drained_node_does_not_drop_out():
    alpha = Alpha()
    alpha.set_beta(NodeState.DRAINED)
    assert alpha.repeat(LOST) == []


def test_resuming_a_node_forgets_its_dropouts():
    alpha = Alpha()
    alpha.repeat(LOST)
    alpha.set_beta(NodeState.DRAINED)
    assert alpha.dropouts.status("r0")
    alpha.set_beta(NodeState.ACTIVE)
    assert not alpha.dropouts.status("r0")


def test_a_replica_that_has_moved_away_is_forgotten():
    alpha = Alpha()
    alpha.repeat(LOST)
    alpha.dropouts.on_status(recorded.volume(peers=[recorded.peer(name="gamma")]))
    assert not alpha.dropouts.status("r0")


@pytest.mark.parametrize(("running", "suspect"), [(None, "alpha"), ({"alpha", "beta"}, "beta")])
def test_a_primary_that_loses_all_others_suspects_itself(running, suspect):
    alpha = Alpha()
    alpha.running = running
    alpha.repeat(LOST)
    status = read_volume(IN_SYNC | {"dropouts": alpha.dropouts.status("r0")})
    assert health.judge_volume(status).sentence.startswith(suspect)


def test_no_time_counts_without_etcd():
    alpha = Alpha()
    alpha.running = None
    assert alpha.repeat(LOST) == [(4, 0)]


@pytest.mark.parametrize(
    ("link", "running", "unusable_s"),
    [(recorded.peer, {"gamma"}, 40), (apart, {"gamma"}, 0), (apart, set(), 40)],
)
def test_no_time_counts_without_a_link_to_any_running_node(link, running, unusable_s):
    alpha = Alpha()
    alpha.running |= running
    alpha.dropouts.on_status(recorded.volume("r1", peers=[link(name="gamma")]))
    assert alpha.repeat(LOST) == [(4, unusable_s)]
