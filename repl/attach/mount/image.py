"""Mount the filesystem in a read-only image, such as a snapshot, with its journal replayed.

Each part is held only by the one before it: the mount, a loop device, a FUSE file that no directory
shows, the process that serves that file, and its unnamed overlay file. So the kernel takes all of
them down after a plain `umount`, or when this command dies. Nothing is recorded.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import os
import signal
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NoReturn

from repl.attach.client import overlay
from repl.attach.client.overlay import Overlay
from repl.attach.drivers.fuse_mount import FUSE_DEVICE, create_filesystem, why_no_fuse
from repl.attach.drivers.loop_device import binding_of, open_loop
from repl.attach.host import mounts, partitions, shell, stack
from repl.attach.host.bounded import wait_until
from repl.attach.host.host import Host
from repl.attach.host.mounts import Mount
from repl.attach.host.processes import ignore_habitual_signals
from repl.attach.host.usage import listed
from repl.attach.monitor.process import protect_process
from repl.attach.mount import filesystems
from repl.attach.mount.directories import mount_point, real_path
from repl.attach.mount.filesystems import Content
from repl.messages.errors import Refused, ReplError
from repl.messages.sanitize import one_line
from repl.messages.steps import Advice, Step
from repl.system.files import read_attribute
from repl.system.images import Image

#: `losetup` shows the file's name, which is this and the image's name.
FILE_PREFIX: Final = "repl-overlay-"
#: How long `umount` waits for the loop device to go. udev may have it open for a moment.
RELEASE_S: Final = 5.0
POLL_PAUSE_S: Final = 0.02
#: MS_RDONLY, MS_NOSUID and MS_NODEV. On a writable device, a read-only mount replays the journal.
_MOUNT_FLAGS: Final = 1 | 2 | 4
#: XFS refuses the UUID of a mounted filesystem. An ext superblock may ask for a panic on an error.
_OPTIONS: Final = {"xfs": "nouuid", **dict.fromkeys(filesystems.EXT, "errors=remount-ro")}
#: The superblocks of the common filesystems lie within so many bytes.
_SUPERBLOCKS_BYTES: Final = 128 << 10

_libc = ctypes.CDLL(None, use_errno=True)


@dataclass(frozen=True, slots=True)
class MountedImage:
    """What `mount` did. `pid` is the process that serves the device."""

    directory: str
    device: str
    filesystem: str
    pid: int


@dataclass(frozen=True, slots=True)
class UnmountedImage:
    """What `umount` did. `released` is false if another mount or a program keeps the device."""

    image: str
    directory: str
    device: str
    released: bool


def check_possible(name: str) -> None:
    """Raise Refused (ATTACH_IMPOSSIBLE) if this machine cannot mount an image."""
    if why := why_no_fuse():
        raise Refused(
            f"{name} cannot be mounted on this machine.",
            why,
            "load the kernel's modules:  modprobe -a fuse loop",
            code="ATTACH_IMPOSSIBLE",
        )


def mount(
    host: Host, image: Image, name: str, given: str, partition: int | None, *, allow_nonempty: bool
) -> MountedImage:
    """Mount an image read-only on the directory `given`. Raises ReplError, and leaves nothing then.

    It forks, so the caller must have no other thread. The child takes over `image`, and the caller
    must neither use nor close it afterwards.
    """
    directory = mount_point(host, given, allow_nonempty=allow_nonempty)
    try:
        with _loop_device(image, name) as (disk, pid):
            device, kind = _choose(host, name, disk, partition)
            # Another command may have mounted something there meanwhile.
            mount_point(host, directory, allow_nonempty=True)
            _mount(host, name, device, kind, directory)
    except OSError as error:
        why = error.strerror or str(error)
        why = f"{error.filename}: {why}" if error.filename else why
        raise _failed(name, directory, why) from error
    return MountedImage(directory, device, kind, pid)


def umount(host: Host, given: str) -> UnmountedImage:
    """Unmount an image, and wait for its loop device to go. Raises Refused."""
    directory = real_path(given)
    found = mounts.at(host.mounts(), directory)
    if found is None or not (name := name_of(found)):
        raise Refused(
            f"No snapshot is mounted on {given}.",
            one_line(f"it has {found.source} ({found.kind})") if found else "it is no mount point",
            "see what is mounted:  findmnt --real",
            code="NOT_MOUNTED",
        )
    disk = _disk_of(found)
    binding = binding_of(disk)
    if (ran := host.run("umount", "--", directory)).status:
        holders = host.holders([directory])
        raise Refused(
            f"{name} could not be unmounted from {one_line(directory)}.",
            f"in use by {listed(holders)}" if holders else ran.last_line,
            f"stop its users, then:  {shell.command('umount', directory)}",
            code="MOUNT_BUSY",
        )
    released = wait_until(lambda: binding_of(disk) != binding, RELEASE_S, POLL_PAUSE_S)
    return UnmountedImage(name, directory, found.source, released)


def name_of(found: Mount) -> str:
    """Return the name of the image that a mount shows; "" for any other mount."""
    file = Path(read_attribute(stack.SYSFS / _disk_of(found) / "loop/backing_file")).name
    return file.removeprefix(FILE_PREFIX) if file.startswith(FILE_PREFIX) else ""


def _disk_of(found: Mount) -> str:
    """Return the kernel's name of a mount's device, or of the disk if that is a partition."""
    block = (stack.SYSFS / Path(found.source).name).resolve()
    return block.parent.name if (block / "partition").exists() else block.name


@contextlib.contextmanager
def _loop_device(image: Image, name: str) -> Iterator[tuple[str, int]]:
    """Yield a loop device on an overlay of the image, and its server's pid. Raises OSError."""
    with contextlib.ExitStack() as held:
        with (
            tempfile.TemporaryFile(dir=os.environ.get("TMPDIR") or "/var/tmp") as file,
            open(FUSE_DEVICE, "r+b", buffering=0) as fuse,
        ):
            filesystem = create_filesystem(fuse.fileno())
            held.callback(os.close, filesystem)
            if not (pid := os.fork()):
                _serve(fuse.fileno(), filesystem, Overlay(image, file.fileno()))
        # Only the child holds /dev/fuse now, so a request fails instead of hanging if it dies.
        loop, device = open_loop(Path(f"/proc/self/fd/{filesystem}/{FILE_PREFIX}{name}"))
        held.callback(os.close, loop)
        yield device, pid


