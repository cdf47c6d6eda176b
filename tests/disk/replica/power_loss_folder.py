"""A folder for tests whose every change is recorded, so that power can be cut after any of them.

What was not synced may be lost or kept, each change for itself: a name without the contents, a size
without the attribute, one name without another. The sync of a file says nothing of its name, and
fdatasync nothing of its attributes. Nothing is really synced while it is recorded.
"""

from __future__ import annotations

import itertools
import os
import sys
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

#: Of so many changes all combinations are tried; nothing has a reason to leave more unsynced.
UNSYNCED_MAX = 10


class Killed(BaseException):
    """The process ends here."""


@dataclass(frozen=True, slots=True)
class Named:
    """In a folder, each of these names stands for a file or folder from now on, or for nothing."""

    owner: int
    names: dict[str, int | None]


@dataclass(frozen=True, slots=True)
class Changed:
    """A file's contents or an attribute; `again` does the same to another descriptor."""

    owner: int
    again: Callable[[int], object]
    is_attribute: bool = False


@dataclass(frozen=True, slots=True)
class Synced:
    owner: int
    with_attributes: bool


Step = Named | Changed | Synced


class PowerLossFolder:
    """What is in the folder at the beginning counts as durable."""

    def __init__(self, root: Path) -> None:
        self._log: list[Step] = []
        self._numbers = itertools.count()
        #: By inode: a number that is not used again, as inodes are.
        self._owners: dict[int, int] = {}
        self._folders: set[int] = set()
        self._killed_at = 0
        self._root = self._add(root)
        for path in sorted(root.rglob("*")):
            self._named(path, self._add(path))
            if path.is_file():
                self._keep(path)
        self._log += [Synced(owner, True) for owner in self._owners.values()]
        self._first_step = len(self._log)

    def _add(self, path: str | Path) -> int:
        owner = self._owners[os.stat(path).st_ino] = next(self._numbers)
        if os.path.isdir(path):
            self._folders.add(owner)
        return owner

    def _keep(self, path: Path) -> None:
        """Note all that a file holds."""
        fd = os.open(path, os.O_RDWR)
        try:
            self._changing(os.pwrite)(fd, path.read_bytes(), 0)
            for name in os.listxattr(fd):
                self._changing(os.setxattr)(fd, name, os.getxattr(fd, name))
        finally:
            os.close(fd)

    # Recording.

    def install(self, monkeypatch: pytest.MonkeyPatch, *, killed_after: int = 0) -> None:
        """Record the system calls by which a replica changes files and folders from now on.

        After so many steps the process is killed: `Killed` is raised, once.
        """
        self._killed_at = len(self._log) + killed_after if killed_after else 0
        for call in (os.ftruncate, os.pwrite, os.setxattr):
            monkeypatch.setattr(os, call.__name__, self._changing(call))
        for name, with_attributes in (("fsync", True), ("fdatasync", False)):
            monkeypatch.setattr(os, name, self._syncing(with_attributes))
        make_folder, open_file, rename = os.mkdir, os.open, os.rename

        def mkdir(path: str, mode: int) -> None:
            make_folder(path, mode)
            self._named(path, self._add(path))

        def opened(path: str, flags: int, mode: int = 0o777) -> int:
            is_new = flags & os.O_CREAT and not os.path.lexists(path)
            fd = open_file(path, flags, mode)
            if is_new:
                try:
                    self._named(path, self._add(path))
                except Killed:
                    os.close(fd)  # as the end of a process does
                    raise
            return fd

        def renamed(old: str, new: str) -> None:
            rename(old, new)
            self._named(new, self._owners[os.stat(new).st_ino], instead_of=old)

        def pwritev(fd: int, buffers: Sequence[bytes], offset: int) -> int:
            """Each buffer is a change of its own."""
            done = 0
            for buffer in buffers:
                done += os.pwrite(fd, bytes(buffer), offset + done)
            return done

        monkeypatch.setattr(os, "pwritev", pwritev)
        monkeypatch.setattr(os, "mkdir", mkdir)
        monkeypatch.setattr(os, "open", opened)
        monkeypatch.setattr(os, "rename", renamed)

    def record_removals(self, monkeypatch: pytest.MonkeyPatch) -> None:
        """Also record `os.unlink`. Otherwise every cut still has the removed names."""
        unlink = os.unlink

        def removed(path: str) -> None:
            if isinstance(sys.exception(), Killed):
                return  # a killed process cleans nothing up
            unlink(path)
            folder, name = os.path.split(path)
            self._note(Named(self._owners[os.stat(folder).st_ino], {name: None}))

        monkeypatch.setattr(os, "unlink", removed)

    def _note(self, step: Step) -> None:
        self._log.append(step)
        if len(self._log) == self._killed_at:
            raise Killed

    def _named(self, path: str | Path, owner: int, instead_of: str = "") -> None:
        folder, name = os.path.split(path)
        names: dict[str, int | None] = {name: owner}
        if instead_of:
            assert os.path.dirname(instead_of) == folder
            names[os.path.basename(instead_of)] = None
        self._note(Named(self._owners[os.stat(folder).st_ino], names))

    def _changing(self, real: Callable[..., Any]) -> Callable[..., Any]:
        def call(fd: int, *args: Any) -> Any:
            done = real(fd, *args)
            owner = self._owners[os.fstat(fd).st_ino]
            self._note(Changed(owner, lambda other: real(other, *args), real is os.setxattr))
            return done

        return call

    def _syncing(self, with_attributes: bool) -> Callable[[int], None]:
        return lambda fd: self._note(Synced(self._owners[os.fstat(fd).st_ino], with_attributes))

    # Cutting.

    def cuts(self, into: Path) -> Iterator[Path]:
        """Yield, each in a new folder, all that a loss of power after each step may leave."""
        for step in range(self._first_step, len(self._log)):
            yield from self._cut_after(step, into)

    def cuts_at_the_end(self, into: Path) -> Iterator[Path]:
        """The same for a loss of power after the last step."""
        yield from self._cut_after(len(self._log), into)

    def _cut_after(self, step: int, into: Path) -> Iterator[Path]:
        log = self._log[:step]
        unsynced = [place for place in range(step) if not _is_durable(log, place)]
        assert len(unsynced) <= UNSYNCED_MAX, unsynced
        into.mkdir(exist_ok=True)
        for kept in itertools.product((False, True), repeat=len(unsynced)):
            lost = {place for place, stays in zip(unsynced, kept, strict=True) if not stays}
            left = [entry for place, entry in enumerate(log) if place not in lost]
            yield self._make(into / f"{step}-without-{sorted(lost)}", self._root, left)

    def _make(self, path: Path, owner: int, log: Sequence[Step]) -> Path:
        """Make a file or folder as these steps made it."""
        if owner in self._folders:
            path.mkdir()
            names: dict[str, int | None] = {}
            for step in log:
                if isinstance(step, Named) and step.owner == owner:
                    names |= step.names
            for name, named in names.items():
                if named is not None:
                    self._make(path / name, named, log)
            return path
        fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL)
        try:
            for step in log:
                if isinstance(step, Changed) and step.owner == owner:
                    step.again(fd)
        finally:
            os.close(fd)
        return path


def _is_durable(log: Sequence[Step], place: int) -> bool:
    """Whether this is a sync, or a change that one covers."""
    step = log[place]
    attribute = isinstance(step, Changed) and step.is_attribute
    return isinstance(step, Synced) or any(
        isinstance(later, Synced)
        and later.owner == step.owner
        and (later.with_attributes or not attribute)
        for later in log[place:]
    )
