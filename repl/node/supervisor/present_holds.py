"""The holds in a volume's status, which programs read before they attach, release or take over.

A hold is a mark of the generation. A replica that is behind keeps the marks of its old generation
until its resync ends, and a follower stores a new one only after the command has returned.
"""

from __future__ import annotations

from typing import Final

from repl.api.schema import VolumeStatus
from repl.api.status import is_connected, is_in_sync
from repl.messages.errors import ReplError
from repl.node.supervisor.remote_nodes import RemoteNodes

#: A primary that hangs must not use up the time for which a caller waits for the status.
PRIMARY_TIMEOUT_S: Final = 2.0


async def with_present_holds(volume: VolumeStatus, remote: RemoteNodes) -> VolumeStatus:
    """Return a replica's status with the primary's holds, or unchanged if no primary answers."""
    is_member_of_pair = is_in_sync(volume) and not volume.get("replicas")
    if volume["role"] == "primary" or is_member_of_pair:
        return volume
    primaries = [
        peer["name"] for peer in volume["peers"] if is_connected(peer) and peer["role"] == "primary"
    ]
    if not primaries:
        return volume
    try:
        theirs = await remote.volume(primaries[0], volume["name"], PRIMARY_TIMEOUT_S)
    except ReplError:
        return volume
    if theirs["role"] != "primary":
        return volume
    return volume | {
        "holder": theirs.get("holder"),
        "second_holder": theirs.get("second_holder"),
        "has_migrated": theirs.get("has_migrated", False),
    }
