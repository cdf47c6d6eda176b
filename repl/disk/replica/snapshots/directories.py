"""The file that says in which `snapshot_dir` a replica's area is, whatever the setting is by now.

A directory is stored as the setting's value, so "" is the default one, wherever `state_dir` is.
"""

from __future__ import annotations

import dataclasses
import json
import os
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from repl.disk.replica.metadata.file import volumes_dir
from repl.disk.replica.metadata.record_json import from_json
from repl.disk.replica.snapshots.place import snapshot_dir_of
from repl.system.files import replace_file

FORMAT_VERSION: Final = 1


@dataclass(frozen=True, slots=True)
class Leftover:
    """A copy of an area that is unfinished or superseded. It is never read."""

    directory: str
    area_id: int
    is_partial: bool


@dataclass(frozen=True, slots=True)
class Directories:
    """Where a replica's area and its copies are."""

    #: The one in which the replica has last run.
    current: str = ""
    #: The one to which a whole area was about to be renamed. The replica has not run since.
    target: str | None = None
    leftovers: tuple[Leftover, ...] = ()
    version: int = FORMAT_VERSION

    def candidates(self, area_id: int, setting: str) -> list[str]:
        """Return those in which the area is up to date if it is there at all, the best first."""
        # An operator may have moved the files, or mounted their disk elsewhere.
        named = dict.fromkeys((self.current, self.target, setting))
        return [each for each in named if each is not None and not self.is_stale(each, area_id)]

    def is_stale(self, directory: str, area_id: int) -> bool:
        return Leftover(directory, area_id, is_partial=False) in self.leftovers

    def with_leftover(self, leftover: Leftover) -> Directories:
        leftovers = tuple(dict.fromkeys((*self.leftovers, leftover)))
        return dataclasses.replace(self, leftovers=leftovers)

    def without(self, leftover: Leftover) -> Directories:
        leftovers = tuple(each for each in self.leftovers if each != leftover)
        return dataclasses.replace(self, leftovers=leftovers)

    def running_in(self, directory: str, area_id: int) -> Directories:
        """Return the state in which the area in `directory` supersedes its other copies."""
        state = Directories(directory, None, self.leftovers)
        for other in (self.current, self.target):
            if other is not None:
                state = state.with_leftover(Leftover(other, area_id, is_partial=False))
        return state.without(Leftover(directory, area_id, is_partial=False))


def path_of(state_dir: str, name: str) -> str:
    return os.path.join(volumes_dir(state_dir), f"{name}.snapshot-dir")


def load(state_dir: str, name: str) -> Directories | None:
    """Return None if the file is missing, damaged, or of a later release. Raises OSError."""
    try:
        content = json.loads(Path(path_of(state_dir, name)).read_bytes())
        found = from_json(Directories, content, "directories")
    except (FileNotFoundError, ValueError):
        return None
    return found if found.version == FORMAT_VERSION else None


def store(state_dir: str, name: str, directories: Directories) -> None:
    """Replace the file durably. Raises OSError, after which either content may be stored."""
    content = json.dumps(dataclasses.asdict(directories)).encode()
    replace_file(Path(path_of(state_dir, name)), content, 0o600)


def current_path(state_dir: str, name: str, setting: str) -> str:
    """Return the directory in which a replica has last run. Raises OSError."""
    stored = load(state_dir, name)
    return snapshot_dir_of(setting if stored is None else stored.current, state_dir)


def all_paths(state_dir: str, name: str, setting: str) -> list[str]:
    """Return each directory that may have files of a replica's snapshots. Raises OSError."""
    stored = load(state_dir, name) or Directories()
    named = (stored.current, stored.target, setting, *(it.directory for it in stored.leftovers))
    paths = (snapshot_dir_of(each, state_dir) for each in named if each is not None)
    return list(dict.fromkeys(paths))
