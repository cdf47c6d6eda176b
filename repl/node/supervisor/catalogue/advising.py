"""Putting the cluster's advice for a volume that no node serves into a status or a refusal.

A replica's own advice knows only its node, so it may name a step that another replica forbids.
"""

from __future__ import annotations

from typing import Final, cast

from repl.api.problems import with_advice
from repl.api.schema import RecoveryStatus, VolumeStatus
from repl.cluster.catalogue.recovery.recovery import Recovery
from repl.messages.errors import ReplError
from repl.messages.steps import Advice

#: The errors whose own next step is a guess about the other replica.
_GUESSES: Final = (
    "BACKING_MISSING",
    "BACKING_UNKNOWN",
    "NODE_UNREACHABLE",
    "PROMOTE_FRESH",
    "NOT_PRIMARY",
)


def in_status(status: VolumeStatus, recovery: Recovery, node: str) -> VolumeStatus:
    """Return the status of the replica on `node`, with the cluster's advice as its own."""
    status = status | {"recovery": cast(RecoveryStatus, recovery.to_json())}
    advice = recovery.advice
    if recovery.quoted_node == node:  # its report may have only a short form of its own advice
        own = Advice.from_json(status) or Advice.from_json(status["promotable"])
        return with_advice(status, Advice(own, *recovery.ways[1:]))
    if (problem := status["problem"]) is not None:
        if problem["code"] == "VOLUME_STOPPED":
            return status
        own = Advice.from_json(problem)
        if problem["code"] not in _GUESSES and not set(own.on(node)) <= set(advice):
            advice += own.after(f"for the replica on {node}")
        status = status | {"problem": with_advice(problem, advice)}
    return with_advice(status, advice) | {"promotable": with_advice(status["promotable"], advice)}


def is_guess(error: ReplError) -> bool:
    """Return whether the cluster's advice is to replace the error's next step."""
    return error.code in _GUESSES