def _serve(fuse: int, filesystem: int, layer: Overlay) -> NoReturn:
    """Be the child: keep nothing of the caller's busy, and serve until the filesystem is gone."""
    try:
        os.close(filesystem)
        os.setsid()
        os.chdir("/")
        null = os.open(os.devnull, os.O_RDWR)
        for descriptor in map(int, os.listdir("/proc/self/fd")):
            # Python's own descriptors are not inheritable, so these are the caller's.
            with contextlib.suppress(OSError):
                if os.get_inheritable(descriptor):
                    os.dup2(null, descriptor)
        ignore_habitual_signals()
        signal.signal(signal.SIGTERM, signal.default_int_handler)
        protect_process()
        overlay.serve(fuse, layer)
    finally:
        try:
            # Before the exit, which unmounts if this is the last process of its mount namespace.
            os.close(fuse)
            layer.image.close()
        finally:
            os._exit(0)


def _choose(host: Host, name: str, disk: str, partition: int | None) -> tuple[str, str]:
    """Return the device to mount and its filesystem's type. Raises Refused, OSError."""
    device, content = disk, _probe(host, disk)
    if content.partitioned or partition is not None:
        paths = partitions.scan(host, disk) if content.partitioned else {}
        found = {number: _probe(host, path) for number, path in paths.items()}
        usable = [number for number, held in found.items() if held.filesystem]
        if partition is None and len(usable) == 1:
            partition = usable[0]
        if partition in found:
            device, content = paths[partition], found[partition]
            name = f"Partition {partition} of {name}"
        elif usable or partition is not None:
            kinds = [f"{at}: {it.filesystem or it.other or 'unknown'}" for at, it in found.items()]
            raise Refused(
                f"{name} has no partition {partition}."
                if partition is not None
                else f"{name} holds several filesystems.",
                f"its partitions are {listed(kinds)}" if kinds else "it has no partitions",
                f"choose one, such as:  --partition {usable[0]}"
                if usable
                else "leave out --partition",
                code="MOUNT_PARTITION",
            )
    if not content.filesystem:
        raise Refused(
            f"{name} holds no filesystem that can be mounted.",
            f"it holds {content.other}" if content.other else "it has no known signature",
            "copy it with an NBD client such as nbdcopy, and open the copy",
            code="NO_FILESYSTEM",
        )
    return device, content.filesystem


def _probe(host: Host, device: str) -> Content:
    """Return what a device holds. Raises OSError, where blkid would only find nothing."""
    host.read_start(device, _SUPERBLOCKS_BYTES)
    return filesystems.probe(host, device) or Content()


def _mount(host: Host, name: str, device: str, kind: str, directory: str) -> None:
    """Call mount(2). A mount(8) could outlive this process, and find the device given away."""
    words = map(os.fsencode, (device, directory, kind))
    try:
        with host.watch_kernel_log() as logged:
            flags, options = ctypes.c_ulong(_MOUNT_FLAGS), _OPTIONS.get(kind, "").encode()
            error = ctypes.get_errno() if _libc.mount(*words, flags, options) else 0
    except KeyboardInterrupt:
        if (found := mounts.at(host.mounts(), directory)) and found.source == device:
            host.run("umount", "--", directory)
        raise
    if error == errno.ENODEV:
        raise _failed(name, directory, f"this node's kernel has no driver for {kind}")
    if error:
        about = (each for each in logged if each.is_complaint and Path(device).name in each.text)
        said = "; ".join([one_line(each.text) for each in about][:4])
        why = f"the kernel says: {said}" if said else f"{kind}: {os.strerror(error)}"
        raise _failed(name, directory, why)


def _failed(name: str, directory: str, why: str) -> ReplError:
    return ReplError(
        f"{name} could not be mounted on {directory}.",
        why,
        Advice(
            Step("see what the kernel says", "dmesg | tail"),
            Step("and the daemon", "replctl events"),
        ),
        code="MOUNT_FAILED",
    )
