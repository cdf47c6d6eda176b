"""What a new size of the volume means for the connected clients."""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Final

from nbdserver.connection import Connection
from repl.core.volume import Volume

_SMALLER: Final = "the volume is smaller than the client was told"


class ClientSizes:
    """Keeps the size of each NBD connection valid.

    NBD cannot tell a client of a new size, so a connection keeps the size that it negotiated. The
    exception is a block device of `replctl`, which its monitor enlarges without reconnecting.
    """

    def __init__(self, connections: Callable[[], Collection[Connection]]) -> None:
        self._connections = connections
        self._devices: set[Connection] = set()
        self._seen: tuple[Volume | None, int, bool] = (None, 0, False)

    def admits(self, connection: Connection, is_device: bool, volume: Volume) -> bool:
        """Take a new connection, or close it if it was negotiated with a size from the past."""
        if connection.export.size_bytes > volume.served_bytes:
            connection.abandon(_SMALLER)
            return False
        if is_device:
            self._devices.intersection_update(self._connections())
            self._devices.add(connection)
            connection.enlarge(volume.served_bytes)
        return True

    def update(self, volume: Volume) -> None:
        """Act on the volume's size and role. Call it before any waiting request can start."""
        seen_volume, seen_bytes, _was_primary = seen = self._seen
        size_bytes = volume.served_bytes
        self._seen = (volume, size_bytes, volume.is_primary)
        if self._seen == seen:
            return
        # A gateway's clients outlive a discard, after which the replica may be smaller for a while.
        is_final = volume.is_primary or (volume is seen_volume and size_bytes < seen_bytes)
        for connection in list(self._connections()):
            if connection in self._devices:
                connection.enlarge(size_bytes)
            if is_final and connection.export.size_bytes > size_bytes:
                connection.abandon(_SMALLER)
