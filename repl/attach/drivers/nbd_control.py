"""Control the kernel's nbd driver: load it, create, reconfigure and disconnect devices.

This is the I/O for the messages of `nbd_netlink`. It uses sysfs and two netlink sockets, so that
replies and events never mix. The kernel completes each command before the call returns.
"""

from __future__ import annotations

import errno
import os
import socket
import subprocess
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from repl.attach.drivers import nbd_netlink, netlink
from repl.attach.drivers.nbd_netlink import DeviceSettings
from repl.attach.host.processes import has_capability
from repl.vocabulary.errors import NoSuchThing, PermissionRefused, Refused

NETLINK_GENERIC: Final = 16
SOL_NETLINK: Final = 270
NETLINK_ADD_MEMBERSHIP: Final = 1
RECEIVE_BYTES: Final = 64 << 10
#: The kernel replies within the call. The deadline only protects against a broken kernel.
ANSWER_DEADLINE_S: Final = 30.0
MODULE: Final = "nbd"
SYSFS: Final = Path("/sys/block")

CAP_SYS_ADMIN: Final = 21


def netlink_socket() -> socket.socket:
    """Return a socket to the kernel's generic netlink."""
    opened = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETLINK_GENERIC)
    opened.bind((0, 0))
    return opened


class NbdControl:
    """A netlink connection to the kernel's nbd driver.

    Raises FileNotFoundError if the driver is not loaded. A refused command raises OSError with the
    kernel's errno; the reason is in dmesg.
    """

    def __init__(self, open_socket: Callable[[], socket.socket] = netlink_socket) -> None:
        self._sequence = 0
        self._open_socket = open_socket
        self._commands = open_socket()
        self._events: socket.socket | None = None
        try:
            self._commands.settimeout(ANSWER_DEADLINE_S)
            question = netlink.family_request(nbd_netlink.FAMILY_NAME, self._next_sequence())
            self._family = netlink.family_in(self._ask(question))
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
        """Create a device and return its index."""
        number = self._family.number
        request = nbd_netlink.connect(number, settings, descriptors, self._next_sequence())
        return nbd_netlink.device_in(self._ask(request))

    def reconfigure(
        self, index: int, backend: str, descriptors: Sequence[int], size_bytes: int | None = None
    ) -> None:
        """Offer sockets to replace dead ones."""
        self._ask(
            nbd_netlink.reconfigure(
                self._family.number,
                index,
                backend,
                descriptors,
                self._next_sequence(),
                size_bytes,
            )
        )

    def disconnect(self, index: int) -> None:
        """Disconnect the device."""
        self._ask(nbd_netlink.disconnect(self._family.number, index, self._next_sequence()))

    def disconnect_on_close(self, index: int, backend: str) -> None:
        """Make the kernel disconnect the device on its last close."""
        number = self._family.number
        self._ask(nbd_netlink.disconnect_on_close(number, index, backend, self._next_sequence()))

    def listen(self) -> int:
        """Subscribe to dead-link events and return the descriptor to poll."""
        events = self._events = self._open_socket()
        group = self._family.groups[nbd_netlink.EVENT_GROUP]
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
                    if command.command == nbd_netlink.CMD_LINK_DEAD:
                        devices.append(nbd_netlink.device_in(command))

    @staticmethod
    def is_connected(index: int) -> bool:
        """Return whether the device is configured. It stays so while its links are dead."""
        return (SYSFS / f"nbd{index}" / "pid").exists()

    def _next_sequence(self) -> int:
        self._sequence += 1
        return self._sequence

    def _ask(self, request: bytes) -> netlink.Command:
        """Send a command, wait for its acknowledgement, and return its reply (empty if none)."""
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
        load_module()
        return NbdControl()
    except FileNotFoundError as error:
        raise Refused(
            "This kernel has no nbd driver.",
            "the nbd module could not be loaded",
            "modprobe nbd, or attach through nbdfuse",
            code="ATTACH_IMPOSSIBLE",
        ) from error
    except PermissionError as error:
        raise PermissionRefused(
            "Only root may make block devices.", str(error), "run it as root"
        ) from error


def load_module() -> bool:
    """Load the nbd module if necessary, and return whether it is loaded."""
    if not (Path("/sys/module") / MODULE).exists():
        _modprobe()
    return (Path("/sys/module") / MODULE).exists()


def module_is_installed() -> bool:
    """Return whether the nbd module is loaded or can be loaded."""
    return (Path("/sys/module") / MODULE).exists() or _modprobe("--dry-run")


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
