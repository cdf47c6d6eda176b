"""Replace the dead connections of one kernel nbd device.

When a connection dies, `Reconnector` negotiates a new one with the address that serves the volume
and hands it to the kernel, which resends the outstanding requests. Users of the device block and
see no error. The kernel interface and the dial function are parameters, so tests can replace them.

Invariants:

- The kernel gets no new connection until the dead ones are drained (see `KernelSocket`).
- All live connections of a device go to one address, so I/O never alternates between two servers.
- A device never shrinks, and never loses a feature that it was created with.
- The reconnecting thread never resizes the device (see `Resizer`).
"""

from __future__ import annotations

import logging
import os
import select
import socket
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from struct import Struct
from typing import Final

from nbdserver.net.readiness import is_ready
from nbdserver.protocol import (
    NBD_FLAG_CAN_MULTI_CONN,
    NBD_FLAG_READ_ONLY,
    NBD_FLAG_SEND_FLUSH,
    NBD_FLAG_SEND_FUA,
    NBD_FLAG_SEND_TRIM,
    NBD_FLAG_SEND_WRITE_ZEROES,
)
from repl.attach.client.connect import NoConnection
from repl.attach.client.handshake import Offer
from repl.attach.drivers.kernel_resize import Resizer
from repl.attach.drivers.nbd_control import DeviceSettings, NbdControl
from repl.attach.host.bounded import wait_until
from repl.system import shared_sockets

#: The time for one address to complete the handshake. If it delays its reply, the next is tried.
DIAL_DEADLINE_S: Final = 5.0
#: The same where a delay would fail the attach. `repld` holds a client while its worker is slow.
LAST_DIAL_DEADLINE_S: Final = 20.0
#: The pause after a round in which no address served the export.
BACKOFF_S_MIN: Final = 0.1
BACKOFF_S_MAX: Final = 2.0
#: How long the server's host may take to acknowledge a dead connection's FIN before we reset it.
DRAIN_S: Final = 2.0
POLL_S: Final = 0.05
#: How long the kernel may take to notice that a connection is dead.
ADOPTION_S: Final = 5.0
#: The kernel's smallest block size, and the default if the server states none.
BLOCK_BYTES_MIN: Final = 512
BLOCK_BYTES_MAX: Final = os.sysconf("SC_PAGESIZE")

#: Features that the kernel relies on once a server has advertised them.
_FEATURES: Final = {
    NBD_FLAG_SEND_FLUSH: "flushes",
    NBD_FLAG_SEND_FUA: "FUA",
    NBD_FLAG_SEND_TRIM: "trimming",
    NBD_FLAG_SEND_WRITE_ZEROES: "zeroing",
}

log = logging.getLogger("repl.attach")

Dial = Callable[[str, str, float], tuple[socket.socket, Offer]]

#: TCP states (Linux's tcp_states.h) in which the server's host has received our FIN, or the
#: connection no longer exists.
_TCP_ENDED: Final = frozenset((5, 6, 7))  # FIN_WAIT2, TIME_WAIT, CLOSE
_TIMEVAL: Final = Struct("@ll")

#: Longer than `peer_timeout_s` + `reconnect_grace_s`, so that a write is not resent merely because
#: the primary is waiting for a lost peer. After a connection dies, requests in flight wait this
#: long.
REQUEST_TIMEOUT_S: Final = 10
#: Block I/O instead of failing it: an operator has a day to bring the volume back.
DEAD_CONN_TIMEOUT_S: Final = 86_400


