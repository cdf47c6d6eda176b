"""What a client can tell from the result of `SnapshotCreate`."""

from __future__ import annotations

import contextlib

from repl.api.client import Client
from repl.api.commands import JsonObject
from repl.messages.errors import ReplError


def doubt_of(client: Client, volume: str, taken: JsonObject) -> str:
    """Return why a new snapshot may lack the unsynced writes of a device, or ""."""
    with contextlib.suppress(ReplError):  # the snapshot exists all the same
        if taken.get("frozen") is None and client.volume(volume).get("holder"):
            why = "a node of release 0.3 took part, and confirms no freeze of a holder"
            return f"{volume}@{taken['name']} may be as after a crash: {why}"
    return str(taken.get("doubt", ""))
