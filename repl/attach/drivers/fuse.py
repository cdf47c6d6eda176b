"""The driver for a kernel without nbd: a loop device on a file that our own relay serves by FUSE.

The file's filesystem is attached to no directory, so no mount table shows it and nothing has
to unmount it. It goes when the loop device releases the file, and the relay then exits. The kernel
kills the relay when the monitor exits. Once the relay is dead, every request to the file fails.

The kernel writes a block device's page cache back, and drops it, only at the last close. So the
monitor does not keep the device open, and the device has no `autoclear` until it is detached. But
`umount -d` frees a device that is not open, and its link would then lead to the next file with that
number. So `keep_open` prevents that, and a read-only device is always kept open.
"""

from __future__ import annotations

import contextlib
import errno
import os
import signal
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from nbdserver.linux.process import die_with_parent
from repl.attach.client import fuse_relay
from repl.attach.client.fuse_relay import RelayLink
from repl.attach.drivers.driver import Driver, await_detach
from repl.attach.drivers.fuse_mount import (
    FUSE_DEVICE,
    create_filesystem,
    remove_mount_point,
    why_no_fuse,
)
from repl.attach.drivers.loop_cleaner import LoopCleaner
from repl.attach.drivers.loop_device import (
    binding_of,
    clear,
    has_autoclear,
    open_loop,
    reopened_loop,
    set_autoclear,
    take_file_size,
)
from repl.attach.host.processes import ProcessId
from repl.attach.host.udev import HIDDEN_PREFIX
from repl.messages.errors import ReplError
from repl.system import log_stream
from repl.system.spawn import own_environment, own_program

#: `mount` and `losetup` show the file's name, and mkfs.btrfs tells loop devices apart by it.
FILE_PREFIX: Final = "repl-volume-"


#: How long the program may take to exit once the loop device is gone.
LEAVE_S: Final = 2.0


class FuseDriver(Driver):
    """The fuse driver. Its `mark` identifies the loop binding, and its `program` is the relay.

    `folder` is the attachment's, and `names` are for its `LoopCleaner`.
    """

    name = "fuse"
    #: The monitor sets this before `attach`.
    link: RelayLink | None = None

    def __init__(
        self,
        folder: Path,
        mark: str = "",
        program: ProcessId | None = None,
        names: Sequence[Path] = (),
    ) -> None:
        super().__init__(mark, program)
        self._process: subprocess.Popen[bytes] | None = None
        self._cleaner: LoopCleaner | None = None
        self._mount_point = folder / "fuse"
        self._names = names
        self._keeps_open = False

    def why_unavailable(self) -> str:
        return why_no_fuse()

    def attach(self, address: str, export: str) -> Path:
        try:
            loop, device = self._open_loop(export)
            try:
                self.mark = binding_of(device)
                self._cleaner = LoopCleaner(device, self._names)
                self._keeps_open = self.is_read_only
                self._retain(device, loop)
            finally:
                os.close(loop)
        except BaseException as error:
            self.force_detach(None)
            if isinstance(error, OSError):
                raise ReplError(
                    f"{export} could not be attached through FUSE.",
                    f"no loop device: {error.strerror or error}",
                    "see what the kernel says:  dmesg | tail",
                    code="ATTACH_FAILED",
                ) from error
            raise
        return Path(device)

    def _open_loop(self, export: str) -> tuple[int, str]:
        with contextlib.ExitStack() as stack:
            with open(FUSE_DEVICE, "r+b", buffering=0) as fuse:
                mount = create_filesystem(fuse.fileno(), self._mount_point)
                stack.callback(os.close, mount)
                self._start(fuse.fileno())
            prefix = HIDDEN_PREFIX if self.is_hidden else FILE_PREFIX
            file = Path(f"/proc/self/fd/{mount}/{prefix}{export}")
            # Only the relay holds /dev/fuse now, so this fails instead of hanging if it dies.
            return open_loop(
                file, has_partitions=not self.is_hidden, is_read_only=self.is_read_only
            )

    def _start(self, fuse: int) -> None:
        assert self.link is not None and self.size_bytes
        with self.link.relay_end as link:
            arguments = map(str, (fuse, link.fileno(), self.size_bytes))
            self._process = subprocess.Popen(
                [*own_program(fuse_relay.__name__), *arguments],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=log_stream.for_children(),
                pass_fds=(fuse, link.fileno()),
                env=own_environment(),
                start_new_session=True,
                preexec_fn=die_with_parent,
            )
        self.program = ProcessId.of(self._process.pid)

    def enlarge(self, device: Path, size_bytes: int) -> None:
        # The monitor has had the relay enlarge the file.
        with reopened_loop(str(device), self.mark) as loop:
            take_file_size(loop)

    def keep_open(self, device: Path) -> bool:
        """Let no other program free the device from now on. Return False if it is too late."""
        self._keeps_open = True
        return self.cancel_detach(device)

    def _retain(self, device: str, loop: int) -> None:
        """Have the device stay after this descriptor is closed. Raises OSError."""
        cleaner = self._cleaner
        if self._keeps_open and cleaner is not None:
            cleaner.keep_open(loop)
        # Setting the flag waits for the requests in flight, which a failover may hold up.
        if has_autoclear(device):
            set_autoclear(loop, False)

    def detach(self, device: Path) -> None:
        self._flush_and_let_go(device)
        process = self._process
        assert process is not None
        await_detach(
            lambda: not self.owns(device) or self._has_ended(), f"{device} is still open somewhere"
        )
        try:
            status = process.wait(LEAVE_S)
        except subprocess.TimeoutExpired:
            self.force_detach(device)  # this loses nothing: the device is flushed and gone
            return
        # Other users' writes are flushed on close, where errors are not reported.
        if status or self.owns(device):
            raise OSError(errno.EIO, "the relay ended before the device was closed")
        self._dismiss_cleaner()

    def cancel_detach(self, device: Path) -> bool:
        try:
            with reopened_loop(str(device), self.mark) as loop:
                self._retain(str(device), loop)
        except OSError:
            return False
        return True

    def force_detach(self, device: Path | None) -> None:
        # Once the program is dead, the kernel fails all requests to its file, even those in flight.
        if self._process is not None:
            self._process.kill()
            self._process.wait()
        elif self.program is not None:
            self.program.signal(signal.SIGKILL)
        # If the device is not freed here, the cleaner does that when this process exits.
        if device is not None:
            with contextlib.suppress(OSError):
                self._free(device)
        # A killed monitor may have left a mount there, as may the nbdfuse of an older release.
        remove_mount_point(self._mount_point)

    def owns(self, device: Path) -> bool:
        return bool(self.mark) and binding_of(str(device)) == self.mark

    def _flush_and_let_go(self, device: Path) -> None:
        """Have the device go at its last close, which is this one unless it has another user."""
        if not self.owns(device):
            return
        try:
            with reopened_loop(str(device), self.mark) as loop:
                os.fsync(loop)
                set_autoclear(loop, True)
                if (cleaner := self._cleaner) is not None:
                    cleaner.let_go()
        except OSError as error:
            # After an earlier call, its last user may close it at any moment.
            if error.errno != errno.ENXIO:
                raise

    def _free(self, device: Path) -> None:
        if self.owns(device):
            with reopened_loop(str(device), self.mark) as loop:
                clear(loop)
        self._dismiss_cleaner()

    def _dismiss_cleaner(self) -> None:
        # Take it first: the device may be force-detached during a detach.
        cleaner = self._cleaner
        self._cleaner = None
        if cleaner is not None:
            cleaner.dismiss()

    def _has_ended(self) -> bool:
        return self._process is not None and self._process.poll() is not None
