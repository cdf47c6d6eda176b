"""The marks that activations leave in a store, by which a returning old site learns of them.

A mark lies under the root line of the backups that the standby has followed. A forced promotion at
the old site keeps that root, so it is still told. An activation there begins another, so the way
home needs no mark to be removed.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from repl.backup.store.manifest import Manifest, time_of
from repl.backup.store.store import Store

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

    def outdates(self, store: Store, backup: Manifest) -> bool:
        """Return whether the activated volume may have newer data than a backup of its source.

        Under another name it is a volume of its own, so the source's later backups are current.
        """
        if backup.id <= max(self.backup, self.newest):
            return True
        return self.displaces(store, backup.volume, (backup.line, backup.root_line))

    def displaces(self, store: Store, volume: str, lines: Iterable[str]) -> bool:
        """Return whether it has taken the place of its source, by having the same name.

        A rename at either site can bring that about, but cannot undo it.
        volume, lines: the source's present name, and its line and root line.
        """
        if volume == self.present_name(store) or self.volume in ("", volume):
            return True
        since_s = time_of(max(self.backup, self.newest))
        return any(store.tag(self.volume) in _names_since(store, each, since_s) for each in lines)

    def present_name(self, store: Store) -> str:
        """Return the name that the activated volume's backups have now."""
        return store.renamed_to(self.volume, self.line) or self.volume


def _names_since(store: Store, line: str, since_s: int) -> set[str]:
    """Return the tags of the names that a line's volume has given up or taken since that time."""
    tag = store.tag(line)
    marks = [each for each in store.rename_marks() if each.line == tag and not each.through]
    earlier = [each for each in marks if each.renamed_s < since_s]
    later = [each for each in marks if each.renamed_s >= since_s]
    names = {each.present for each in later}
    if earlier:  # a later mark also repeats the names from before that rename
        return names | {max(earlier, key=lambda each: each.renamed_s).present}
    return names | {each.former for each in later}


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
