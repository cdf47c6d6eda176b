"""Free a device before its daemon stops: unmount it, wait for its users, write everything out.

`replctl umount` may refuse. A shutdown cannot be refused, so this module ends in bounded time. If
the device stays in use, its filesystems are synced and the caller force-detaches it.
"""

from __future__ import annotations

import contextlib
import logging
import os
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from pathlib import Path
from typing import Final

from repl.attach.host import stack, systemd
from repl.attach.host.host import Host
from repl.system.files import opened, read_attribute

#: How long the users of a device get to close it when the daemon is about to stop.
BUSY_S: Final = 10.0
#: The same at shutdown, where systemd is stopping the users too and gives each of them 90 s.
BUSY_AT_SHUTDOWN_S: Final = 100.0
#: The same if the device may stay. Less than TimeoutStopSec= of repl-mount@.service.
BUSY_UNFORCED_S: Final = 80.0
#: How long a write-out may go without one completed request. It covers a restart of the daemon.
STALL_S: Final = 60.0
RETRY_PAUSE_S: Final = 0.5
#: Completed reads, writes, discards and flushes in /sys/class/block/*/stat.
_COMPLETED_FIELDS: Final = (0, 4, 11, 15)

_log = logging.getLogger("repl.attach")


class Release:
    """One attempt to free a device.

    monitor_pid: the attachment's monitor, which holds the device open and is no user of it.
    is_forced: whether the device has to go even if it is in use. May block.
    keeps_mounts: unmount nothing, and count a mount as a user.
    """

    def __init__(
        self,
        host: Host,
        device: str,
        monitor_pid: int,
        is_forced: Callable[[], bool],
        *,
        keeps_mounts: bool = False,
    ) -> None:
        self._host = host
        self._device = device
        self._monitor_pid = monitor_pid
        self._is_forced = is_forced
        self._keeps_mounts = keeps_mounts
        self._abandoned = threading.Event()
        self._rounds = 0

    def run(self) -> str:
        """Return "" once the device is unused and written out, else why it is not. Blocks."""
        result: Future[str] = Future()
        # A thread of its own, because a write-out to a frozen device cannot be interrupted.
        threading.Thread(target=self._work, args=(result,), daemon=True).start()
        seen, seen_s = self._progress(), time.monotonic()
        try:
            while not self._abandoned.is_set():
                with contextlib.suppress(TimeoutError):
                    return result.result(RETRY_PAUSE_S)
                if (progress := self._progress()) != seen:
                    seen, seen_s = progress, time.monotonic()
                elif time.monotonic() - seen_s > STALL_S:
                    return f"it completed no request for {STALL_S:g} s"
            return "the release was abandoned"
        finally:
            self.abandon()

    def abandon(self) -> None:
        """Make `run` return soon and unmount nothing more. For any thread."""
        self._abandoned.set()

    def _work(self, result: Future[str]) -> None:
        try:
            result.set_result(self._free())
        except OSError as error:
            result.set_result(f"it could not be flushed ({error.strerror or error})")
        except Exception as error:  # `run` raises it in the caller's thread
            result.set_exception(error)

    def _free(self) -> str:
        began_s = time.monotonic()
        while users := self._unmount():
            if not self._may_wait(time.monotonic() - began_s):
                self._save_what_is_written()
                return f"it is still in use by {users}"
            if self._abandoned.wait(RETRY_PAUSE_S):
                return "the release was abandoned"
            self._rounds += 1
        self._flush()
        return ""

    def _may_wait(self, waited_s: float) -> bool:
        if waited_s < BUSY_S:
            return True
        if not self._is_forced():
            return waited_s < BUSY_UNFORCED_S
        return waited_s < BUSY_AT_SHUTDOWN_S and systemd.is_shutting_down()

    def _points(self) -> list[str]:
        found = stack.mounts_of(self._host.mounts(), self._device)
        return [mount.point for mount in reversed(found)]

    def _unmount(self) -> str:
        """Unmount what can be unmounted; return what still uses the device, or ""."""
        if not self._keeps_mounts:
            self._host.protect_points(stack.mounts_of(self._host.mounts(), self._device))
        for point in self._points():
            if self._keeps_mounts or self._abandoned.is_set():
                break
            if not self._host.run("umount", "--recursive", "--", point).status:
                _log.info("%s was unmounted.", point)
        self._remove_unused_layers()
        points = self._points()
        holders = self._host.holders([self._device, *points])
        users = [each for each in holders if not each.startswith(f"{self._monitor_pid} (")]
        if users or points:
            return ", ".join(users[:8]) or f"the mount on {points[0]}"
        if self._host.is_claimed(self._device):
            return "a container, swap, a volume group or a RAID"
        return ""

    def _remove_unused_layers(self) -> None:
        """Take down the mapper, RAID and loop devices on the device, the top one first."""
        table = self._host.mounts()
        for layer in reversed(stack.layers(self._device, table)):
            if self._abandoned.is_set() or any(map(layer.carries, table)):
                return
            # A RAID refuses while it is open; the others go when they are closed.
            if layer.removal and self._host.has(layer.removal[0]) and self._is_forced():
                self._host.run(*layer.removal)

    def _save_what_is_written(self) -> None:
        points = self._points()
        if not points and self._host.is_claimed(self._device):
            # The filesystem is in another mount namespace, or on a device stacked on this one.
            self._host.run("sync")
        for point in points:
            self._host.run("sync", "--file-system", "--", point)
            if not self._abandoned.is_set() and self._is_forced():
                # It succeeds if no file is open for writing, and leaves a clean filesystem.
                self._host.run("mount", "-o", "remount,ro", "--", point)
        self._flush()

    def _flush(self) -> None:
        """Write out the device's own page cache. Raises OSError."""
        with contextlib.suppress(FileNotFoundError), opened(self._device) as descriptor:
            os.fsync(descriptor)

    def _progress(self) -> tuple[int, list[str]]:
        """Return a value that changes as long as the work is not blocked."""
        fields = read_attribute(stack.SYSFS / Path(self._device).name / "stat").split()
        return self._rounds, [fields[at] for at in _COMPLETED_FIELDS if at < len(fields)]
