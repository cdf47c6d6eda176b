"""The holds in a volume's status, which programs read before they attach, release or take over.

A hold is a mark of the generation. A replica that is behind keeps the marks of its old generation
until its resync ends, and a follower stores a new one only after the command has returned. A
replica that is stopped or cannot be opened has none.
"""

from __future__ import annotations

import asyncio
from typing import Final

from repl.api.schema import NodeStatus, VolumeStatus
from repl.api.status import is_connected, is_in_sync, problem_code
from repl.messages.errors import ReplError
from repl.node.supervisor.remote.remote_nodes import RemoteNodes

#: A primary that hangs must not use up the time for which a caller waits for the status.
PRIMARY_TIMEOUT_S: Final = 2.0


async def with_present_holds(
    volume: VolumeStatus, remote: RemoteNodes, recent_primary: str
) -> VolumeStatus:
    """Return a replica's status with the primary's holds, or unchanged if no primary answers.

    recent_primary: the node to ask if the replica is not connected to a primary, or "".
    """
    is_member_of_pair = is_in_sync(volume) and not volume.get("replicas")
    if volume["role"] == "primary" or is_member_of_pair:
        return volume

    async def status_on(node: str) -> VolumeStatus:
        try:
            return await remote.volume(node, volume["name"], PRIMARY_TIMEOUT_S)
        except ReplError:
            return volume

    nodes = _possible_primaries(volume, recent_primary)
    for theirs in await asyncio.gather(*map(status_on, nodes)):
        if theirs["role"] == "primary":
            return _with_holds_of(volume, theirs)
    return volume


async def node_with_present_holds(status: NodeStatus, remote: RemoteNodes) -> NodeStatus:
    """Do the same for each replica of a node that is behind, with one call to each primary."""

    async def volumes_on(node: str) -> dict[str, VolumeStatus]:
        try:
            theirs = await remote.status(node, PRIMARY_TIMEOUT_S)
        except ReplError:
            return {}
        return {each["name"]: each for each in theirs["volumes"]}

    primaries = {
        volume["name"]: _primary_of(volume)
        for volume in status["volumes"]
        if volume["role"] != "primary" and not is_in_sync(volume)
    }
    nodes = sorted(set(primaries.values()) - {""})
    if not nodes:
        return status
    answers = dict(zip(nodes, await asyncio.gather(*map(volumes_on, nodes)), strict=True))
    volumes = []
    for volume in status["volumes"]:
        name = volume["name"]
        theirs = answers.get(primaries.get(name, ""), {}).get(name)
        volumes.append(volume if theirs is None else _with_holds_of(volume, theirs))
    return status | {"volumes": volumes}


def _possible_primaries(volume: VolumeStatus, recent_primary: str) -> list[str]:
    if primary := _primary_of(volume) or recent_primary:
        return [primary]
    # A replica that stays closed knows neither a hold nor the primary.
    stays_closed = "holder" not in volume and problem_code(volume) not in ("", "WORKER_SILENT")
    return [peer["name"] for peer in volume["peers"]] if stays_closed else []


def _primary_of(volume: VolumeStatus) -> str:
    """Return the connected peer that is primary, or ""."""
    for peer in volume["peers"]:
        if is_connected(peer) and peer["role"] == "primary":
            return peer["name"]
    return ""


def _with_holds_of(volume: VolumeStatus, theirs: VolumeStatus) -> VolumeStatus:
    if theirs["role"] != "primary":
        return volume
    return volume | {
        "holder": theirs.get("holder"),
        "second_holder": theirs.get("second_holder"),
        "has_migrated": theirs.get("has_migrated", False),
    }
