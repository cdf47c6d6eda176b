"""The commands to the driver, over a socket pair whose other end plays the kernel."""

from __future__ import annotations

import socket
import struct
import threading
from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from repl.attach.drivers import nbd_control, netlink
from repl.attach.drivers.nbd_control import DeviceSettings, NbdControl, netlink_socket
from tests.attach.recorded import ACKNOWLEDGEMENT, FAMILY_ANSWER

FAMILY = 32
SETTINGS = DeviceSettings(1 << 20, 512, 0x1, 10, 600, "r0")


class Driver:
    """A fake kernel that sends the next prepared datagram, with the request's sequence number."""

    def __init__(self, sock: socket.socket) -> None:
        self._sock = sock
        self.requests: list[netlink.Command] = []
        self.datagrams: list[bytes] = []
        #: For each request, what is answered. The first request is the one for the family.
        self.answers: list[list[bytes]] = [[FAMILY_ANSWER, ACKNOWLEDGEMENT]]
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def _run(self) -> None:
        while datagram := self._sock.recv(1 << 16):
            self.datagrams.append(datagram)
            request = netlink.messages_in(datagram)[-1]
            self.requests.append(netlink.command_in(request))
            for answer in self.answers.pop(0):
                number = struct.pack("=I", request.sequence)
                self._sock.send(answer[:8] + number + answer[12:])

    def join(self) -> None:
        self._thread.join()


def refusal(number: int) -> bytes:
    return ACKNOWLEDGEMENT[:16] + struct.pack("=i", -number) + ACKNOWLEDGEMENT[20:]


def command(number: int, *attributes: bytes) -> bytes:
    return netlink.request(FAMILY, 1, number, attributes, 0)


@pytest.fixture
def driver() -> Iterator[tuple[NbdControl, Driver, socket.socket]]:
    """Yield the control, the fake kernel, and the socket into which a test writes events."""
    with ExitStack() as stack:
        pairs = [socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET) for _ in range(2)]
        ends = [near for near, _ in pairs]
        driver = Driver(stack.enter_context(pairs[0][1]))
        stack.callback(driver.join)
        control = stack.enter_context(NbdControl(lambda: ends.pop(0)))
        yield control, driver, stack.enter_context(pairs[1][1])
        while ends:
            ends.pop().close()


def test_connect_returns_the_device_that_the_kernel_chose(
    driver: tuple[NbdControl, Driver, socket.socket],
) -> None:
    control, kernel, _ = driver
    kernel.answers.append([command(nbd_control.CMD_CONNECT, netlink.u32(1, 7)), ACKNOWLEDGEMENT])
    assert control.connect(SETTINGS, [0]) == 7
    assert kernel.requests[-1].command == nbd_control.CMD_CONNECT


@pytest.mark.parametrize(
    ("method", "arguments", "expected"),
    [
        (
            "connect",
            (DeviceSettings(1 << 26, 512, 0x16D, 10, 86_400, "r0"), [5, 6]),
            "74000000 2000 0500 02000000 00000000"
            "01010000"  # NBD_CMD_CONNECT, version 1
            "0c000200 0000000400000000"  # NBD_ATTR_SIZE_BYTES
            "0c000300 0002000000000000"  # NBD_ATTR_BLOCK_SIZE_BYTES
            "0c000400 0a00000000000000"  # NBD_ATTR_TIMEOUT
            "0c000500 6d01000000000000"  # NBD_ATTR_SERVER_FLAGS
            "0c000800 8051010000000000"  # NBD_ATTR_DEAD_CONN_TIMEOUT
            "07000a00 72300000"  # NBD_ATTR_BACKEND_IDENTIFIER
            "1c000780"  # NBD_ATTR_SOCKETS
            "0c000180 0800010005000000"  # NBD_SOCK_ITEM with NBD_SOCK_FD
            "0c000180 0800010006000000",
        ),
        (
            "reconfigure",
            (3, "r0", [7]),
            "34000000 2000 0500 02000000 00000000"
            "03010000"  # NBD_CMD_RECONFIGURE
            "08000100 03000000"  # NBD_ATTR_INDEX
            "07000a00 72300000"
            "10000780 0c000180 0800010007000000",
        ),
        (
            "resize",
            (0, "r0", 4096, 600),
            "30000000 2000 0500 02000000 00000000"
            "03010000 08000100 00000000 07000a00 72300000"
            "0c000800 0500000000000000"  # NBD_ATTR_DEAD_CONN_TIMEOUT
            "3c000000 2000 0500 03000000 00000000"
            "03010000 08000100 00000000 07000a00 72300000"
            "0c000200 0010000000000000"  # NBD_ATTR_SIZE_BYTES
            "0c000800 5802000000000000",
        ),
        ("disconnect", (1,), "1c000000 2000 0500 02000000 00000000 02010000 08000100 01000000"),
        (
            "disconnect_on_close",
            (3, "r0"),
            "30000000 2000 0500 02000000 00000000"
            "03010000"  # NBD_CMD_RECONFIGURE
            "08000100 03000000"
            "0c000600 0200000000000000"  # NBD_ATTR_CLIENT_FLAGS: NBD_CFLAG_DISCONNECT_ON_CLOSE
            "07000a00 72300000",
        ),
        (
            "keep_on_close",
            (3, "r0"),
            "30000000 2000 0500 02000000 00000000"
            "03010000 08000100 03000000"
            "0c000600 0000000000000000"  # NBD_ATTR_CLIENT_FLAGS: none
            "07000a00 72300000",
        ),
    ],
)
def test_command_has_the_bytes_of_the_interface(driver, method, arguments, expected) -> None:
    control, kernel, _ = driver
    kernel.answers.append([command(nbd_control.CMD_CONNECT, netlink.u32(1, 7)), ACKNOWLEDGEMENT])
    getattr(control, method)(*arguments)
    assert kernel.datagrams[-1] == bytes.fromhex(expected)


