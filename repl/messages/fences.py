"""The name of a fence: a holder that is no node, and keeps one node from holding the volume."""

from __future__ import annotations

import zlib
from typing import Final

from repl.messages.steps import Advice, Step

#: No node's name has a colon.
FENCED: Final = "fenced:"


def fence_of(node: str) -> str:
    """Return the holder that takes a fenced node's place. It has at most 64 characters."""
    return FENCED + (node if len(node) <= 56 else f"{node[:48]}:{zlib.crc32(node.encode()):08x}")


def fenced_node(holder: str) -> str:
    """Return the node that this holder keeps out, for a message. "" if it is no fence."""
    return holder.removeprefix(FENCED) if holder.startswith(FENCED) else ""


def describe_hold(holder: str) -> str:
    """Return what a held volume is, such as "attached on alpha"."""
    return f"fenced against {node}" if (node := fenced_node(holder)) else f"attached on {holder}"


def advice_for_fence(holder: str, volume: str) -> Advice:
    """Return how a fence ends. There is no advice if the holder is no fence."""
    if not fenced_node(holder):
        return Advice()
    return Advice(
        "wait until Kubernetes has deleted that attachment",
        Step("or", f"replctl attach {volume} --take-over && replctl detach {volume}"),
    )
