"""Keeps track of the blocks that this node's backing files share, so that each counts once.

It gets only the files on filesystems that can share blocks. Its figures lag. After an overwrite
or a deletion they show too much as shared, so a disk's capacity errs on the low side.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable, Mapping
from typing import Final

from repl.disk.replica import sharing
from repl.disk.replica.sharing import Share
from repl.node.supervisor import file_work
from repl.node.tasks import Tasks, set_within

#: A scan is followed by a pause of this many times its duration, unless files come or go.
PAUSE_FACTOR: Final = 50


class SharingMeter:
    """The last scan of each filesystem. A filesystem that hangs delays no other."""

    def __init__(self) -> None:
        #: Each is called after a scan that has found other figures.
        self.watchers: list[Callable[[], None]] = []
        #: By path: the device number of its filesystem.
        self._live: Mapping[str, int] = {}
        self._kept: Mapping[str, int] = {}
        #: By device number and path.
        self._shares: dict[int, dict[str, Share]] = {}
        self._due: set[int] = set()
        #: By each device whose task runs: set if its files have come or gone.
        self._has_other_files: dict[int, asyncio.Event] = {}
        self._tasks = Tasks()

    async def close(self) -> None:
        await self._tasks.close()

    @property
    def shares(self) -> dict[str, Share]:
        """The files that were scanned, by path."""
        return {path: each for found in self._shares.values() for path, each in found.items()}

    def share_of(self, path: str, device: int) -> Share | None:
        """Return what a file shares, or None until it is scanned. A `device` of 0 shares none."""
        return self._shares.get(device, {}).get(path) if device else Share()

    def follow_live(self, files: Mapping[str, int]) -> None:
        """Scan soon. `files` are the backings of the node's volumes, with their devices."""
        before = self._live
        self._live = files
        self._request(before, files)

    def follow_kept(self, files: Mapping[str, int]) -> None:
        """Like `follow_live`, for the wastebasket. The file that it would erase last is first."""
        before = self._kept
        self._kept = files
        self._request(before, files)

    def _request(self, before: Mapping[str, int], now: Mapping[str, int]) -> None:
        for device in {*before.values(), *now.values()}:
            self._due.add(device)
            if device not in self._has_other_files:
                self._has_other_files[device] = asyncio.Event()
                self._tasks.start(self._follow(device), "find the shared blocks")
            if _paths_on(before, device) != _paths_on(now, device):
                self._has_other_files[device].set()

    async def _follow(self, device: int) -> None:
        has_other_files = self._has_other_files[device]
        try:
            while device in self._due:
                self._due.remove(device)
                has_other_files.clear()
                began_s = time.monotonic()
                with contextlib.suppress(OSError):  # no thread can be started
                    await self._scan(device)
                await set_within(has_other_files, PAUSE_FACTOR * (time.monotonic() - began_s))
        finally:
            del self._has_other_files[device]

    async def _scan(self, device: int) -> None:
        last = self._shares.get(device, {})
        kept = _paths_on(self._kept, device)
        live = [path for path in _paths_on(self._live, device) if path not in self._kept]
        self._shares[device] = await file_work.run(sharing.scan, live, kept, last)
        if _figures_of(self._shares[device]) != _figures_of(last):
            for watcher in self.watchers:
                watcher()


def _paths_on(files: Mapping[str, int], device: int) -> list[str]:
    return [path for path, each in files.items() if each == device]


def _figures_of(shares: Mapping[str, Share]) -> dict[str, tuple[int, int]]:
    return {path: (each.shared_bytes, each.duplicate_bytes) for path, each in shares.items()}
