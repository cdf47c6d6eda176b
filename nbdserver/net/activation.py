"""Socket activation: listening sockets inherited from the parent process.

Implements the protocol of sd_listen_fds(3): three environment variables, and file descriptors
numbered from 3. systemd, libnbd and nbdkit use it.
"""

from __future__ import annotations

import os
import re
import socket
from collections.abc import MutableMapping
from typing import Final

from nbdserver.errors import ListenError

FIRST_DESCRIPTOR: Final = 3
#: The `address` of every ListenError that this module raises.
INHERITED: Final = "the inherited sockets"
FAMILIES: Final = frozenset((socket.AF_UNIX, socket.AF_INET, socket.AF_INET6))
#: The format of LISTEN_FDS. Nine digits exceed any real number of descriptors.
COUNT: Final = re.compile("[0-9]{1,9}")
_VARIABLES: Final = ("LISTEN_PID", "LISTEN_FDS", "LISTEN_FDNAMES")


def inherited_sockets(environment: MutableMapping[str, str]) -> list[socket.socket]:
    """Return the listening sockets that were passed to this process, if any.

    Removes the variables from `environment`, so that no child process acts on them. Raises
    ListenError if a descriptor is not a listening Unix, IPv4 or IPv6 stream socket.
    """
    pid, count = environment.get("LISTEN_PID", ""), environment.get("LISTEN_FDS", "")
    for name in _VARIABLES:
        environment.pop(name, None)
    if pid != str(os.getpid()) or not COUNT.fullmatch(count):
        return []
    sockets: list[socket.socket] = []
    for descriptor in range(FIRST_DESCRIPTOR, FIRST_DESCRIPTOR + int(count)):
        try:
            sock = socket.socket(fileno=descriptor)
            sockets.append(sock)
            listens = sock.type == socket.SOCK_STREAM and sock.getsockopt(
                socket.SOL_SOCKET, socket.SO_ACCEPTCONN
            )
        except OSError as error:
            why = f"descriptor {descriptor} is not a socket: {error.strerror}"
            raise ListenError(INHERITED, why) from error
        if not listens:
            why = f"descriptor {descriptor} is not a listening socket (set Accept=no in the unit)"
            raise ListenError(INHERITED, why)
        if sock.family not in FAMILIES:
            why = f"descriptor {descriptor} is not a Unix, IPv4 or IPv6 socket"
            raise ListenError(INHERITED, why)
        os.set_inheritable(descriptor, False)
    return sockets
