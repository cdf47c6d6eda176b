"""The reasons why a volume's failover would not work now."""

from __future__ import annotations

from shlex import quote

from repl.api.schema import ProblemStatus, VolumeStatus
from repl.messages.settings import change_setting


def mount_stays(volume: str, node: str, directory: str, is_in_catalogue: bool) -> ProblemStatus:
    """Return the blocker for a mount on `node` that no `start` list would make on its peer."""
    advice = change_setting(
        volume,
        "start",
        [f"mount:{directory}"],
        is_in_catalogue=is_in_catalogue,
        before_reload=f"on {node}:  replctl umount {quote(directory)}; "
        f"then on both, {node} last:  mkdir -p {quote(directory)} && ",
    )
    return {
        "code": "MOUNT_STAYS",
        "node": node,
        "why": f"the mount on {directory} will not follow a failover, because {volume} has no "
        "`start` list",
        "next": advice,
    }


def blockers_of(volume: VolumeStatus, node: str) -> list[ProblemStatus]:
    """Return every reason why the volume would not fail over, given its status on `node`."""
    name, failover, problem = volume["name"], volume.get("failover"), volume.get("problem")
    if problem is not None or (failover is None and volume.get("disk_state") == "diskless"):
        # What the worker last said about failover may be out of date.
        why = problem.get("what", "").rstrip(".") if problem else f"{name} is being opened"
        next_step = f"replctl status {name}"
        return [{"code": "VOLUME_NOT_OPEN", "node": node, "why": why, "next": next_step}]
    if failover is None:
        why = f"failover is manual: {node} has no [failover] engine"
        next_step = (
            "if the primary dies, bring it back; or power it off, and on its peer give up any "
            f"write that it acknowledged alone:  replctl promote {name} --peer-dead NODE"
        )
        if volume.get("peers") == []:
            next_step = f"{name} has no peer; add one to [volumes.{name}] peers"
        return [{"code": "MANUAL", "node": node, "why": why, "next": next_step}]
    return failover["blockers"]
