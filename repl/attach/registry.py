"""The records of this node's attachments, kept beside the daemon's control socket.

    RUN/attached/VOL/record.json    the attachment's state, for later commands (`Record`)
    RUN/attached/VOL/guardian.pid   the monitor's pid, for a service manager
    RUN/attached/VOL/umount.json    the unmount in progress (`Unmount`)
    RUN/attached/VOL/grow.sock      where the monitor takes requests to grow the device
    RUN/attached/VOL/keep.sock      a connection has the monitor keep its loop device open
    RUN/attached/VOL/linked/        empty, and exists only while the link below leads to the device
    RUN/attached/VOL/...            the driver's sockets and mount points
    RUN/attached/.locks/VOL         held by a command that changes the attachment
    RUN/attached/.locks/.daemon-VOL shared by such commands, and held alone by the daemon's job
                                    that completes a pending release
    RUN/attached/.locks/.directory-DEV-INODE
                                    held by a command that mounts on that directory
    RUN/attached/.logs/VOL          the monitor's log, kept after it exits
    RUN/attached/.lost/VOL          the record of the last force-detached device, with the reason
    RUN/attached/.lost/VOL+DEVICE   that of an earlier one
    RUN/attached/.pending/VOL       a release that could not finish (`PendingRelease`)
    RUN/attached/.uses/DIGEST       a path that a pod has got, and the monitor of its first device
    RUN/devices/VOL                 a symbolic link to the device, while it is attached

For an attached snapshot, VOL is VOLUME@SNAPSHOT, and it has no sockets.

These files outlive an upgrade, so their names and keys are fixed. In them, "guardian" means the
monitor and "way" the driver.

A record is written before the things that it describes are created, and removed after they are
gone. So after a crash it lists at least what exists. A volume name cannot begin with a dot.
"""

from __future__ import annotations

import contextlib
import enum
import fcntl
import hashlib
import json
import os
import shlex
import shutil
import signal
import time
from collections.abc import Callable, Iterator
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from repl.api.usage import forcing
from repl.attach.host.processes import ProcessId
from repl.config.constants import UNIX_PATH_BYTES_MAX
from repl.messages.errors import DaemonUnreachable, Refused, ReplError
from repl.messages.steps import Advice, Step

FOLDER_NAME = "attached"
LINKS_NAME = "devices"
FOLDER_MODE = 0o700
UNMOUNT_NAME = "umount.json"
#: Makes a monitor force-detach its device. No operator sends this signal by habit.
FORCE_SIGNAL = signal.SIGRTMIN
#: Makes a monitor detach its device now, or keep it if it is open elsewhere.
ATTEMPT_SIGNAL = signal.SIGRTMAX
#: How long a command waits for the job that completes a pending release. That flushes the device.
DAEMON_WAIT_S = 60.0
LOCK_PAUSE_S = 0.05


def is_snapshot(name: str) -> bool:
    """Return whether the name of an attachment is VOLUME@SNAPSHOT."""
    return "@" in name


def volume_of(name: str) -> str:
    """Return the volume in the name of an attachment, which may be a snapshot's."""
    return name.partition("@")[0]


class Phase(enum.Enum):
    """The stage of an attachment's life cycle."""

    ATTACHING = "attaching"
    ATTACHED = "attached"
    ENDING = "ending"


