"""When a snapshot counts as lacking for good."""

from types import SimpleNamespace

import pytest

from repl.core.model.snapshot_index import BACKUP, OPERATOR, Snapshot
from repl.core.snapshots.lacks import PATIENCE_S, Lacks


class Scene:
    """Alpha's view of a pair in sync, in which `lacking` does not hold the snapshot monday."""

    def __init__(self, lacking, kind=OPERATOR):
        self.snapshot = Snapshot(1, 1, "monday", kind, 0, 1 << 20)
        held = {node: () if node == lacking else (self.snapshot,) for node in ("alpha", "beta")}
        self.volume = SimpleNamespace(node="alpha", now=0.0, outbox=SimpleNamespace(changed=False))
        self.volume.peers = ["beta"]
        self.volume.third = None
        index = SimpleNamespace(snapshots=held["alpha"])
        self.keeper = SimpleNamespace(index=index, is_loading=False, is_fetching=False)
        self.exchange = SimpleNamespace(
            peer=SimpleNamespace(name="beta", is_established=True),
            is_current=True,
            needs_anchor=False,
            of_extra=None,
            theirs=SimpleNamespace(snapshots=held["beta"], is_fetching=False, needs_anchor=False),
            known=lambda: [self.snapshot],
            is_only_suspect=lambda _snapshot_id: False,
        )
        self.lacks = Lacks(self.volume, self.keeper, self.exchange)

    def add_follower(self, *, is_in_sync=True):
        """Add gamma, which holds no snapshot. Return its listing."""
        self.volume.third = SimpleNamespace(name="gamma", is_established=is_in_sync)
        listing = SimpleNamespace(snapshots=(), is_fetching=False, needs_anchor=False)
        self.exchange.of_extra = self.exchange.of_third = self.exchange.of_follower = listing
        return listing

    def fetch(self, *, needs_anchor=False):
        self.keeper.is_fetching = self.exchange.theirs.is_fetching = True
        self.exchange.needs_anchor = self.exchange.theirs.needs_anchor = needs_anchor

    def reported_after(self, seconds, *, is_cutting=False):
        for _second in range(int(seconds)):
            self.volume.now += 1
            self.lacks.tick(is_cutting=is_cutting)
        return [each["node"] for each in self.lacks.status()]


LONG_S = 10 * PATIENCE_S
either_node = pytest.mark.parametrize("node", ["alpha", "beta"])


@either_node
def test_a_lack_is_reported_only_once_it_has_lasted(node):
    scene = Scene(node)
    assert scene.reported_after(PATIENCE_S - 1) == []
    assert scene.reported_after(2) == [node] and scene.volume.outbox.changed


@either_node
def test_a_long_fetch_is_not_reported(node):
    scene = Scene(node)
    scene.fetch()
    assert scene.reported_after(LONG_S) == []


@either_node
def test_a_fetch_that_never_gets_its_anchor_is_reported(node):
    scene = Scene(node)
    scene.fetch(needs_anchor=True)
    assert scene.reported_after(LONG_S) == [node]


def test_a_snapshot_that_is_being_taken_is_not_reported():
    assert Scene("beta").reported_after(LONG_S, is_cutting=True) == []


def test_the_snapshot_of_a_running_backup_is_not_reported():
    assert Scene("beta", BACKUP).reported_after(LONG_S) == []


def test_a_report_outlasts_further_attempts_and_ends_with_the_copy():
    scene = Scene("beta")
    scene.reported_after(LONG_S)
    scene.fetch()
    assert scene.reported_after(1) == ["beta"]
    scene.exchange.theirs.snapshots = (scene.snapshot,)
    assert scene.reported_after(0) == []


def test_the_lack_of_a_snapshot_that_no_node_may_send_is_not_reported():
    scene = Scene("beta")
    scene.exchange.is_only_suspect = lambda _snapshot_id: True
    assert scene.reported_after(LONG_S) == []


def test_a_lack_on_the_follower_is_reported():
    scene = Scene("nobody")
    scene.add_follower()
    assert scene.reported_after(LONG_S) == ["gamma"]


def test_a_snapshot_that_only_the_follower_holds_is_reported_for_the_primary():
    scene = Scene("alpha")
    scene.exchange.theirs.snapshots = ()
    scene.add_follower().snapshots = (scene.snapshot,)
    assert scene.reported_after(LONG_S) == ["alpha"]


def test_a_long_fetch_of_the_follower_is_not_reported():
    scene = Scene("nobody")
    scene.add_follower().is_fetching = True
    assert scene.reported_after(LONG_S) == []


def test_a_fetch_of_the_secondary_does_not_excuse_the_follower():
    scene = Scene("beta")
    scene.add_follower()
    scene.fetch()
    assert scene.reported_after(LONG_S) == ["gamma"]


def test_a_third_replica_that_is_being_resynced_is_not_reported():
    scene = Scene("nobody")
    scene.add_follower(is_in_sync=False)
    assert scene.reported_after(LONG_S) == []
