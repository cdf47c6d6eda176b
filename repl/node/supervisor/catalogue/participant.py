"""This node's part in the cluster: it follows the catalogue, reports, and rebuilds replicas.

Two loops drive the parts. One talks to etcd and may wait for it. The other works on this node, and
never does. What needs a disk has a loop of its own, in `Storage`.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Collection
from dataclasses import replace
from typing import Final

from repl.api.snapshots import require_not_replaced
from repl.cluster.catalogue.model.entries import Trouble, VolumeEntry
from repl.cluster.catalogue.model.reports import (
    ClusterView,
    NodeReport,
)
from repl.cluster.catalogue.model.wastebasket import HealthProof
from repl.cluster.catalogue.requests import answers as live
from repl.cluster.catalogue.requests import orders
from repl.cluster.etcd.catalogue import EtcdCatalogue
from repl.cluster.etcd.causes import EtcdError
from repl.cluster.etcd.client import EtcdClient
from repl.messages.errors import Refused, ReplError
from repl.node.supervisor.backups.deletion_marks import DeletionMarker
from repl.node.supervisor.catalogue import addresses
from repl.node.supervisor.catalogue.advisor import Advisor
from repl.node.supervisor.catalogue.copy import REFRESH_TIMEOUT_S, Copy
from repl.node.supervisor.catalogue.duties import Duties
from repl.node.supervisor.catalogue.host import Host
from repl.node.supervisor.catalogue.inquiry import ANSWER_TIMEOUT_S, Inquiry
from repl.node.supervisor.catalogue.pace import Pace
from repl.node.supervisor.catalogue.publisher import Publisher
from repl.node.supervisor.catalogue.rebuilder import Rebuilder
from repl.node.supervisor.catalogue.reconciler import Reconciler
from repl.node.supervisor.catalogue.reporter import Reporter
from repl.node.supervisor.catalogue.self_checks import SelfChecks
from repl.node.supervisor.catalogue.storage import Storage
from repl.node.supervisor.catalogue.upkeep import Upkeep
from repl.node.supervisor.reload.reloader import Reloader
from repl.node.supervisor.volumes import SupervisedVolumes
from repl.node.supervisor.wastebasket.keeper import Surroundings, Wastebasket
from repl.node.tasks import Tasks, set_within

POLL_PAUSE_S: Final = 0.5
#: The pause between two looks at the volumes: at rest, and while `Pace.is_busy`.
IDLE_PAUSE_S: Final = 2.0
BUSY_PAUSE_S: Final = 0.1
LOOK_TIMEOUT_S: Final = 0.5


class Participant:
    """This node's part in the cluster's catalogue. Call `load`, `open`, `close`."""

    def __init__(
        self, reloader: Reloader, volumes: SupervisedVolumes, inquiry: Inquiry, host: Host
    ) -> None:
        self.node = reloader.config.node.name
        self.inquiry = inquiry
        self.host = host
        self._reloader = reloader
        self._volumes = volumes
        self._pace = pace = Pace()
        self._has_looked = asyncio.Event()
        self._tasks = Tasks()

        # The parts that make this node match the catalogue.
        self.wastebasket = wastebasket = Wastebasket(self._surroundings())
        reconciler = Reconciler(reloader, volumes, wastebasket, pace.look_soon)
        self._reconciler: Reconciler = reconciler
        self.copy: Copy = reconciler.copy
        self._duties = duties = Duties(
            reconciler, reloader, volumes, wastebasket, inquiry, host.run, pace.look_soon
        )
        self.deletion_marker = DeletionMarker(lambda: reloader.config, self.copy.view, volumes.emit)

        # Those that find out its state.
        self.storage = Storage(reloader, volumes, reconciler, wastebasket, pace)
        measured = self.storage.measured
        self._reporter = Reporter(
            reloader, volumes, reconciler, wastebasket, duties, measured, host
        )
        watches = self._reporter.watches
        self.advisor = Advisor(
            reloader, reconciler, duties, measured, watches, pace, host, volumes.workers
        )

        # Those that write to etcd.
        self._publisher = Publisher(self.node, self.copy)
        self._upkeep = Upkeep(reloader, reconciler, wastebasket, self._publisher)
        self._rebuilder = Rebuilder(volumes, reconciler, self._reporter, self.inquiry)

        reloader.follow(lambda _config: pace.measure_soon())
        volumes.usage.sharing.watchers.append(pace.measure_soon)
        reloader.check = lambda old, new: addresses.check_reload(old, new, self.copy.catalogue)

    async def load(self) -> None:
        """Declare the volumes of the stored catalogue. It needs no etcd."""
        await self._reconciler.load()

    def open(self, client: EtcdClient) -> None:
        self.copy.connect(EtcdCatalogue(client, self._reloader.config.failover.prefix))
        self._tasks.start(
            self.storage.follow(), "measure the free space for replicas", essential=True
        )
        self._tasks.start(self._follow(), "follow the catalogue", essential=True)
        self._tasks.start(self._talk(), "read the catalogue", essential=True)
        self._tasks.start(self.wastebasket.tend(), "tend the wastebasket", essential=True)
        self.deletion_marker.open()

    async def close(self) -> None:
        await self._tasks.close()
        await self.deletion_marker.close()
        await self.storage.close()
        await self._duties.close()
        await self._reconciler.close()

    # The loop on this node.

    async def _follow(self) -> None:
        while True:
            self._pace.look_due.clear()
            before = self._reconciler.held
            was_settled = self._reconciler.is_settled
            await self._reconciler.step()
            if not was_settled:
                self.wastebasket.on_new_catalogue()
            if self._reconciler.held != before:
                self._pace.measure_soon()
            if self._reconciler.held != before or self._duties.running:
                self._pace.stay_busy()
            self._look()
            self._has_looked.set()
            is_busy = self._pace.is_busy
            await asyncio.sleep(BUSY_PAUSE_S / 2)
            await set_within(self._pace.look_due, BUSY_PAUSE_S / 2 if is_busy else IDLE_PAUSE_S)

    def _look(self) -> None:
        if self.storage.has_unchecked_dirs:
            self._pace.measure_soon()
        self._reporter.look()
        if self._publisher.has_news and self._pace.is_busy:
            self._pace.exchange_soon()

    # The loop with etcd.

    async def _talk(self) -> None:
        while True:
            self._pace.exchange_due.clear()
            with contextlib.suppress(ReplError, EtcdError):  # the status and commands tell of it
                await self._exchange()
            await set_within(self._pace.exchange_due, POLL_PAUSE_S)

    async def _exchange(self) -> None:
        was_fresh = self.copy.is_fresh
        view = await self.advisor.refresh()
        if not was_fresh:
            self._pace.look_soon()
        listed = view.catalogue.nodes.get(self.node)
        if listed is not None and not await self.host.check_listing(listed.address):
            return
        entry = await self._upkeep.enter(view)
        if entry.counter:
            await self._publisher.publish()
        await self._upkeep.forget_retired(view)
        if due := self._rebuilder.find_due(view):
            view = await self.copy.refresh(with_reports=True)
        for name in due:
            await self._rebuilder.advance(view, name)
            await self._publisher.publish()
        await self._upkeep.forget_deleted(view)
        for _entry in self._volumes.lineups.to_join(self.copy.catalogue):
            await self.copy.change(self._next_to_join)

    def _next_to_join(self, view: ClusterView) -> VolumeEntry | None:
        """Return an entry that has a list which was set again. Its write joins both histories."""
        due = self._volumes.lineups.to_join(view.catalogue)
        return replace(due[0], nonce=0) if due else None  # an equal entry would not be written

    # For the wastebasket.

    def _surroundings(self) -> Surroundings:
        return Surroundings(
            config=lambda: self._reloader.config,
            catalogue=lambda: self.copy.catalogue if self._reconciler.is_informed else None,
            refresh=lambda: self.copy.try_refresh(),
            held=lambda: map(self._reconciler.replica_of, self._reconciler.held.values()),
            confirm=self.inquiry.confirms,
            prove=self._prove,
            verify=SelfChecks(self.inquiry).why_unverified,
            emit=self._volumes.emit,
            on_change=self._on_wastebasket_change,
            sharing=self._volumes.usage.sharing,
        )

    def _on_wastebasket_change(self) -> None:
        if self.wastebasket.reports() != self.copy.own_report.wastebasket:
            self._pace.stay_busy()
            self._pace.measure_soon()
            self._pace.look_soon()

    async def _prove(self, volume: VolumeEntry) -> HealthProof | Trouble:
        """Ask what a volume holds now. The primary's state is read last, so it is the freshest."""
        source = live.source_of(await self.inquiry.answers(volume))
        listing = await self.inquiry.snapshots(volume, source) if source else None
        return live.proof_of(volume, await self.inquiry.answers(volume), listing)

    # For commands.

    async def look_again(self) -> None:
        """Bring this node's own report up to date, unless that takes long."""
        self._has_looked.clear()
        self._pace.look_soon()
        await set_within(self._has_looked, LOOK_TIMEOUT_S)

    async def fresh_report(self, name: str) -> NodeReport:
        """Look at the disks and the wastebasket, and return the report with only this volume."""
        if (worker := self._volumes.workers.get(name)) is not None:
            await worker.ask_volume()
        if not await self.storage.measure_again():
            what = f"{self.node} cannot tell what it has of {name}."
            raise Refused(what, "a disk does not answer", "replctl list", code="DISK_UNUSABLE")
        await self.wastebasket.inventory(name)  # it scans the disks
        self._look()
        report = self.copy.own_report
        entry = self.copy.catalogue.named(name)
        origin = entry.origin if entry is not None else 0  # that volume may have had another name
        names = {name, *(each.name for each in entry.former_names)} if entry else {name}
        kept = [e for e in report.wastebasket if e.kept.name in names or e.kept.entry_id == origin]
        return replace(
            report,
            replicas={key: each for key, each in report.replicas.items() if key in names},
            wastebasket=tuple(kept),
        )

    async def try_again(self, names: Collection[str]) -> None:
        """Give the blocked work on these volumes a new start. Return once the report says so."""
        if await self.copy.try_refresh():
            return
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(REFRESH_TIMEOUT_S):
                while not self._reconciler.is_settled:  # the order may have cancelled that work
                    await asyncio.sleep(BUSY_PAUSE_S / 2)
                for name in self._reporter.watches.keys() & names:
                    self._duties.try_again(name)
                    self._reporter.watches[name].try_again()
                self._pace.stay_busy()
                self._look()
                while self._publisher.has_news:
                    await asyncio.sleep(BUSY_PAUSE_S / 2)

    def locate(self, name: str) -> tuple[str, ...]:
        """Return the other nodes that have a volume, the serving one first."""
        view = self.copy.view()
        if (entry := view.catalogue.named(name)) is None:
            return ()

        # Without etcd, the reports keep naming a primary that has long been replaced.
        recent = self.inquiry.recent_primary(entry)

        def rank(node: str) -> tuple[bool, bool, bool]:
            replica = entry.replica_on(node)
            report = view.report_of(name, replica) if replica else None
            is_reported = bool(report and report.is_serving)
            return node != recent, not is_reported, node not in entry.nodes or report is None

        return tuple(sorted((r.node for r in entry.placed if r.node != self.node), key=rank))

    async def require_current_snapshot(self, volume: str, name: str, snapshot_id: str) -> None:
        """Raise Refused if a primary on another node has given that name to a later snapshot."""
        view = self.copy.view()
        if (entry := view.catalogue.named(volume)) is None:
            return
        for node in view.primaries_of(entry):
            if node == self.node or not view.is_up(node):
                continue
            if listing := await self.inquiry.snapshots(entry, node, ANSWER_TIMEOUT_S):
                require_not_replaced(volume, {"name": name, "id": snapshot_id}, listing)

    def recent_primary(self, name: str) -> str:
        """Return another node that has just answered as the volume's primary, or ""."""
        entry = self.copy.view().catalogue.named(name)
        node = "" if entry is None else self.inquiry.recent_primary(entry)
        return "" if node == self.node else node

    def former_ids(self, name: str) -> set[str]:
        """Return the ids of the volumes that had this name before the present one, if any."""
        catalogue = self.copy.catalogue
        if catalogue.named(name) is None:
            return set()
        named = (each for each in catalogue.volumes.values() if each.has_had(name))
        return {f"{each.id:016x}" for each in named if each.is_deleted or each.name != name}

    def is_superseded(self, name: str) -> bool:
        return self._reconciler.is_superseded(name)

    def require_volume(self, name: str) -> None:
        """Raise NoSuchThing if etcd has lately shown that no node has a volume of this name."""
        view = self.copy.view()
        if self.copy.is_fresh and not orders.in_files(view, name):
            orders.find(view, name)

    def view_with_own_node(self) -> ClusterView:
        """Return the cluster with this node, which etcd cannot list before it has a majority."""
        view = self.copy.view()
        if self.node in view.catalogue.nodes:
            return view
        return replace(view, catalogue=view.catalogue.merged([self._upkeep.own_entry(view)]))

    def node_addresses(self) -> list[str]:
        """Return the addresses of the nodes in this node's copy of the catalogue."""
        return [each.address for each in self.copy.catalogue.nodes.values()]