@dataclass(frozen=True, slots=True)
class Record:
    """The stored state of one attachment. The names of its fields are the keys of the file."""

    volume: str
    #: The driver's name.
    way: str
    #: The monitor process.
    guardian: ProcessId
    #: The command that attached it, "attach" or "mount". `umount` detaches only the latter.
    made_by: str
    phase: Phase
    #: The block device; empty while attaching.
    device: str = ""
    #: The id by which the driver recognizes its device.
    mark: str = ""
    #: The user-space program that serves the device, if the driver has one.
    program: ProcessId | None = None
    #: Why I/O is frozen; empty if it is not.
    frozen: str = ""
    #: The signal that makes this monitor force-detach. One of version 0.1.0 takes SIGUSR1.
    force_signal: signal.Signals = FORCE_SIGNAL
    #: The number with which this node holds the volume. 0 for a device on the local replica.
    holder: int = 0
    #: How often the monitor has kept its device after `ATTEMPT_SIGNAL`. None for a monitor of
    #: release 0.4 or older, which that signal would kill.
    refusals: int | None = None
    #: The phase ENDING is such an attempt, so the phase ATTACHED may follow it.
    is_attempt: bool = False
    #: It was attached with `--no-partitions`.
    no_partitions: bool = False
    #: The id of the snapshot that the device has. Empty for a volume.
    snapshot_id: str = ""
    #: The id of the volume that it holds. Empty for a monitor of release 0.5 or older.
    volume_id: str = ""

    @property
    def keeps_mounts(self) -> bool:
        """Whether the device's filesystems stay mounted when it fails or has to go."""
        # Another program has mounted a guest's disk, and would go on in the bare directory.
        return self.no_partitions

    def to_json(self) -> dict[str, Any]:
        return asdict(self) | {"phase": self.phase.value, "force_signal": self.force_signal.name}

    @classmethod
    def from_json(cls, fields: dict[str, Any]) -> Record:
        """Parse the output of `to_json`. Raises KeyError, TypeError or ValueError."""
        program = fields["program"]
        refusals = fields.get("refusals")
        return cls(
            volume=str(fields["volume"]),
            way=str(fields["way"]),
            guardian=ProcessId.from_json(fields["guardian"]),
            made_by=str(fields["made_by"]),
            phase=Phase(fields["phase"]),
            device=str(fields["device"]),
            mark=str(fields["mark"]),
            program=None if program is None else ProcessId.from_json(program),
            frozen=str(fields["frozen"]),
            force_signal=signal.Signals[fields.get("force_signal", "SIGUSR1")],
            holder=int(fields.get("holder", 0)),
            refusals=None if refusals is None else int(refusals),
            is_attempt=bool(fields.get("is_attempt", False)),
            no_partitions=bool(fields.get("no_partitions", False)),
            snapshot_id=str(fields.get("snapshot_id", "")),
            volume_id=str(fields.get("volume_id", "")),
        )


@dataclass(frozen=True, slots=True)
class Unmount:
    """An unmount in progress. It may block on the volume and outlive its command."""

    directory: str
    process: ProcessId


