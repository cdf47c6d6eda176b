"""The undoing of failed `start` lists on two nodes, under random switches, crashes and outages."""

import asyncio
import contextlib
import random
from dataclasses import replace

import pytest

from repl.cluster.catalogue.model import keys
from repl.cluster.catalogue.model.entries import Catalogue, Trouble, newer
from repl.cluster.catalogue.model.reports import ClusterView, NodeReport, ReplicaReport
from repl.cluster.catalogue.placement.rebuilding import Primary, with_facts
from repl.cluster.catalogue.requests import orders
from repl.cluster.catalogue.requests.list_history import with_changes
from repl.messages.errors import ReplError
from repl.messages.settings import inline_toml
from repl.node.supervisor.services import local_device, runner
from repl.node.supervisor.services.group import Cluster, Group
from repl.node.supervisor.services.kinds.service import Service
from repl.node.supervisor.services.leftovers import Leftovers
from repl.node.supervisor.services.lineups import Lineups, notice_of, read_notice
from repl.node.supervisor.services.runner import Runner
from repl.node.supervisor.services.site import Site
from repl.node.supervisor.services.states import Duty
from tests.node.supervisor.services.test_lineup_orders import BLANK, NONCES, written

ENTRIES = {
    "db": "mount:/db",
    "subvol": {"service": "mount:/db", "options": "subvol=new"},
    "badmount": {"service": "mount:/db", "options": "bad"},
    "app": "unit:app",
    "successor": "unit:successor",
    "bad": "unit:bad",
    "dying": "unit:dying",
    "ip": "ip:10.0.0.9/24",
    "badip": "ip:10.0.0.9/24 dev bad",
}
#: The entries that write the data. Each does so in a way of its own, and on each mount.
WRITERS = {"unit:app", "unit:successor", "ip:10.0.0.9/24"}
FAILING = ["db bad", "badmount", "bad"]
#: One world takes some lists of one family. Its first list is the one that has run at the start.
FAMILIES = [
    ["db app", "db successor", "db successor", "db successor", "db bad"],
    ["db app", "db successor", "db successor bad", "db app bad", "db bad successor", *FAILING],
    ["db app", "db dying successor", "db dying successor", "db dying successor", "db dying"],
    ["db app", "subvol app", "subvol app bad", "subvol successor", "db app bad", *FAILING],
    ["db ip", "subvol ip", "subvol ip bad", "db ip bad", "db badip", *FAILING],
]
REPORTS = {name: NodeReport(keep_s=0) for name in "ab"}
SEEDS = 300
STEPS = 12


def way_of(start):
    """Return how a list writes the data, or None if it does not."""
    # All addresses lead to one server.
    names = ("ip:10.0.0.9/24" if each.kind == "ip" else each.name for each in start)
    writer = next((each for each in names if each in WRITERS), None)
    return writer and (writer, start[0].place)


class Entry(Service):
    """An entry that starts at once, unless it is bad or its node lacks it."""

    def __init__(self, settings, site, node):
        super().__init__(settings, site)
        self.node = node

    async def check(self):
        pass

    async def start(self):
        if "bad" in self.name + self.settings.options or self.name == self.node.lacks:
            raise self.failure("start", "it is bad")
        if self.name in WRITERS:
            self.node.writes.append(way_of(self.node.group.start))

    async def stop(self):
        pass

    async def why_lost(self):
        return "it has died" if self.name == ENTRIES["dying"] else ""


class ModelRunner(Runner):
    """A runner of such entries, which looks at them only when the world says so."""

    def __init__(self, node, start, site):
        self.node = node
        super().__init__(start, site, node.group, lambda: None, self._is_never_disturbed)

    async def _is_never_disturbed(self, _since_s):
        return False

    def _make(self, settings):
        return Entry(settings, self._site, self.node)

    async def _watch(self):
        await asyncio.Event().wait()


class Node:
    """A supervisor. Its entry and its lineups outlast a crash."""

    def __init__(self, name, entry, folder):
        self.name, self.entry, self.lineups = name, entry, Lineups()
        self.is_primary = False
        self.lacks = ""
        self.writes = []
        self.site = Site(
            "db", name, folder / "sock", 3, "", bool, bool, lambda *_, **__: None, folder / "db"
        )
        self.open()

    def open(self):
        cluster = Cluster(self.view, None, None, None)
        self.group = Group(self.name, self, lambda: cluster, lambda: BLANK.id, self.lineups)
        start, former = self.lists()
        self.runner = ModelRunner(self, start, self.site)
        self.runner.trial.former = former
        self.runner.open()
        self.follow(is_primary=self.is_primary)

    def lists(self):
        trial = self.entry.trial
        former = trial and keys.parsed(keys.with_services(self.entry, trial.former)).start
        return keys.parsed(self.entry).start, former

    def last_volume(self):
        return {"name": "db", "role": "primary" if self.is_primary else "secondary"}

    def view(self):
        return ClusterView(Catalogue().merged([self.entry]), REPORTS, {})

    def follow(self, *, is_primary):
        self.is_primary = is_primary
        self.runner.follow(Duty.RUN if is_primary else Duty.LEAVE)

    def take(self, entry):
        before = self.view().catalogue
        self.entry = newer(self.entry, entry)
        self.lineups.keep_lost(self.name, before, self.view().catalogue, set())
        self.runner.try_out(*self.lists())

    def tell(self, other):
        other.group.hear(read_notice(self.name, notice_of(self.group.lineup())))

    def with_outcome(self):
        outcome = self.runner.trial.outcome
        trial = outcome if isinstance(outcome, bool) else Trouble(outcome.code, outcome.why, "")
        primary = Primary(self.name, ReplicaReport("db"), (), None, False, 0, trial=trial)
        return with_facts(self.entry, primary)


