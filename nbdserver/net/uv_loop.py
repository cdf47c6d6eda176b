"""A uvloop loop that goes on watching a socket after an error, as the standard library's does.

When the kernel reports an error for a socket, uvloop runs its callbacks one last time and then
drops them without a word. But bytes that arrived before a reset are still readable, so that last
call may receive data instead of the error. Its owner would then wait for ever on a dead connection.

uvloop has no hook for this. So the loop holds each callback only weakly, and notices when uvloop
lets go of one that its owner has not removed.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, TypeVarTuple

import uvloop

_Arguments = TypeVarTuple("_Arguments")


@dataclass(frozen=True, slots=True)
class _Watch:
    """What an owner has asked for, with a weak reference to the callable that uvloop holds."""

    file: Any
    callback: Callable[..., object]
    arguments: tuple[object, ...]
    held: weakref.ref[partial[object]]


class UvLoop(uvloop.Loop):
    """A callback for a descriptor stays registered until its owner removes it."""

    def __init__(self) -> None:
        super().__init__()
        self._read_watches: dict[int, _Watch] = {}
        self._write_watches: dict[int, _Watch] = {}

    def add_reader(
        self, fd: Any, callback: Callable[[*_Arguments], object], *args: *_Arguments
    ) -> None:
        self._add(self._read_watches, super().add_reader, fd, callback, args)

    def add_writer(
        self, fd: Any, callback: Callable[[*_Arguments], object], *args: *_Arguments
    ) -> None:
        self._add(self._write_watches, super().add_writer, fd, callback, args)

    # uvloop's type stubs say that these two return None. They return a bool, as asyncio's do.

    def remove_reader(self, fd: Any) -> bool:  # type: ignore[override]
        self._read_watches.pop(_number_of(fd), None)
        return bool(super().remove_reader(fd))

    def remove_writer(self, fd: Any) -> bool:  # type: ignore[override]
        self._write_watches.pop(_number_of(fd), None)
        return bool(super().remove_writer(fd))

    def _add(
        self,
        watches: dict[int, _Watch],
        register: Callable[[Any, Callable[[], object]], None],
        file: Any,
        callback: Callable[..., object],
        arguments: tuple[object, ...],
    ) -> None:
        number = _number_of(file)
        self._renew_if_dropped(number)
        # Forgetting the former watch first keeps its end from looking like a drop.
        watches.pop(number, None)
        call = partial(callback, *arguments)
        register(file, call)
        held = weakref.ref(call, partial(self._on_dropped, number))
        watches[number] = _Watch(file, callback, arguments, held)

    def _on_dropped(self, number: int, _held: object) -> None:
        if not self.is_closed():
            self.call_soon(self._renew_if_dropped, number)

    def _renew_if_dropped(self, number: int) -> None:
        """Register a descriptor's callbacks again, if uvloop has dropped them."""
        reading = self._read_watches.get(number)
        writing = self._write_watches.get(number)
        if all(watch is None or watch.held() is not None for watch in (reading, writing)):
            return
        # Both go first, because uvloop only then discards the descriptor's closed handle.
        self.remove_reader(number)
        self.remove_writer(number)
        if reading is not None:
            self.add_reader(reading.file, reading.callback, *reading.arguments)
        if writing is not None:
            self.add_writer(writing.file, writing.callback, *writing.arguments)


def _number_of(file: Any) -> int:
    return file if isinstance(file, int) else int(file.fileno())
