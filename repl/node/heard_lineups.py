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

FORMAT: Final = 2
_FIELDS: Final = (
    "mounts",
    "own",
    "lists",
    "mounts_counter",
    "services_counter",
    "services_ms",
    "base_ms",
)


def path_of(state_dir: str, key: str, peer: str, lineup: Mapping[str, Any]) -> Path:
    """Return the file of a lineup. `key` is the entry's id in hex."""
    # Each has its own, because a worker cannot tell which of two lineups counts.
    digest = hashlib.sha256(json.dumps([lineup.get(each) for each in _FIELDS]).encode()).hexdigest()
    return Path(state_dir, f"lineups.{key}-{digest[:16]}.{peer}.json")


def lineups_in(notice: object) -> list[dict[str, Any]]:
    """Return the lineups of a parsed notice. The sender's own precedes one that it passes on."""
    match notice:
        case {"lineup": {"beside": dict(own), **passed_on}}:
            return [own, passed_on]
        case {"lineup": dict(own)}:
            return [own]
    return []


def _parsed(notice: str) -> list[dict[str, Any]]:
    """Return the lineups of a notice. Once one is stored, it no longer counts as in use."""
    if not notice.startswith('{"lineup": '):
        return []
    try:
        return [each | {"is_in_use": False} for each in lineups_in(json.loads(notice))]
    except (ValueError, RecursionError):
        return []


def _number(lineup: dict[str, Any], key: str) -> int:
    value = lineup.get(key)
    return value if isinstance(value, int) else 0


def _is_news(theirs: dict[str, Any], ours: dict[str, Any]) -> bool:
    """Return whether a lineup has another list, or the same services from a later change."""
    if any(theirs.get(key) != ours.get(key) for key in ("mounts", "lists")):
        return True
    if _number(theirs, "services_ms") > _number(ours, "services_ms"):
        return True
    is_later = _number(theirs, "services_counter") > _number(ours, "services_counter")
    return is_later and theirs.get("lists") != list(stand_ins(()))


def _is_harmless(theirs: dict[str, Any], own: dict[str, Any]) -> bool:
    """Return whether a lineup is older than this node's own, or has only appended entries to it."""
    if own.get("is_unstored") or not _number(theirs, "base_ms") or not _number(own, "base_ms"):
        return False
    if all(_number(theirs, key) < _number(own, key) for key in ("services_ms", "services_counter")):
        return _number(theirs, "mounts_counter") <= _number(own, "mounts_counter")
    lists = theirs.get("lists")
    has_same_base = all(theirs.get(key) == own.get(key) for key in ("base_ms", "mounts"))
    return has_same_base and isinstance(lists, list) and own["lists"][-1] in lists


def to_store(notice: str, own_notice: str) -> list[tuple[dict[str, Any], bool]]:
    """Return each lineup of a notice that is to be stored, and whether data must wait for that."""
    ours = _parsed(own_notice) or [{}]
    own = ours[0]
    # A lineup that the supervisor passes on may be only in its memory.
    is_unsure = ours[-1].get("is_passed_on") or own.get("is_unstored")
    due = [each for each in _parsed(notice) if is_unsure or _is_news(each, own)]
    return [(each, not _is_harmless(each, own)) for each in due]


class HeardLineups:
    """The files of one volume of the catalogue."""

    def __init__(self, state_dir: str) -> None:
        self._state_dir = state_dir
        self._stored: dict[str, list[dict[str, Any]]] = {}

    def keep(self, entry_id: int, peer: str, notice: str, own_notice: str) -> None:
        """Store each lineup of a notice that has another or a later list than this node.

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
        fields = {key: lineup[key] for key in (*_FIELDS, "is_in_use") if key in lineup}
        replace_file(path, json.dumps({"format": FORMAT, "lineup": fields}).encode(), 0o600)


def files_in(state_dir: str) -> list[tuple[Path, str, str]]:
    """Return each file, with its entry's id in hex and its peer. Its content reads as a notice."""
    found = []
    for path in sorted(Path(state_dir).glob("lineups.*.*.json")):
        _, key, peer = path.stem.split(".", 2)
        found.append((path, key.partition("-")[0], peer))
    return found
