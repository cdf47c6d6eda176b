"""Encode and decode the messages of the generic netlink family `nbd`, sans-IO.

The kernel behaves as follows (Linux 5.19 and newer, drivers/block/nbd.c):

- CONNECT starts a free device with the given sockets, which must be in the transmission phase.
- RECONFIGURE replaces a dead socket with each given one, and silently drops a socket if none is
  dead. It is refused unless it names the same backend as CONNECT did.
- RECONFIGURE with DISCONNECT_ON_CLOSE disconnects the device after its last user has closed it and
  that user's writes are flushed. A later RECONFIGURE without client flags keeps the flag.
- A socket is dead when a send or receive fails, or a request on it times out. New requests then
  wait up to the dead-connection timeout for RECONFIGURE. Requests already sent are resent only when
  their own request timeout expires. If no socket is replaced in time, every request fails.
- LINK_DEAD is multicast for each socket that dies, but not for a requested disconnect.

Source: Linux include/uapi/linux/nbd-netlink.h and nbd.h.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from repl.attach.drivers import netlink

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


def connect(
    family: int, settings: DeviceSettings, descriptors: Sequence[int], sequence: int
) -> bytes:
    """Encode CONNECT for the next free device. `device_in` decodes the reply."""
    attributes = [
        netlink.u64(ATTR_SIZE_BYTES, settings.size_bytes),
        netlink.u64(ATTR_BLOCK_SIZE_BYTES, settings.block_bytes),
        netlink.u64(ATTR_TIMEOUT, settings.request_timeout_s),
        netlink.u64(ATTR_SERVER_FLAGS, settings.server_flags),
        netlink.u64(ATTR_DEAD_CONN_TIMEOUT, settings.dead_conn_timeout_s),
        netlink.string(ATTR_BACKEND_IDENTIFIER, settings.backend),
        _sockets(descriptors),
    ]
    return netlink.request(family, VERSION, CMD_CONNECT, attributes, sequence)


def reconfigure(
    family: int,
    index: int,
    backend: str,
    descriptors: Sequence[int],
    sequence: int,
    size_bytes: int | None = None,
) -> bytes:
    """Encode RECONFIGURE, which replaces dead sockets and optionally resizes the device."""
    attributes = [
        netlink.u32(ATTR_INDEX, index),
        netlink.string(ATTR_BACKEND_IDENTIFIER, backend),
    ]
    if size_bytes is not None:
        attributes.append(netlink.u64(ATTR_SIZE_BYTES, size_bytes))
    if descriptors:
        attributes.append(_sockets(descriptors))
    return netlink.request(family, VERSION, CMD_RECONFIGURE, attributes, sequence)


def disconnect(family: int, index: int, sequence: int) -> bytes:
    """Encode DISCONNECT, which fails requests, sends NBD_CMD_DISC and shuts the sockets down."""
    attributes = [netlink.u32(ATTR_INDEX, index)]
    return netlink.request(family, VERSION, CMD_DISCONNECT, attributes, sequence)


def disconnect_on_close(family: int, index: int, backend: str, sequence: int) -> bytes:
    """Encode a RECONFIGURE that disconnects the device on its last close."""
    attributes = [
        netlink.u32(ATTR_INDEX, index),
        netlink.u64(ATTR_CLIENT_FLAGS, CFLAG_DISCONNECT_ON_CLOSE),
        netlink.string(ATTR_BACKEND_IDENTIFIER, backend),
    ]
    return netlink.request(family, VERSION, CMD_RECONFIGURE, attributes, sequence)


def device_in(command: netlink.Command) -> int:
    """Return the device index in a reply to CONNECT, or in LINK_DEAD.

    Raises netlink.MalformedMessage.
    """
    return netlink.u32_in(command.first(ATTR_INDEX))


def _sockets(descriptors: Sequence[int]) -> bytes:
    items = (
        netlink.nested(SOCK_ITEM, [netlink.u32(SOCK_FD, descriptor)]) for descriptor in descriptors
    )
    return netlink.nested(ATTR_SOCKETS, items)