class KernelSocket:
    """Our descriptor of a connection that the kernel's nbd driver uses.

    The kernel does not report the state of individual connections, but the shared socket shows it:

    - adopted: the kernel sets its request timeout as the socket's send timeout when it starts to
      use the socket. It does not touch an offered socket that replaced no dead one.
    - dead: the kernel shuts a socket down in both directions when it gives up on it.
    - drained: the server's host has acknowledged our FIN, or the connection was reset. The server
      can then tell that any request still to be read was abandoned. No replacement is offered
      before that: if the original of a resent write arrived late, it could undo a newer write to
      the block.

    This class never reads or writes the stream. `sock` must be in the transmission phase.
    """

    def __init__(self, sock: socket.socket, address: str) -> None:
        self.sock = sock
        self.address = address
        # Clear the send timeout, which would otherwise look like the kernel's.
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, _TIMEVAL.pack(0, 0))

    def fileno(self) -> int:
        """Return the descriptor, to hand to the kernel or to poll."""
        return self.sock.fileno()

    @property
    def adopted(self) -> bool:
        """Whether the kernel uses the socket. Visible only if the device has a request timeout."""
        value = self.sock.getsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, _TIMEVAL.size)
        return any(_TIMEVAL.unpack(value))

    @property
    def dead(self) -> bool:
        """Whether the kernel or the network has ended the connection."""
        return is_ready(self.fileno(), 0)

    @property
    def drained(self) -> bool:
        """Whether no request of this dead connection can still reach the server unnoticed."""
        if self.sock.family == socket.AF_UNIX:
            # On a Unix socket the data and the end of the stream reach the server at once.
            return True
        return self.sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1)[0] in _TCP_ENDED

    def drain(self) -> None:
        """Wait until this dead connection is drained. Reset it after `DRAIN_S`."""
        if not wait_until(lambda: self.drained, DRAIN_S, POLL_S):
            # The host is unreachable, or the server is not reading. In both cases the reset is the
            # last thing that it receives on this connection.
            self.reset()

    def reset(self) -> None:
        """Discard unsent data and send a TCP reset. The connection is then drained."""
        # close() would not be enough, because the kernel holds the socket too.
        shared_sockets.reset(self.fileno())

    def close(self) -> None:
        """Close our descriptor. The kernel keeps its own reference."""
        self.sock.close()


@dataclass(frozen=True, slots=True)
class AttachPlan:
    """What to attach, and how. One of `addresses` serves the export. Timeouts are in seconds."""

    addresses: tuple[str, ...]
    export: str
    connections: int
    request_timeout_s: int
    dead_conn_timeout_s: int
    #: Begins the backend identifier, where udev can see it.
    backend_prefix: str = ""

    @property
    def backend(self) -> str:
        """The device's backend identifier, as shown in /sys/block/nbdN/backend."""
        return f"{self.backend_prefix}{self.export} at {', '.join(self.addresses)}"


class DeviceGone(Exception):
    """The device was disconnected, so the reconnector has no more work."""


