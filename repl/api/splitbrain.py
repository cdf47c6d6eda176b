"""The refusal to resolve a split-brain of three replicas, for the daemon and for `replctl`."""

from __future__ import annotations

from repl.messages.errors import Refused


def no_pair_to_resolve(volume: str, node: str, peer: str, keep: str) -> Refused:
    """Return the refusal of `splitbrain resolve` with three replicas, outside a diverged pair."""
    fact = f"{node} is not in a split-brain with its peer {peer}"
    if keep not in (node, peer):
        fact = f"the peer of {node} is {peer}, not {keep}"
    return Refused(
        f"Cannot resolve a split-brain of {volume} on {node}.",
        f"{fact}. With three replicas, only two nodes that are each other's peer and are connected "
        "can resolve one",
        f"see the sides, and the steps that keep either:  replctl splitbrain show {volume}",
        code="NOT_SPLIT",
    )
