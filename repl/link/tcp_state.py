"""What the kernel knows about a TCP connection, from `struct tcp_info` in linux/tcp.h."""

from __future__ import annotations

import socket
import struct
from typing import Final, NamedTuple

from repl.system.tls.stream import TlsSocket

#: tcpi_retransmits, tcpi_last_data_recv and tcpi_pmtu.
_INFO: Final = struct.Struct("=2xB5x44xI4xI")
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
