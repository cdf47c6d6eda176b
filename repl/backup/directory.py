"""A store's objects as the files of a directory."""

from __future__ import annotations

import contextlib
import errno
import os
import secrets
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from repl.backup.backend import full
from repl.system.files import opened_folder
from repl.vocabulary.errors import PermissionRefused, ReplError

#: The folder of files that are being written.
UNFINISHED: Final = "tmp"


class Directory:
    """A `Backend`. A file is synced before it gets its name, and `sync` syncs the names."""

    def __init__(self, root: Path) -> None:
        self._root = root.absolute()
        self.location = self.words = str(self._root)
        self._unsynced: set[Path] = set()

    def get(self, key: str) -> bytes | None:
        with self._explained(), contextlib.suppress(FileNotFoundError):
            return (self._root / key).read_bytes()
        return None

    def has(self, key: str) -> bool:
        with self._explained(), contextlib.suppress(FileNotFoundError):
            (self._root / key).stat()
            # Its writer may have been killed before it synced the name.
            self._note(key)
            return True
        return False

    def put(self, key: str, data: bytes) -> None:
        with self._explained(), self._written(key, data) as temporary:
            temporary.replace(self._root / key)

    def create(self, key: str, data: bytes) -> bool:
        with self._explained():
            if not self._root.exists():
                self._root.mkdir(mode=0o700, exist_ok=True)
                self._unsynced.add(self._root.parent)
            with self._written(key, data) as temporary:
                return name_new_file(temporary, self._root / key)

    def delete(self, key: str) -> None:
        with self._explained(), contextlib.suppress(FileNotFoundError):
            (self._root / key).unlink()
            self._note(key)

    def keys(self, folder: str) -> Iterator[str]:
        with self._explained():
            try:
                entries = os.scandir(self._root / folder)
            except FileNotFoundError:
                return
            self._unsynced.add(self._root / folder)
            with entries:
                for entry in entries:
                    key = f"{folder}/{entry.name}" if folder else entry.name
                    if not entry.is_dir():
                        yield key
                    elif key != "lost+found":
                        yield from self.keys(key)

    def sync(self) -> None:
        with self._explained():
            while self._unsynced:
                with opened_folder(self._unsynced.pop()) as folder:
                    os.fsync(folder)

    def _note(self, key: str) -> None:
        self._unsynced.update(self._root / folder for folder in Path(key).parents)

    @contextlib.contextmanager
    def _written(self, key: str, data: bytes) -> Iterator[Path]:
        """Yield a synced file with this data, for the caller to name."""
        # The root is never made here. If its disk is unmounted, the backup must fail.
        for folder in (Path(UNFINISHED), *reversed(Path(key).parents[:-1])):
            (self._root / folder).mkdir(exist_ok=True)
        temporary = self._root / UNFINISHED / secrets.token_hex(16)
        try:
            with open(temporary, "xb") as file:
                file.write(data)
                file.flush()
                os.fsync(file.fileno())
            yield temporary
            self._note(key)
        finally:
            temporary.unlink(missing_ok=True)

    @contextlib.contextmanager
    def _explained(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            why = f"{error.filename or self.location}: {error.strerror}"
            if error.errno in (errno.ENOSPC, errno.EDQUOT):
                raise full(self.location, why) from error
            what = f"The store {self.location} cannot be used."
            if isinstance(error, PermissionError):
                step = "run the command as the store's owner"
                raise PermissionRefused(what, why, step, code="STORE_DENIED") from error
            step = "check the path, and that its disk is mounted and writable:  findmnt --real"
            raise ReplError(what, why, step, code="STORE_FAILED") from error


def name_new_file(temporary: Path, path: Path) -> bool:
    """Give a file the name `path`, unless that is taken. The old name may stay. Raises OSError."""
    try:
        os.link(temporary, path)
    except FileExistsError:
        return False
    except OSError as error:
        if error.errno not in (errno.EPERM, errno.ENOTSUP):
            raise
        # The filesystem has no hard links.
        if os.path.lexists(path):
            return False
        temporary.rename(path)
    return True
