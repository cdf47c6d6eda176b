"""The rule for programs that do not stop: nothing is mounted under one that has lost its data.

Such a program is a **survivor**. The data may have changed since, and it would overwrite that with
what it remembers. It stays one until its stop succeeds, it is known to be gone, or an operator who
has been told of it starts the services. This module does no I/O.
"""

from __future__ import annotations

import enum
from collections.abc import Collection, Iterable, Sequence
from itertools import takewhile
from typing import Final, Generic, Protocol, TypeVar

from repl.config.services import ServiceSettings

_PROGRAM_KINDS: Final = ("unit", "command")


class Presence(enum.Enum):
    """What the node can tell of a program's processes."""

    ALIVE = enum.auto()
    GONE = enum.auto()
    UNKNOWN = enum.auto()


class Entry(Protocol):
    settings: ServiceSettings


E = TypeVar("E", bound=Entry)


def is_program(entry: Entry) -> bool:
    return entry.settings.kind in _PROGRAM_KINDS


def without_data(entries: Iterable[E], listed: Sequence[E], missing: Collection[E]) -> list[E]:
    """Return the programs that follow a missing mount or device. An unlisted one comes last."""

    def lacks_data(entry: E) -> bool:
        return any(each in missing for each in takewhile(lambda each: each is not entry, listed))

    return [each for each in entries if is_program(each) and lacks_data(each)]


def of_former_list(in_doubt: Sequence[E], known: Survivors[E], listed: Sequence[E]) -> list[E]:
    """Return the programs that a change of the list had to end, and may not have.

    Such a program would write beside its successor, or to a volume that has left the group.
    """
    dropped = [each for each in in_doubt if each not in listed]
    if any(each.settings.kind in ("mount", "device") for each in dropped):
        return list(filter(is_program, (*in_doubt, *known.abandoned)))
    names = {each.settings.name for each in listed}
    stuck = (each for each in known.abandoned if each not in known.lingering)
    return [*filter(is_program, dropped), *(e for e in stuck if e.settings.name not in names)]


class Survivors(Generic[E]):
    """What one runner remembers of its programs, beyond the state of each."""

    def __init__(self) -> None:
        #: Programs that count as stopped, and so pin no volume, but may still run.
        self.abandoned: dict[E, Presence] = {}
        #: Those of them whose stop has succeeded, so that only a process keeps them there.
        self.lingering: set[E] = set()
        #: Those that may have started, and have not ended since.
        self._ran: set[E] = set()
        #: The survivors of which the last start has told the operator.
        self._told: list[E] = []
        #: By a program's name: the mount points that were bare while it may have run.
        self._directories: dict[str, set[str]] = {}

    def remember(self, bare: set[str], in_doubt: Iterable[E], left: Iterable[E]) -> set[str]:
        """Return the former mount points to which the programs that are left may still write.

        A program keeps them until it has ended, even if a list without those mounts adopts it.
        """
        for entry in filter(is_program, (*in_doubt, *self.abandoned)):
            self._directories.setdefault(entry.settings.name, set()).update(bare)
        names = {each.settings.name for each in left}
        self._directories = {k: v for k, v in self._directories.items() if k in names}
        return set().union(*self._directories.values())

    def note_run(self, entry: E) -> None:
        self._ran.add(entry)

    def note_adoption(self, entry: E) -> None:
        """Take it that the entry's start begins, and finds its program if that was abandoned."""
        for former in list(self.abandoned):
            if former.settings.name == entry.settings.name:
                self.note_end(former)
                self.note_run(entry)

    def note_end(self, entry: E) -> None:
        self._ran.discard(entry)
        self.abandoned.pop(entry, None)
        self.lingering.discard(entry)

    def note_stop(self, entry: E, *, is_left: bool) -> None:
        """Take it that the entry's stop has succeeded, although it may have left a process."""
        self.abandon(entry, Presence.ALIVE if is_left else Presence.GONE)
        if entry in self.abandoned:
            self.lingering.add(entry)

    def abandon(self, entry: E, presence: Presence) -> None:
        """Take it that the entry counts as stopped, although its stop may not have worked.

        A broken program fails both calls for ever. So one that never started needs a sign of life.
        """
        self.lingering.discard(entry)
        may_live = presence is Presence.UNKNOWN and entry in self._ran
        if is_program(entry) and (may_live or presence is Presence.ALIVE):
            self.abandoned[entry] = presence
        else:
            self.note_end(entry)

    def forget_telling(self) -> None:
        """Let no operator's word count until a start has been refused again."""
        self._told = []

    def admit_start(self, found: Sequence[E], listed: Sequence[E], *, is_attended: bool) -> bool:
        """Return whether the list may start, given the survivors that were found."""
        if found and not (is_attended and list(found) == self._told):
            self._told = list(found)
            return False
        self._told = []
        for entry in found:
            self.note_end(entry)
        names = {each.settings.name for each in listed}
        for entry, presence in list(self.abandoned.items()):
            # An entry that was taken out for its failure must not prevent every later start.
            if entry.settings.name not in names and presence is not Presence.ALIVE:
                self.note_end(entry)
        return True
