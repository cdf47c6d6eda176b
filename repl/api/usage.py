"""Whether a volume is in use, which forbids its removal."""

from __future__ import annotations

from shlex import quote

from repl.api.schema import VolumeStatus
from repl.errors import Refused


def local_use(volume: VolumeStatus) -> Refused | None:
    """Return the refusal to remove a volume that serves clients, or None."""
    name, forwarding = volume["name"], volume.get("forwarding")
    if volume["clients"]:
        why = f"clients hold it: {', '.join(volume['client_names'][:8])}"
        advice = "unmount or detach it, or disconnect its clients"
        if (attachment := volume.get("attachment")) and attachment["mount_points"]:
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
