"""What uses a volume, and so forbids its removal or its demotion.

A volume is in use while it has services or clients, while a client or a backup reads one of its
snapshots, and while a rollback or a restore writes it. This module reads that from one node's
status. `repl.cluster.catalogue.requests.answers.use_on` applies it to the nodes of a cluster's
volume.
"""

from __future__ import annotations

from shlex import quote
from typing import Final

from repl.api.schema import VolumeStatus
from repl.messages.errors import Refused
from repl.messages.steps import Advice, Step, Steps

SNAPSHOT_READ: Final = "one of its snapshots is mounted, attached or being read"


def activity_of(volume: VolumeStatus) -> str:
    """Return what uses the volume apart from its services and its own clients, or ""."""
    backup = volume.get("backup")
    snapshots = volume.get("snapshots")
    rollback = snapshots["rollback"] if snapshots else None
    if backup and backup["running"]:
        return "a backup reads it"
    # One that cannot go on waits for an operator, who may well choose to delete the volume.
    is_writer = volume["role"] == "primary" and not volume.get("alone")
    # A deletion is also the way to cancel the clone, import or restore that fills a new volume.
    if rollback and is_writer and not (rollback["problem"] or volume.get("is_creating")):
        return "a rollback or a restore writes it"
    return SNAPSHOT_READ if volume.get("snapshot_clients") else ""


def local_use(volume: VolumeStatus) -> Refused | None:
    """Return the refusal to remove a volume that is in use on this node, or None."""
    name, forwarding, attachment = (
        volume["name"],
        volume.get("forwarding"),
        volume.get("attachment"),
    )
    # A frozen device is not connected, but it may hold writes that the volume lacks.
    if volume["clients"] or attachment:
        why = f"clients hold it: {', '.join(volume['client_names'][:8])}"
        advice = "unmount or detach it, or disconnect its clients"
        if attachment and attachment["mount_points"]:
            why = f"it is mounted on {', '.join(attachment['mount_points'])}"
            advice = f"replctl umount {quote(attachment['mount_points'][0])}"
        elif attachment:
            why, advice = f"it is attached as {attachment['device']}", f"replctl detach {name}"
        return in_use(
            name, why, f"replctl services stop {name}" if volume.get("services") else advice
        )
    if forwarding is not None and forwarding["peer_clients"]:
        return in_use(name, "its peer forwards clients to it", "disconnect the peer's clients")
    if activity := activity_of(volume):
        return in_use(name, activity, "end that, or wait until it has ended")
    return None


def in_use(name: str, why: str, advice: Steps) -> Refused:
    """Return the refusal to remove a volume."""
    what = f"Cannot remove {name}: it is in use."
    return Refused(
        what, why, Advice(advice).after("keep it configured, or first"), code="VOLUME_IN_USE"
    )


def dropping(command: str) -> Step:
    """Return the second choice of a DEMOTE_CLIENTS refusal: `command` with --drop-clients."""
    return Step(
        "or drop all clients", f"{command} --drop-clients", loses="what they have not synced"
    )


def forcing(command: str, words: str = "or force it") -> Step:
    """Return the second choice for a device that cannot be released: `command` with --force."""
    return Step(words, f"{command} --force", loses="unflushed writes")
