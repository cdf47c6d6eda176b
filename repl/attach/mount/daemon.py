"""The daemon interface that `mount` and `umount` need."""

from __future__ import annotations

from typing import Protocol


class Volumes(Protocol):
    """Control API calls on volumes. Each may raise ReplError."""

    def role(self, volume: str) -> str: ...

    def primaries(self) -> list[str]:
        """Return the volumes of which this node is primary."""
        ...

    def other_clients(
        self, volume: str, own_pid: int, own_clients: int, *, demoting: bool = False
    ) -> list[str]:
        """Return the names of the export's clients other than `own_pid`, if this node is primary.

        Waits briefly for clients that are disconnecting. If no client name identifies the process,
        `own_clients` connections are assumed to be its own.

        The peer's forwarded clients count too. With `demoting`, only those clients count that a
        demotion would have to disconnect.
        """
        ...

    def promote(self, volume: str, peer_dead: str | None) -> None: ...

    def demote(self, volume: str, timeout_s: float = ...) -> None:
        """Demote the volume on this node. Does nothing if it is already secondary.

        timeout_s: how long to wait for the daemon's reply.
        """
        ...

    def address(self, volume: str) -> str:
        """Return where this node reaches the export: a Unix socket's path, or `HOST:PORT`."""
        ...
