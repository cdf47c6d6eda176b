"""The account of a split-brain of three replicas: its sides, and the steps that keep each one.

A node derives the sides from the lineages that it has seen in handshakes. The result does not
depend on which node derives it. A node that cannot reach the other side takes the sides that its
own side reports in STATUS. No decision depends on them.
"""

from __future__ import annotations

from repl.core.handshake.decision import Action
from repl.core.handshake.hello import Hello
from repl.core.model import lineage
from repl.core.model.lineage import FORCED_ORIGINS, Lineage, Relation
from repl.core.model.peer_facts import ShownReplica
from repl.core.model.sides import Beginning, Side, Sides, displayable_s
from repl.core.model.states import AGREED, Phase
from repl.core.state.volume_state import Peer, VolumeState
from repl.messages.wording.reasons import Reason

#: Replicas by the names of their nodes.
_Replicas = dict[str, ShownReplica]


def shown_by(hello: Hello) -> ShownReplica:
    """Return the state of the replica that a HELLO describes."""
    return ShownReplica(
        node_id=hello.node_id,
        lineage=hello.lineage,
        is_primary=hello.is_primary,
        cache_lost=hello.cache_lost,
        inconsistent=hello.inconsistent,
        outdated=hello.outdated,
    )


def sides(volume: VolumeState) -> Sides:
    """Return the sides as this node has seen them, or else as a node of its side reports them."""
    if volume.third is None:
        return ()
    return seen_sides(volume) or _reported_sides(volume)


def is_on_other_side(other: Peer) -> bool:
    """Return whether the account puts this node and the other one on different sides."""
    both = {other.name, other.volume.node}
    found = [side for side in sides(other.volume) if not both.isdisjoint(side.nodes)]
    return len(found) > 1


def seen_sides(volume: VolumeState) -> Sides:
    """Return the sides that this node's own handshakes show."""
    rivals = [each.name for each in volume.others() if _has_split(each)]
    if not rivals or volume.record.fresh:
        return ()
    replicas = _known_replicas(volume)
    mine = replicas[volume.node]
    groups = [{volume.node: mine}]
    for name in rivals:
        theirs = replicas.get(name)
        if theirs is None or not _are_forked(mine, theirs):
            continue
        if len(groups) > 1 and not _are_forked(_newest(groups[1]), theirs):
            groups[1][name] = theirs
        else:
            groups.append({name: theirs})
    if len(groups) == 1:
        return ()
    names = _names_by_id(volume, replicas)
    for each in volume.others():
        if all(each.name not in group for group in groups):
            _place(each, replicas.get(each.name), groups, names)
    return tuple(sorted(_describe(group, groups, names) for group in groups))


def unrelated_sides(other: Peer) -> Sides:
    """Return the sides if this replica and that one share no history, and one has a partner."""
    volume = other.volume
    replicas = _known_replicas(volume)
    theirs = replicas.get(other.name)
    if theirs is None or not theirs.lineage or volume.record.fresh:
        return ()
    if theirs.inconsistent or volume.record.inconsistent:
        return ()  # no side to keep, and a full resync spares its snapshots
    groups = [{volume.node: replicas[volume.node]}, {other.name: theirs}]
    remaining = next(each for each in volume.others() if each is not other)
    if remaining.is_established:
        groups[0][remaining.name] = replicas[remaining.name]
    elif theirs.is_primary and len(theirs.lineage[0].members) > 1:
        groups[1][remaining.name] = ShownReplica(0, theirs.lineage)
    elif _is_partner(replicas.get(remaining.name), theirs):
        groups[1][remaining.name] = replicas[remaining.name]
    else:
        return ()
    names = _names_by_id(volume, replicas)
    return tuple(sorted(_describe(group, groups, names) for group in groups))


def _is_partner(shown: ShownReplica | None, other: ShownReplica) -> bool:
    """Return whether a node has shown a consistent replica in the generation of `other`."""
    if shown is None or shown.inconsistent or not shown.lineage:
        return False
    return shown.lineage[0].id == other.lineage[0].id


def _has_split(other: Peer) -> bool:
    return other.decision is not None and other.decision.action is Action.SPLIT_BRAIN


def _reported_sides(volume: VolumeState) -> Sides:
    partners = [each for each in volume.others() if each.phase in AGREED]
    if len(partners) != 1:
        return ()
    return partners[0].status.sides


def _known_replicas(volume: VolumeState) -> _Replicas:
    record = volume.record
    own = ShownReplica(record.node_id, record.lineage, volume.is_primary)
    replicas = {volume.node: own}
    for each in volume.others():
        is_primary = each.status.role == "primary"
        if each.is_established:
            replicas[each.name] = ShownReplica(each.node_id, record.lineage, is_primary)
        elif each.their_hello is not None and each.phase is Phase.HANDSHAKE:
            replicas[each.name] = shown_by(each.their_hello)
        elif each.their_hello is not None:
            replicas[each.name] = shown_by(each.their_hello)._replace(is_primary=is_primary)
        elif each.absence.sighting is not None:
            replicas[each.name] = each.absence.sighting.replica
    return replicas


