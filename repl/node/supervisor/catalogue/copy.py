"""Keeping this node's copy of the catalogue and etcd's equal, and changing entries."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import math
import secrets
import time
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import replace
from typing import Final, TypeVar

from repl.cluster.catalogue.model import encoding, forgetting
from repl.cluster.catalogue.model.entries import Catalogue, Horizon, NodeEntry, VolumeEntry, newer
from repl.cluster.catalogue.model.reports import DOWN_AFTER_S, ClusterView, NodeReport
from repl.cluster.catalogue.requests.list_history import Lineup, unreported_lists, with_changes
from repl.cluster.etcd.catalogue import WRITES_MAX, EtcdCatalogue
from repl.cluster.etcd.causes import EtcdError
from repl.messages.errors import Refused, ReplError, TimedOut, UsageError
from repl.messages.steps import Advice

#: How long a change is tried while other nodes keep writing first.
CHANGE_TIMEOUT_S: Final = 10.0
#: How long a command that can do without etcd waits for it.
REFRESH_TIMEOUT_S: Final = 2.0
ENTRY_BYTES_MAX: Final = 64 << 10
#: The erasing of forgotten tombstones lets orders and the heartbeat go on after this long.
ERASING_S: Final = 0.5

_Entry = TypeVar("_Entry", NodeEntry, VolumeEntry, Horizon)
_Decided = TypeVar("_Decided", NodeEntry, VolumeEntry, VolumeEntry | None, Horizon | None)


def random_id() -> int:
    return secrets.randbits(63) or 1


def require_fitting(entry: NodeEntry | VolumeEntry) -> None:
    """Raise UsageError if an entry is too large for the catalogue."""
    if len(encoding.encode(entry)) > ENTRY_BYTES_MAX:
        why = f"they take over {ENTRY_BYTES_MAX} bytes"
        raise UsageError(f"The settings of {entry.name} cannot be used.", why)


class Copy:
    """The catalogue as this node knows it. `on_change` is called when an entry has changed."""

    def __init__(self, node: str, catalogue: Catalogue, on_change: Callable[[], None]) -> None:
        self._node = node
        self.catalogue = catalogue
        self._on_change = on_change
        #: Is given the catalogue and its successor, before anything can act on that. The third
        #: argument has the ids of the volumes of which etcd may have lost a change.
        self.before_change: Callable[[Catalogue, Catalogue, set[int]], None] = lambda *_all: None
        self._etcd: EtcdCatalogue | None = None
        self._turn = asyncio.Lock()
        self.own_report = NodeReport()
        #: Returns the lineups that this node lags behind, for the id of a volume.
        self.awaited: Callable[[int], Sequence[Lineup]] = lambda _id: ()
        #: When this node last got a request on the catalogue. A wait needs reports from after it.
        self.requested_s = -math.inf
        #: Why the last use of etcd has failed. Empty if it has succeeded.
        self.error = "no voter has answered yet"
        #: The version of etcd's entries that was found to equal the catalogue.
        self._compared: int | None = None
        #: The volumes of which etcd may have lost a change, until it has all entries again.
        self._in_doubt: set[int] = set()
        self._has_met_etcd = False

    def connect(self, etcd: EtcdCatalogue) -> None:
        self._etcd = etcd

    @property
    def etcd(self) -> EtcdCatalogue:
        assert self._etcd is not None
        return self._etcd

    @property
    def is_fresh(self) -> bool:
        """Whether etcd has answered lately."""
        return self._etcd is not None and time.monotonic() - self._etcd.polled_s < DOWN_AFTER_S

    def running_nodes(self, within_s: float) -> set[str] | None:
        """Return the nodes with a heartbeat; None unless etcd has answered within this time."""
        if self._etcd is None or time.monotonic() - self._etcd.polled_s > within_s:
            return None
        silences = self._etcd.silent_s(list(self.catalogue.nodes))
        return {node for node, silent_s in silences.items() if silent_s < DOWN_AFTER_S}

    def view(self, since_s: float = -math.inf) -> ClusterView:
        """Return the cluster as last read. Without etcd, every other node counts as down.

        A node is confirmed only if it has renewed its report after `since_s`.
        """
        reports, silent_s = {}, {}
        unconfirmed = frozenset[str]()
        if self._etcd is not None:
            reports = self._etcd.reports
            silent_s = self._etcd.silent_s(list(self.catalogue.nodes)) if self.is_fresh else {}
            unconfirmed = self._etcd.unconfirmed(since_s) - {self._node}
        if not self.own_report.version:  # this node has not looked at its volumes yet
            unconfirmed |= {self._node}
        return ClusterView(
            self.catalogue,
            reports | {self._node: self.own_report},
            silent_s | {self._node: 0.0},
            unconfirmed,
            self._etcd.last_beats_s() if self._etcd is not None else {},
        )

    async def refresh(self, *, with_reports: bool) -> ClusterView:
        """Read what has changed, and publish the entries that etcd lacks. Raises Refused."""
        async with self._using_etcd():
            await self._refresh(with_reports)
        return self.view()

    async def try_refresh(self, *, with_reports: bool = True) -> str:
        """Read the cluster again. If etcd does not answer soon, return why."""
        with contextlib.suppress(ReplError, TimeoutError):
            async with asyncio.timeout(REFRESH_TIMEOUT_S):
                await self.refresh(with_reports=with_reports)
                return ""
        return self.error or "etcd does not answer"

    async def settled(self) -> ClusterView:
        """Like `refresh`, once etcd has all of this node's entries. Raises Refused."""
        await self.change(lambda _view: None)
        return self.view()

    async def _refresh(self, with_reports: bool) -> bool:
        """Exchange entries with etcd once. Return whether etcd already had all of this node's."""
        etcd = self.etcd
        await etcd.poll()
        if with_reports or not self._has_met_etcd:
            await etcd.read_reports()
        if not self._has_met_etcd:
            self._has_met_etcd = True
            as_found = ClusterView(self.catalogue, etcd.reports, {})
            self._in_doubt = unreported_lists(as_found, self._node)
        if self._compared == etcd.version:
            return True
        if etcd.take_setback():
            self._in_doubt = set(self.catalogue.volumes)
        self._take(self.catalogue.merged(etcd.entries.values()))
        etcd.set_aside(self.catalogue.horizon)
        lacking = [
            entry
            for entry in self.catalogue.entries
            if etcd.entries.get(entry.key) != entry and entry.key not in etcd.unreadable
        ]
        if lacking:
            await etcd.write(lacking[:WRITES_MAX])
        else:
            self._compared = etcd.version
            self._in_doubt = set()
        return not lacking

    def _take(self, catalogue: Catalogue) -> None:
        if catalogue is not self.catalogue:
            self.before_change(self.catalogue, catalogue, self._in_doubt)
            self.catalogue, self._compared = catalogue, None
            self._on_change()

    async def change(self, decide: Callable[[ClusterView], _Decided]) -> _Decided:
        """Write the entry that `decide` returns for the current view, and return it as written.

        `decide` may run several times. Raises its ReplError, or Refused if etcd cannot be used.
        Only after TimedOut (ORDER_UNCERTAIN) may the entry be written all the same.
        """
        until_s = time.monotonic() + CHANGE_TIMEOUT_S
        async with self._using_etcd():
            while time.monotonic() < until_s:
                if await self._refresh(True):
                    entry = self._admitted(decide(self.view()))
                    if entry is None or (written := await self._write(entry)) is not None:
                        return entry if entry is None else written
                await asyncio.sleep(secrets.randbelow(50) / 1000)
            raise EtcdError("other nodes kept changing it first")

    def _admitted(self, entry: _Decided) -> _Decided:
        if type(entry) is not VolumeEntry:
            return entry
        return forgetting.admitted(self.catalogue, entry, int(time.time()))

    def _stamped(self, entry: _Entry) -> _Entry:
        if type(entry) is not VolumeEntry:
            return entry
        known = self.catalogue.volumes.get(entry.id) or self.catalogue.strays.get(entry.id)
        return with_changes(known, entry, self.awaited(entry.id))

    async def _write(self, entry: _Entry) -> _Entry | None:
        known = self.etcd.entries.get(entry.key)
        if known == entry:
            return entry
        if why := self.etcd.unreadable.get(entry.key):
            raise EtcdError(f"this node cannot read the entry of {entry.name}: {why}")
        counter = max(entry.counter, known.counter if known else 0) + 1
        new = self._stamped(replace(entry, counter=counter, nonce=random_id()))
        assert not isinstance(known, type(new)) or newer(known, new) is new, "an entry goes back"
        if not isinstance(new, Horizon):
            require_fitting(new)
        try:
            if not await self.etcd.write([new]):
                return None
        except EtcdError as error:
            raise TimedOut(
                f"The change of {entry.name} may have been recorded.",
                f"etcd has not confirmed it: {error}",
                Advice("replctl list", "then repeat the command"),
                code="ORDER_UNCERTAIN",
            ) from None
        self._take(self.catalogue.merged([new]))
        return new

    async def move_horizon(self) -> None:
        """Forget the tombstones that the rules let go. Raises ReplError."""
        # An entry that this node cannot read would end up behind the horizon.
        now_s, etcd = int(time.time()), self.etcd
        await self.change(
            lambda it: None if etcd.unreadable else forgetting.next_horizon(it, now_s)
        )

    async def erase_forgotten(self) -> None:
        """Delete some forgotten tombstones and failover records from etcd. Raises Refused."""
        until_s, etcd = time.monotonic() + ERASING_S, self.etcd
        async with self._using_etcd():
            is_current = await self._refresh(True)
            while is_current and etcd.forgotten and time.monotonic() < until_s:
                some = list(itertools.islice(etcd.forgotten.values(), WRITES_MAX // 2))
                is_current = await etcd.erase(some, forgetting.unused_records(self.view(), some))

    @contextlib.asynccontextmanager
    async def _using_etcd(self) -> AsyncIterator[None]:
        try:
            async with self._turn:
                yield
            self.error = ""
        except EtcdError as error:
            self.error = str(error)
            raise Refused(
                "The cluster's catalogue cannot be used. The volumes do not need it.",
                f"etcd: {error}",
                error.remedy or Advice("replctl failover status", "then repeat the command"),
                code="CATALOGUE_UNAVAILABLE",
            ) from None
