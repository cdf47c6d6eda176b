"""Access to the host: external programs, the mount table, processes and device contents.

The rest of the package goes through a `Host`, so that tests can replace it. It makes no decisions.
A tool that is missing or fails becomes a `ReplError` that quotes the tool's output.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import shutil
import signal
import stat
import struct
import subprocess
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from io import FileIO
from pathlib import Path

from repl.attach.host import immutable, kernel_log, stack, superblocks, zeroes
from repl.attach.host.bounded import bounded
from repl.attach.host.mounts import Mount, parse_mounts, parse_swaps
from repl.attach.host.zeroes import Extents, Progress
from repl.messages.errors import Refused, ReplError
from repl.messages.sanitize import one_line
from repl.system.files import opened_folder

SEARCH_PATH = f"{os.environ.get('PATH', '/usr/bin:/bin')}:/usr/local/sbin:/usr/sbin:/sbin"
#: How much of a program's output is kept, counted from the end.
OUTPUT_CHARACTERS_MAX = 2000
#: The signals that abort a command.
ENDING_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
#: How long a killed program may take to exit. It cannot exit while it has I/O in flight.
KILLED_TIMEOUT_S = 30.0
#: The same where nothing depends on its exit.
KILL_WAIT_S = 1.0
MOUNT_TABLE = "/proc/self/mountinfo"
#: Filesystems that take the ioctl XFS_IOC_GOINGDOWN, each under a name of its own.
CAN_SHUT_DOWN = ("ext2", "ext3", "ext4", "xfs", "f2fs")
_SHUT_DOWN = 0x8004587D
#: FITHAW. It fails with EINVAL on a filesystem that is not frozen.
_THAW = 0xC0045878
_WITHOUT_FLUSH = struct.pack("=I", 2)

#: The Debian package of each program.
PACKAGES = {
    "mkfs.ext4": "e2fsprogs",
    "e2fsck": "e2fsprogs",
    "mkfs.xfs": "xfsprogs",
    "blkid": "util-linux",
    "mount": "mount",
    "umount": "mount",
}


@dataclass(frozen=True, slots=True)
class RunResult:
    """A program's exit status and its combined stdout and stderr. A negative status is a signal."""

    status: int
    output: str

    @property
    def lines(self) -> list[str]:
        """The lines that are not empty, without control characters."""
        return [one_line(line) for line in self.output.splitlines() if line.strip()]

    @property
    def last_line(self) -> str:
        """The last line of a failed program's output."""
        lines = self.lines
        return lines[-1] if lines else f"it ended with status {self.status}"

    @property
    def refusal(self) -> str:
        """A failed program's error message, without the usage text that follows it."""
        lines = self.lines
        usage = next((at for at, line in enumerate(lines) if line.startswith("Usage:")), 0)
        return lines[0] if usage else self.last_line

    @property
    def complaint(self) -> str:
        """The output of a failed mount(8) on one line, without its hint to run dmesg."""
        lines = self.lines
        told = [line for line in lines if not line.startswith("dmesg(1)")]
        return " ".join(told) or self.last_line


