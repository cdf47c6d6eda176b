"""One volume's part of `restore --all`: what is to be done, and what has come of it."""

from __future__ import annotations

import shlex
from dataclasses import dataclass, field
from typing import Any

from repl.backup.store.manifest import Manifest
from repl.messages.errors import ReplError


@dataclass(slots=True)
class VolumeRestore:
    name: str
    backup: Manifest | None = None
    #: The catalogue's id of the volume that has got the data.
    entry_id: str = ""
    #: Whether the operator has named that backup by its id.
    is_named: bool = False
    #: The newest backup of each fork that may be the volume's.
    candidates: list[Manifest] = field(default_factory=list)
    is_restored_now: bool = False
    is_salvaged: bool = False
    #: Whether it may have changed since an earlier run restored it.
    was_in_service: bool = False
    has_pvc: bool = False
    lost: list[dict[str, int]] = field(default_factory=list)
    #: The settings that it has not got, as the words KEY=VALUE of `replctl set`.
    off: list[str] = field(default_factory=list)
    #: Those of them that lack nothing but the operator's consent.
    declined: list[str] = field(default_factory=list)
    #: Why the others are off, or are not in effect.
    problems: list[ReplError] = field(default_factory=list)
    #: Whether a problem concerns a setting that this run was to enable.
    is_incomplete: bool = False
    notes: list[str] = field(default_factory=list)
    #: Why it has not got its data.
    error: ReplError | None = None

    def set_command(self, words: list[str]) -> str:
        return shlex.join(["replctl", "set", self.name, *words])

    def to_json(self) -> dict[str, Any]:
        return {
            "volume": self.name,
            "id": self.backup and self.backup.id,
            "changed": self.is_restored_now,
            "salvaged": self.is_salvaged,
            "lost": self.lost,
            "off": self.off,
            "problems": [each.to_json() for each in self.problems],
            "notes": self.notes,
            "error": self.error and self.error.to_json(),
        }
