"""Writing into the catalogue what this node's primaries decide about moves and rebuilds."""

from __future__ import annotations

from functools import partial

from repl.cluster.catalogue.model.entries import Trouble, VolumeEntry
from repl.cluster.catalogue.model.reports import (
    ClusterView,
)
from repl.cluster.catalogue.placement import rebuilding, third_replica
from repl.cluster.catalogue.placement.rebuilding import Primary
from repl.node.supervisor.catalogue.copy import random_id
from repl.node.supervisor.catalogue.exclusions import Exclusions
from repl.node.supervisor.catalogue.inquiry import Inquiry
from repl.node.supervisor.catalogue.reconciler import Reconciler
from repl.node.supervisor.catalogue.reporter import Reporter
from repl.node.supervisor.volumes import SupervisedVolumes


class Rebuilder:
    """Applies the rules of `rebuilding` and `third_replica` to the volumes that this node serves.

    It notes in a volume's `Watch` what holds that work up.
    """

    def __init__(
        self,
        volumes: SupervisedVolumes,
        reconciler: Reconciler,
        reporter: Reporter,
        inquiry: Inquiry,
    ) -> None:
        self._volumes = volumes
        self._reconciler = reconciler
        self._copy = reconciler.copy
        self._reporter = reporter
        self._exclusions = Exclusions(inquiry)

    def find_due(self, view: ClusterView) -> list[str]:
        """Return the volumes that may have work, and forget what held up the others."""
        primaries = self._reporter.primaries
        due = [name for name, each in primaries.items() if self._may_have_work(view, name, each)]
        for name, watch in self._reporter.watches.items():
            if name not in due:
                watch.rebuild_trouble = None
                watch.obstacles = {}
        self._exclusions.keep_only(due)
        return due

    async def advance(self, view: ClusterView, name: str) -> None:
        """Take the next step for one volume, if there is one. Raises ReplError."""
        if self._decide(view, name, self._reporter.primaries.get(name)) is None:
            return
        # The worker answers after it has taken the settings, so it speaks of this very entry.
        held = self._reconciler.held[name]
        counter = self._reconciler.counters.get(name)
        answer = await self._volumes.workers[name].ask_volume()
        if not self._reconciler.is_running(name) or counter != self._reconciler.counters.get(name):
            return
        primary = self._reporter.primary_of(answer, held)
        new = await self._copy.change(partial(self._decide, name=name, primary=primary))
        if new is not None:
            self._tell(held, new)

    def _may_have_work(self, view: ClusterView, name: str, primary: Primary) -> bool:
        """Return whether `rebuilding.decide` may have work for a volume that this node serves.

        It has none for a volume at rest, so an idle node reads no reports.
        """
        entry = self._entry_of(view, name)
        report = primary.report
        return entry is not None and (
            not report.is_in_sync
            or bool(entry.move or entry.relocation or entry.trial or entry.revival)
            or entry.lacks_second
            or entry.standby != primary.standby
            or bool(primary.forks)
            or third_replica.has_work(entry, report)
            or bool(rebuilding.too_unstable(view, entry, primary))
            or any(each.is_replacement for each in entry.setbacks)
            or report.size_bytes > entry.size_bytes
            or any(view.is_unwanted(each) for each in entry.replicas)
        )

    def _entry_of(self, view: ClusterView, name: str) -> VolumeEntry | None:
        held = self._reconciler.held.get(name)
        entry = None if held is None else view.catalogue.volumes.get(held.id)
        # A replica that has yet to follow a rename runs with an outdated entry.
        return entry if entry is not None and entry.name == name else None

    def _decide(self, view: ClusterView, name: str, primary: Primary | None) -> VolumeEntry | None:
        entry = self._entry_of(view, name)
        if entry is None or primary is None or not primary.report.is_serving:
            return None
        decide = third_replica.decide if entry.has_three else rebuilding.decide
        decided = decide(view, entry, primary, random_id)
        if isinstance(decided, VolumeEntry):
            decided = self._exclusions.checked(view, entry, decided, primary)
        moves = rebuilding.unstable_moves(view, entry, primary, random_id)
        watch = self._reporter.watches[name]
        watch.obstacles = {node: each for node, each in moves.items() if isinstance(each, Trouble)}
        watch.rebuild_trouble = None
        if not isinstance(decided, Trouble):
            return decided
        watch.rebuild_trouble = decided
        return None

    def _tell(self, old: VolumeEntry, new: VolumeEntry) -> None:
        """Emit the event for the start or the end of a move."""
        name = new.name
        move = new.move or old.move
        if (local := new.relocation) is not None and old.relocation is None:
            node = local.leaving
            code = "REPLICA_REBUILDING" if local.is_replacement else "MOVE_STARTED"
            text = f"the replica on {node} is built anew in {local.newcomer.folder}"
            self._volumes.emit(name, code, text, leaving=node, to=node)
        if move is None or (old.move is not None and new.move is not None):
            return
        leaving = move.leaving
        to = move.newcomer.node
        if new.move is not None and move.is_replacement:
            code, text = "REPLICA_REBUILDING", f"the replica on {leaving} is rebuilt on {to}"
        elif new.move is not None:
            code, text = "MOVE_STARTED", f"the replica on {leaving} moves to {to}"
        elif to in new.nodes:
            code, text = "MOVE_FINISHED", f"{to} has the replica that was on {leaving}"
        else:
            code, text = "MOVE_CANCELLED", f"the move from {leaving} to {to} is cancelled"
        self._volumes.emit(name, code, text, leaving=leaving, to=to)