def test_refusal_of_the_kernel_is_an_oserror(
    driver: tuple[NbdControl, Driver, socket.socket],
) -> None:
    control, kernel, _ = driver
    kernel.answers += [[refusal(22)], [ACKNOWLEDGEMENT]]
    with pytest.raises(OSError, match="Invalid argument"):
        control.reconfigure(7, "r0", [0])
    # And the next command is not answered by an old answer.
    control.disconnect(7)
    assert kernel.requests[-1].command == nbd_control.CMD_DISCONNECT


def test_refused_resize_restores_the_dead_connection_timeout(driver) -> None:
    control, kernel, _ = driver
    kernel.answers += [[refusal(22)], [ACKNOWLEDGEMENT]]
    with pytest.raises(OSError, match="Invalid argument"):
        control.resize(7, "r0", 4096, 600)
    assert kernel.requests[-1].first(nbd_control.ATTR_SIZE_BYTES) is None
    assert kernel.requests[-1].first(nbd_control.ATTR_DEAD_CONN_TIMEOUT) == struct.pack("=Q", 600)


def test_disconnecting_on_close_changes_a_device_that_lives(
    driver: tuple[NbdControl, Driver, socket.socket],
) -> None:
    control, kernel, _ = driver
    kernel.answers.append([ACKNOWLEDGEMENT])
    control.disconnect_on_close(7, "r0")
    assert kernel.requests[-1].command == nbd_control.CMD_RECONFIGURE


def test_connect_without_a_device_in_the_answer_is_malformed(
    driver: tuple[NbdControl, Driver, socket.socket],
) -> None:
    control, kernel, _ = driver
    kernel.answers.append([ACKNOWLEDGEMENT])
    with pytest.raises(netlink.MalformedMessage):
        control.connect(SETTINGS, [0])


def test_events_name_the_devices_whose_links_died(
    driver: tuple[NbdControl, Driver, socket.socket], monkeypatch: pytest.MonkeyPatch
) -> None:
    control, _, events = driver
    # A pair of Unix sockets has no multicast groups to be a member of.
    joined = []

    class Joining(socket.socket):
        def setsockopt(self, *arguments: object) -> None:
            joined.append(arguments)

    with Joining(fileno=control._open_socket().detach()) as near:
        monkeypatch.setattr(control, "_open_socket", lambda: near)
        assert control.listen() == near.fileno()
        assert joined == [(270, 1, 9)]
        assert control.dead_links() == []
        dead = nbd_control.CMD_LINK_DEAD
        events.send(command(dead, netlink.u32(1, 3)) + command(dead, netlink.u32(1, 0)))
        events.send(command(nbd_control.CMD_CONNECT, netlink.u32(1, 5)))
        assert control.dead_links() == [3, 0]


def test_kernel_without_the_driver_is_file_not_found() -> None:
    """The netlink controller always exists, and returns ENOENT for an unknown family."""

    class Renaming(socket.socket):
        def send(self, data: bytes, flags: int = 0) -> int:  # type: ignore[override]
            return super().send(data.replace(b"nbd\0", b"nbX\0"), flags)

    with pytest.raises(FileNotFoundError):
        NbdControl(lambda: Renaming(fileno=netlink_socket().detach()))


def test_device_that_does_not_exist_is_not_connected() -> None:
    assert not NbdControl.is_connected(987_654)
