"""The forks on which a group starts, while etcd is away or the catalogue is outdated."""

import contextlib
from dataclasses import replace

import pytest

from repl.cluster.catalogue.model import groups, keys
from repl.cluster.catalogue.model.reports import ReplicaReport
from repl.cluster.catalogue.requests.answers import Answer
from repl.cluster.catalogue.requests.list_history import Lineup
from repl.messages.errors import Refused
from repl.node.supervisor.services import group
from repl.node.supervisor.services.lineups import Told
from tests.cluster.catalogue import test_groups
from tests.node.supervisor.services.stage import in_loop

cluster = test_groups.cluster


class Scene:
    """The primary of `db`, beside a `wal` that was once rolled back. It is also its worker."""

    def __init__(self, catalogue):
        self.catalogue = catalogue
        self.has_etcd = True
        #: The fork of `wal` that etcd has, and that this node has missed.
        self.missed_fork = ""
        self.status = {"name": "db", "role": "primary", "line": {"id": "1"}}
        self.status["peers"] = []
        self.wal = Answer(ReplicaReport("wal", is_serving=True), takes_writes=True, fork="1/7")

    def last_volume(self):
        return self.status

    async def await_volume(self):
        return self.status

    async def run(self, _mark):
        self.status["overwrite_id"] = "8"

    async def _run_on(self, _node, _mark, _name):
        self.wal = replace(self.wal, fork=self.wal.fork.partition("/")[0] + "/9")

    async def _ask(self, _entry, nodes):
        return dict.fromkeys(nodes, replace(self.wal, leader_id=self.catalogue.volume.id))

    async def _change(self, decide):
        if not self.has_etcd:
            raise Refused("The catalogue cannot be used.", "etcd does not answer")
        if self.missed_fork:
            self.record(self.missed_fork)
        if (entry := decide(self.catalogue.view)) is not None:
            self.catalogue.write(entry)

    def record(self, fork):
        leader = self.catalogue.volume
        forks = {leader.id: "1", self.catalogue.catalogue.named("wal").id: fork}
        self.catalogue.write(groups.with_forks(leader, forks))

    def open(self):
        """Return the group of a daemon that has just started."""
        catalogue = self.catalogue
        known = group.Cluster(lambda: catalogue.view, self._ask, self._run_on, self._change)
        opened = group.Group("a", self, lambda: known, lambda: catalogue.volume.id)
        opened.mounts = {"wal": "/srv/wal"}
        return opened

    async def start(self, *, by_operator=False):
        """Return "" if a daemon that has just started may start the services, or else why not."""
        opened = self.open()
        async with contextlib.AsyncExitStack() as stack:
            stack.push_async_callback(opened.close)
            try:
                if by_operator:
                    await opened.accept_present_data()
                await opened.await_clearance()
            except Refused as refusal:
                return refusal.why
        return ""


@pytest.fixture
def scene(cluster, monkeypatch):
    monkeypatch.setattr(group, "LASTING_S", 0)
    monkeypatch.setattr(group, "ASK_PAUSE_S", 0.001)
    return Scene(cluster)


@pytest.mark.parametrize("by_operator", [False, True])
@in_loop
async def test_a_first_start_waits_for_etcd(scene, by_operator):
    scene.has_etcd = False
    assert "must be recorded" in await scene.start(by_operator=by_operator)


@in_loop
async def test_a_first_start_is_recorded_before_it_begins(scene):
    assert not await scene.start()
    assert scene.catalogue.volume.mounted[0].fork == "1/7"


@in_loop
async def test_a_node_that_has_missed_the_first_start_learns_its_forks(scene):
    scene.missed_fork = "1"
    assert "rolled back" in await scene.start()


@in_loop
async def test_a_later_start_needs_no_etcd(scene):
    scene.record("1/7")
    scene.has_etcd = False
    assert not await scene.start()


@pytest.mark.parametrize("forced", ["db", "wal"])
@in_loop
async def test_the_recorded_forks_do_not_pass_after_an_acceptance_that_was_lost(scene, forced):
    scene.record("1/7")
    scene.has_etcd = False

    def put_on(line):
        if forced == "wal":
            scene.wal = replace(scene.wal, fork=f"{line}/7")
        else:
            scene.status |= {"line": {"id": line}, "overwrite_id": ""}

    put_on("2")
    assert not await scene.start(by_operator=True)
    put_on("1")
    assert "may not fit" in await scene.start()


@in_loop
async def test_no_fork_is_accepted_while_a_volume_cannot_be_marked(scene):
    scene.record("1/7")
    scene.status["line"] = {"id": "2"}
    scene.wal = Answer()
    assert await scene.start(by_operator=True) == "no node serves wal"


@pytest.fixture
def outdated(scene):
    """Return a group that has missed a change, which etcd has then lost and overtaken."""
    opened = scene.open()
    changes = (*scene.catalogue.volume.list_changes, f"{scene.catalogue.volume.counter + 1}-lost")
    opened.hear(Told(Lineup("b", "other mounts", ("another list",), changes), is_primary=True))
    scene.catalogue.write(replace(scene.catalogue.volume, size_bytes=2 * test_groups.GIB))
    return opened


def test_an_unrelated_change_does_not_make_an_outdated_list_current(outdated):
    assert outdated.outdated_list() is not None


def test_a_new_replica_learns_that_the_list_of_its_primary_is_outdated(scene, outdated):
    newcomer = scene.open()
    newcomer.hear(outdated.lineup())
    assert newcomer.outdated_list() is not None


def test_another_change_of_the_mounts_does_not_make_up_for_the_lost_one(scene, outdated):
    catalogue = scene.catalogue
    catalogue.write(test_groups.planned(catalogue, "db", test_groups.mount("free")))
    outdated.start = keys.parsed(catalogue.volume).start
    outdated.mounts = groups.mounts_of(catalogue.volume)
    assert outdated.outdated_list() is not None
