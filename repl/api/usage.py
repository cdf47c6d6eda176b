"""What uses a volume, and so forbids its removal or its demotion."""

from __future__ import annotations

from shlex import quote

from repl.api.schema import VolumeStatus
from repl.messages.errors import Refused


def local_use(volume: VolumeStatus) -> Refused | None:
    """Return the refusal to remove a volume that has clients or a local device, or None."""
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
    return None


def in_use(name: str, why: str, advice: str) -> Refused:
    """Return the refusal to remove a volume."""
    what = f"Cannot remove {name}: it is in use."
    return Refused(what, why, f"keep it configured, or first:  {advice}", code="VOLUME_IN_USE")


def dropping(command: str) -> str:
    """Return the second choice of a DEMOTE_CLIENTS refusal: `command` with --drop-clients."""
    return f"(or drop all clients, and lose what they have not synced:  {command} --drop-clients)"
