"""The steps that an operator takes with Pacemaker's tools."""

from __future__ import annotations

from repl.messages.steps import Advice, Step


def move_advice(node: str) -> Advice:
    """Return the commands with which Pacemaker makes `node` the primary."""
    return Advice(
        Step(command=f"crm_resource --resource CLONE --move --promoted --node {node}"),
        Step("afterwards", "crm_resource --resource CLONE --clear"),
    )
