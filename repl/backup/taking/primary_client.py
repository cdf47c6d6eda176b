"""Reading a volume of a set on its primary, if this node has no replica that would do."""

from __future__ import annotations

import contextlib
import socket
from typing import Any

from repl.api.client import READ_TIMEOUT_S, Client
from repl.api.commands import BackupAskPrimary
from repl.api.declaration import Command
from repl.api.replicas import is_follower
from repl.api.snapshots import SnapshotTicket
from repl.api.status import is_in_sync, read_volume
from repl.attach.client.connect import Connect, NoConnection
from repl.attach.links import linked
from repl.backup.store.store import Store
from repl.messages.errors import ReplError


class PrimaryClient(Client):
    """Has a volume's primary answer what a backup asks."""

    def __init__(self, local: Client) -> None:
        super().__init__(local.socket_path)
        self._local = local

    def volume(self, name: str, timeout_s: float = READ_TIMEOUT_S) -> dict[str, Any]:
        return dict(self._local.run(BackupAskPrimary(), name)["reply"])

    def run(
        self, command: Command, volume: str = "", timeout_s: float | None = None
    ) -> dict[str, Any]:
        request = BackupAskPrimary(request=command.verb, **vars(command))
        return dict(self._local.run(request, volume, timeout_s)["reply"])

    def dialer(
        self, volume: str, node: str, ticket: SnapshotTicket, links: contextlib.ExitStack
    ) -> Connect:
        """Return what connects to that node's copy of a snapshot, until `links` is closed."""

        def dial(_timeout_s: float) -> socket.socket:
            try:
                link = linked(self._local, volume, [node], str(ticket))
                return links.enter_context(link).dup()
            except ReplError as error:
                raise NoConnection(error.why or error.what) from error

        return dial


def reader_of(client: Client, store: Store, volume: str) -> Client:
    """Return the client that answers for the replica to read."""
    if "cluster" not in client.status() or _is_fit_here(client, store, volume):
        return client
    return PrimaryClient(client)


def _is_fit_here(client: Client, store: Store, volume: str) -> bool:
    fields = client.volume(volume)
    found = read_volume(fields)
    if fields.get("answered_by") or is_follower(found):
        return False
    if found["role"] == "primary":
        return True
    # A rebuilt replica lacks the bookmarks with which a line's first backup proves its descent.
    line = found.get("line")
    if line and line["parent"]:
        tags = {each.line for each in store.index(volume)}
        return is_in_sync(found) and store.tag(line["id"]) in tags
    return is_in_sync(found)
