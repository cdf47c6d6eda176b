"""The lineups that this node's lists lag behind, kept in `STATE_DIR/lineups.json`.

An entry exists only from another replica's report, or from the loss of a change, until
this node has caught up with it.
"""

from __future__ import annotations

import contextlib
import json
import shlex
from collections.abc import Mapping
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any, Final

from repl.api.commands import JsonObject
from repl.cluster.catalogue.model.entries import Catalogue, VolumeEntry
from repl.cluster.catalogue.model.reports import ClusterView
from repl.cluster.catalogue.requests.group_start import (
    Lineup,
    as_heard,
    lost_lineup,
    supersedes,
    without_outdated_list,
)
from repl.messages.errors import ReplError
from repl.messages.steps import Advice, Step
from repl.node import heard_lineups
from repl.node.supervisor import file_work
from repl.node.supervisor.stored_table import CLOSE_TIMEOUT_S, StoredTable
from repl.node.tasks import Tasks

FILE_NAME: Final = "lineups.json"


def notice_of(told: JsonObject | None) -> str:
    """Return the notice for the result of `Group.lineup`, or "" for None."""
    return json.dumps({"lineup": told}) if told else ""


def read_notice(peer: str, text: str) -> list[tuple[Lineup, bool]]:
    """Return each lineup in a peer's notice, and whether that list is in use."""
    try:
        notice = json.loads(text)
    except (ValueError, RecursionError):
        return []
    found = (_read_lineup(peer, each) for each in heard_lineups.lineups_in(notice))
    return list(filter(None, found))


def _read_lineup(peer: str, fields: JsonObject) -> tuple[Lineup, bool] | None:
    match fields:
        case {
            "mounts": str(mounts),
            "own": str(own),
            "lists": [*lists],
            "mounts_counter": int(mounts_counter),
            "services_counter": int(services_counter),
            "is_in_use": bool(is_in_use),
        } if lists:
            digests = tuple(map(str, lists))
            lineup = Lineup(peer, mounts, own, digests, mounts_counter, services_counter)
            return _with_times(lineup, fields), is_in_use
    return None


def _with_times(lineup: Lineup, fields: JsonObject) -> Lineup:
    match fields:
        case {"services_ms": int(services_ms), "base_ms": int(base_ms)}:
            return replace(lineup, services_ms=services_ms, base_ms=base_ms)
    return lineup


def _read_heard(peer: str, text: str) -> Lineup:
    """Return the content of a worker's file. Raises ValueError."""
    told = read_notice(peer, text)
    if not told or json.loads(text).get("format") not in range(1, heard_lineups.FORMAT + 1):
        raise ValueError(f"it does not have the format {heard_lineups.FORMAT}")
    lineup, _is_in_use = told[0]
    return lineup


class Lineups(StoredTable[Lineup]):
    """The lineups by the ids of their leaders' entries, in hex."""

    FORMAT = 3

    def __init__(self) -> None:
        super().__init__("leaders", Lineup, part="services")
        #: The entries that a restart would find, by their ids. None: no catalogue is stored.
        self.stored_entries: Mapping[int, VolumeEntry] | None = None
        self._state_dir = ""
        self._removals = Tasks()

    async def close(self) -> None:
        await super().close()
        await self._removals.wait(CLOSE_TIMEOUT_S)
        self._removals.cancel()

    def _upgraded(self, row: Any) -> Any:
        """Format 1 does not say which list it was, so only one that is as new may follow it."""
        if not isinstance(row, dict) or "lists" in row:
            return row
        counter = row.get("mounts_counter") or row.get("counter")
        counters = {"mounts_counter": counter, "services_counter": counter}
        return {"own": "", "lists": ["unknown"]} | row | counters

    def keep_lost(self, node: str, before: Catalogue, after: Catalogue, in_doubt: set[int]) -> None:
        """Keep the lineup of each of the node's volumes that an outdated entry has replaced.

        in_doubt: the ids of the volumes of which etcd may have lost a change.
        """
        for entry_id, old in before.volumes.items():
            new = after.volumes.get(entry_id, old)
            if new is old or node not in new.nodes:
                continue
            key = f"{entry_id:016x}"
            if last := lost_lineup(
                old, new, self.get(key), has_etcd_gone_back=entry_id in in_doubt
            ):
                self.put(key, last)

    def as_stored(self, entry: VolumeEntry) -> VolumeEntry:
        """Return the entry as a restart would find it."""
        return entry if self.stored_entries is None else self.stored_entries.get(entry.id, entry)

    def to_keep(self, entry: VolumeEntry) -> VolumeEntry:
        """Return the entry for a kept replica. An undelete gives it an id that has no lineup."""
        last = self.get(f"{entry.id:016x}")
        return entry if last is None else without_outdated_list(entry, last)

    def relieve_worker(self, key: str, told: Lineup) -> None:
        """Remove the worker's file of a lineup that has been judged, once the result is stored.

        The next start would judge it again, and without the reports in etcd.
        """
        path = heard_lineups.path_of(self._state_dir, key, told.node, asdict(told))

        async def remove() -> None:
            if await self.flush():
                with contextlib.suppress(OSError):  # most lineups have no file
                    await file_work.run(path.unlink)

        if self._state_dir:
            self._removals.start(remove(), f"remove the lineup of {told.node}")

    def take_heard(self, found: list[tuple[str, Lineup]], view: ClusterView | None) -> None:
        """Take the lineups that workers have left, each with its key."""
        for key, lineup in sorted(found, key=lambda each: each[1].services_counter):
            leader = view.catalogue.volumes.get(int(key, 16)) if view else None
            heard = as_heard(view, leader, lineup) if view and leader else lineup
            last = self.get(key)
            if last is None or supersedes(heard, last):
                self.put(key, heard)

    async def load(self, state_dir: str, view: ClusterView | None) -> None:
        """Read the files. Raises ReplError, because without them an outdated list could start.

        view: that of the stored catalogue, if the node has one.
        """
        self._state_dir = state_dir
        path = Path(state_dir, FILE_NAME)
        try:
            await self._load(path)
            heard = await file_work.run(heard_lineups.files_in, state_dir)
            found = []
            for path, key, peer in heard:  # an error names this `path`
                found.append((key, _read_heard(peer, (await file_work.read_bytes(path)).decode())))
            self.take_heard(found, view)
            if await self.flush():
                for path, _key, _peer in heard:
                    await file_work.run(path.unlink)
        except (OSError, ValueError) as error:
            raise ReplError(
                f"{path} cannot be read. It says which `start` lists are outdated on this node.",
                str(error),
                Advice(
                    "remove that cause, and start repld again",
                    Step(
                        "if the file is damaged, and only while this node can reach etcd",
                        shlex.join(["rm", str(path)]),
                    ),
                ),
                code="CATALOGUE_DAMAGED",
            ) from error
