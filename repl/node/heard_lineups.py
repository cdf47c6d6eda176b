"""The files in which a worker leaves a peer's lineup for the next start of the daemon.

The supervisor stores a lineup too, but the worker does not wait for that before it takes the data.
A file is `STATE_DIR/lineups.ENTRY_ID-DIGEST.PEER.json`.
The supervisor removes it when it has judged that lineup.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from repl.config.services import stand_ins
from repl.system.files import replace_file

FORMAT: Final = 3
_FIELDS: Final = ("mounts", "lists", "changes")


def path_of(state_dir: str, key: str, peer: str, lineup: Mapping[str, Any]) -> Path:
    """Return the file of a lineup. `key` is the entry's id in hex."""
    # Each has its own, because a worker cannot tell which of two lineups counts.
    digest = hashlib.sha256(json.dumps([lineup.get(each) for each in _FIELDS]).encode()).hexdigest()
    return Path(state_dir, f"lineups.{key}-{digest[:16]}.{peer}.json")


def lineups_in(notice: str) -> list[dict[str, Any]]:
    """Return the sender's own lineup, and then those that it passes on; [] for another notice."""
    if not notice.startswith('{"lineup": '):
        return []
    try:
        fields = json.loads(notice)
    except (ValueError, RecursionError):
        return []
    match fields:
        case {"lineup": own, "awaited": [*awaited]}:
            return [each for each in (own, *awaited) if is_lineup(each)]
    return []


def is_lineup(fields: object) -> bool:
    """Return whether this is the JSON of a lineup."""
    match fields:
        case {"mounts": str(), "lists": [_, *_] as lists, "changes": [_, *_] as changes}:
            return all(isinstance(each, str) for each in (*lists, *changes))
    return False


def _is_news(theirs: dict[str, Any], own: dict[str, Any]) -> bool:
    """Return whether this node's stored entry lacks the change of a lineup."""
    # An older release gives a volume without services a new change with each write.
    is_plain = len(theirs["changes"]) == 1 and theirs["lists"] == list(stand_ins(()))
    if is_plain and theirs["lists"] == own.get("lists"):
        return False
    return theirs["changes"][-1] not in own.get("changes", ())


def _has_only_appended(theirs: dict[str, Any], own: dict[str, Any]) -> bool:
    """Return whether each change that this node has missed has only appended to its list."""
    appends = theirs.get("appends")
    if not own or not isinstance(appends, int):
        return False
    return own["changes"][-1] in theirs["changes"][-appends - 1 :]


def to_store(notice: str, own_notice: str) -> list[tuple[dict[str, Any], bool]]:
    """Return each lineup of a notice that is to be stored, and whether data must wait for that."""
    own = next(iter(lineups_in(own_notice)), {})
    due = [each for each in lineups_in(notice) if _is_news(each, own)]
    return [(each, not _has_only_appended(each, own)) for each in due]


class HeardLineups:
    """The files of one volume of the catalogue."""

    def __init__(self, state_dir: str) -> None:
        self._state_dir = state_dir
        self._stored: dict[str, list[dict[str, Any]]] = {}

    def keep(self, entry_id: int, peer: str, notice: str, own_notice: str) -> None:
        """Store each lineup of a notice whose change this node's entry lacks.

        Raises OSError. This node must then not take the data that follows the notice.
        """
        due = to_store(notice, own_notice)
        stored = []
        for theirs, is_needed in due:
            try:
                if theirs not in self._stored.get(peer, ()):
                    self._store(entry_id, peer, theirs)
            except OSError:
                if is_needed:
                    raise
            else:
                stored.append(theirs)
        if due:
            self._stored[peer] = stored

    def _store(self, entry_id: int, peer: str, lineup: dict[str, Any]) -> None:
        path = path_of(self._state_dir, f"{entry_id:016x}", peer, lineup)
        fields = {key: lineup[key] for key in _FIELDS}
        replace_file(path, json.dumps({"format": FORMAT, "lineup": fields}).encode(), 0o600)


def files_in(state_dir: str) -> list[tuple[Path, str, str]]:
    """Return each file, with its entry's id in hex and its peer."""
    found = []
    for path in sorted(Path(state_dir).glob("lineups.*.*.json")):
        _, key, peer = path.stem.split(".", 2)
        found.append((path, key.partition("-")[0], peer))
    return found
