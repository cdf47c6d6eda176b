"""Control the kernel's nbd driver: load it, create, reconfigure and disconnect devices.

This uses sysfs and the generic netlink family `nbd`. It has two sockets, so that replies and events
never mix. The kernel completes each command before the call returns.

The kernel behaves as follows (Linux 5.19 and newer, drivers/block/nbd.c):

- CONNECT starts a free device with the given sockets, which must be in the transmission phase.
- RECONFIGURE replaces a dead socket with each given one, and silently drops a socket if none is
  dead. It is refused unless it names the same backend as CONNECT did.
- RECONFIGURE with DISCONNECT_ON_CLOSE disconnects the device after its last user has closed it and
  that user's writes are flushed. A later RECONFIGURE without client flags keeps the flag.
- A socket is dead when a send or receive fails, or a request on it times out. New requests then
  wait up to the dead-connection timeout for RECONFIGURE. Requests already sent are resent only when
  their own request timeout expires. If no socket is replaced in time, every request fails.
- RECONFIGURE applies a size first, then the timeouts, then the sockets. Linux 6.12 waits for all
  requests of the device before it applies a size, and runs no other command of any device
  meanwhile. Linux 6.1 does not wait.
- LINK_DEAD is multicast for each socket that dies, but not for a requested disconnect.

Source: Linux include/uapi/linux/nbd-netlink.h and nbd.h.
"""

from __future__ import annotations

import errno
import logging
import os
import socket
import subprocess
import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from repl.attach.drivers import netlink
from repl.attach.host.processes import has_capability
from repl.messages.errors import NoSuchThing, PermissionRefused, Refused
from repl.system.files import read_attribute

NETLINK_GENERIC: Final = 16
SOL_NETLINK: Final = 270
NETLINK_ADD_MEMBERSHIP: Final = 1
RECEIVE_BYTES: Final = 64 << 10
#: The kernel replies within the call. The deadline only protects against a broken kernel.
ANSWER_DEADLINE_S: Final = 30.0
MODULE: Final = "nbd"
LOADED: Final = Path("/sys/module", MODULE)
SYSFS: Final = Path("/sys/block")
SECTOR_BYTES: Final = 512
#: The dead-connection timeout during a resize.
RESIZE_DEAD_CONN_TIMEOUT_S: Final = 5

CAP_SYS_ADMIN: Final = 21


FAMILY_NAME: Final = "nbd"
VERSION: Final = 1
EVENT_GROUP: Final = "nbd_mc_group"

CMD_CONNECT: Final = 1
CMD_DISCONNECT: Final = 2
CMD_RECONFIGURE: Final = 3
CMD_LINK_DEAD: Final = 4

ATTR_INDEX: Final = 1
ATTR_SIZE_BYTES: Final = 2
ATTR_BLOCK_SIZE_BYTES: Final = 3
ATTR_TIMEOUT: Final = 4
ATTR_SERVER_FLAGS: Final = 5
ATTR_CLIENT_FLAGS: Final = 6
ATTR_SOCKETS: Final = 7
ATTR_DEAD_CONN_TIMEOUT: Final = 8
ATTR_BACKEND_IDENTIFIER: Final = 10
SOCK_ITEM: Final = 1
SOCK_FD: Final = 1
CFLAG_DISCONNECT_ON_CLOSE: Final = 2

log = logging.getLogger("repl.attach")


@dataclass(frozen=True, slots=True)
class DeviceSettings:
    """The parameters of a device, other than its sockets.

    `server_flags` are the server's transmission flags. `backend` is a name that later commands must
    repeat. The timeouts are whole seconds, the kernel's unit.
    """

    size_bytes: int
    block_bytes: int
    server_flags: int
    request_timeout_s: int
    dead_conn_timeout_s: int
    backend: str


def netlink_socket() -> socket.socket:
    """Return a socket to the kernel's generic netlink."""
    opened = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETLINK_GENERIC)
    opened.bind((0, 0))
    return opened


