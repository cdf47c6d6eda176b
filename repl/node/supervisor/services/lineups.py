"""The lineups that this node's lists lag behind, kept in `STATE_DIR/lineups.json`.

A lineup comes from another replica's notice, or from the loss of a change. It stays until this node
has caught up with it.
"""

from __future__ import annotations

import contextlib
import json
import shlex
from collections.abc import Iterable, Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any, Final

from repl.api.commands import JsonObject
from repl.cluster.catalogue.model.entries import Catalogue, VolumeEntry
from repl.cluster.catalogue.requests import list_history
from repl.cluster.catalogue.requests.list_history import Lineup
from repl.core.model.failover import NOTICE_CHARACTERS_MAX
from repl.messages.errors import ReplError
from repl.messages.steps import Advice, Step
from repl.node import heard_lineups
from repl.node.supervisor import file_work
from repl.node.supervisor.stored_table import CLOSE_TIMEOUT_S, StoredTable
from repl.node.tasks import Tasks

FILE_NAME: Final = "lineups.json"
#: How many lineups a notice passes on, if it has to shorten them.
_PASSED_ON_MAX: Final = 8


@dataclass(frozen=True, slots=True)
class Told:
    """The content of a notice."""

    #: The lineup of the sender's stored entry.
    own: Lineup
    #: Those that the sender lags behind. It may have their data.
    awaited: tuple[Lineup, ...] = ()
    is_primary: bool = False


@dataclass(frozen=True, slots=True)
class _Awaited:
    """The lineups of one leader. It has several only if etcd has lost a change."""

    lineups: tuple[Lineup, ...]


def notice_of(told: Told | None) -> str:
    """Return the notice for the result of `Group.lineup`, or "" for None."""
    if told is None:
        return ""
    if len(text := _encoded(told)) <= NOTICE_CHARACTERS_MAX:
        return text
    # The receiver then only waits in more cases.
    short = [
        replace(each, lists=each.lists[-1:], changes=each.changes[-2:]) for each in told.awaited
    ]
    return _encoded(replace(told, awaited=tuple(short[-_PASSED_ON_MAX:])))


def _encoded(told: Told) -> str:
    # The receiver knows the node.
    own, *awaited = (
        {key: value for key, value in asdict(each).items() if key != "node"}
        for each in (told.own, *told.awaited)
    )
    return json.dumps({"lineup": own, "awaited": awaited, "is_primary": told.is_primary})


def read_notice(peer: str, text: str) -> Told | None:
    """Invert `notice_of`. Return None for any other notice."""
    lineups = [_read_lineup(peer, each) for each in heard_lineups.lineups_in(text)]
    if not lineups:
        return None
    return Told(lineups[0], tuple(lineups[1:]), json.loads(text).get("is_primary") is True)


def _read_lineup(peer: str, fields: JsonObject) -> Lineup:
    return Lineup(peer, fields["mounts"], tuple(fields["lists"]), tuple(fields["changes"]))


def _with_changes(fields: Any) -> Any:
    """Return the JSON of a lineup of an earlier format, which had counters instead of changes."""
    if not isinstance(fields, dict):
        return fields
    counter = fields.get("services_counter") or fields.get("counter")
    return {"lists": ["unknown"], "changes": [str(counter)]} | fields


def _read_heard(peer: str, text: str) -> Lineup:
    """Return the content of a worker's file. Raises ValueError."""
    match json.loads(text):
        case {"format": int(version), "lineup": stored} if 0 < version <= heard_lineups.FORMAT:
            if heard_lineups.is_lineup(fields := _with_changes(stored)):
                return _read_lineup(peer, fields)
    raise ValueError(f"it does not have the format {heard_lineups.FORMAT}")


class Lineups(StoredTable[_Awaited]):
    """The lineups by the ids of their leaders' entries, in hex."""

    FORMAT = 4

    def __init__(self) -> None:
        super().__init__("leaders", _Awaited, part="services")
        self._held: dict[int, VolumeEntry] = {}
        self._state_dir = ""
        self._removals = Tasks()

    async def close(self) -> None:
        await super().close()
        await self._removals.wait(CLOSE_TIMEOUT_S)
        self._removals.cancel()

    def _upgraded(self, row: Any) -> Any:
        return {"lineups": [_with_changes(row)]}

    def awaited(self, entry_id: int) -> tuple[Lineup, ...]:
        """Return the lineups that this node has not caught up with."""
        row = self.get(f"{entry_id:016x}")
        return () if row is None else row.lineups

    def replace_awaited(self, entry_id: int, lineups: Sequence[Lineup]) -> None:
        self.put(f"{entry_id:016x}", _Awaited(tuple(lineups)) if lineups else None)

    def add(self, entry_id: int, lineup: Lineup) -> None:
        self.replace_awaited(entry_id, list_history.with_lineup(self.awaited(entry_id), lineup))

    def keep_lost(self, node: str, before: Catalogue, after: Catalogue, in_doubt: set[int]) -> None:
        """Keep the lineup of each of the node's volumes that an outdated entry has replaced.

        in_doubt: the ids of the volumes of which etcd may have lost a change.
        """
        for entry_id, old in (*before.volumes.items(), *before.strays.items()):
            new = after.volumes.get(entry_id) or after.strays.get(entry_id, old)
            # The outdated entry may have lost a move too, so its nodes need not have the data.
            if new is old or not (old.replica_on(node) or new.replica_on(node)):
                continue
            if last := list_history.lost_lineup(old, new, has_etcd_gone_back=entry_id in in_doubt):
                self.add(entry_id, last)

    def to_join(self, catalogue: Catalogue) -> list[VolumeEntry]:
        """Return the entries that have an awaited list, and need a write to take its changes."""
        found = (each for each in catalogue.live if self.awaited(each.id)) if self else ()
        return [each for each in found if list_history.set_again(each, self.awaited(each.id))]

    def hold(self, entries: Iterable[VolumeEntry]) -> None:
        """Take the entries by which the node would run its volumes after a restart."""
        self._held = {each.id: each for each in entries}

    def as_held(self, entry: VolumeEntry) -> VolumeEntry:
        """Return the entry as a restart would find it."""
        return self._held.get(entry.id, entry)

    def to_keep(self, entry: VolumeEntry) -> VolumeEntry:
        """Return the entry for a kept replica. An undelete gives it an id that has no lineup."""
        return list_history.without_outdated_list(entry, self.awaited(entry.id))

    def relieve_worker(self, entry_id: int, told: Lineup) -> None:
        """Remove the worker's file of a lineup that has been judged, once the result is stored.

        The next start would judge it again, and without the reports in etcd.
        """
        path = heard_lineups.path_of(self._state_dir, f"{entry_id:016x}", told.node, asdict(told))

        async def remove() -> None:
            if await self.flush():
                with contextlib.suppress(OSError):  # most lineups have no file
                    await file_work.run(path.unlink)

        if self._state_dir:
            self._removals.start(remove(), f"remove the lineup of {told.node}")

    async def load(self, state_dir: str) -> None:
        """Read the files. Raises ReplError, because without them an outdated list could start."""
        self._state_dir = state_dir
        path = Path(state_dir, FILE_NAME)
        try:
            await self._load(path)
            heard = await file_work.run(heard_lineups.files_in, state_dir)
            for path, key, peer in heard:  # an error names this `path`
                text = (await file_work.read_bytes(path)).decode()
                self.add(int(key, 16), _read_heard(peer, text))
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
