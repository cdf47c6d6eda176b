"""Keeps the space that this node's replicas take current, so that no query waits for a disk.

It reads the files' sizes itself and asks no worker. So it also measures a stopped volume, and does
not wake an idle one.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import time
from collections.abc import Callable, Iterable
from typing import NamedTuple

from repl.api.schema import UsageStatus, VolumeStatus
from repl.config.settings import VolumeSettings
from repl.disk.replica import footprint
from repl.disk.replica.sharing import Share
from repl.node.supervisor import file_work
from repl.node.supervisor.meters.sharing_meter import SharingMeter
from repl.node.tasks import Tasks, set_within

#: A volume whose status shows a change is measured at most this often.
PAUSE_S = 1.0
#: Every volume is measured this often, because other programs can change its files too.
REFRESH_S = 30.0
#: If a measurement takes longer, the usage of the volumes on those disks becomes unknown.
ANSWER_TIMEOUT_S = 5.0


class Disks(NamedTuple):
    """The directories of a volume's data. Volumes that share both are measured by one thread."""

    backing_dir: str
    snapshot_dir: str

    @classmethod
    def of(cls, volume: VolumeSettings) -> Disks:
        return cls(os.path.dirname(volume.backing), volume.snapshot_dir)


class UsageMeter:
    """The last measurement of each volume, from `open` to `close`.

    A disk that hangs holds one thread, and delays no volume on other disks.
    """

    def __init__(
        self, node: str, state_dir: str, volumes: Callable[[], Iterable[VolumeSettings]]
    ) -> None:
        self._node = node
        self._state_dir = state_dir
        self._volumes = volumes
        self.sharing = SharingMeter()
        #: By volume: the path of its backing, and what was measured.
        self._usage: dict[str, tuple[str, footprint.Footprint]] = {}
        #: By volume: `_signs_of_change` in its last status.
        self._signs: dict[str, tuple[object, ...]] = {}
        #: The volumes that wait for a measurement.
        self._due: set[str] = set()
        self._has_news = asyncio.Event()
        self._measuring: set[Disks] = set()
        self._tasks = Tasks()

    def open(self) -> None:
        self._tasks.start(self._follow(), "measure the volumes' usage", essential=True)

    async def close(self) -> None:
        await self._tasks.close()
        await self.sharing.close()

    def usage_of(self, name: str) -> UsageStatus | None:
        """Return a volume's last measurement, or None if its usage is unknown."""
        found = self.measurement_of(name)
        return None if found is None else _to_status(*found)

    def measurement_of(self, name: str) -> tuple[footprint.Footprint, Share] | None:
        """Return what `usage_of` is made of."""
        if name not in self._usage:
            return None
        path, found = self._usage[name]
        share = self.sharing.share_of(path, found.sharing_device)
        return None if share is None else (found, share)

    def on_status(self, status: VolumeStatus) -> None:
        """Have a volume measured soon if its status shows that its files may have changed."""
        name = status["name"]
        signs = _signs_of_change(status)
        if signs != self._signs.get(name):
            self._signs[name] = signs
            self._due.add(name)
            self._has_news.set()

    def forget(self, name: str) -> None:
        """Forget a removed volume, so that a later one of that name does not get its figures."""
        self._usage.pop(name, None)
        self._signs.pop(name, None)
        self._due.discard(name)
        self._find_shared_blocks()

    def _find_shared_blocks(self) -> None:
        devices = {path: found.sharing_device for path, found in self._usage.values()}
        self.sharing.follow_live({path: device for path, device in devices.items() if device})

    async def _follow(self) -> None:
        refresh_at_s = -math.inf
        while True:
            if time.monotonic() >= refresh_at_s:
                refresh_at_s = time.monotonic() + REFRESH_S
                self._due = {volume.name for volume in self._volumes()}
            self._has_news.clear()
            self._start_measurements()
            await asyncio.sleep(PAUSE_S)
            if not self._due:
                await set_within(self._has_news, refresh_at_s - time.monotonic())

    def _start_measurements(self) -> None:
        batches: dict[Disks, dict[str, str]] = {}
        for volume in self._volumes():
            if volume.name in self._due and Disks.of(volume) not in self._measuring:
                batches.setdefault(Disks.of(volume), {})[volume.name] = volume.backing
                self._due.remove(volume.name)
        for disks, backings in batches.items():
            self._measuring.add(disks)
            self._tasks.start(self._measure(disks, backings), f"measure {disks.backing_dir}")

    async def _measure(self, disks: Disks, backings: dict[str, str]) -> None:
        found: dict[str, footprint.Footprint] = {}
        timer = asyncio.get_running_loop().call_later(ANSWER_TIMEOUT_S, self._on_hang, disks)
        try:
            with contextlib.suppress(OSError):  # no thread can be started
                found = await file_work.run(
                    footprint.measure, self._state_dir, self._node, disks.snapshot_dir, backings
                )
        finally:
            timer.cancel()
            self._measuring.remove(disks)
        for volume in self._volumes():
            # A volume may have been removed or given another backing meanwhile.
            if backings.get(volume.name) != volume.backing:
                continue
            if volume.name in found:
                self._usage[volume.name] = (volume.backing, found[volume.name])
            else:
                self._usage.pop(volume.name, None)
        self._find_shared_blocks()

    def _on_hang(self, disks: Disks) -> None:
        for volume in self._volumes():
            if Disks.of(volume) == disks:
                self._usage.pop(volume.name, None)
                self._due.add(volume.name)
        self._has_news.set()


def _signs_of_change(status: VolumeStatus) -> tuple[object, ...]:
    """Return the parts of a status that change when the replica's files may have."""
    nbd = status.get("nbd")
    space = status.get("space")
    snapshots = status.get("snapshots")
    return (
        status.get("worker_state"),
        status["disk_state"],
        status["size_bytes"],
        nbd and nbd["requests"],
        space and space["needed_bytes"],
        snapshots and (snapshots["count"], snapshots["used_bytes"]),
        status.get("undo"),
    )


def _to_status(found: footprint.Footprint, share: Share) -> UsageStatus:
    duplicate_bytes = min(share.duplicate_bytes, found.backing_bytes)
    backing_bytes = found.backing_bytes - duplicate_bytes
    parts = (backing_bytes, found.snapshots_bytes, found.undo_bytes, found.metadata_bytes)
    return {
        "total_bytes": sum(parts),
        "backing_bytes": backing_bytes,
        "shared_bytes": duplicate_bytes,
        "snapshots_bytes": found.snapshots_bytes,
        "undo_bytes": found.undo_bytes,
        "metadata_bytes": found.metadata_bytes,
        "is_device": found.is_device,
    }
