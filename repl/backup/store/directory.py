"""A store's objects as the files of a directory."""

from __future__ import annotations

import contextlib
import errno
import os
import secrets
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path, PurePath
from typing import Final, TypeVar

from repl.backup.store import filesystem
from repl.backup.store.backend import failed, full
from repl.backup.store.store_config import CONFIG, CONFIGS
from repl.messages.errors import PermissionRefused
from repl.system.files import name_new_file

#: The folder of files that are being written.
UNFINISHED: Final = "tmp"
#: Before each further attempt. Together they outlast the second for which SMB caches an absence.
PAUSES_S: Final = (0.0, 0.05, 0.2, 0.5, 1.0, 2.0)
_CHECK_MOUNT: Final = "check the path, and that its disk is mounted and writable:  findmnt --real"

Result = TypeVar("Result")


class Directory:
    """A `Backend`. A file is synced before it gets its name, and `sync` syncs the names.

    It holds the directory from the first call that finds it, and uses no other. Its disk is busy
    from then on. If the path leads elsewhere later, or the store is gone from it, calls fail.
    """

    def __init__(self, root: Path) -> None:
        self._path = root.absolute()
        self.location = self.words = str(self._path)
        self._held: int | None = None
        self._was_store = False
        self._why_unsafe = ""
        #: Folders, relative to the root.
        self._unsynced: set[PurePath] = set()
        self._opening, self._syncing = threading.Lock(), threading.Lock()

    def get(self, key: str) -> bytes | None:
        with self._explained(key):
            return self._found(key, self._read)

    def has(self, key: str) -> bool:
        with self._explained(key):
            # A backup asks for each new chunk, and a wrong "no" only makes it send that again.
            if not self._found(key, self._touch, trusts_absence=key.startswith("chunks/")):
                return False
            # Its writer may have been killed before it synced the name.
            self._note(key)
            return True

    def put(self, key: str, data: bytes) -> None:
        with self._explained(key), self._written(key, data) as (root, temporary):
            try:
                # SMB refuses to replace a file that another client has open.
                _repeated(
                    lambda: os.replace(temporary, key, src_dir_fd=root, dst_dir_fd=root),
                    lambda error: error.errno in (errno.EACCES, errno.EBUSY, errno.ESTALE),
                )
            except FileNotFoundError:
                # NFS repeats a request whose reply was lost.
                if self.get(key) != data:
                    raise

    def create(self, key: str, data: bytes) -> bool:
        with self._explained(key):
            if self._held is None and not self._path.exists():
                self._path.mkdir(mode=0o700, exist_ok=True)
                self._unsynced.add(PurePath(".."))
            with self._written(key, data) as (root, temporary):
                is_new = name_new_file(temporary, Path(key), root)
            self._was_store |= key == CONFIG
            return is_new

    def delete(self, key: str) -> None:
        with self._explained(key):
            if self._found(key, self._unlink):
                self._note(key)

    def keys(self, folder: str) -> Iterator[str]:
        with self._explained(folder):
            if (entries := self._found(folder, self._entries)) is None:
                return
            self._require_store()
            self._unsynced.add(PurePath(folder))
        for name, is_folder in entries.items():
            key = f"{folder}/{name}" if folder else name
            yield from self.keys(key) if is_folder else [key]

    def sync(self) -> None:
        # The lock keeps a caller from returning while another thread still syncs its folder.
        with self._explained(""), self._syncing:
            # They are taken out first, so that a change during the sync is noted again.
            folders = [self._unsynced.pop() for _ in range(len(self._unsynced))]
            try:
                if folders:
                    self._root()
                for folder in folders:
                    with self._opened_folder(folder) as descriptor:
                        if filesystem.sync_folder(descriptor):
                            break
            except BaseException:
                self._unsynced.update(folders)
                raise

    def _note(self, key: str) -> None:
        self._unsynced.update(PurePath(key).parents)

    # The directory's identity.

    def _root(self) -> int:
        """Return the held directory. Raises FileNotFoundError if there has never been one."""
        with self._opening:
            if self._held is None:
                self._held = os.open(self._path, os.O_PATH | os.O_DIRECTORY)
                weakref.finalize(self, os.close, self._held)
                self._why_unsafe = filesystem.why_unsafe(self._held)
                self._require_store()
        with contextlib.suppress(FileNotFoundError):
            if os.path.samestat(os.fstat(self._held), self._path.stat()):
                return self._held
        why = "its directory was unmounted, moved or deleted while this command ran"
        raise failed(self.location, why, _CHECK_MOUNT)

    def _require_store(self) -> None:
        """Raise ReplError if the directory had a store and has none, as when a NAS loses a disk."""
        failure = None
        for name in CONFIGS:
            try:
                self._was_store |= _repeated(partial(self._touch, name), _is_passing)
            except FileNotFoundError:
                continue
            except OSError as error:
                failure = failure or error
            else:
                return
        if failure is not None:
            raise failure
        if self._was_store:
            why = f"its object {CONFIG} has vanished while this command ran"
            raise failed(self.location, why, _CHECK_MOUNT)

    def _require_safe_mount(self) -> None:
        if self._why_unsafe:
            step = f"mount it without that option. See its options:  findmnt -T {self.location}"
            raise failed(self.location, self._why_unsafe, step)

    # Past the caches of a network filesystem.

    def _found(
        self, key: str, action: Callable[[str], Result], *, trusts_absence: bool = False
    ) -> Result | None:
        """Return the result of an action on a file or folder, or None if there is none.

        The kernel may have cached that a name is absent. So a listing must confirm that.
        """
        try:
            self._root()
        except FileNotFoundError:
            return None

        def attempt() -> Result | None:
            try:
                return action(key)
            except FileNotFoundError:
                if not trusts_absence and self._is_listed(PurePath(key)):
                    raise
            self._require_store()
            return None

        return _repeated(attempt, lambda error: error.errno == errno.ENOENT or _is_passing(error))

    def _is_listed(self, path: PurePath) -> bool:
        for depth, name in enumerate(path.parts):
            with self._opened_folder(PurePath(*path.parts[:depth])) as folder:
                if name not in os.listdir(folder):
                    return False
        return True

    @contextlib.contextmanager
    def _opened_folder(self, folder: PurePath) -> Iterator[int]:
        """Open a folder, at which NFS asks the server whether its cached names are still valid."""
        assert self._held is not None
        descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY, dir_fd=self._held)
        try:
            yield descriptor
        finally:
            os.close(descriptor)

    def _open(self, key: str) -> int:
        """Open a file. That reaches the server, whereas a cache may answer a `stat`."""
        path = PurePath(key)
        with self._opened_folder(path.parent) as folder:
            return os.open(path.name, os.O_RDONLY, dir_fd=folder)

    def _touch(self, key: str) -> bool:
        os.close(self._open(key))
        return True

    def _read(self, key: str) -> bytes:
        with open(key, "rb", opener=lambda *_: self._open(key)) as file:
            return file.read()

    def _entries(self, folder: str) -> dict[str, bool]:
        """Return a folder's names, and whether each is a folder.

        All are read at once, because a share may skip names while the caller deletes others.
        """
        with self._opened_folder(PurePath(folder)) as descriptor, os.scandir(descriptor) as entries:
            own = (each for each in entries if not filesystem.FOREIGN_NAME.fullmatch(each.name))
            return {each.name: each.is_dir() for each in own}

    # Changes.

    def _unlink(self, key: str) -> bool:
        self._require_safe_mount()
        path = PurePath(key)
        with self._opened_folder(path.parent) as folder:
            os.unlink(path.name, dir_fd=folder)
        return True

    @contextlib.contextmanager
    def _written(self, key: str, data: bytes) -> Iterator[tuple[int, Path]]:
        """Yield the root, and a synced file in it with this data, for the caller to name."""
        # The root is never made here. If its disk is unmounted, the backup must fail.
        root = self._root()
        self._require_safe_mount()
        self._require_store()
        for folder in (Path(UNFINISHED), *reversed(Path(key).parents[:-1])):
            with contextlib.suppress(FileExistsError):
                os.mkdir(folder, dir_fd=root)
        temporary = Path(UNFINISHED, secrets.token_hex(16))
        try:
            flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL
            with open(os.open(temporary, flags, 0o666, dir_fd=root), "wb") as file:
                file.write(data)
                file.flush()
                os.fsync(file.fileno())
            yield root, temporary
            self._note(key)
        finally:
            # A file that stays only takes space, and this error would hide the first one.
            with contextlib.suppress(OSError):
                os.unlink(temporary, dir_fd=root)

    @contextlib.contextmanager
    def _explained(self, key: str) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            why = f"{self._path / key}: {error.strerror}"
            if error.errno in (errno.ENOSPC, errno.EDQUOT):
                raise full(self.location, why) from error
            if isinstance(error, PermissionError):
                what = f"The store {self.location} cannot be used."
                step = "run the command as the store's owner. An NFS server may map root to nobody"
                raise PermissionRefused(what, why, step, code="STORE_DENIED") from error
            raise failed(self.location, why, _CHECK_MOUNT) from error


def _is_passing(error: OSError) -> bool:
    """Whether another client of a share has just replaced the file, or has it open."""
    return error.errno in (errno.ESTALE, errno.EBUSY)


def _repeated(action: Callable[[], Result], may_pass: Callable[[OSError], bool]) -> Result:
    for pause_s in PAUSES_S:
        try:
            return action()
        except OSError as error:
            if not may_pass(error):
                raise
        time.sleep(pause_s)
    return action()