class NbdControl:
    """A netlink connection to the kernel's nbd driver.

    Raises FileNotFoundError if the driver is not loaded. A refused command raises OSError with the
    kernel's errno; the reason is in dmesg. Several threads may send commands.
    """

    def __init__(self, open_socket: Callable[[], socket.socket] = netlink_socket) -> None:
        #: The number of the last request. The first one asks for the family.
        self._sequence = 1
        self._one_at_a_time = threading.Lock()
        self._open_socket = open_socket
        self._commands = open_socket()
        self._events: socket.socket | None = None
        try:
            self._commands.settimeout(ANSWER_DEADLINE_S)
            self._family = netlink.family_in(self._ask(netlink.family_request(FAMILY_NAME, 1)))
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        """Close the netlink sockets. Devices are not affected."""
        self._commands.close()
        if self._events is not None:
            self._events.close()

    def __enter__(self) -> NbdControl:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def connect(self, settings: DeviceSettings, descriptors: Sequence[int]) -> int:
        """Create the next free device and return its index."""
        reply = self._command(
            CMD_CONNECT,
            netlink.u64(ATTR_SIZE_BYTES, settings.size_bytes),
            netlink.u64(ATTR_BLOCK_SIZE_BYTES, settings.block_bytes),
            netlink.u64(ATTR_TIMEOUT, settings.request_timeout_s),
            netlink.u64(ATTR_SERVER_FLAGS, settings.server_flags),
            netlink.u64(ATTR_DEAD_CONN_TIMEOUT, settings.dead_conn_timeout_s),
            netlink.string(ATTR_BACKEND_IDENTIFIER, settings.backend),
            _sockets(descriptors),
        )
        return device_in(reply)

    def reconfigure(self, index: int, backend: str, descriptors: Sequence[int]) -> None:
        """Offer sockets to replace dead ones."""
        self._command(CMD_RECONFIGURE, _device(index, backend), _sockets(descriptors))

    def resize(self, index: int, backend: str, size_bytes: int, dead_conn_timeout_s: int) -> None:
        """Set the device's size. Call `await_requests` first.

        The kernel may take no connection during a resize. So a request that needs one then fails
        after `RESIZE_DEAD_CONN_TIMEOUT_S`. Afterwards `dead_conn_timeout_s` applies again.
        """
        device = _device(index, backend)
        size = netlink.u64(ATTR_SIZE_BYTES, size_bytes)
        short_timeout = netlink.u64(ATTR_DEAD_CONN_TIMEOUT, RESIZE_DEAD_CONN_TIMEOUT_S)
        usual_timeout = netlink.u64(ATTR_DEAD_CONN_TIMEOUT, dead_conn_timeout_s)
        with self._one_at_a_time:
            # One system call runs both commands, so no signal can leave the short timeout behind.
            shorten = self._request(CMD_RECONFIGURE, device, short_timeout)
            resize = self._request(CMD_RECONFIGURE, device, size, usual_timeout)
            try:
                self._ask(shorten + resize)
            except OSError:
                # The kernel skips the rest of a command whose size it refuses.
                self._ask(self._request(CMD_RECONFIGURE, device, usual_timeout))
                raise

    @staticmethod
    def await_requests(index: int) -> None:
        """Wait for the device's requests as a resize would, but hold up no other command.

        A kernel that waits before a resize does so before any change of a queue's limits. So this
        writes one limit back unchanged.
        """
        limit = SYSFS / f"nbd{index}" / "queue" / "rotational"
        # No signal interrupts that wait. In a thread it would keep this process from ending.
        try:
            subprocess.run(
                ["tee", limit], input=limit.read_bytes(), capture_output=True, check=True
            )
        except (OSError, subprocess.CalledProcessError) as error:
            # A container may have /sys read-only. `resize` still bounds the wait.
            log.warning("cannot wait for the requests of /dev/nbd%d: %s", index, error)

    @staticmethod
    def has_size(index: int, size_bytes: int) -> bool:
        """Return whether the device is at least that large."""
        sectors = int(read_attribute(SYSFS / f"nbd{index}" / "size") or 0)
        return sectors >= size_bytes // SECTOR_BYTES

    def disconnect(self, index: int) -> None:
        """Fail the device's requests, send NBD_CMD_DISC and shut its sockets down."""
        self._command(CMD_DISCONNECT, netlink.u32(ATTR_INDEX, index))

    def disconnect_on_close(self, index: int, backend: str) -> None:
        """Make the kernel disconnect the device on its last close."""
        self._set_client_flags(index, backend, CFLAG_DISCONNECT_ON_CLOSE)

    def keep_on_close(self, index: int, backend: str) -> None:
        """Undo `disconnect_on_close`."""
        self._set_client_flags(index, backend, 0)

    def _set_client_flags(self, index: int, backend: str, flags: int) -> None:
        self._command(
            CMD_RECONFIGURE,
            netlink.u32(ATTR_INDEX, index),
            netlink.u64(ATTR_CLIENT_FLAGS, flags),
            netlink.string(ATTR_BACKEND_IDENTIFIER, backend),
        )

    def listen(self) -> int:
        """Subscribe to dead-link events and return the descriptor to poll."""
        events = self._events = self._open_socket()
        group = self._family.groups[EVENT_GROUP]
        events.setsockopt(SOL_NETLINK, NETLINK_ADD_MEMBERSHIP, group)
        events.setblocking(False)
        return events.fileno()

    def dead_links(self) -> list[int]:
        """Return the device index of each dead-link event since the last call.

        The list may be incomplete: the kernel drops events that are not read fast enough.
        """
        assert self._events is not None, "listen() first"
        devices: list[int] = []
        while True:
            try:
                datagram = self._events.recv(RECEIVE_BYTES)
            except BlockingIOError:
                return devices
            except OSError as error:
                if error.errno != errno.ENOBUFS:
                    raise
                continue
            for message in netlink.messages_in(datagram):
                if message.kind == self._family.number:
                    command = netlink.command_in(message)
                    if command.command == CMD_LINK_DEAD:
                        devices.append(device_in(command))

    @staticmethod
    def is_connected(index: int) -> bool:
        """Return whether the device is configured. It stays so while its links are dead."""
        return (SYSFS / f"nbd{index}" / "pid").exists()

    def _command(self, command: int, *attributes: bytes) -> netlink.Command:
        with self._one_at_a_time:
            return self._ask(self._request(command, *attributes))

    def _request(self, command: int, *attributes: bytes) -> bytes:
        self._sequence += 1
        return netlink.request(self._family.number, VERSION, command, attributes, self._sequence)

    def _ask(self, request: bytes) -> netlink.Command:
        """Send commands, await the last one's acknowledgement, and return its reply, if any."""
        self._commands.send(request)
        answer = netlink.Command(0, ())
        while True:
            for message in netlink.messages_in(self._commands.recv(RECEIVE_BYTES)):
                if message.sequence != self._sequence:
                    continue
                if message.kind != netlink.NLMSG_ERROR:
                    answer = netlink.command_in(message)
                    continue
                number = netlink.error_in(message)
                if number:
                    raise OSError(number, os.strerror(number))
                return answer