class Host:
    """The host that this process runs on."""

    _writer: subprocess.Popen[str] | None = None

    def is_root(self) -> bool:
        return os.geteuid() == 0

    def has(self, program: str) -> bool:
        return shutil.which(program, path=SEARCH_PATH) is not None

    def run(
        self,
        *command: str,
        timeout_s: float | None = None,
        started: Callable[[int], None] | None = None,
    ) -> RunResult:
        """Run a program without a terminal and return its result. Raises Refused (TOOL_MISSING).

        After `timeout_s` the program is killed, and its status is -SIGKILL.

        started: called with the program's pid right after it has started.
        """
        if started is None:
            process = _start(command)
        else:
            process = _start_undisturbed(command, lambda process: started(process.pid))
        try:
            output, _ = process.communicate(timeout=timeout_s)
        except subprocess.TimeoutExpired as late:
            _kill(process)
            words = late.output.decode(errors="replace") if late.output else ""
            return RunResult(-9, f"{words}\n{command[0]} did not end within {timeout_s:g} s")
        except BaseException:
            _kill(process)
            raise
        return RunResult(process.returncode, output[-OUTPUT_CHARACTERS_MAX:])

    def run_writing(self, *command: str) -> RunResult:
        """Run a program that writes to a device. `end_writing` can kill it."""

        def keep(process: subprocess.Popen[str]) -> None:
            self._writer = process

        process = _start_undisturbed(command, keep)
        output, _ = process.communicate()
        return RunResult(process.returncode, output[-OUTPUT_CHARACTERS_MAX:])

    def end_writing(self) -> None:
        """Kill the program of `run_writing` and wait for it. Raises ReplError on a timeout."""
        if self._writer is None:
            return
        self._writer.kill()
        try:
            self._writer.wait(KILLED_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            raise ReplError(
                "mkfs is still writing to the device.",
                "it is blocked in I/O and cannot be killed",
                f"it exits when the I/O completes:  ps {self._writer.pid}",
                code="MKFS_FAILED",
            ) from None
        if self._writer.stdout is not None:
            self._writer.stdout.close()
        self._writer = None

    def zero_out(self, device: str, extents: Extents) -> None:
        """Make a device read as zeroes where it may hold data. Raises OSError."""
        zeroes.zero_out(device, extents)

    def mounts(self) -> list[Mount]:
        """Return this process's mounts, in the order in which they were made."""
        return parse_mounts(Path(MOUNT_TABLE).read_bytes())

    def swap_areas(self) -> list[str]:
        """Return the devices and files that are used as swap."""
        try:
            return parse_swaps(Path("/proc/swaps").read_bytes())
        except OSError:
            return []

    def holders(self, paths: Sequence[str]) -> list[str]:
        """Return "pid (name)" of each other process that uses a path or anything below it.

        The path of a block device stands for its partitions and stacked devices too, under any
        name in a `/dev`. A container has its own.
        """
        return [f"{each.name} ({_name_of(each)})" for each in _users(paths, _all_links)]

    def writers(self, paths: Sequence[str]) -> list[int]:
        """Return the pids of those `holders` that have such a path open for writing."""
        return [int(each.name) for each in _users(paths, _writable_links)]

    def holders_elsewhere(self, device: str) -> list[str]:
        """Return "pid (name)" of one process in each other namespace that mounts the device.

        A container, or a service with its own mount namespace, has copies of the mounts that
        existed when it started. They keep the device in use after it is unmounted here.
        """
        found = dict.fromkeys(process for process, _ in _mounts_elsewhere(stack.layers(device)))
        return [f"{process.name} ({_name_of(process)})" for process in found]

    def mounts_elsewhere(self, layers: Sequence[stack.Layer]) -> list[tuple[str, Mount]]:
        """Return the layers' mounts in other namespaces, each after the path of its root there."""
        return [(str(process / "root"), mount) for process, mount in _mounts_elsewhere(layers)]

    def shut_down(self, mount: Mount, root: str = "") -> None:
        """Make every operation on a filesystem fail from now on, reads of cached files included.

        Writes nothing out. Does nothing if the filesystem cannot do that, or another one hides it.
        """
        if mount.kind in CAN_SHUT_DOWN:
            path = root + mount.point
            bounded(lambda: _shut_down(path, mount.device), late=None, key=f"shut down {path}")

    def open_mounted(self, layers: Sequence[stack.Layer]) -> list[FileIO]:
        """Open the layers whose filesystems are in use, so that they keep their numbers."""
        paths = [layer.path for layer in layers if superblocks.kinds_on(layer.path)]
        found = [bounded(partial(_open, path), late=None, key=f"open {path}") for path in paths]
        return [device for device in found if device is not None]

    def shut_down_device(self, device: FileIO) -> None:
        """Like `shut_down`, wherever a failed device of `open_mounted` is mounted. Close it."""
        bounded(partial(_shut_down_device, device), late=None, key=f"shut down {device.name}")

    def protect_points(self, mounted: Sequence[Mount]) -> None:
        """Make the empty directories under a device's mounts refuse writes once they are bare."""
        # A mount point inside one of these filesystems is part of the volume's data.
        spared = {mount.device for mount in mounted}
        for point in dict.fromkeys(mount.point for mount in mounted):
            # Another filesystem that is mounted inside goes with this one.
            inside = [each.point for each in self.mounts() if each.point.startswith(f"{point}/")]
            for path in (point, *inside):
                inner = os.path.relpath(path, point)
                protect = partial(immutable.protect_covered, point, spared, inner)
                bounded(protect, late=None, key=f"protect {point}")

    def unprotect_point(self, point: str) -> None:
        """Undo `protect_points` for one directory."""
        bounded(partial(immutable.unprotect_if_marked, point), late=None, key=f"protect {point}")

    def is_claimed(self, device: str) -> bool:
        """Whether a mount, swap or a stacked device uses a block device or a partition of it."""
        # A loop device does not open the device below it exclusively.
        if any(layer.removal for layer in stack.layers(device)):
            return True
        return bounded(lambda: _is_claimed(device), late=True, key=f"claim {device}")

    def watch_kernel_log(self) -> contextlib.AbstractContextManager[list[kernel_log.Message]]:
        """Collect what the kernel logs during a block."""
        return kernel_log.watching()

    def read_start(self, device: str, count: int) -> tuple[bytes, int]:
        """Return the first bytes of a device, and its size. Raises OSError."""
        with open(device, "rb") as opened:
            return opened.read(count), opened.seek(0, os.SEEK_END)

    def drop_cache(self, device: str) -> None:
        """Flush and drop the device's page cache. Raises OSError."""
        zeroes.drop_cache(device)

    def first_data(self, device: str, extents: Extents, progress: Progress) -> int | None:
        """Return the offset of the first non-zero byte of a device, or None. Raises OSError."""
        return zeroes.first_data(device, extents, progress)


def _is_claimed(device: str) -> bool:
    try:
        os.close(os.open(device, os.O_RDONLY | os.O_EXCL | os.O_CLOEXEC))
    except FileNotFoundError:
        return False
    except OSError:
        return True
    return False


def _shut_down(path: str, number: str) -> None:
    with contextlib.suppress(OSError), opened_folder(path) as descriptor:
        # The path may lead to another filesystem, which must not be harmed.
        if stack.spelled(os.fstat(descriptor).st_dev) == number:
            fcntl.ioctl(descriptor, _SHUT_DOWN, _WITHOUT_FLUSH)
            # After `fsfreeze`, it would keep its writers and its device even when unmounted.
            fcntl.ioctl(descriptor, _THAW)


def _open(device: str) -> FileIO | None:
    try:
        return FileIO(device)
    except OSError:
        return None


def _shut_down_device(device: FileIO) -> None:
    with device, contextlib.suppress(OSError), superblocks.mounted_again(device.name) as path:
        _shut_down(path, stack.spelled(os.fstat(device.fileno()).st_rdev))


def _mounts_elsewhere(layers: Sequence[stack.Layer]) -> Iterator[tuple[Path, Mount]]:
    """Yield the layers' mounts in other namespaces, each with one process in /proc that has it."""
    seen = {_namespace_of(Path("/proc/self"))}
    for entry in Path("/proc").iterdir():
        namespace = _namespace_of(entry) if entry.name.isdigit() else ""
        if not namespace or namespace in seen:
            continue
        seen.add(namespace)
        with contextlib.suppress(OSError):
            for mount in parse_mounts((entry / "mountinfo").read_bytes()):
                if any(layer.carries(mount) for layer in layers):
                    yield entry, mount


def _start(
    command: Sequence[str], first: Callable[[], object] | None = None
) -> subprocess.Popen[str]:
    try:
        return subprocess.Popen(
            command,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            errors="replace",
            env={**os.environ, "PATH": SEARCH_PATH, "LC_ALL": "C"},
            preexec_fn=first,
        )
    except FileNotFoundError:
        raise tool_missing(command[0]) from None


def _start_undisturbed(
    command: Sequence[str], started: Callable[[subprocess.Popen[str]], None]
) -> subprocess.Popen[str]:
    """Start a program, blocking `ENDING_SIGNALS` until `started` has run. Single-threaded only."""
    before = signal.pthread_sigmask(signal.SIG_BLOCK, ENDING_SIGNALS)
    try:
        process = _start(command, lambda: signal.pthread_sigmask(signal.SIG_SETMASK, before))
        started(process)
        return process
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def _kill(process: subprocess.Popen[str]) -> None:
    """Kill a program and wait briefly. A program that is blocked in I/O may survive."""
    process.kill()
    with contextlib.suppress(subprocess.TimeoutExpired):
        process.wait(KILL_WAIT_S)
    if process.stdout is not None:
        process.stdout.close()


def logs_to_journal() -> bool:
    """Return whether this process's stderr is the systemd journal.

    $JOURNAL_STREAM gives the journal's device and inode (see systemd.exec(5)). Its presence is not
    enough: every child of a service inherits it, even if its stderr is a pipe that the parent reads
    until EOF.
    """
    try:
        found = os.fstat(2)
    except OSError:
        return False
    return os.environ.get("JOURNAL_STREAM") == f"{found.st_dev}:{found.st_ino}"


def tool_missing(program: str) -> Refused:
    """Return the error for a program that is not installed."""
    package = PACKAGES.get(program)
    return Refused(
        f"The program {program} is not installed.",
        "this command needs it",
        f"apt-get install {package}" if package else f"install {program}",
        code="TOOL_MISSING",
    )


def _name_of(process: Path) -> str:
    try:
        return one_line((process / "comm").read_text(errors="replace"))
    except OSError:
        return ""


def _namespace_of(process: Path) -> str:
    """Return the name of a process's mount namespace; "" if it has ended."""
    try:
        return os.readlink(process / "ns/mnt")
    except OSError:
        return ""


def _users(paths: Sequence[str], links_of: Callable[[Path], list[Path]]) -> Iterator[Path]:
    """Yield the folder in /proc of each other process of which a link leads to one of the paths."""
    devices = [path for path in paths if path.startswith("/dev/")]
    layers = [layer for path in devices for layer in stack.layers(path)]
    paths = [*paths, *(layer.path for layer in layers)]
    numbers = {layer.number for layer in layers}
    me = str(os.getpid())
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit() and entry.name != me and _uses(links_of(entry), paths, numbers):
            yield entry


def _descriptors(process: Path) -> list[Path]:
    try:
        return list((process / "fd").iterdir())
    except OSError:
        return []


def _all_links(process: Path) -> list[Path]:
    return [process / "cwd", process / "root", process / "exe", *_descriptors(process)]


def _writable_links(process: Path) -> list[Path]:
    """Return the descriptors that are open for writing, which the mode of their links shows."""
    found = []
    for link in _descriptors(process):
        with contextlib.suppress(OSError):
            if link.lstat().st_mode & stat.S_IWUSR:
                found.append(link)
    return found


def _uses(links: Sequence[Path], paths: Sequence[str], numbers: Collection[str]) -> bool:
    """Return whether a link leads to one of the paths, or to a block device with such a number."""
    for link in links:
        # Only links into /dev are followed: any other could wait for a filesystem that hangs.
        with contextlib.suppress(OSError):
            target = os.readlink(link)
            if any(target == path or target.startswith(path + "/") for path in paths):
                return True
            if numbers and target.startswith("/dev/"):
                found = os.stat(link)
                if stat.S_ISBLK(found.st_mode) and stack.spelled(found.st_rdev) in numbers:
                    return True
    return False