class Folder:
    """The files of one volume's attachment."""

    def __init__(self, run: Path, volume: str) -> None:
        self.run = run
        self.volume = volume
        self._attached = run / FOLDER_NAME
        self.path = self._attached / volume
        self.log_path = self._attached / ".logs" / volume
        self._lost_path = self._attached / ".lost" / volume
        #: Where the daemon mounts a new volume during its creation.
        self.mkfs_point = run / f"mkfs-{volume}"
        self.growth_socket = self.path / "grow.sock"
        self.keep_socket = self.path / "keep.sock"
        self.tunnel_socket = self.path / "hold.sock"
        #: The stable name of the device, whose number depends on what else is attached.
        self.link = run / LINKS_NAME / volume
        #: The Proxmox plugin's paths lead through this, so that no file is created at `link`.
        self.guard = self.path / "linked"

    def make(self) -> None:
        """Create the directories. Raises ReplError, or Refused if the socket path is too long."""
        is_too_long = len(os.fsencode(self.growth_socket)) > UNIX_PATH_BYTES_MAX
        if is_too_long and not is_snapshot(self.volume):
            raise Refused(
                f"{self.volume} cannot be attached: the path of its socket would be too long.",
                f"{self.growth_socket} has over {UNIX_PATH_BYTES_MAX} bytes",
                "use a control socket in a folder with a shorter path ([node] control)",
                code="ATTACH_IMPOSSIBLE",
            )
        try:
            for folder in (self.path, self.log_path.parent, self._lost_path.parent):
                folder.mkdir(mode=FOLDER_MODE, parents=True, exist_ok=True)
        except OSError as error:
            raise self._not_written(error) from error

    @contextlib.contextmanager
    def locked(self) -> Iterator[None]:
        """Hold the volume's lock; raises Refused (ATTACH_BUSY) if another command has it."""
        with self.keeping_daemon_out(DAEMON_WAIT_S), self._lock(self.volume):
            yield

    def keeping_daemon_out(self, wait_s: float) -> contextlib.AbstractContextManager[None]:
        """Wait for the daemon's attempt at a pending release, and prevent the next one.

        Raises Refused (ATTACH_BUSY) after `wait_s`.
        """
        return self._lock(f".daemon-{self.volume}", fcntl.LOCK_SH, wait_s)

    @contextlib.contextmanager
    def locked_for_daemon(self) -> Iterator[None]:
        """Do as `locked`, but have commands wait instead of fail. Raises Refused (ATTACH_BUSY)."""
        with self._lock(f".daemon-{self.volume}"), self._lock(self.volume):
            yield

    def _lock(
        self, name: str, mode: int = fcntl.LOCK_EX, wait_s: float = 0.0
    ) -> contextlib.AbstractContextManager[None]:
        return _locked(self._attached, name, self.volume, self._busy, mode, wait_s)

    def _busy(self) -> Refused:
        unmount = self.unmount()
        if unmount is not None:
            return still_unmounting(self.volume, unmount)
        return Refused(
            f"{self.volume} is being attached, detached, mounted or unmounted.",
            "another command is working on it, and only one may at a time",
            Advice(
                "wait until it has ended, then run the command again",
                forcing(f"replctl detach {self.volume}", "or, if it never ends, force it"),
            ),
            code="ATTACH_BUSY",
        )

    def note_unmount(self, directory: str, pid: int) -> None:
        """Record which process is unmounting the volume, and from which directory."""
        fields = asdict(Unmount(directory, ProcessId.of(pid)))
        # The monitor may exit at any moment and remove the directory.
        with contextlib.suppress(OSError):
            (self.path / UNMOUNT_NAME).write_text(json.dumps(fields))

    def unmount(self) -> Unmount | None:
        """Return the unmount in progress, if its process is still running."""
        try:
            fields = json.loads((self.path / UNMOUNT_NAME).read_bytes())
            found = Unmount(str(fields["directory"]), ProcessId.from_json(fields["process"]))
        except (OSError, ValueError, KeyError, TypeError):
            return None
        return found if found.process.alive else None

    def may_be_for_mkfs(self) -> bool:
        """Return whether there is a device that the volume's creation may have made."""
        record = self.load()
        return record is not None and record.made_by == "mount" and self.mkfs_point.exists()

    def load(self) -> Record | None:
        """Return the record; None if it is missing or invalid."""
        return _record_in(self.path / "record.json")

    def save(self, record: Record) -> None:
        """Replace the record atomically. Raises ReplError, leaving the old record in place.

        `link` exists only in the phase ATTACHED, so it is gone before the device's number is free.
        """
        new = self.path / "record.new"
        try:
            if record.phase is Phase.ATTACHED:
                self._link_to(record.device)
            else:
                self._unlink()
            new.write_text(json.dumps(record.to_json(), indent=1) + "\n")
            new.rename(self.path / "record.json")
            if not (self.path / "guardian.pid").exists():
                self._write_pid_file(record)
        except OSError as error:
            raise self._not_written(error) from error

    def _link_to(self, device: str) -> None:
        if not device or _target_of(self.link) == device:
            return
        self.link.parent.mkdir(exist_ok=True)
        for other in self.link.parent.iterdir():
            # A monitor that was killed has left its link, and its device's number is ours now.
            if other == self.link or _target_of(other) == device:
                Folder(self.run, other.name)._unlink()
        self.link.symlink_to(device)
        self.guard.mkdir(exist_ok=True)

    def _unlink(self) -> None:
        with contextlib.suppress(FileNotFoundError):
            self.guard.rmdir()
        self.link.unlink(missing_ok=True)

    def is_linked(self) -> bool:
        """Return whether `link` leads to the volume's device, and that has a live monitor."""
        record = self.load()
        if record is None or not record.device or not record.guardian.alive:
            return False
        return _target_of(self.link) == record.device

    def is_attempting_detach(self) -> bool:
        """Return whether the monitor is in a detach that it calls off if the device is open."""
        record = self.load()
        return record is not None and record.is_attempt and record.guardian.alive

    def write_pid_file(self) -> None:
        """Write `guardian.pid` again. Raises ReplError.

        A service manager deletes the file when its service fails to start.
        """
        record = self.load()
        try:
            if record is not None:
                self._write_pid_file(record)
        except OSError as error:
            raise self._not_written(error) from error

    def _write_pid_file(self, record: Record) -> None:
        (self.path / "guardian.pid").write_text(f"{record.guardian.pid}\n")

    def _not_written(self, error: OSError) -> ReplError:
        return ReplError(
            f"The record of {self.volume}'s device cannot be written.",
            f"{error.filename or self.path}: {error.strerror}",
            f"check the free space:  df -h {self._attached.parent}",
            code="ATTACH_FAILED",
        )

    def remove(self, *, lost: bool = False) -> None:
        """Remove the volume's files, the record last. Nothing may be mounted in the directory.

        lost: the device was force-detached, so keep its record for `why_lost`. The record is
            renamed, which also works on a full filesystem.
        """
        assert not os.path.ismount(self.path / "fuse"), self.path
        self._unlink()
        record = self.path / "record.json"
        for entry in self.path.iterdir() if self.path.exists() else ():
            if entry == record:
                continue
            if entry.is_dir():
                shutil.rmtree(entry)
            else:
                entry.unlink(missing_ok=True)
        if lost and record.exists():
            self._keep_earlier_loss()
            record.rename(self._lost_path)
        record.unlink(missing_ok=True)
        with contextlib.suppress(OSError):
            self.path.rmdir()

    def _keep_earlier_loss(self) -> None:
        """Set the previous record aside, because its device may still be open."""
        if earlier := _record_in(self._lost_path):
            # This replaces only the record of a device whose number has been used again.
            name = f"{self.volume}+{Path(earlier.device).name}"
            self._lost_path.rename(self._lost_path.with_name(name))

    def why_lost(self, monitor: ProcessId) -> str:
        """Return why the device of an exited monitor was force-detached; "" if it was not."""
        found = _record_in(self._lost_path)
        if found is None or found.guardian != monitor:
            # An earlier monitor's record does not apply to this one.
            return ""
        return found.frozen or "its monitor could not record the reason"

    def last_log_line(self) -> str:
        """Return the last line of the monitor's log."""
        try:
            lines = self.log_path.read_text(errors="replace").splitlines()
        except OSError:
            return ""
        return lines[-1] if lines else ""


