"""The command's side of `attach` and `detach`: start, find and stop attachment monitors.

The records beside the daemon's control socket list the attachments. Each record is checked against
the running system. A record whose monitor is dead was left by a crash, and the next command cleans
it up before it does anything else.
"""

from __future__ import annotations

import contextlib
import json
import select
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, Protocol, TypeVar

from repl.api.usage import forcing
from repl.attach.drivers.driver import CLIENTS, FORMER_NAMES, Driver
from repl.attach.drivers.force_detach import force_detach
from repl.attach.drivers.loop_device import has_autoclear
from repl.attach.host import stack, systemd, usage
from repl.attach.host.bounded import wait_until
from repl.attach.host.host import Host
from repl.attach.host.mounts import Mount
from repl.attach.host.release import BUSY_S, Release
from repl.attach.monitor.daemon_liveness import DEAD_AFTER_S
from repl.attach.pending.rule import Device
from repl.attach.pending.store import PendingReleases
from repl.attach.registry import (
    ATTEMPT_SIGNAL,
    FORCE_SIGNAL,
    Folder,
    Phase,
    Record,
    folders,
    is_snapshot,
    locked_directory,
    still_unmounting,
    volume_of,
)
from repl.messages.errors import PermissionRefused, Refused, ReplError, TimedOut, from_json
from repl.messages.steps import Advice, Step

#: How long a monitor may take to report its device. The daemon may hold a new client that long.
ATTACH_TIMEOUT_S: Final = 60.0
#: How long a monitor may take to exit. It flushes the device first.
END_TIMEOUT_S: Final = 40.0
FORCE_TIMEOUT_S: Final = 20.0
#: How long a command waits for a detach in progress before it refuses.
DETACHING_TIMEOUT_S: Final = 5.0
#: The same while other processes have the device open. udev opens it, but only briefly.
HELD_TIMEOUT_S: Final = 0.5
#: How long a detach waits for processes to close the device. One may be about to exit.
CLOSE_TIMEOUT_S: Final = 1.0
#: The same while udev has it open, and runs programs that probe it.
UDEV_TIMEOUT_S: Final = 5.0
#: How long a command waits for a holder's frozen device. That is enough for a switch.
THAW_TIMEOUT_S: Final = 5.0
#: How long the sync of one filesystem may take before the daemon restarts.
SYNC_TIMEOUT_S: Final = 20.0
POLL_PAUSE_S: Final = 0.05
ANSWER_BYTES_MAX: Final = 64 << 10
UNSEEN_USER: Final = "a process that this command cannot see, as in another pid namespace"

_T = TypeVar("_T")


class Started(Protocol):
    """A monitor process that was just started. It reports its result as one line on `stdout`."""

    stdout: Any

    def wait(self, timeout: float | None = None) -> int: ...

    def send_signal(self, number: int) -> None: ...


#: Starts a monitor with the given settings.
Start = Callable[[dict[str, Any]], Started]


@dataclass(frozen=True, slots=True)
class Attachment:
    """A volume's block device. `new` is true if this command attached it."""

    volume: str
    device: str
    driver: str
    made_by: str
    frozen: str = ""
    new: bool = False
    #: The monitor process, which is a client of the daemon.
    monitor_pid: int = 0
    #: False if the program that serves the device has exited and the monitor has not noticed yet.
    served: bool = True
    no_partitions: bool = False
    snapshot_id: str = ""

    @property
    def clients(self) -> int:
        """The number of NBD connections that this attachment has to the daemon."""
        return CLIENTS.get(self.driver, 1)


@dataclass(frozen=True, slots=True)
class Leftover:
    """An attachment whose monitor is dead. `works` is true if its device may still work."""

    volume: str
    works: bool


