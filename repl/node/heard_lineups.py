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

FORMAT: Final = 1
_FIELDS: Final = ("mounts", "own", "lists", "mounts_counter", "services_counter")


def path_of(state_dir: str, key: str, peer: str, lineup: Mapping[str, Any]) -> Path:
    """Return the file of a lineup. `key` is the entry's id in hex."""
    # Each has its own, because a worker cannot tell which of two lineups counts.
    digest = hashlib.sha256(json.dumps([lineup.get(each) for each in _FIELDS]).encode()).hexdigest()
    return Path(state_dir, f"lineups.{key}-{digest[:16]}.{peer}.json")


def _lineup_in(notice: str) -> dict[str, Any]:
    """Return the lineup of a notice, or {}. Once it is stored, it no longer counts as in use."""
    if not notice.startswith('{"lineup": '):
        return {}
    try:
        return {**json.loads(notice)["lineup"], "is_in_use": False}
    except (ValueError, TypeError, RecursionError):
        return {}


def _is_news(theirs: dict[str, Any], ours: dict[str, Any]) -> bool:
    """Return whether a lineup has another list, or the same services from a later change."""
    if any(theirs.get(key) != ours.get(key) for key in ("mounts", "lists")):
        return True
    counter = theirs.get("services_counter")
    is_later = isinstance(counter, int) and counter > ours.get("services_counter", 0)
    return is_later and theirs.get("lists") != list(stand_ins(()))


class HeardLineups:
    """The files of one volume of the catalogue."""

    def __init__(self, state_dir: str) -> None:
        self._state_dir = state_dir
        self._stored: dict[str, dict[str, Any]] = {}

    def keep(self, entry_id: int, peer: str, notice: str, own_notice: str) -> None:
        """Store the lineup of a notice, if it has another or a later list than this node.

        Raises OSError. This node must then not take the data that follows the notice.
        """
        theirs = _lineup_in(notice)
        if not theirs or theirs == self._stored.get(peer):
            return
        ours = _lineup_in(own_notice)
        # A lineup that the supervisor passes on may be only in its memory.
        if _is_news(theirs, ours) or ours.get("is_passed_on"):
            path = path_of(self._state_dir, f"{entry_id:016x}", peer, theirs)
            fields = {key: value for key, value in theirs.items() if key != "is_passed_on"}
            replace_file(path, json.dumps({"format": FORMAT, "lineup": fields}).encode(), 0o600)
            self._stored[peer] = theirs


def files_in(state_dir: str) -> list[tuple[Path, str, str]]:
    """Return each file, with its entry's id in hex and its peer. Its content reads as a notice."""
    found = []
    for path in sorted(Path(state_dir).glob("lineups.*.*.json")):
        _, key, peer = path.stem.split(".", 2)
        found.append((path, key.partition("-")[0], peer))
    return found
