"""What the kernel knows about a TCP connection, from `struct tcp_info` in linux/tcp.h."""

from __future__ import annotations

import fcntl
import socket
import struct
import termios
from typing import Final, NamedTuple

from repl.system.tls.stream import TlsSocket

#: tcpi_retransmits, tcpi_last_data_recv and tcpi_pmtu.
_INFO: Final = struct.Struct("=2xB5x44xI4xI")
#: tcpi_snd_mss and tcpi_min_rtt.
_PATH: Final = struct.Struct("=16xI128xI")
#: tcpi_min_rtt before the first measurement.
_NO_ROUND_TRIP: Final = 0xFFFFFFFF
_COUNT: Final = struct.Struct("=i")
#: The IP and ICMP headers of a ping.
_PING_HEADER_BYTES: Final = {socket.AF_INET: 28, socket.AF_INET6: 48}


class TcpState(NamedTuple):
    """A sample of one connection."""

    #: How often in a row the oldest unacknowledged segment has been sent again.
    retransmits: int
    #: The time since data last arrived.
    silent_s: float
    #: The payload of a ping that is as large as this connection's packets.
    ping_bytes: int
    host: str


def sample(sock: socket.socket | TlsSocket) -> TcpState | None:
    """Return the connection's state, or None if it has ended or does not use TCP."""
    raw = sock.raw if isinstance(sock, TlsSocket) else sock
    try:
        info = raw.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _INFO.size)
        host = str(raw.getpeername()[0]).removeprefix("::ffff:")
    except OSError:
        return None
    retransmits, silent_ms, mtu_bytes = _INFO.unpack(info)
    header_bytes = _PING_HEADER_BYTES[socket.AF_INET6 if ":" in host else socket.AF_INET]
    return TcpState(retransmits, silent_ms / 1000, mtu_bytes - header_bytes, host)


def tcp_socket_of(sock: socket.socket | TlsSocket) -> socket.socket | None:
    """Return the TCP socket that carries a connection, or None if something else does."""
    raw: object = sock.raw if isinstance(sock, TlsSocket) else sock
    if isinstance(raw, socket.socket) and raw.family in (socket.AF_INET, socket.AF_INET6):
        return raw
    return None


def path_of(sock: socket.socket) -> tuple[float, int]:
    """Return the shortest round trip of the last minutes in seconds, and the segment size."""
    info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _PATH.size)
    segment_bytes, round_trip_us = _PATH.unpack(info)
    return 0.0 if round_trip_us == _NO_ROUND_TRIP else round_trip_us / 1e6, segment_bytes


def unacknowledged_bytes(sock: socket.socket) -> int:
    """Return how much the kernel has accepted that the peer's kernel has not acknowledged."""
    # SIOCOUTQ has the same number as TIOCOUTQ.
    count: int = _COUNT.unpack(fcntl.ioctl(sock, termios.TIOCOUTQ, bytes(_COUNT.size)))[0]
    return count