def drivers_for(folder: Folder, record: Record | None = None) -> list[Driver]:
    """Return all drivers, best first. Given a record, they can recognize its device."""
    # Imported here to keep the start of `replctl` fast: most commands need no driver.
    from repl.attach.drivers.fuse import FuseDriver
    from repl.attach.drivers.kernel import KernelDriver

    mark, program = (record.mark, record.program) if record is not None else ("", None)
    names = (folder.guard, folder.link)
    return [KernelDriver(mark), FuseDriver(folder.path, mark, program, names)]


class Attachments:
    """The attachments of one node. `run` is the directory of the daemon's control socket."""

    def __init__(self, run: Path, host: Host, start: Start) -> None:
        self._run = run
        self._host = host
        self._start = start
        self.pending = PendingReleases(run)

    def folder(self, volume: str) -> Folder:
        """Return the files of the volume's attachment."""
        return Folder(self._run, volume)

    def check_allowed(self) -> None:
        """Raise PermissionRefused unless this user may make devices and mounts."""
        if not self._host.is_root():
            raise PermissionRefused(
                "Only root may attach and mount volumes.",
                "creating a block device or a mount requires root",
                "run the command as root",
            )

    def locked(
        self, volume: str, *, force: bool = False
    ) -> contextlib.AbstractContextManager[None]:
        """Hold the volume's lock. Every method below that changes state requires it.

        force: for a forced `detach`. If the monitor is alive, no lock is taken, because a signal to
            the monitor is enough. The command that holds the lock may be blocked on this very
            device.
        """
        folder = self.folder(volume)
        record = folder.load() if force else None
        if record is not None and record.guardian.alive:
            return contextlib.nullcontext()
        return folder.locked()

    def locked_directory(self, directory: str) -> contextlib.AbstractContextManager[None]:
        """Hold the lock of a directory to mount on. Raises Refused (ATTACH_BUSY), OSError."""
        return locked_directory(self._run, directory)

    def all(self) -> Iterator[Attachment]:
        """Yield the attachments that have a live monitor."""
        return filter(None, (self.find(folder.volume) for folder in folders(self._run)))

    def find(self, volume: str) -> Attachment | None:
        """Return the volume's attachment if it is complete and its monitor is alive."""
        record = self.folder(volume).load()
        if record is None or record.phase is not Phase.ATTACHED or not record.guardian.alive:
            return None
        return Attachment(
            volume,
            record.device,
            record.way,
            record.made_by,
            record.frozen,
            monitor_pid=record.guardian.pid,
            served=record.program is None or record.program.alive,
            no_partitions=record.no_partitions,
            snapshot_id=record.snapshot_id,
        )

    def device_of(self, volume: str) -> Device | None:
        """Describe the volume's device without touching it. None if there is no record."""
        folder = self.folder(volume)
        record = folder.load()
        if record is None:
            return None
        is_monitored = record.guardian.alive
        # The number of a device that has gone with its monitor may be another program's by now.
        exists = bool(record.device) and (
            is_monitored or self._driver_of(folder, record).owns(Path(record.device))
        )
        is_in_use = exists and bool(
            self._holders(record) or usage.usage_of(self._host, record.device).steps
        )
        return Device(
            record.guardian,
            is_changing=is_monitored and record.phase is not Phase.ATTACHED,
            is_in_use=is_in_use,
            is_frozen=is_monitored and bool(record.frozen),
        )

    def await_thaw(self, volume: str, why: str) -> str:
        """Return why the volume's device is still frozen, or "". `why` is what the caller has seen.

        A holder's device gets a moment to resume, because its primary may move at any time.
        """
        deadline_s = time.monotonic() + THAW_TIMEOUT_S
        while why and time.monotonic() < deadline_s:
            record = self.folder(volume).load()
            if record is None or not record.holder:
                break
            why = record.frozen
            time.sleep(POLL_PAUSE_S)
        return why

    def left_with(self, mount: Mount) -> Leftover | None:
        """Return the crashed attachment under a mount; None if it is monitored or not ours."""
        for folder in folders(self._run):
            record = folder.load()
            if record is None or record.guardian.alive or not record.device:
                continue
            driver = self._driver_of(folder, record)
            if stack.mounts_of([mount], record.device) and driver.owns(Path(record.device)):
                return Leftover(folder.volume, driver.outlives_monitor)
        return None

    def _driver_of(self, folder: Folder, record: Record) -> Driver:
        drivers = drivers_for(folder, record)
        name = FORMER_NAMES.get(record.way, record.way)
        return next(driver for driver in drivers if driver.name == name)

    def clear_leftovers(self, volume: str, *, force: bool = False) -> None:
        """Remove what a crashed monitor left of the volume's attachment.

        Unless forced, raises Refused (DEVICE_IN_USE) if the device still works and is in use.
        """
        folder = self.folder(volume)
        record = folder.load()
        if (record is not None and record.guardian.alive) or not folder.path.exists():
            return
        if record is None:
            for driver in drivers_for(folder):
                driver.force_detach(None)
        else:
            driver = self._driver_of(folder, record)
            device = Path(record.device) if record.device else None
            if device is not None and driver.owns(device):
                if driver.outlives_monitor and not force:
                    self.check_unused(record.device, volume)
                    self._await_closed(record)
                force_detach(driver, self._host, device, keeps_mounts=record.keeps_mounts)
            else:
                driver.force_detach(None)
        folder.remove(lost=bool(record and record.holder))

    def attach(
        self,
        volume: str,
        address: str,
        made_by: str,
        dead_after_s: float = DEAD_AFTER_S,
        driver: str = "",
    ) -> Attachment:
        """Return the volume's attachment, creating it if necessary. Raises ReplError.

        address: the export's Unix socket path or `HOST:PORT`.
        driver: the name of the driver to use; by default the best available one.
        """
        self.await_settled(volume)
        self.clear_leftovers(volume)
        found = self.find(volume)
        if found is not None:
            return found
        settings = {
            "run": str(self._run),
            "volume": volume,
            "address": address,
            "made_by": made_by,
            "dead_after_s": dead_after_s,
            "way": driver,
        }
        device = after_sync(lambda: self._make_device(volume, settings))
        record = self.folder(volume).load()
        if record is None:
            # The device was force-detached at once. Its user will get I/O errors.
            return Attachment(volume, device, "", made_by, new=True)
        monitor_pid = record.guardian.pid
        return Attachment(volume, device, record.way, made_by, new=True, monitor_pid=monitor_pid)

    def _make_device(self, volume: str, settings: dict[str, Any]) -> str:
        """Start a monitor, and return its device. Raises ReplError, leaving nothing behind."""
        self.folder(volume).make()
        started = self._start(settings)
        try:
            return self._answer_of(started, volume)
        except BaseException:
            started.send_signal(FORCE_SIGNAL)
            with contextlib.suppress(subprocess.TimeoutExpired, ReplError):
                started.wait(FORCE_TIMEOUT_S)
                # A monitor that was signalled while starting has not removed its directory.
                self.clear_leftovers(volume)
            raise

    def detach(self, volume: str, *, force: bool = False) -> None:
        """Detach the volume.

        Raises ReplError and leaves the attachment unchanged, with two exceptions:

        - TimedOut: the monitor is still flushing the device, and goes on with the detach. Until
          then `await_settled` refuses commands that would use it.
        - WRITES_LOST: the device is gone, but it was force-detached before it was flushed. With
          `force` that is expected, and not an error.

        force: detach even if the device is in use or its requests are blocked.
        """
        record = self.folder(volume).load()
        if record is None or not record.guardian.alive:
            if self.folder(volume).path.exists():
                self.clear_leftovers(volume, force=force)
                return
            raise not_attached(volume)
        if force:
            self._force(record)
            return
        self.check_unused(record.device, volume)
        if record.frozen and is_snapshot(volume):
            # A read-only device has nothing to flush, so it need not wait for a node.
            self._await_closed(record)
            self._force(record)
            return
        if why := self.await_thaw(volume, record.frozen):
            raise frozen_refusal(volume, why, f"replctl detach {volume}")
        self._await_closed(record)
        if not self._attempt_detach(record):
            raise still_open(record, self._holders(record))
        self._check_flushed(record)

    def _force(self, record: Record) -> None:
        record.guardian.signal(record.force_signal)
        self._wait_for_end(record, FORCE_TIMEOUT_S)

    def _attempt_detach(self, record: Record) -> bool:
        """Have the monitor detach. Return False if it has kept the device. Raises TimedOut.

        Only the kernel knows all users of a device, and only as it removes it. So the monitor
        notices a process that `_holders` cannot see, or that has opened the device since.
        """
        folder = self.folder(record.volume)
        before = (folder.load() or record).refusals

        def is_refused() -> bool:
            found = folder.load()
            return found is not None and found.refusals != before

        record.guardian.signal(signal.SIGTERM if before is None else ATTEMPT_SIGNAL)
        if not wait_until(
            lambda: not record.guardian.alive or is_refused(), END_TIMEOUT_S, POLL_PAUSE_S
        ):
            raise self._timeout_error(record)
        return not record.guardian.alive

    def recorded(self) -> list[str]:
        """Return the volumes that have a record, whether or not their monitor lives."""
        return [folder.volume for folder in folders(self._run) if folder.load() is not None]

    def release(self, volume: str) -> str:
        """Unmount and detach a volume, by force if it stays in use. Raises ReplError.

        Returns why writes may be lost, or "". Takes no lock, because the command that holds it may
        be waiting for this very device.
        """
        folder = self.folder(volume)
        record = folder.load()
        if record is None:
            return ""
        reason = ""
        if record.device and self._driver_of(folder, record).owns(Path(record.device)):
            release = Release(
                self._host,
                record.device,
                record.guardian.pid,
                lambda: True,
                keeps_mounts=record.keeps_mounts,
            )
            reason = release.run()
        if not reason and not wait_until(
            lambda: self._attempt_detach(record), BUSY_S, POLL_PAUSE_S
        ):
            reason = f"it is still in use by {UNSEEN_USER}"
        if reason:
            record.guardian.signal(record.force_signal)
            self._wait_for_end(record, END_TIMEOUT_S)
        self.clear_leftovers(volume, force=True)
        if is_snapshot(volume):
            return ""
        return reason or folder.why_lost(record.guardian)

    @contextlib.contextmanager
    def freeing_points(self, volumes: list[str]) -> Iterator[None]:
        """Make the volumes' present mount points mutable again after the block has unmounted them.

        A program that asks for an unmount may remove the directory next, as after `umount`.
        """
        records = [self.folder(volume).load() for volume in volumes]
        devices = [record.device for record in records if record is not None and record.device]
        mounted = [each for path in devices for each in stack.mounts_of(self._host.mounts(), path)]
        try:
            yield
        finally:
            for mount in mounted:
                if mount not in self._host.mounts():
                    self._host.unprotect_point(mount.point)

    def sync_filesystems(self) -> None:
        """Sync all mounted volumes, so that no data is lost if the daemon fails to restart."""
        for attachment in self.all():
            mounted = stack.mounts_of(self._host.mounts(), attachment.device)
            points = [mount.point for mount in mounted]
            if points and not attachment.frozen:
                # A sync that hangs cannot be killed. In the daemon's unit it would hold up the
                # restart that it is waiting for.
                command = [*systemd.in_scope(), "sync", "--file-system", "--", *points]
                self._host.run(*command, timeout_s=SYNC_TIMEOUT_S)

    def check_unused(self, device: str, volume: str) -> None:
        """Raise Refused (DEVICE_IN_USE) if a device is mounted or claimed."""
        if device:
            usage.check_unused(self._host, device, volume)
        if device and self._host.is_claimed(device):
            unmount = self.folder(volume).unmount()
            if unmount is not None:
                raise still_unmounting(volume, unmount)
            elsewhere = self._host.holders_elsewhere(device)
            raise Refused(
                f"{device}, the device of {volume}, is in use.",
                "it is still mounted in containers or services with their own mount namespace: "
                + ", ".join(elsewhere[:8])
                if elsewhere
                else "it is opened exclusively, by swap, a volume group, a RAID, fsck or mkfs",
                f"stop these, then:  replctl detach {volume}"
                if elsewhere
                else f"find the user:  lsblk {device}",
                code="DEVICE_IN_USE",
            )

    def _await_closed(self, record: Record) -> None:
        """Wait briefly for processes to close the device. Raises Refused (DEVICE_IN_USE)."""
        began_s = time.monotonic()
        while holders := self._holders(record):
            is_probed = any("udev" in holder for holder in holders)
            if time.monotonic() - began_s > (UDEV_TIMEOUT_S if is_probed else CLOSE_TIMEOUT_S):
                raise still_open(record, holders)
            time.sleep(POLL_PAUSE_S)

    def await_settled(self, volume: str) -> None:
        """Wait while a monitor is attaching or detaching for a killed or timed-out command.

        A device that is left is the volume's, and stays after its present users have closed it.
        Raises Refused (ATTACH_BUSY) if a detach in progress does not finish soon.
        """
        began_s = time.monotonic()
        while True:
            record = self.folder(volume).load()
            if record is None or not record.guardian.alive:
                return
            if record.phase is Phase.ATTACHED and self._keep_device(record):
                return
            waited_s = time.monotonic() - began_s
            if record.phase is Phase.ENDING:
                holders = self._holders(record)
                if waited_s > (HELD_TIMEOUT_S if holders else DETACHING_TIMEOUT_S):
                    raise still_detaching(record, holders)
            elif waited_s > END_TIMEOUT_S:
                raise self._timeout_error(record)
            time.sleep(POLL_PAUSE_S)

    def _keep_device(self, record: Record) -> bool:
        """Call off another program's removal of a loop device. Return False if it is too late."""
        if record.program is None:
            return True
        if not record.program.alive:
            return False
        folder = self.folder(record.volume)
        driver = self._driver_of(folder, record)
        # `umount -d` sets the flag on a device that is open elsewhere. A monitor of release 0.5 has
        # no guard. It keeps its device open, and needs the flag.
        if has_autoclear(record.device) and folder.guard.exists():
            return driver.cancel_detach(Path(record.device))
        return driver.owns(Path(record.device))

    def _wait_for_end(self, record: Record, timeout_s: float) -> None:
        if not wait_until(lambda: not record.guardian.alive, timeout_s, POLL_PAUSE_S):
            raise self._timeout_error(record)

    def _check_flushed(self, record: Record) -> None:
        """Raise ReplError (WRITES_LOST) if the monitor exited without a clean detach."""
        volume = record.volume
        folder = self.folder(volume)
        why = folder.why_lost(record.guardian)
        left = folder.load()
        if left is not None and left.guardian == record.guardian:
            # The monitor was killed. A device that outlives it was flushed on its last close.
            why = "" if self._driver_of(folder, left).outlives_monitor else "its monitor was killed"
            self.clear_leftovers(volume)
        if why and not is_snapshot(volume):
            raise ReplError(
                f"{volume} is detached, but unflushed writes are lost.",
                f"its device {record.device} was force-detached: {why}",
                f"repeat the last writes once the volume is healthy:  replctl status {volume}",
                code="WRITES_LOST",
            )

    def _timeout_error(self, record: Record) -> TimedOut:
        holders = self._holders(record)
        return TimedOut(
            f"{record.volume} is still attached.",
            f"these processes use {record.device}: {', '.join(holders)}"
            if holders
            else "its monitor did not exit; it may be waiting for the daemon",
            Advice("wait for the detach to finish", forcing(f"replctl detach {record.volume}")),
        )

    def _holders(self, record: Record) -> list[str]:
        """Return the processes that use the device, other than its monitor (see `Host.holders`)."""
        if not record.device:
            return []
        own = f"{record.guardian.pid} ("
        found = self._host.holders([record.device])
        return [holder for holder in found if not holder.startswith(own)]

    def _answer_of(self, started: Started, volume: str) -> str:
        """Return the device that a new monitor reports. Raises the monitor's error, or TimedOut."""
        deadline_s = time.monotonic() + ATTACH_TIMEOUT_S
        line = b""
        while not line.endswith(b"\n") and len(line) < ANSWER_BYTES_MAX:
            left_s = deadline_s - time.monotonic()
            if left_s <= 0 or not select.select([started.stdout], [], [], left_s)[0]:
                record = self.folder(volume).load()
                held = "the daemon is holding the connection until it can serve the volume"
                raise TimedOut(
                    f"{volume} could not be attached within {ATTACH_TIMEOUT_S:g} s.",
                    (record.frozen if record is not None else "") or held,
                    f"replctl status {volume_of(volume)}",
                )
            more = started.stdout.read1(ANSWER_BYTES_MAX)
            if not more:
                break
            line += more
        try:
            answer = json.loads(line)
            if "error" in answer:
                raise from_json(answer["error"])
            return str(answer["device"])
        except (ValueError, KeyError, TypeError):
            folder = self.folder(volume)
            raise ReplError(
                f"{volume} could not be attached.",
                f"its monitor exited without a result: {folder.last_log_line() or 'no log'}",
                f"see {folder.log_path}",
                code="ATTACH_FAILED",
            ) from None


