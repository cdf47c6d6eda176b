"""Access to Linux's TCP connection statistics, and keepalive probing of the remote end.

If the remote end acknowledges new data, its socket is still open, because a closed socket responds
to data with a reset. An answered keepalive proves less: a closed socket that still has data to
retransmit answers it too.

See struct tcp_info in linux/tcp.h. All fields used here exist since Linux 4.19.
"""

from __future__ import annotations

import socket
from struct import Struct
from typing import Final, NamedTuple

#: The fields, in order: state, ms since the last data, ms since the last ACK, bytes acknowledged,
#: bytes received, segments received, bytes not yet sent, bytes sent, bytes retransmitted.
_TCP_INFO: Final = Struct("=B51xII60xQQ4xII52xQQ")
_TCP_CLOSE: Final = 7

#: Linux sends no keepalive until the remote end has been silent this long (minimum TCP_KEEPIDLE).
KEEPALIVE_AFTER_S: Final = 1
#: The order matters. Setting TCP_KEEPIDLE restarts the timer from the last received segment, but
#: only if keepalives are already enabled.
_KEEPALIVE_OPTIONS: Final = (
    (socket.SOL_SOCKET, socket.SO_KEEPALIVE),
    (socket.IPPROTO_TCP, socket.TCP_KEEPINTVL),
    (socket.IPPROTO_TCP, socket.TCP_KEEPIDLE),
)


class TcpProgress(NamedTuple):
    """The counters of a TCP connection at one moment.

    `given_bytes` counts all bytes written to the socket, whether or not they have been sent or
    acknowledged. Retransmissions are not counted.
    """

    given_bytes: int
    acknowledged_bytes: int
    received_bytes: int
    #: Time since the remote end last sent data.
    silent_s: float
    #: Time since the remote end last sent data or an acknowledgement.
    unheard_s: float = 0.0
    received_segments: int = 0
    unsent_bytes: int = 0
    #: The remote end reset the connection, or the kernel timed it out.
    broken: bool = False

    @property
    def waits_for_window(self) -> bool:
        """Whether the remote end's receive window is closed.

        Linux then sends no keepalives, and its window probes may be minutes apart.
        """
        sent_bytes = self.given_bytes - self.unsent_bytes
        return self.unsent_bytes > 0 and self.acknowledged_bytes >= sent_bytes


def progress_of(sock: socket.socket) -> TcpProgress:
    """Read the socket's TCP_INFO. Raises OSError if the socket is closed locally or is not TCP."""
    info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
    state, data_ms, ack_ms, acknowledged, received, segments, unsent, sent, sent_again = (
        _TCP_INFO.unpack(info)
    )
    return TcpProgress(
        given_bytes=unsent + sent - sent_again,
        acknowledged_bytes=acknowledged,
        received_bytes=received,
        silent_s=data_ms / 1000,
        unheard_s=min(data_ms, ack_ms) / 1000,
        received_segments=segments,
        unsent_bytes=unsent,
        broken=state == _TCP_CLOSE,
    )


class FastKeepalive:
    """A temporary keepalive setting: one probe as soon as possible, then one per second."""

    def __init__(self, sock: socket.socket) -> None:
        self._sock = sock
        self._before = [sock.getsockopt(*option) for option in _KEEPALIVE_OPTIONS]
        self._set([1, KEEPALIVE_AFTER_S, KEEPALIVE_AFTER_S])

    def stop(self) -> None:
        """Restore the previous keepalive settings. The socket must still be open."""
        self._set(self._before)

    def _set(self, values: list[int]) -> None:
        for (level, name), value in zip(_KEEPALIVE_OPTIONS, values, strict=True):
            self._sock.setsockopt(level, name, value)
