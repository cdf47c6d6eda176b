"""Telling a snapshot that keeps lacking on a node from one that is being taken or fetched."""

from __future__ import annotations

from typing import Any

from repl.core.model.snapshot_index import BACKUP, Snapshot
from repl.core.snapshots.exchange import Exchange
from repl.core.snapshots.keeper import Keeper
from repl.core.state.volume_state import VolumeState

#: A snapshot keeps lacking once its node has fetched nothing for this long in total. That leaves
#: time for an anchor and for one retry.
PATIENCE_S = 12.0


class Lacks:
    """For how long each replica that is in sync has lacked a snapshot without fetching any."""

    def __init__(self, volume: VolumeState, keeper: Keeper, exchange: Exchange) -> None:
        self._volume = volume
        self._keeper = keeper
        self._exchange = exchange
        #: By node and snapshot id. A fetch stops the count but does not reset it, so attempts that
        #: keep failing do not make the status flap.
        self._idle_s: dict[tuple[str, int], float] = {}
        self._ticked_s = volume.now

    @property
    def is_counting(self) -> bool:
        """Whether a snapshot is lacking, and has not been reported yet."""
        return any(idle_s < PATIENCE_S for idle_s in self._idle_s.values())

    def tick(self, *, is_cutting: bool) -> None:
        passed_s = self._volume.now - self._ticked_s
        self._ticked_s = self._volume.now
        before = self._idle_s
        self._idle_s = {}
        for node, snapshot in self._lacking():
            key = node, snapshot.id
            idle_s = before.get(key, 0.0)
            if key in before and not (is_cutting or self._is_fetching(node)):
                if idle_s < PATIENCE_S <= idle_s + passed_s:
                    self._volume.outbox.changed = True
                idle_s += passed_s
            self._idle_s[key] = idle_s

    def status(self) -> list[dict[str, Any]]:
        """Return an object for each node on which snapshots keep lacking."""
        names: dict[str, list[str]] = {}
        for node, snapshot in self._lacking() if self._idle_s else []:
            if self._idle_s.get((node, snapshot.id), 0.0) >= PATIENCE_S:
                names.setdefault(node, []).append(snapshot.name)
        return [
            {"node": node, "count": len(found), "newest": found[-1]}
            for node, found in sorted(names.items())
        ]

    def _lacking(self) -> list[tuple[str, Snapshot]]:
        """Return each node with each snapshot that it lacks, oldest first."""
        found = self._lacking_in_pair() + self._lacking_on_follower() + self._only_on_follower()
        # No node fetches a suspect copy, and the status reports that separately.
        return [pair for pair in found if not self._exchange.is_only_suspect(pair[1].id)]

    def _lacking_on_follower(self) -> list[tuple[str, Snapshot]]:
        """Only the primary hears of the follower's snapshots, and only it can supply them."""
        follower = self._volume.third
        listing = self._exchange.of_extra
        if follower is None or listing is None or not follower.is_established:
            return []
        here = {each.id for each in self._keeper.index.snapshots}
        lacking = here - {each.id for each in listing.snapshots}
        return [
            (follower.name, each)
            for each in (self._exchange.known() if lacking else ())
            if each.kind != BACKUP and each.id in lacking
        ]

    def _only_on_follower(self) -> list[tuple[str, Snapshot]]:
        """The primary must fetch those first, so they count as lacking there."""
        exchange = self._exchange
        if self._volume.third is None or self._keeper.is_loading:
            return []
        only = {each.id for each in exchange.of_follower.snapshots}
        only -= {each.id for each in self._keeper.index.snapshots}
        if exchange.is_current:
            only -= {each.id for each in exchange.theirs.snapshots}
        return [
            (self._volume.node, each)
            for each in (exchange.known() if only else ())
            if each.kind != BACKUP and each.id in only
        ]

    def _lacking_in_pair(self) -> list[tuple[str, Snapshot]]:
        exchange = self._exchange
        peer = exchange.peer
        # A peer that is not in sync cannot fetch, and the status already says so.
        if peer is None or not (peer.is_established and exchange.is_current):
            return []
        if self._keeper.is_loading:
            return []
        here = {each.id for each in self._keeper.index.snapshots}
        there = {each.id for each in exchange.theirs.snapshots}
        if here == there:
            return []
        return [
            (peer.name if each.id in here else self._volume.node, each)
            for each in exchange.known()
            if each.kind != BACKUP and (each.id in here) != (each.id in there)
        ]

    def _is_fetching(self, node: str) -> bool:
        """Return whether a node copies a snapshot. Waiting for an anchor does not count."""
        exchange = self._exchange
        if node == self._volume.node:
            return self._keeper.is_fetching and not exchange.needs_anchor
        listing = exchange.theirs if node in self._volume.peers else exchange.of_third
        return listing.is_fetching and not listing.needs_anchor
