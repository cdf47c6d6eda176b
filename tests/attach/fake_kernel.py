"""A fake of the kernel's nbd driver, which adopts sockets and notices when they die."""

from __future__ import annotations

import contextlib
import errno
import os
import socket
import struct
import threading
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import cast

from repl.attach.drivers.nbd_control import DeviceSettings, NbdControl


@dataclass
class FakeKernel:
    """`slots` are the driver's own descriptors of a device's connections."""

    settings: DeviceSettings | None = None
    slots: list[socket.socket] = field(default_factory=list)
    dead: set[int] = field(default_factory=set)
    size_bytes: int = 0
    connected: bool = False
    #: Whether adopted sockets get the driver's send timeout.
    shows_adoption: bool = True
    #: How many RECONFIGUREs find the driver unaware of a death.
    unaware: int = 0
    #: What the next RECONFIGUREs are refused with.
    refusals: list[OSError] = field(default_factory=list)
    offered: int = 0
    #: Whether a resize began while a request was unanswered. Linux 6.12 would deadlock if that
    #: request needed a new connection.
    has_resized_too_early: bool = False

    def __post_init__(self) -> None:
        self._event_in, self._event_out = os.pipe2(os.O_NONBLOCK)
        #: Clear it for a request that gets its answer only over the next connection.
        self.answered = threading.Event()
        self.answered.set()
        self.awaited = threading.Event()

    def close(self) -> None:
        for slot in self.slots:
            slot.close()
        os.close(self._event_in)
        os.close(self._event_out)

    # What a reconnector asks.

    def connect(self, settings: DeviceSettings, descriptors: Sequence[int]) -> int:
        self.settings = settings
        self.size_bytes = settings.size_bytes
        self.slots = [self._adopted(descriptor) for descriptor in descriptors]
        self.connected = True
        return 4

    def reconfigure(self, index: int, backend: str, descriptors: Sequence[int]) -> None:
        assert index == 4
        assert self.settings is not None
        assert backend == self.settings.backend
        self.offered += 1
        if self.refusals:
            raise self.refusals.pop()
        if self.unaware:
            self.unaware -= 1
            return
        for descriptor in descriptors:
            if self.dead:
                slot = min(self.dead)
                self.dead.discard(slot)
                self.slots[slot].close()
                self.slots[slot] = self._adopted(descriptor)
                self.answered.set()

    def resize(self, index: int, backend: str, size_bytes: int, dead_conn_timeout_s: int) -> None:
        assert self.settings is not None
        assert dead_conn_timeout_s == self.settings.dead_conn_timeout_s
        if self.refusals:
            raise self.refusals.pop()
        if not self.answered.is_set():
            self.has_resized_too_early = True
        self.size_bytes = size_bytes

    def await_requests(self, index: int) -> None:
        self.awaited.set()
        self.answered.wait()

    def has_size(self, index: int, size_bytes: int) -> bool:
        return self.size_bytes >= size_bytes

    def disconnect(self, index: int) -> None:
        assert index == 4
        self.connected = False
        self.answered.set()
        for slot in range(len(self.slots)):
            self._shut_down(slot)

    def listen(self) -> int:
        return self._event_in

    def dead_links(self) -> list[int]:
        try:
            return list(os.read(self._event_in, 100))
        except BlockingIOError:
            return []

    def is_connected(self, index: int) -> bool:
        assert index == 4
        return self.connected

    # What a test does.

    def lose(self, slot: int) -> None:
        """Give a connection up, as after a timeout of one of its requests."""
        self.dead.add(slot)
        self._shut_down(slot)
        os.write(self._event_out, b"\x04")

    def addresses(self) -> list[int]:
        """Return the port that each living connection leads to."""
        return [slot.getpeername()[1] for at, slot in enumerate(self.slots) if at not in self.dead]

    def _adopted(self, descriptor: int) -> socket.socket:
        held = socket.socket(fileno=os.dup(descriptor))
        if self.shows_adoption:
            assert self.settings is not None
            timeout = struct.pack("@ll", self.settings.request_timeout_s, 0)
            held.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, timeout)
        return held

    def _shut_down(self, slot: int) -> None:
        # The other side may have been quicker.
        with contextlib.suppress(OSError):
            self.slots[slot].shutdown(socket.SHUT_RDWR)


class OwnedKernel(FakeKernel):
    """The fake driver with its part of /sys; each `control` to it can be closed by itself."""

    def __init__(self, sysfs: Path) -> None:
        super().__init__()
        self._pid = sysfs / "nbd4" / "pid"
        self._pid.parent.mkdir()
        self.owner = 100
        self.openers = 0
        self._ends_when_closed = False

    def connect(self, settings: DeviceSettings, descriptors: Sequence[int]) -> int:
        self.owner += 1
        self._pid.write_text(f"{self.owner}\n")
        return super().connect(settings, descriptors)

    def disconnect(self, index: int) -> None:
        super().disconnect(index)
        self._pid.unlink()

    def disconnect_on_close(self, index: int, backend: str) -> None:
        assert index == 4 and self.settings is not None and backend == self.settings.backend
        assert self.openers, "nobody would ever close it"
        self._ends_when_closed = True

    def keep_on_close(self, index: int, backend: str) -> None:
        if not self.connected:
            raise OSError(errno.EINVAL, "not configured, cannot reconfigure")
        assert index == 4 and self.settings is not None and backend == self.settings.backend
        self._ends_when_closed = False

    @contextlib.contextmanager
    def opened(self) -> Iterator[None]:
        """Hold the device open like a process. The last close may disconnect it."""
        self.openers += 1
        try:
            yield
        finally:
            self.openers -= 1
            if self._ends_when_closed and not self.openers:
                self.disconnect(4)

    def control(self) -> NbdControl:
        class Handle:
            __enter__, __exit__ = NbdControl.__enter__, NbdControl.__exit__

            def __getattr__(handle, name: str) -> object:  # noqa: N805
                return getattr(self, name)

            def close(handle) -> None:  # noqa: N805
                pass

        return cast(NbdControl, Handle())


def fill(sock: socket.socket) -> None:
    """Send until neither side's buffer takes any more."""
    sock.setblocking(False)
    with contextlib.suppress(BlockingIOError):
        while True:
            sock.send(bytes(1 << 20))
    sock.setblocking(True)