def _names_by_id(volume: VolumeState, replicas: _Replicas) -> dict[int, str]:
    """Return the nodes of the replicas that still exist."""
    unseen = [known for known in volume.record.peers if known.name not in replicas]
    names = {known.node_id: known.name for known in unseen if known.node_id}
    names.update((each.node_id, name) for name, each in replicas.items())
    # The secondary and the follower may never have met.
    for other in volume.others():
        if other.name in replicas:
            continue
        for each in replicas.values():
            for node_id in each.lineage[0].named if each.lineage else ():
                names.setdefault(node_id, other.name)
    return names


def _are_forked(one: ShownReplica, other: ShownReplica) -> bool:
    if not (one.lineage and other.lineage):
        return False
    return lineage.relate(one.lineage, other.lineage) is Relation.FORKED


def _newest(group: _Replicas) -> ShownReplica:
    return max(group.values(), key=lambda each: each.lineage[0].counter)


def _own_generations(group: _Replicas, groups: list[_Replicas]) -> Lineage:
    """Return the generations that only this side has, newest first."""
    others = (_newest(each) for each in groups if each is not group)
    shared = {entry.id for each in others for entry in each.lineage}
    entries = _newest(group).lineage
    return tuple(entry for entry in entries if entry.id not in shared) or entries[:1]


def _place(
    other: Peer, theirs: ShownReplica | None, groups: list[_Replicas], names: dict[int, str]
) -> None:
    """Add the remaining node to the side of which it has a generation, if there is one."""
    candidates = []
    for group in groups:
        for entry in _own_generations(group, groups):
            if theirs is not None:
                is_held = any(each.id == entry.id for each in theirs.lineage)
            else:
                is_held = other.name in map(names.get, entry.named)
            if is_held:
                candidates.append((entry, group))
    if not candidates:
        return
    entry, group = max(candidates, key=lambda each: (each[0].made_at_s, each[0].id))
    group[other.name] = theirs or ShownReplica(0, _since_including(_newest(group), entry.id))


def _since_including(replica: ShownReplica, generation_id: int) -> Lineage:
    """Return the lineage as it was in that generation."""
    return replica.lineage[len(lineage.since(replica.lineage, generation_id)) :]


def _describe(group: _Replicas, groups: list[_Replicas], names: dict[int, str]) -> Side:
    own = _own_generations(group, groups)
    first = own[-1]
    nodes = tuple(sorted(group))
    writers = {names[entry.primary] for entry in own if entry.primary in names}
    beginning = Beginning.FORCED if first.origin in FORCED_ORIGINS else Beginning.CONTINUED
    if all(_is_removed(entry.counter, group, groups) for entry in own):
        beginning = Beginning.UNFLUSHED
    return Side(
        nodes=nodes,
        writers=tuple(sorted(writers)),
        primary=_primary_of(group, names),
        counter=first.counter,
        since_s=displayable_s(first.made_at_s),
        beginning=beginning,
    )


def _primary_of(group: _Replicas, names: dict[int, str]) -> str:
    """Return the side's primary. A node that has not shown itself counts as it was last known."""
    for name in sorted(group):
        if group[name].is_primary:
            return name
    last = names.get(_newest(group).lineage[0].primary, "")
    return last if last in group and not group[last].node_id else ""


def _is_removed(counter: int, group: _Replicas, groups: list[_Replicas]) -> bool:
    """Return whether `--lose-data` has removed this generation from another side's lineage."""
    mine = _newest(group).lineage
    for other in groups:
        theirs = _newest(other).lineage
        ancestor = lineage.common_ancestor(mine, theirs)
        if other is group or ancestor is None:
            continue
        if counter in lineage.left_out(lineage.since(theirs, ancestor.id), ancestor):
            return True
    return False


# The words.


def explain(volume: VolumeState, found: Sides) -> Reason:
    """Return the sentences that name the nodes and the writes of each side."""
    return volume.reason("sides", sides=[_explain_side(volume, side) for side in found])


def _explain_side(volume: VolumeState, side: Side) -> Reason:
    return volume.reason(
        f"side-{side.beginning.value}",
        nodes=list(side.nodes),
        writers=list(side.writers) or volume.reason("discarded-primary"),
        since_s=side.since_s,
        counter=side.counter,
    )


def choices(volume: VolumeState, found: Sides) -> Reason:
    """Return, for each side, the steps that keep it and discard all others."""
    steps = [step for kept in found for step in _keep(volume, kept, found)]
    return volume.reason("choose-side", steps=steps)


def _keep(volume: VolumeState, kept: Side, found: Sides) -> list[Reason]:
    losers = [side for side in found if side is not kept]
    lost = sorted(node for side in losers for node in side.nodes)
    steps = [volume.reason("keep-side", kept=list(kept.nodes), lost=lost, at=lost[0])]
    # Two nodes would otherwise pass the primary's role between them.
    pair = next((side for side in losers if len(side.nodes) > 1), None)
    if pair is not None:
        steps.append(volume.reason("pause-side", at=pair.primary or pair.nodes[0]))
    steps += [volume.reason("demote-side", at=side.primary) for side in losers if side.primary]
    steps += [volume.reason("discard-side", at=node) for node in lost]
    heir = kept.primary or next((node for node in kept.nodes if node in kept.writers), "")
    heir = heir or kept.nodes[0]
    if not kept.primary:
        steps.append(volume.reason("promote-side", at=heir))
    if pair is not None:
        steps.append(volume.reason("resume-side", at=heir))
    return steps