class World:
    """Two nodes in sync, etcd, and an operator."""

    def __init__(self, seed, folder):
        self.random = random.Random(seed)
        first, *others = self.random.choice(FAMILIES)
        self.lists = [first, *self.random.sample(others, self.random.choice([2, 3]))]
        self.etcd = written(with_changes(None, BLANK), first)
        self.entries = [self.etcd]
        #: How each list that the operator has set writes the data.
        self.orders = [way_of(keys.parsed(self.etcd).start)]
        #: By the nonce of an entry: the place of the last order that it has.
        self.order_of = {self.etcd.nonce: 0}
        #: How the data was last written, and under which order.
        self.data = self.orders[0], 0
        self.primary, self.secondary = (Node(name, self.etcd, folder) for name in "ab")
        self.primary.follow(is_primary=True)
        self.primary.lacks = self.random.choice(["", "unit:successor"])
        self.notice = ""
        self.undone = 0
        self.trace = [seed, first]

    def write(self, node, new):
        new = replace(new, counter=self.etcd.counter + 1, nonce=next(NONCES))
        self.order_of[new.nonce] = self.order_of[self.etcd.nonce]
        self.etcd = with_changes(self.etcd, new, node.lineups.awaited(BLANK.id))
        self.entries.append(self.etcd)

    async def meet_etcd(self, node):
        node.take(self.etcd)
        self.etcd = node.entry

    async def change(self, node):
        await self.meet_etcd(node)
        await self.settle()
        words = self.random.choice(self.lists)
        start = inline_toml([ENTRIES[each] for each in words.split()])
        self.write(node, orders.change(node.view(), self.etcd, [f"start={start}"]))
        self.order_of[self.etcd.nonce] = len(self.orders)
        self.orders.append(way_of(keys.parsed(self.etcd).start))
        await self.meet_etcd(node)
        if self.random.random() < 0.5:
            await self.meet_etcd(self.primary)
            await self.meet_etcd(self.secondary)
        return words

    async def record(self, _node):
        await self.meet_etcd(self.primary)
        await self.settle()
        if new := self.primary.with_outcome():
            self.undone += keys.services_of(new) != keys.services_of(self.etcd)
            self.write(self.primary, new)
            await self.meet_etcd(self.primary)

    async def restore_etcd(self, node):
        """Go to an earlier entry, and let further writes make that the newest."""
        self.etcd = self.random.choice(self.entries)
        while self.etcd.counter <= max(self.primary.entry.counter, self.secondary.entry.counter):
            self.write(node, self.etcd)

    async def fail_over(self, _node):
        self.primary.follow(is_primary=False)
        await self.settle()
        self.primary, self.secondary = self.secondary, self.primary
        self.primary.follow(is_primary=True)
        self.notice = ""

    async def crash(self, node):
        for task in node.runner._tasks:
            task.cancel()
        node.open()

    async def lack(self, node):
        node.lacks = self.random.choice(["", "", *sorted(WRITERS)])
        return node.lacks

    async def retry(self, _node):
        self.primary.runner.retry()

    async def look(self, _node):
        await self.primary.runner.look_for_losses()

    async def settle(self):
        """Let the runners work, and check each write."""
        for node in (self.secondary, self.primary):
            node.runner._review_wait()
            with contextlib.suppress(ReplError):
                await node.runner.await_start()
        if (notice := notice_of(self.primary.group.lineup())) != self.notice:
            self.notice = notice
            self.primary.tell(self.secondary)
        for way in self.primary.writes:
            last_way, order = self.data
            assert way == last_way or way in self.orders[order:], self.trace
            self.data = way, max(order, self.order_of[self.primary.entry.nonce])
        self.primary.writes.clear()

    async def play(self, steps):
        moves = [(step, node) for step in steps for node in (self.primary, self.secondary)]
        weights = [self.random.random() ** 2 for _ in moves]
        await self.settle()
        opening = [("change", self.primary), ("meet_etcd", self.secondary)]
        for step, node in opening + self.random.choices(moves, weights, k=STEPS):
            self.trace.append(f"{step} {node.name}")
            self.trace[-1] += f" {await getattr(self, step)(node) or ''}"
            await self.settle()
        return self.undone


ORDINARY = ["change", "record", "fail_over", "look"] * 2 + ["meet_etcd", "crash", "lack", "retry"]


@pytest.fixture(autouse=True)
def without_devices(monkeypatch):
    async def nothing(_site):
        pass

    monkeypatch.setattr(local_device, "thaw", nothing)
    monkeypatch.setattr(local_device, "force_off", nothing)
    monkeypatch.setattr(Leftovers, "save", lambda *_: None)
    monkeypatch.setattr(runner, "WATCH_PAUSE_S", 0)
    monkeypatch.setattr(runner, "REPEAT_PAUSES_S", (600, 600))


@pytest.mark.parametrize("losses", [0, pytest.param(1, marks=pytest.mark.slow)])
def test_only_an_operator_brings_an_earlier_way_of_writing_back(losses, tmp_path):
    async def play(seed):
        return await World(seed, tmp_path).play(ORDINARY + ["restore_etcd"] * losses)

    undone = sum(asyncio.run(play(seed)) for seed in range(SEEDS))
    assert undone, "the model must reach what it checks"
