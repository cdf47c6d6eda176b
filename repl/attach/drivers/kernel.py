"""The preferred driver: the kernel's nbd driver, connected directly to the daemon.

The `Reconnector` runs as a thread of the monitor. It negotiates each new connection, has the
monitor check the volume's lineage (`permit`), and only then hands the socket to the kernel. So the
kernel never sends a request to a volume of which another node has been primary in the meantime.

The device outlives its monitor and keeps its current connection. When that connection ends, it is
not replaced and requests block. The next command finds the device by its record and removes it.
"""

from __future__ import annotations

import contextlib
import os
import socket
import threading
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Final

from repl.attach.client.connect import NoConnection, dial
from repl.attach.client.handshake import Offer
from repl.attach.drivers import nbd_control
from repl.attach.drivers.driver import POLL_PAUSE_S, Driver, await_detach
from repl.attach.drivers.kernel_reconnect import (
    DEAD_CONN_TIMEOUT_S,
    REQUEST_TIMEOUT_S,
    AttachPlan,
    Reconnector,
)
from repl.attach.drivers.nbd_control import NbdControl, device_index, open_control
from repl.attach.host import partitions
from repl.attach.host.bounded import wait_until
from repl.attach.host.host import Host
from repl.attach.host.udev import HIDDEN_PREFIX
from repl.messages.errors import ReplError
from repl.messages.steps import Advice, Step
from repl.system.boot import shared_boot_id
from repl.system.files import opened, read_attribute

#: How long the kernel may take to remove a closed device. It usually takes milliseconds.
GOING_S: Final = 1.0
#: How long a grow waits for the device's requests. After a reconnect, the kernel resends a request
#: only when its timeout has expired.
ENLARGE_S: Final = 2.0 * REQUEST_TIMEOUT_S


class KernelDriver(Driver):
    """The kernel's nbd driver. `mark` identifies a device; tests fake `control` and `sysfs`."""

    name = "kernel-nbd"
    outlives_monitor = True

    def __init__(
        self,
        mark: str = "",
        control: Callable[[], NbdControl] = open_control,
        sysfs: Path = Path("/sys/block"),
    ) -> None:
        super().__init__(mark)
        self._control = control
        self._sysfs = sysfs
        self._ending = False
        self._backend = ""
        self._reconnector: Reconnector | None = None
        #: The device, once it is set to disconnect on its last close.
        self._leaving: Path | None = None

    def why_unavailable(self) -> str:
        return nbd_control.available()[1]

    def attach(self, address: str, export: str) -> Path:
        kernel = self._control()
        prefix = HIDDEN_PREFIX if self.is_hidden else ""
        plan = AttachPlan((address,), export, 1, REQUEST_TIMEOUT_S, DEAD_CONN_TIMEOUT_S, prefix)
        reconnector = Reconnector(plan, kernel, self._dial)
        try:
            index = reconnector.attach()
        except (NoConnection, OSError) as error:
            kernel.close()
            volume = export.partition("@")[0]
            raise ReplError(
                f"{export} could not be attached by the kernel's nbd driver.",
                str(error),
                Advice(
                    Step("check the volume", f"replctl status {volume}"),
                    Step("and the kernel's log", "dmesg"),
                ),
                code="ATTACH_FAILED",
            ) from error
        device = Path(f"/dev/nbd{index}")
        self.mark, self._backend = self._owner(device), plan.backend
        self._reconnector = reconnector
        if self.is_hidden:
            reconnector.on_resize = partial(partitions.remove, Host(), str(device))
            self._announce_again(device)
        threading.Thread(target=_keep, args=(reconnector, kernel), daemon=True).start()
        return device

    def _announce_again(self, device: Path) -> None:
        """Have udev look again. Older kernels tell it of a device before they show its backend."""
        with contextlib.suppress(OSError):  # a container may have /sys read-only
            (self._sysfs / device.name / "uevent").write_text("change")

    def enlarge(self, device: Path, size_bytes: int) -> None:
        assert self._reconnector is not None
        self._reconnector.enlarge(size_bytes, ENLARGE_S)

    def detach(self, device: Path) -> None:
        if self.owns(device):
            self._leaving = device
            # The last close flushes and disconnects the device. That close is ours unless another
            # process has the device open.
            with _flushed(device), self._control() as control:
                control.disconnect_on_close(device_index(device), self._backend)
        await_detach(lambda: not self.owns(device), f"{device} is still open somewhere")
        partitions.remove_stale(str(device))

    def cancel_detach(self, device: Path) -> bool:
        try:
            with self._control() as control:
                control.keep_on_close(device_index(device), self._backend)
        except OSError:
            return False
        # The last close may have come just before, and the kernel takes a moment to remove it.
        if wait_until(lambda: not self.owns(device), GOING_S, POLL_PAUSE_S):
            return False
        self._leaving = None
        return True

    def force_detach(self, device: Path | None) -> None:
        self._ending = True
        if device is not None and self.owns(device):
            with self._control() as control:
                control.disconnect(device_index(device))

    def owns(self, device: Path) -> bool:
        return bool(self.mark) and self._owner(device) == self.mark

    def _owner(self, device: Path) -> str:
        """Return a unique id of the device's current configuration; "" if it has none."""
        pid = read_attribute(self._sysfs / device.name / "pid")
        return f"{shared_boot_id()}:{pid}" if pid else ""

    def _is_ending(self) -> bool:
        """Return whether the device is going away, so that a dead connection must stay dead."""
        if (leaving := self._leaving) is None:
            return self._ending
        # Either the connection was lost, or the device was closed and is about to go. In the second
        # case a new connection would keep the device alive.
        is_gone = wait_until(lambda: not self.owns(leaving), GOING_S, POLL_PAUSE_S)
        return self._ending or is_gone

    def _dial(self, address: str, export: str, deadline_s: float) -> tuple[socket.socket, Offer]:
        """Connect like `dial`, but reject a connection that `permit` does not allow."""
        sock, offer = dial(address, export, deadline_s, self.connect)
        reason = "the device is being detached" if self._is_ending() else self.permit()
        if reason:
            sock.close()
            raise NoConnection(reason)
        return sock, offer


@contextlib.contextmanager
def _flushed(device: Path) -> Iterator[None]:
    """Flush a device and keep it open for the duration of the block."""
    with opened(device) as descriptor:
        os.fsync(descriptor)
        yield


def _keep(reconnector: Reconnector, kernel: NbdControl) -> None:
    with kernel:
        reconnector.keep()
