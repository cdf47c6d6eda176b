"""What a `Connection` needs from a TLS session that runs in its own process."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol


class TlsSession(Protocol):
    """A non-blocking socket of plaintext. Its calls raise what those of a socket do."""

    @property
    def pending(self) -> bool:
        """Whether it holds input, for which the socket will not become readable."""

    @property
    def backlog(self) -> bool:
        """Whether it holds output that it has accepted, and the socket has not."""

    @property
    def is_flooded(self) -> bool:
        """Whether the client has asked for new keys so often that `recv_into` fails."""

    def flush(self) -> None:
        """Send as much of the backlog as the socket accepts."""

    def recv_into(self, room: memoryview, /) -> int: ...

    def send(self, data: bytes, /) -> int: ...

    def sendmsg(self, buffers: Sequence[bytes | bytearray | memoryview], /) -> int: ...

    def close(self) -> None: ...
