"""The reasons why a volume's failover would not work now."""

from __future__ import annotations

import json
from shlex import quote

from repl.api.problems import problem_status
from repl.api.schema import ProblemStatus, VolumeStatus
from repl.messages.settings import change_setting, restart
from repl.messages.steps import Advice, Step, Steps


def mount_stays(volume: str, node: str, directory: str, is_in_catalogue: bool) -> ProblemStatus:
    """Return the blocker for a mount on `node` that no `start` list would make on its peer."""
    advice = change_setting(volume, "start", [f"mount:{directory}"], is_in_catalogue=True)
    if not is_in_catalogue:
        entry = json.dumps([f"mount:{directory}"], ensure_ascii=False)
        advice = Advice(
            Step(f"add start = {entry} to [volumes.{volume}] on both nodes", where="both nodes"),
            Step(command=f"replctl umount {quote(directory)}", node=node),
            Step(
                f"then, with {node} last",
                f"mkdir -p {quote(directory)} && replctl config reload && {restart(volume)}",
                where="both nodes",
            ),
        )
    return problem_status(
        "MOUNT_STAYS",
        f"the mount on {directory} will not follow a failover, because {volume} has no "
        "`start` list",
        advice,
        node,
    )


def mount_in_the_way(volume: str, node: str, directory: str, leader: str) -> ProblemStatus:
    """Return the blocker for an operator's mount of a volume that a leader's services need."""
    why = f"{volume} is mounted by hand on {directory}, and the services of {leader} need it"
    step = Step("before they start", f"replctl umount {quote(directory)}", node=node)
    return problem_status("GROUP_NOT_READY", why, step, node)


def blockers_of(volume: VolumeStatus, node: str) -> list[ProblemStatus]:
    """Return every reason why the volume would not fail over, given its status on `node`."""
    name, failover, problem = volume["name"], volume.get("failover"), volume.get("problem")
    if problem is not None or (failover is None and volume.get("disk_state") == "diskless"):
        # What the worker last said about failover may be out of date.
        why = problem.get("what", "").rstrip(".") if problem else f"{name} is being opened"
        next_step: Steps = f"replctl status {name}"
        return [problem_status("VOLUME_NOT_OPEN", why, next_step, node)]
    if failover is None:
        why = f"failover is manual: {node} has no [failover] engine"
        next_step = Advice(
            Step("if the primary dies, bring it back", where="the primary"),
            Step(
                "or power it off, and then",
                f"replctl promote {name} --peer-dead NODE",
                where="its peer",
                loses="any write that it acknowledged alone",
            ),
        )
        if volume.get("peers") == []:
            next_step = f"{name} has no peer; add one to [volumes.{name}] peers"
        return [problem_status("MANUAL", why, next_step, node)]
    return failover["blockers"]