def after_sync(take: Callable[[], _T]) -> _T:
    """Repeat a step that ends another node's hold, while the sync of that node makes progress."""
    while True:
        try:
            return take()
        except Refused as refusal:
            if refusal.code != "HOLDER_SYNCING":
                raise


def not_attached(name: str) -> Refused:
    """Return the error for a detach of a volume or a snapshot that has no device."""
    cause = "the daemon was gone or another node became primary"
    if is_snapshot(name):
        cause = "no node served it"
    return Refused(
        f"{name} is not attached on this node.",
        f"it was never attached, or it was force-detached because {cause}",
        f"nothing is left to do; its state:  replctl status {volume_of(name)}",
        code="NOT_ATTACHED",
    )


def not_primary(volume: str, role: str, command: str) -> Refused:
    """Return the error for attaching a volume that is not primary. `command` promotes it."""
    return Refused(
        f"{volume} is {role} on this node; only a primary has a device.",
        "another node may be using it, and this replica may be older",
        f"make this node the primary:  {command}",
        code="NOT_PRIMARY",
    )


def still_open(record: Record, holders: list[str]) -> Refused:
    """Return the error for a detach of a device that processes have open."""
    if holders:
        why = f"these processes have it open: {', '.join(holders[:8])}"
    else:
        why = f"it is open in {UNSEEN_USER}; on the host, fuser -v {record.device} shows it"
    return Refused(
        f"{record.device}, the device of {record.volume}, is in use.",
        why,
        Advice(
            "stop its users, and run the command again", forcing(f"replctl detach {record.volume}")
        ),
        code="DEVICE_IN_USE",
    )


def still_detaching(record: Record, holders: list[str]) -> Refused:
    """Return the error for a command that needs a device which is being detached."""
    why = "its monitor is flushing the device"
    if holders:
        why = f"these processes use {record.device}: {', '.join(holders[:8])}"
    elif record.frozen:
        why = f"its I/O is blocked: {record.frozen}"
    volume = record.volume
    return Refused(
        f"{volume} is still being detached.",
        why,
        Advice(
            f"{'stop them' if holders else 'wait'}, then run the command again",
            forcing(f"replctl detach {volume}"),
        ),
        code="ATTACH_BUSY",
    )


def frozen_refusal(volume: str, reason: str, command: str) -> Refused:
    """Return the error for a command that would block on a frozen device."""
    return Refused(
        f"{volume} is frozen: its I/O is blocked.",
        reason,
        Advice(
            Step("see how to resume it", f"replctl status {volume_of(volume)}"), forcing(command)
        ),
        code="ATTACH_FROZEN",
    )