def _target_of(link: Path) -> str:
    try:
        return str(link.readlink())
    except OSError:
        return ""


def _record_in(path: Path) -> Record | None:
    try:
        return Record.from_json(json.loads(path.read_bytes()))
    except (OSError, ValueError, KeyError, TypeError):
        return None


def locked_directory(run: Path, directory: str) -> contextlib.AbstractContextManager[None]:
    """Hold the lock of a mount point.

    The lock is keyed by device and inode, because a directory may have several paths. Raises
    Refused (ATTACH_BUSY) if another command holds it, and OSError if the directory does not exist.
    """
    found = os.stat(directory)
    name = f".directory-{found.st_dev}-{found.st_ino}"
    busy = Refused(
        f"Another volume is being mounted on {directory}.",
        "another command is mounting there, and one mount would hide the other",
        "choose another directory, or wait until it has ended and run the command again",
        code="ATTACH_BUSY",
    )
    return _locked(run / FOLDER_NAME, name, directory, lambda: busy)


@contextlib.contextmanager
def _locked(
    attached: Path,
    name: str,
    what: str,
    busy: Callable[[], Refused],
    mode: int = fcntl.LOCK_EX,
    wait_s: float = 0.0,
) -> Iterator[None]:
    descriptor = _open_lock(attached, name, what)
    try:
        deadline_s = time.monotonic() + wait_s
        while not _try_lock(descriptor, mode):
            if time.monotonic() >= deadline_s:
                raise busy()
            time.sleep(LOCK_PAUSE_S)
        yield
    finally:
        os.close(descriptor)


