"""The changes that a node makes in the catalogue by itself: its own entry, and tidying up."""

from __future__ import annotations

import time
from dataclasses import replace
from functools import partial
from typing import Final

from repl.cluster.catalogue.model import forgetting
from repl.cluster.catalogue.model.entries import NodeEntry, VolumeEntry
from repl.cluster.catalogue.model.reports import (
    ClusterView,
)
from repl.cluster.catalogue.model.wastebasket import is_purged
from repl.node.supervisor.catalogue import addresses
from repl.node.supervisor.catalogue.publisher import Publisher
from repl.node.supervisor.catalogue.reconciler import Reconciler
from repl.node.supervisor.reload.reloader import Reloader
from repl.node.supervisor.wastebasket.keeper import Wastebasket

FORGET_PAUSE_S: Final = 5.0


class Upkeep:
    """Keeps this node's entry current, and takes out what no node needs any more."""

    def __init__(
        self,
        reloader: Reloader,
        reconciler: Reconciler,
        wastebasket: Wastebasket,
        publisher: Publisher,
    ) -> None:
        self._node = reloader.config.node.name
        self._reloader = reloader
        self._reconciler = reconciler
        self._copy = reconciler.copy
        self._wastebasket = wastebasket
        self._publisher = publisher
        self._forget_s = 0.0

    async def enter(self, view: ClusterView) -> NodeEntry:
        """Write this node's entry if that has changed. Return it with the counter of `view`."""
        entry = self.own_entry(view)
        is_changed = entry != view.catalogue.nodes.get(self._node)
        if is_changed and addresses.may_enter(self._reloader.config, view.catalogue):
            await self._copy.change(self.own_entry)
        return entry

    def own_entry(self, view: ClusterView) -> NodeEntry:
        """Return this node's entry as its configuration wants it."""
        config = self._reloader.config
        assert config.cluster is not None
        entry = view.catalogue.nodes.get(self._node) or NodeEntry(self._node, "")
        address = str(config.main_address)
        if entry.counter and entry.address != address and self._publisher.is_name_taken:
            return entry
        several = tuple(map(str, config.node.addresses))
        return replace(entry, address=address, addresses=several, zone=config.cluster.zone)

    async def forget_retired(self, view: ClusterView) -> None:
        """Take this node's retired replicas out of their entries once they are put away."""
        for volume in view.catalogue.live:
            if any(each.replica.node == self._node for each in volume.retired):
                without = partial(self._without_retired, volume)
                if without(self._copy.view()) is not None:
                    await self._copy.change(without)

    def _without_retired(self, volume: VolumeEntry, view: ClusterView) -> VolumeEntry | None:
        reconciler = self._reconciler
        entry = view.catalogue.current(volume)
        held = reconciler.held_of(entry)
        if not reconciler.is_settled:
            return None
        held_id = reconciler.replica_of(held).id if held else 0
        kept = {each.kept.id: each.kept for each in self._wastebasket.reports()}
        # The entry carries an order to erase one until that is done.
        ordered = [each.id for each in kept.values() if is_purged(each, view.catalogue)]
        left = [
            each
            for each in entry.retired
            if each.replica.node != self._node or each.replica.id in (held_id, *ordered)
        ]
        return None if len(left) == len(entry.retired) else replace(entry, retired=tuple(left))

    async def forget_deleted(self, view: ClusterView) -> None:
        """Forget old tombstones, if that is this node's job."""
        if not forgetting.is_in_charge(view.catalogue, self._node):
            return
        if self._copy.etcd.forgotten:
            await self._copy.erase_forgotten()
        elif time.monotonic() >= self._forget_s:
            self._forget_s = time.monotonic() + FORGET_PAUSE_S
            if forgetting.may_be_due(self._copy.catalogue):
                await self._copy.move_horizon()
