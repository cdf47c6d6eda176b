"""How an area's calls wait for the end of a shortage of descriptors, memory or a permission.

A call that a write depends on waits without a limit of its own. To the core, that is a disk which
hangs: it gives the area up once writes have waited too long, and that ends the wait here.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence
from typing import Any, Final, Protocol, TypeVar

from nbdserver.linux.shortage import BRIEF_S, PAUSE_S, is_shortage
from nbdserver.linux.transfers import Buffer
from repl.disk.delta.files import File, Folder
from repl.disk.delta.format import Gone

#: How often `briefly` repeats a call.
REPEATS_MAX: Final = round(BRIEF_S / PAUSE_S)

_Result = TypeVar("_Result")


def describe(error: BaseException) -> str:
    """Return an error in words, with the file that it concerns."""
    if not isinstance(error, OSError):
        return "out of memory"
    what = str(error.strerror or error)
    return f"{error.filename}: {what}" if error.filename else what


class Patience:
    """The waits of one area. Any thread may use it."""

    def __init__(self, pause: Callable[[float], None] = time.sleep) -> None:
        self._pause = pause
        #: Set to end all waits, which then raise Gone.
        self.is_over = False
        #: What each waiting thread has met.
        self._errors: dict[int, str] = {}

    @property
    def shortage(self) -> str:
        """The error for whose end a call is waiting, or ""."""
        return max(self._errors.copy().values(), default="")

    def insist(self, call: Callable[..., _Result], *arguments: Any) -> _Result:
        """Make a call that is safe to repeat, until it meets no shortage."""
        try:
            while True:
                try:
                    return call(*arguments)
                except (OSError, MemoryError) as error:
                    if not is_shortage(error):
                        raise
                    self._errors[threading.get_ident()] = describe(error)
                if self.is_over:
                    raise Gone
                self._pause(PAUSE_S)
        finally:
            if self._errors:
                self._errors.pop(threading.get_ident(), None)

    def briefly(self, call: Callable[..., _Result], *arguments: Any) -> _Result:
        """Like `insist`, but raise the shortage if it lasts. Saves may be queued behind it."""
        for _ in range(REPEATS_MAX):
            try:
                return call(*arguments)
            except OSError as error:
                if not is_shortage(error):
                    raise
            self._pause(PAUSE_S)
        return call(*arguments)


class PatientFolder:
    """A `Folder` whose open files never raise a shortage, and neither does its `sync`.

    Its other methods do, because the job decides whether it can do without them.
    """

    def __init__(self, folder: Folder, patience: Patience) -> None:
        self._folder = folder
        self._patience = patience

    def names(self) -> list[str]:
        return self._folder.names()

    def open(self, name: str) -> File:
        return PatientFile(self._folder.open(name), self._patience.insist)

    def create(self, name: str) -> File:
        return PatientFile(self._folder.create(name), self._patience.insist)

    def rename(self, name: str, new_name: str) -> None:
        self._folder.rename(name, new_name)

    def remove(self, name: str) -> None:
        self._folder.remove(name)

    def sync(self) -> None:
        # This repeats only the opening of the directory. The sync itself raises SyncFailed.
        self._patience.insist(self._folder.sync)


class Insist(Protocol):
    """A way to make a call that repeats it during a shortage."""

    def __call__(self, call: Callable[..., _Result], /, *arguments: Any) -> _Result: ...


class PatientFile:
    """A `File` that repeats each call but a sync, so that no change is left half done."""

    def __init__(self, file: File, insist: Insist) -> None:
        self._file = file
        self._insist = insist

    def read(self, offset: int, length: int) -> bytes:
        return self._insist(self._file.read, offset, length)

    def write(self, buffers: Sequence[Buffer], offset: int) -> None:
        self._insist(self._file.write, buffers, offset)

    def size_bytes(self) -> int:
        return self._insist(self._file.size_bytes)

    def truncate(self, size_bytes: int) -> None:
        self._insist(self._file.truncate, size_bytes)

    def sync(self) -> None:
        self._file.sync()

    def forget_cached(self, offset: int, length: int = 0) -> None:
        self._insist(self._file.forget_cached, offset, length)

    def fileno(self) -> int | None:
        return self._file.fileno()
