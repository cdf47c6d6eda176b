"""Reading the configuration files and merging `conf.d/*.toml` into the main one.

This module knows no keys. It remembers which file each key came from, so that every problem can
name its file.
"""

from __future__ import annotations

import os
import re
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from repl.config import text
from repl.messages.errors import ConfigInvalid, ConfigMistake

FILE_BYTES_MAX = 4 << 20
"""The size limit of a configuration file. A larger file is probably a disk image or a device."""

#: No editor or package manager gives a backup one of these endings.
_MEANT_TO_BE_READ = re.compile(r"\.(toml|toml\.txt|tml|conf|cfg|res)\s*$", re.IGNORECASE)

KeyPath = tuple[str, ...]


@dataclass(slots=True)
class FileContents:
    """The merged content of the configuration files.

    `origins` maps each key to its file. `report` appends one line to `problems` for each problem.
    """

    file: str
    values: dict[str, Any] = field(default_factory=dict)
    origins: dict[KeyPath, str] = field(default_factory=dict)
    problems: list[str] = field(default_factory=list)

    def report(self, path: KeyPath, problem: str) -> None:
        """Record a problem with the key at `path`, naming the file that contains the key."""
        near = path
        while near and near not in self.origins:
            near = near[:-1]
        line = f"{self.origins.get(near, self.file)}: {dotted(path)}: {problem}"
        if line not in self.problems:
            self.problems.append(line)

    def has(self, *path: str) -> bool:
        """Return whether any file gives the key at `path`, even with an invalid value."""
        return path in self.origins

    @property
    def folder(self) -> Path:
        """The main file's directory, against which relative paths are resolved."""
        return Path(os.path.abspath(self.file)).parent


def dotted(path: KeyPath) -> str:
    """Return the key as TOML would write it: `volumes.r0.size`, `volumes."a b".size`."""
    return ".".join(
        key
        if re.fullmatch(r"[A-Za-z0-9_-]+", key)
        else '"' + key.encode("unicode_escape").decode().replace('"', '\\"') + '"'
        for key in path
    )


def read_files(file: str) -> FileContents:
    """Return the merged contents of `file` and of `conf.d/*.toml` beside it, in name order.

    Raises ConfigInvalid when a file cannot be read, or is not TOML (every such file is named).
    A key that is given twice is only recorded as a problem.
    """
    contents = FileContents(file)
    broken: list[str] = []
    for part in files_of(file):
        try:
            table = text.parse(_read(part))
        except ValueError as failure:
            broken.append(f"{part}: not valid TOML: {failure}")
        else:
            _merge(contents, contents.values, table, (), part)
    if broken:
        raise ConfigMistake(f"Cannot use the configuration {file}.", "\n".join(broken), file)
    return contents


def files_of(file: str) -> list[str]:
    """Return `file` and the files of `conf.d` beside it, in the order in which they are read."""
    return [file, *(path for path in _conf_d(file) if path.endswith(".toml"))]


def misnamed_files(file: str) -> list[str]:
    """Return the files of `conf.d` that are not read, although they seem meant to be."""
    return [p for p in _conf_d(file) if not p.endswith(".toml") and _MEANT_TO_BE_READ.search(p)]


def _conf_d(file: str) -> list[str]:
    folder = Path(file).parent / "conf.d"
    try:
        names = sorted(os.listdir(folder))
    except (FileNotFoundError, NotADirectoryError):
        return []
    except OSError as failure:
        raise _unreadable(str(folder), failure) from failure
    return [str(folder / name) for name in names if not name.startswith(".")]


def _read(file: str) -> bytes:
    try:
        with open(file, "rb") as stream:
            data = stream.read(FILE_BYTES_MAX + 1)
    except (OSError, ValueError) as failure:
        raise _unreadable(file, failure) from failure
    if len(data) > FILE_BYTES_MAX:
        raise ConfigInvalid(
            f"Cannot use the configuration {file}.",
            f"{file} is longer than {FILE_BYTES_MAX} bytes; it does not look like a configuration.",
            "name the configuration file:  replctl config check FILE",
        )
    return data


def _unreadable(file: str, failure: OSError | ValueError) -> ConfigInvalid:
    reason = failure.strerror if isinstance(failure, OSError) else str(failure)
    return ConfigInvalid(
        f"Cannot read the configuration {file}.",
        f"{file}: {reason}",
        f"check the path and its permissions:  ls -l {file}",
        code="CONFIG_UNREADABLE",
    )


def _merge(
    contents: FileContents, into: dict[str, Any], table: dict[str, Any], path: KeyPath, file: str
) -> None:
    """Merge `table` into `into`. Tables are merged; any other repeated key is a problem."""
    for key, value in table.items():
        here = (*path, key)
        if isinstance(value, dict) and isinstance(into.get(key, {}), dict):
            contents.origins.setdefault(here, file)
            _merge(contents, into.setdefault(key, {}), value, here, file)
        elif key in into:
            first = contents.origins[here]
            contents.problems.append(f"{file}: {dotted(here)}: given twice; {first} has it too")
        else:
            contents.origins[here] = file
            into[key] = value
