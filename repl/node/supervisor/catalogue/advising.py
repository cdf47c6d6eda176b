"""Putting the cluster's advice for a volume that no node serves into a status or a refusal.

A replica's own advice knows only its node, so it may name a step that another replica forbids.
"""

from __future__ import annotations

from typing import Final, cast

from repl.api.schema import RecoveryStatus, VolumeStatus
from repl.cluster.catalogue.recovery import Advice
from repl.messages.errors import ReplError

#: The errors whose own next step is a guess about the other replica.
_GUESSES: Final = (
    "BACKING_MISSING",
    "BACKING_UNKNOWN",
    "NODE_UNREACHABLE",
    "PROMOTE_FRESH",
    "NOT_PRIMARY",
)


def in_status(status: VolumeStatus, advice: Advice, node: str) -> VolumeStatus:
    """Return the status of the replica on `node`, with the advice as its next step."""
    status = status | {"recovery": cast(RecoveryStatus, advice.to_json())}
    step = advice.next
    if advice.quoted_node == node:  # its report has only a short form of its own step
        own = status["next"] or status["promotable"]["next"]
        return status | {"next": "   ".join(filter(None, [own, *map(str, advice.steps[1:])]))}
    if (problem := status["problem"]) is not None:
        if problem["code"] == "VOLUME_STOPPED":
            return status
        if problem["code"] not in _GUESSES and problem["next"] not in step:
            step += f"   For the replica on {node}: {problem['next']}"
        status = status | {"problem": problem | {"next": step}}
    return status | {"next": step, "promotable": status["promotable"] | {"next": step}}


def is_guess(error: ReplError) -> bool:
    """Return whether the cluster's advice is to replace the error's next step."""
    return error.code in _GUESSES