def _try_lock(descriptor: int, mode: int) -> bool:
    try:
        fcntl.flock(descriptor, mode | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def _open_lock(attached: Path, name: str, what: str) -> int:
    path = attached / ".locks" / name
    try:
        # Only the daemon creates the directory of its control socket.
        for folder in (attached, path.parent):
            folder.mkdir(mode=FOLDER_MODE, exist_ok=True)
        return os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    except FileNotFoundError as error:
        raise DaemonUnreachable(
            f"There is no folder {attached.parent}.",
            "the daemon keeps its control socket in it; it has not run, or it uses another one",
            Advice(
                Step("start it", "systemctl start repld"),
                Step("or name its socket", "replctl --socket PATH"),
            ),
        ) from error
    except OSError as error:
        raise ReplError(
            f"{what} cannot be locked.",
            f"{path}: {error.strerror}",
            f"check the permissions:  ls -ld {attached.parent}",
            code="ATTACH_FAILED",
        ) from error


def still_unmounting(volume: str, unmount: Unmount) -> Refused:
    """Return the error for a command that must wait for an unmount in progress."""
    return Refused(
        f"{volume} is still being unmounted from {unmount.directory}.",
        f"umount (pid {unmount.process.pid}) is flushing the filesystem, and the volume may "
        "be frozen",
        Advice(
            Step("wait, or see why", f"replctl status {volume_of(volume)}"),
            forcing(f"replctl umount {shlex.quote(unmount.directory)}"),
        ),
        code="ATTACH_BUSY",
    )


def folders(run: Path) -> list[Folder]:
    """Return the directory of each volume that may have an attachment."""
    try:
        names = sorted(entry.name for entry in (run / FOLDER_NAME).iterdir())
    except OSError:
        return []
    return [Folder(run, name) for name in names if not name.startswith(".")]


def lost_records(run: Path) -> list[Record]:
    """Return the records of force-detached devices. A volume's latest follows its others."""
    paths = sorted((run / FOLDER_NAME / ".lost").glob("*"), reverse=True)
    return list(filter(None, map(_record_in, paths)))


def failed_devices(run: Path) -> dict[str, str]:
    """Return by volume why a device has failed for good. A newer device hides that."""
    found = {each.volume: each.frozen or "it was force-detached" for each in lost_records(run)}
    for folder in folders(run):
        if (record := folder.load()) is None or record.guardian.alive:
            found.pop(folder.volume, None)
        else:
            found[folder.volume] = "its monitor has died"
    return {name: why for name, why in found.items() if not is_snapshot(name)}


def note_use(run: Path, target: str, record: Record) -> None:
    """Remember the first device at a path. A container keeps that one, whatever is bound later."""
    if not (path := _use_path(run, target)).exists():
        path.parent.mkdir(FOLDER_MODE, exist_ok=True)
        new = path.with_suffix(".new")
        new.write_text(json.dumps([target, record.volume, asdict(record.guardian)]))
        new.rename(path)


def forget_use(run: Path, target: str) -> None:
    _use_path(run, target).unlink(missing_ok=True)


def failed_uses(run: Path) -> dict[str, str]:
    """Return the paths whose first device is gone, with their volumes."""
    found = {}
    for path in (run / FOLDER_NAME / ".uses").glob("*"):
        with contextlib.suppress(OSError, ValueError, KeyError, TypeError):
            target, volume, monitor = json.loads(path.read_bytes())
            if not (path.suffix or ProcessId.from_json(monitor).alive):
                found[target] = volume
    return found


def _use_path(run: Path, target: str) -> Path:
    return run / FOLDER_NAME / ".uses" / hashlib.sha256(os.fsencode(target)).hexdigest()[:32]