def device_in(command: netlink.Command) -> int:
    """Return the device index in a reply to CONNECT, or in LINK_DEAD.

    Raises netlink.MalformedMessage.
    """
    return netlink.u32_in(command.first(ATTR_INDEX))


def _device(index: int, backend: str) -> bytes:
    return netlink.u32(ATTR_INDEX, index) + netlink.string(ATTR_BACKEND_IDENTIFIER, backend)


def _sockets(descriptors: Sequence[int]) -> bytes:
    items = (
        netlink.nested(SOCK_ITEM, [netlink.u32(SOCK_FD, descriptor)]) for descriptor in descriptors
    )
    return netlink.nested(ATTR_SOCKETS, items)


def available() -> tuple[bool, str]:
    """Return whether this process can use the kernel's nbd driver, and if not, why."""
    if not has_capability(CAP_SYS_ADMIN):
        return False, "only root may make block devices"
    if not module_is_installed():
        return False, f"the kernel {os.uname().release} has no module nbd"
    return True, ""


def device_index(device: Path) -> int:
    """Return N of /dev/nbdN. Raises NoSuchThing."""
    number = device.name.removeprefix("nbd")
    if device.parent != Path("/dev") or not number.isdecimal() or device.name == number:
        raise NoSuchThing(
            f"{device} is not a device of the kernel's nbd driver.",
            "they are called /dev/nbd0, /dev/nbd1 and so on",
            code="NOT_ATTACHED",
        )
    return int(number)


def open_control() -> NbdControl:
    """Open the kernel's nbd driver, loading the module if necessary. Raises ReplError."""
    try:
        if not LOADED.exists():
            _modprobe()
        return NbdControl()
    except FileNotFoundError as error:
        raise Refused(
            "This kernel has no nbd driver.",
            "the nbd module could not be loaded",
            "modprobe nbd, or attach through FUSE",
            code="ATTACH_IMPOSSIBLE",
        ) from error
    except PermissionError as error:
        raise PermissionRefused(
            "Only root may make block devices.", str(error), "run it as root"
        ) from error


def module_is_installed() -> bool:
    """Return whether the nbd module is loaded or can be loaded."""
    return LOADED.exists() or _modprobe("--dry-run")


def _modprobe(*options: str) -> bool:
    environment = os.environ | {"PATH": os.environ.get("PATH", "") + ":/usr/sbin:/sbin"}
    try:
        done = subprocess.run(
            ["modprobe", "--quiet", *options, MODULE],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            env=environment,
            timeout=ANSWER_DEADLINE_S,
            check=False,
        )
    except (OSError, subprocess.TimeoutExpired):
        return False
    return done.returncode == 0
