"""The way back when the best replica that is left is one in which no block is trusted.

Its forced promotion keeps none of its history, so every other replica then counts as unrelated, and
waits for an operator's full resync. The advice names all those steps at once.
"""

from __future__ import annotations

from repl.core.model.lineage import Lineage
from repl.core.state.volume_state import VolumeState
from repl.messages.wording.reasons import Reason


def keep(volume: VolumeState, kept: str) -> Reason:
    """Return the steps that make the failed replica on `kept` serve, and overwrite the others."""
    others = sorted(set(_nodes(volume)) - {kept})
    if not others:
        return volume.reason("lose-data-half-copied")
    if len(others) == 1:
        return volume.reason("keep-failed", kept=kept, other=others[0])
    return volume.reason("keep-failed-of-three", kept=kept, other=others[0], third=others[1])


def best_node(volume: VolumeState) -> str:
    """Return the primary, or else a member, of the newest generation that this node knows of.

    So the nodes give the same advice, and only one replica is promoted.
    """
    record = volume.record
    lineages: list[Lineage] = [record.lineage]
    lineages += [each.their_hello.lineage for each in volume.others() if each.their_hello]
    generations = [each for lineage in lineages for each in lineage[:1]]
    newest = max(generations, key=lambda each: (each.counter, each.id), default=None)
    names = {each.node_id: each.name for each in record.peers if each.node_id}
    names[record.node_id] = volume.node
    candidates = (newest.primary, *newest.members) if newest is not None else ()
    found = (names[each] for each in candidates if names.get(each) in _nodes(volume))
    return next(found, volume.node)


def _nodes(volume: VolumeState) -> list[str]:
    return [volume.node, *(each.name for each in volume.others())]
