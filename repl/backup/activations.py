"""The marks that activations leave in a store, by which a returning old site learns of them.

A mark lies under the root line of the backups that the standby has followed. A forced promotion at
the old site keeps that root, so it is still told. An activation there begins another, so the way
home needs no mark to be removed.
"""

from __future__ import annotations

import dataclasses
from dataclasses import dataclass
from typing import Final

from repl.backup.manifest import Manifest
from repl.backup.store import Store

ACTIVATIONS: Final = "activations"
_OVERRULED: Final = "is_overruled"


@dataclass(frozen=True, slots=True)
class Activation:
    """The field names are the stored format. In a damaged mark, they are empty."""

    #: The activated volume, and the node that has stored the mark.
    volume: str = ""
    node: str = ""
    #: The line that the activation has begun.
    line: str = ""
    #: The backup that the standby held.
    backup: str = ""
    #: The source's newest backup when the mark was stored. Release 0.4 leaves it empty.
    newest: str = ""

    def outdates(self, backup: Manifest) -> bool:
        """Return whether the activated volume may have newer data than a backup of its source.

        Under another name it is a volume of its own, so the source's later backups are current.
        """
        return self.displaces(backup.volume) or backup.id <= max(self.backup, self.newest)

    def displaces(self, volume: str) -> bool:
        """Return whether it has that volume's name, so that their backups would compete."""
        return self.volume in ("", volume)


def _folder(store: Store, root_line: str) -> str:
    return f"{ACTIVATIONS}/{store.tag(root_line)}"


def mark(store: Store, followed_root: str, activation: Activation) -> None:
    """Store the mark, and read it back. One that is overruled stays so. Raises ReplError."""
    key = f"{_folder(store, followed_root)}/{store.tag(activation.line)}"
    if not store.note(key):
        store.write_note(key, dataclasses.asdict(activation))
        store.require_object(key)


def overrule(store: Store, root_line: str) -> None:
    """End the effect of the marks. They stay, because a peer may try to store one again."""
    for key in since(store, root_line):
        store.write_note(key, {_OVERRULED: True})


def since(store: Store, root_line: str) -> dict[str, Activation]:
    """Return the activations of standbys that have followed this root line, by their keys."""
    found = {}
    for key in sorted(store.backend.keys(_folder(store, root_line))):
        note = store.note(key)
        fields = (str(note.get(each.name, "")) for each in dataclasses.fields(Activation))
        if not note.get(_OVERRULED):
            found[key] = Activation(*fields)
    return found