class Reconnector:
    """One device and its connections. Call `attach` or `resume`, then `keep`."""

    def __init__(self, plan: AttachPlan, kernel: NbdControl, dial: Dial) -> None:
        self.plan = plan
        self.index = -1
        self.offer = Offer(0, 0)
        #: The current or last server address.
        self.address = plan.addresses[0]
        #: Called when a new connection has changed `address` or `offer`.
        self.on_change: Callable[[], None] = lambda: None
        #: Called when the device has got a new size, in a thread that may block.
        self.on_resize: Callable[[], None] = lambda: None
        self._kernel = kernel
        self._dial = dial
        self._events = kernel.listen()
        #: None stands for a connection that an earlier reconnector opened.
        self._links: list[KernelSocket | None] = []
        #: The slots of those inherited connections that may be dead.
        self._suspects: set[int] = set()
        #: Whether this kernel shows which sockets it has adopted.
        self._adoption_shows = True
        self._backoff_s = BACKOFF_S_MIN
        self._logged_reason = ""
        self._resizer = Resizer(kernel, self._resize)

    # Setup.

    def attach(self) -> int:
        """Create the device and return its index.

        Raises NoConnection if no address serves the export, and OSError if the kernel refuses.
        """
        first = self._dial_first()
        self._links = [first]
        try:
            wanted = self.plan.connections if self.offer.flags & NBD_FLAG_CAN_MULTI_CONN else 1
            for _ in range(wanted - 1):
                sock, offer = self._dial(first.address, self.plan.export, LAST_DIAL_DEADLINE_S)
                self._links.append(KernelSocket(sock, first.address))
                self._check(offer)
            settings = DeviceSettings(
                self.offer.size_bytes,
                self._block_bytes(),
                self.offer.flags,
                self.plan.request_timeout_s,
                self.plan.dead_conn_timeout_s,
                self.plan.backend,
            )
            descriptors = [link.fileno() for link in self._links if link is not None]
            self.index = self._kernel.connect(settings, descriptors)
        except BaseException:
            self.close()
            raise
        self._adoption_shows = all(link.adopted for link in self._links if link is not None)
        log.info(
            "/dev/nbd%d is %s, %d bytes, over %d connection(s) to %s",
            self.index,
            self.plan.export,
            self.offer.size_bytes,
            len(self._links),
            first.address,
        )
        return self.index

    def _dial_first(self) -> KernelSocket:
        reasons = []
        for address in self.plan.addresses:
            is_last = address == self.plan.addresses[-1]
            deadline_s = LAST_DIAL_DEADLINE_S if is_last else DIAL_DEADLINE_S
            try:
                sock, self.offer = self._dial(address, self.plan.export, deadline_s)
                self.address = address
                return KernelSocket(sock, address)
            except NoConnection as failure:
                reasons.append(f"{address}: {failure}")
        raise NoConnection("; ".join(reasons))

    def _block_bytes(self) -> int:
        if self.offer.minimum_block_bytes > BLOCK_BYTES_MAX:
            raise NoConnection(
                f"the server wants blocks of {self.offer.minimum_block_bytes} bytes at least, "
                f"the kernel takes {BLOCK_BYTES_MAX} at most"
            )
        return max(BLOCK_BYTES_MIN, self.offer.minimum_block_bytes)

    def resume(self, index: int, connections: int, offer: Offer, address: str) -> None:
        """Take over a device that an earlier reconnector created.

        `offer` is what the device was created with, and `address` is its last server.
        """
        self.index, self.offer, self.address = index, offer, address
        self._links = [None] * connections
        self._suspects = set(range(connections))
        # The earlier reconnector may have ended before the device had grown.
        self._resizer.request(index, offer.size_bytes)

    @property
    def connections(self) -> int:
        """The number of the device's connections, live or dead."""
        return len(self._links)

    # Growth.

    def enlarge(self, size_bytes: int, timeout_s: float) -> None:
        """Enlarge the device, while another thread runs `keep`. Raises OSError.

        After BlockingIOError, the device still grows once its requests are answered.
        """
        self._require_size(size_bytes)
        self._resizer.wait(timeout_s)

    def _require_size(self, size_bytes: int) -> None:
        """Accept no smaller server from now on, and begin to enlarge the device."""
        self.offer = replace(self.offer, size_bytes=max(size_bytes, self.offer.size_bytes))
        self._resizer.request(self.index, size_bytes)

    def _resize(self, size_bytes: int) -> None:
        plan = self.plan
        self._kernel.resize(self.index, plan.backend, size_bytes, plan.dead_conn_timeout_s)
        self.on_resize()

    # Reconnection.

    def keep(self) -> None:
        """Replace dead connections until the device is gone."""
        try:
            while True:
                self.step()
        except DeviceGone:
            log.info("/dev/nbd%d was disconnected", self.index)
        finally:
            self.close()

    def step(self, pause_s: float | None = None) -> None:
        """Replace one dead connection, or wait up to `pause_s` for one. Raises DeviceGone."""
        if not self._kernel.is_connected(self.index):
            raise DeviceGone
        slot = next((at for at in range(len(self._links)) if self._needs_replacement(at)), None)
        self._resizer.on_connections(are_alive=slot is None)
        if slot is None:
            self._logged_reason = ""
            self._pause(pause_s)
            return
        for link in self._links:
            if link is not None and link.dead:
                link.drain()
        if self._replace(slot):
            self._backoff_s = BACKOFF_S_MIN
        else:
            self._pause(self._backoff_s)
            self._backoff_s = min(self._backoff_s * 2, BACKOFF_S_MAX)

    def close(self) -> None:
        """Close our descriptors. The connections that the kernel uses stay open."""
        self._resizer.close()
        for link in self._links:
            if link is not None:
                link.close()

    def _needs_replacement(self, slot: int) -> bool:
        link = self._links[slot]
        return slot in self._suspects if link is None else link.dead

    def _pause(self, longest_s: float | None) -> None:
        """Wait for a connection to die, at most `longest_s`."""
        poll = select.poll()
        poll.register(self._events, select.POLLIN)
        for link in self._links:
            if link is None:
                continue
            if not link.dead:
                poll.register(link.fileno(), 0)
            elif longest_s is None:
                # It died after the last check, and the kernel may send no event for it.
                return
        poll.poll(None if longest_s is None else longest_s * 1000)
        if self.index in self._kernel.dead_links():
            self._suspects = {at for at, link in enumerate(self._links) if link is None}

    def _replace(self, slot: int) -> bool:
        """Try to replace the connection in `slot`. Return False if it must be tried again."""
        # Recomputed for each attempt, because more connections may have died since the last one.
        living = [link.address for link in self._links if link is not None and not link.dead]
        for address in living[:1] or self._in_turn():
            try:
                self._replace_from(slot, address)
            except NoConnection as failure:
                self._log_blocked(f"{address}: {failure}")
                continue
            return True
        return False

    def _in_turn(self) -> list[str]:
        """Return all addresses, the last good one first."""
        others = [address for address in self.plan.addresses if address != self.address]
        return [self.address, *others]

    def _replace_from(self, slot: int, address: str) -> None:
        """Replace the connection in `slot` from one address. Raises NoConnection, DeviceGone."""
        sock, offer = self._dial(address, self.plan.export, DIAL_DEADLINE_S)
        fresh, old = KernelSocket(sock, address), self._links[slot]
        taken = False
        try:
            self._check(offer)
            taken = self._give(fresh, patiently=old is not None)
        finally:
            if not taken:
                fresh.close()
        if not taken:
            # The kernel had no dead connection to replace, so all inherited ones are alive.
            self._suspects.clear()
            return
        self._links[slot] = fresh
        self._suspects.discard(slot)
        if old is not None:
            old.close()
        has_grown = offer.size_bytes > self.offer.size_bytes
        if has_grown:
            self._require_size(offer.size_bytes)
        if has_grown or address != self.address:
            self.address = address
            self.on_change()
        log.info("/dev/nbd%d has a new connection to %s", self.index, address)

    def _check(self, offer: Offer) -> None:
        """Raise NoConnection if the server offers less than the device was created with."""
        if offer.size_bytes < self.offer.size_bytes:
            raise NoConnection(
                f"it offers {offer.size_bytes} bytes, the device has {self.offer.size_bytes}"
            )
        if offer.flags & ~self.offer.flags & NBD_FLAG_READ_ONLY:
            raise NoConnection("it offers the export read-only, the device is writable")
        for flag, words in _FEATURES.items():
            if self.offer.flags & ~offer.flags & flag:
                raise NoConnection(f"it does not offer {words}, which the device relies on")

    def _give(self, fresh: KernelSocket, *, patiently: bool) -> bool:
        """Offer a connection to the kernel and return whether it was adopted. Raises DeviceGone.

        patiently: retry, because a connection is known to be dead and the kernel may not have
            noticed yet.
        """
        ends = time.monotonic() + ADOPTION_S
        while True:
            try:
                self._kernel.reconfigure(self.index, self.plan.backend, [fresh.fileno()])
            except OSError as error:
                if not self._kernel.is_connected(self.index):
                    raise DeviceGone from error
                raise NoConnection(f"the kernel refuses a new connection: {error}") from error
            if fresh.adopted or not self._adoption_shows:
                return True
            if not patiently:
                return False
            if time.monotonic() >= ends:
                raise NoConnection("the kernel does not take the new connection")
            time.sleep(POLL_S)

    def _log_blocked(self, sentence: str) -> None:
        """Log why the device is blocked, once per reason instead of once per attempt."""
        if sentence != self._logged_reason:
            self._logged_reason = sentence
            log.warning("/dev/nbd%d is blocked: %s", self.index, sentence)
