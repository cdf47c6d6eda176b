"""What Linux knows about a TCP connection, and how to make it probe the peer.

A peer that acknowledges new data has not closed its socket: a closed socket answers data with a
reset. The answer to a keepalive proves less, because a closed socket that still has data to
retransmit answers it too.

See struct tcp_info in linux/tcp.h; all that is used here is there since Linux 4.19.
"""

from __future__ import annotations

import socket
from struct import Struct
from typing import Final, NamedTuple

#: The state; milliseconds since data came, and since an ACK; bytes acknowledged, and received;
#: segments received; bytes taken and not sent yet, sent, and of those sent again.
_TCP_INFO: Final = Struct("=B51xII60xQQ4xII52xQQ")
_TCP_CLOSE: Final = 7

#: Linux sends no keepalive until the peer has been silent for this long (the least TCP_KEEPIDLE).
KEEPALIVE_AFTER_S: Final = 1
#: In this order: setting TCP_KEEPIDLE restarts the timer from the peer's last segment, but only
#: while keepalives are on.
_KEEPALIVE_OPTIONS: Final = (
    (socket.SOL_SOCKET, socket.SO_KEEPALIVE),
    (socket.IPPROTO_TCP, socket.TCP_KEEPINTVL),
    (socket.IPPROTO_TCP, socket.TCP_KEEPIDLE),
)


class TcpProgress(NamedTuple):
    """`given_bytes` were to be sent, whatever has become of them. Retransmissions do not count."""

    given_bytes: int
    acknowledged_bytes: int
    received_bytes: int
    #: Since the peer last sent data.
    silent_s: float
    #: Since the peer last sent data or an acknowledgement.
    unheard_s: float = 0.0
    received_segments: int = 0
    unsent_bytes: int = 0
    #: The peer reset the connection, or the kernel gave it up.
    broken: bool = False

    @property
    def waits_for_window(self) -> bool:
        """Whether the peer's window is closed. Linux then sends no keepalives, and its window
        probes may be minutes apart."""
        sent_bytes = self.given_bytes - self.unsent_bytes
        return self.unsent_bytes > 0 and self.acknowledged_bytes >= sent_bytes


def progress_of(sock: socket.socket) -> TcpProgress:
    """Ask the kernel. Raises OSError for a socket that is closed here or is none of TCP."""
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
    """Makes the kernel send a keepalive as soon as it can, then one a second, until `stop`."""

    def __init__(self, sock: socket.socket) -> None:
        self._sock = sock
        self._before = [sock.getsockopt(*option) for option in _KEEPALIVE_OPTIONS]
        self._set([1, KEEPALIVE_AFTER_S, KEEPALIVE_AFTER_S])

    def stop(self) -> None:
        """Restore the socket's own settings. The socket must still be open."""
        self._set(self._before)

    def _set(self, values: list[int]) -> None:
        for (level, name), value in zip(_KEEPALIVE_OPTIONS, values, strict=True):
            self._sock.setsockopt(level, name, value)
