"""A connection that the kernel's nbd driver has taken over, as the process that dialled it sees it.

The driver says nothing of a single connection. But whoever dialled it still holds the same socket,
and the socket shows all that matters:

- *adopted*: the driver sets its request timeout as the socket's send timeout when it takes it into
  use. An offered socket that found no dead one to replace is not touched.
- *dead*: the driver shuts a socket down in both directions when it gives up on it.
- *buried*: nothing that was sent over it can arrive any more and not be known to be abandoned. The
  server's machine has acknowledged the end of the stream, or the connection was reset. A request
  that the driver sends again must never be overtaken by its own first sending (C.4 of the NBD
  notes: it would undo a later write of the same block), so no replacement is given before this.

Nothing here reads or writes the stream.
"""

from __future__ import annotations

import ctypes
import os
import select
import socket
from struct import Struct
from typing import Final

#: TCP states (Linux's tcp_states.h) in which the server's host has received our FIN, or the
#: connection no longer exists.
_TCP_ENDED: Final = frozenset((5, 6, 7))  # FIN_WAIT2, TIME_WAIT, CLOSE
_TIMEVAL: Final = Struct("@ll")
_UNSPECIFIED: Final = bytes(16)  # a sockaddr of family AF_UNSPEC
_GIVEN_UP: Final = select.POLLHUP | select.POLLERR | select.POLLNVAL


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
        poll = select.poll()
        poll.register(self.sock, 0)
        return any(event & _GIVEN_UP for _, event in poll.poll(0))

    @property
    def buried(self) -> bool:
        """Whether no request of this dead connection can still reach the server unnoticed."""
        if self.sock.family == socket.AF_UNIX:
            # On a Unix socket the data and the end of the stream reach the server at once.
            return True
        return self.sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1)[0] in _TCP_ENDED

    def reset(self) -> None:
        """Discard unsent data and send a TCP reset. The connection is then drained."""
        # close() would not be enough, because the kernel holds the socket too.
        libc = ctypes.CDLL(None, use_errno=True)
        if libc.connect(self.fileno(), _UNSPECIFIED, len(_UNSPECIFIED)) != 0:
            number = ctypes.get_errno()
            raise OSError(number, os.strerror(number))

    def close(self) -> None:
        """Close our descriptor. The kernel keeps its own reference."""
        self.sock.close()
