"""The interface of the drivers that turn an NBD export into a block device.

`attach` returns the device once it is usable. `detach` flushes it, and has the kernel remove it at
its last close. If another process keeps it open, `cancel_detach` takes that back. `force_detach`
fails every pending and future request at once, even if the device is in use, and never waits for
the daemon.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from pathlib import Path

from repl.attach.client.connect import Connect
from repl.attach.host.bounded import wait_until
from repl.attach.host.processes import ProcessId
from repl.messages.errors import Refused, ReplError
from repl.messages.steps import Advice, Step

#: The names of all drivers, best first.
NAMES = ("kernel-nbd", "fuse")
#: A driver of releases up to 0.3, which `--way` and records may still name, and its successor.
FORMER_NAMES = {"nbdfuse": "fuse"}
#: An attachment's connections to the daemon: the monitor's, and with kernel nbd the kernel's own.
CLIENTS = {"kernel-nbd": 2, "fuse": 1}
#: How long a flushed device may stay open elsewhere. udev opens it, but only briefly.
DETACH_TIMEOUT_S = 5.0
POLL_PAUSE_S = 0.02


class Driver(ABC):
    """A driver for one volume. `attach`, `detach` and `force_detach` may block."""

    #: The driver's name in the record and in messages.
    name: str
    #: Whether the device keeps working for a while after its monitor is killed.
    outlives_monitor = False

    def __init__(self, mark: str = "", program: ProcessId | None = None) -> None:
        #: Lets `owns` recognize the device, also in a later process. Empty until it is attached.
        self.mark = mark
        #: The program that serves the device, once attached, if there is one.
        self.program = program
        #: A driver that reconnects by itself calls this before it uses a new connection. Returns
        #: the reason to reject the connection, or "". May block.
        self.permit: Callable[[], str] = lambda: ""
        #: If it is set, such a driver takes its connections from here, and not from the address.
        self.connect: Connect | None = None
        #: The export's size. The monitor sets this before `attach`.
        self.size_bytes = 0
        #: Whether the device gets the mark for udev, and no partitions. Set before `attach`.
        self.is_hidden = False
        #: Whether the export is read-only. Set before `attach`.
        self.is_read_only = False

    @abstractmethod
    def why_unavailable(self) -> str:
        """Return what this host lacks to use the driver, or ""."""

    @abstractmethod
    def attach(self, address: str, export: str) -> Path:
        """Create the block device and return its path. Raises ReplError, leaving nothing behind.

        address: a Unix socket path, or `HOST:PORT`.
        """

    @abstractmethod
    def enlarge(self, device: Path, size_bytes: int) -> None:
        """Give the device a larger size, which its connection accepts already. Raises OSError."""

    @abstractmethod
    def detach(self, device: Path) -> None:
        """Flush the device and remove it.

        Raises OSError if the flush fails. Raises ReplError if the device stays open elsewhere. It
        then goes at its last close, and another call waits for that again.
        """

    @abstractmethod
    def cancel_detach(self, device: Path) -> bool:
        """Keep a device that `detach` has found open, as if no detach had begun.

        Return False if that is not possible, as when its last user has closed it meanwhile.
        """

    @abstractmethod
    def force_detach(self, device: Path | None) -> None:
        """Fail all requests and remove what can be removed. None cleans up a partial attach."""

    @abstractmethod
    def owns(self, device: Path) -> bool:
        """Return whether the device still belongs to this attachment. Device names are reused."""


def await_detach(is_done: Callable[[], bool], obstacle: str) -> None:
    """Wait for a step of `Driver.detach`. Raises ReplError with the obstacle on a timeout."""
    if not wait_until(is_done, DETACH_TIMEOUT_S, POLL_PAUSE_S):
        raise ReplError(
            f"The device could not be detached within {DETACH_TIMEOUT_S:g} s.",
            obstacle,
            "stop its users; the device disappears when it is closed",
            code="ATTACH_FAILED",
        )


def choose(drivers: Sequence[Driver], wanted: str = "") -> Driver:
    """Return the wanted driver, or else the first available one.

    Raises Refused (ATTACH_IMPOSSIBLE).
    """
    lacks = []
    for driver in drivers:
        if FORMER_NAMES.get(wanted, wanted) in ("", driver.name):
            if not (why := driver.why_unavailable()):
                return driver
            lacks.append(f"{driver.name}: {why}")
    raise Refused(
        "This host has no usable driver to attach an NBD export as a block device.",
        "; ".join(lacks),
        "leave out --way to use the best available driver"
        if wanted
        else Advice(
            Step("load the kernel's modules", "modprobe nbd"), Step("or", "modprobe -a fuse loop")
        ),
        code="ATTACH_IMPOSSIBLE",
    )
