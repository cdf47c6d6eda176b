"""Generations, lineages, and the relation between two lineages.

A generation records which nodes hold every acknowledged write. It names the primary and the in-sync
set. Any change to either creates a child of the current generation (the constant-set rule). A
node's lineage is its current generation followed by its ancestors, newest first.

This module makes no decisions. `decision.decide` does, based on the result of `relate`.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable
from dataclasses import dataclass, replace
from itertools import pairwise, takewhile

from repl.core.model.holder import Hold, Holds

#: The minimum number of recent generations that a lineage keeps, regardless of their age.
LINEAGE_KEPT = 64
#: The most characters in `Generation.standby`, and what an ancestor keeps of them.
STANDBY_CHARACTERS_MAX = 2000
FORMER_STANDBY = "{}"


class Origin(enum.Enum):
    """Why a generation was made."""

    FIRST_CONTACT = "first-contact"
    ADOPTED = "adopted"
    PROMOTED = "promoted"
    ALONE = "alone"
    JOINED = "joined"
    PEER_DEAD = "peer-dead"
    DATA_LOST = "data-lost"


#: The promotions that rest on an operator's word or permission, and not on proof.
FORCED_ORIGINS = frozenset({Origin.PEER_DEAD, Origin.DATA_LOST})


@dataclass(frozen=True, slots=True)
class Line:
    """A run of generations in which the data has never left its history. Backups record it.

    In each field, 0 stands for the volume id, which is the id of the first line.
    """

    id: int = 0
    #: The line that this one has begun from. It means nothing in a volume's first line.
    parent: int = 0
    #: The line that the last activation has begun. A forced promotion keeps it.
    root: int = 0

    def forked(self, new_id: int) -> Line:
        """Return the line that a forced promotion or an adoption begins."""
        return Line(new_id, self.id, self.root)


FIRST_LINE = Line()


@dataclass(frozen=True, slots=True)
class Generation:
    """One entry of a lineage. Node ids and generation ids are random 63-bit numbers, never 0."""

    counter: int
    id: int
    #: Node id of the primary; 0 while no node has been primary yet.
    primary: int
    #: The in-sync set: node ids, ascending.
    members: tuple[int, ...]
    #: Whether a write may have been acknowledged under this generation. The mark is durable before
    #: the first acknowledgement is sent.
    answered: bool
    origin: Origin
    #: Wall-clock creation time in seconds since 1970. For display only; never compared.
    made_at_s: int
    #: Who permitted this generation and why, as text for display.
    permit: str = ""
    #: The id of the snapshot that the volume is being rolled back to, or 0.
    rollback_to: int = 0
    #: What a standby follows and holds, as a text that the core does not read. Otherwise empty.
    standby: str = ""
    #: The node that may use the volume, or "". `VolumeRecord.holds` says whether that counts.
    holder: str = ""
    #: The last number that was issued. It grows with each new holder, and stays when a hold ends.
    holder_number: int = 0
    line: Line = FIRST_LINE
    #: The former `standby` of an activated volume, until its store knows of the activation.
    followed: str = ""
    #: The node id of the third replica, which gets every write and has no vote. 0 for none.
    follower: int = 0
    #: The node that holds the volume beside `holder`, or "". Its number is `holder_number`.
    second_holder: str = ""
    #: The number of `holder` if it has or had a second holder beside it. Otherwise 0.
    shared_number: int = 0
    #: The node id of a replaced member that may still take over from an ancestor, or 0. With it
    #: the generation is provisional, and no client is served.
    former: int = 0
    #: All three replicas keep the recording rule, so any two may serve after a power cut.
    records_grants: bool = False
    #: The id of the last generation that began or ended a rollback or a restore, or with which an
    #: operator accepted the volumes of a group. 0 before any.
    overwrite_id: int = 0

    def __post_init__(self) -> None:
        assert self.id > 0 and self.counter > 0, self
        assert self.members == tuple(sorted(set(self.members))) and self.members, self
        assert self.follower not in self.members, self

    @property
    def holds(self) -> Holds:
        """The holds that these marks describe."""
        if not self.holder:
            return Holds((), self.holder_number)
        current = [Hold(self.holder, self.shared_number or self.holder_number)]
        if self.second_holder:
            current.append(Hold(self.second_holder, self.holder_number))
        return Holds(tuple(current), self.holder_number, bool(self.shared_number))

    @property
    def named(self) -> tuple[int, ...]:
        """The replicas that have every acknowledged write: the members, and the follower."""
        return (*self.members, self.follower) if self.follower else self.members


Lineage = tuple[Generation, ...]


class Relation(enum.Enum):
    """The relation of this node's lineage to the peer's."""

    EQUAL = "equal"
    ANCESTOR = "ancestor"  # my current generation is an ancestor of the peer's
    DESCENDANT = "descendant"  # the peer's current generation is an ancestor of mine
    FORKED = "forked"  # both have newer generations than their common ancestor
    UNRELATED = "unrelated"


def relate(mine: Lineage, theirs: Lineage) -> Relation:
    """Return the relation between two non-empty lineages, each ordered newest first."""
    assert mine and theirs
    if mine[0].id == theirs[0].id:
        return Relation.EQUAL
    if any(entry.id == mine[0].id for entry in theirs):
        return Relation.ANCESTOR
    if any(entry.id == theirs[0].id for entry in mine):
        return Relation.DESCENDANT
    return Relation.FORKED if common_ancestor(mine, theirs) else Relation.UNRELATED


def common_ancestor(mine: Lineage, theirs: Lineage) -> Generation | None:
    """Return my newest generation that the peer's lineage also holds, or None."""
    known = {entry.id for entry in theirs}
    return next((entry for entry in mine if entry.id in known), None)


def since(lineage: Lineage, ancestor_id: int) -> Lineage:
    """Return the entries newer than the ancestor, newest first; all if it is not in the lineage."""
    ids = [entry.id for entry in lineage]
    return lineage[: ids.index(ancestor_id)] if ancestor_id in ids else lineage


def left_out(newer: Lineage, ancestor: Generation) -> set[int]:
    """Return the counters that `--lose-data` promotions removed between `ancestor` and `newer`.

    The replica may hold some writes of those generations and lack others
    (see `VolumeRecord.lacking`).
    """
    chain = pairwise((*newer, ancestor))
    forced = [pair for pair in chain if pair[0].origin is Origin.DATA_LOST]
    return {
        counter for entry, older in forced for counter in range(older.counter + 1, entry.counter)
    }


def answered_since(lineage: Lineage, ancestor_id: int) -> bool:
    """Whether any generation newer than the ancestor may have acknowledged a write."""
    for entry in lineage:
        if entry.id == ancestor_id:
            return False
        if entry.answered:
            return True
    return True


def sole_and_answered(lineage: Lineage, node_id: int) -> bool:
    """Whether a write was acknowledged since `node_id` last became the only member of its set.

    If so, the node is a sole survivor: no other node can have been promoted unless an operator
    forced it. Only an unbroken run of newest generations counts. A gap in the counters ends the
    run, because the removed generation had other members
    (see `VolumeRecord.lacking`).
    """
    for age, entry in enumerate(lineage):
        if entry.members != (node_id,) or entry.counter != lineage[0].counter - age:
            return False
        if entry.answered:
            return True
    return False


def within(lineage: Lineage, wanted_id: int, from_id: int, to_id: int) -> bool:
    """Whether `wanted_id` lies in the interval from_id..to_id (both inclusive) of the lineage."""
    ids = [entry.id for entry in lineage]
    if wanted_id not in ids or from_id not in ids or to_id not in ids:
        return False
    return ids.index(to_id) <= ids.index(wanted_id) <= ids.index(from_id)


def extend(lineage: Lineage, newest: Generation, keep_ids: Iterable[int]) -> Lineage:
    """Prepend `newest` to the lineage and drop old entries.

    The newest `LINEAGE_KEPT` entries stay, and so does the span of entries named in `keep_ids`.
    """
    assert not lineage or newest.counter == lineage[0].counter + 1, "lineage never goes back"
    if lineage and (lineage[0].standby or lineage[0].followed):
        former = replace(lineage[0], standby=lineage[0].standby and FORMER_STANDBY, followed="")
        lineage = (former, *lineage[1:])
    grown = (newest, *lineage)
    needed = set(keep_ids)
    indexes = [index for index, entry in enumerate(grown) if entry.id in needed]
    if not indexes or len(grown) <= LINEAGE_KEPT:
        return grown[: max(LINEAGE_KEPT, max(indexes, default=0) + 1)]
    # The generations between the recent ones and those that a peer may still show were never
    # offered to a peer, so no handshake needs them. Drop them, and carry their `answered` mark over
    # to their successor.
    recent = list(grown[:LINEAGE_KEPT])
    gap = grown[LINEAGE_KEPT : max(LINEAGE_KEPT, min(indexes))]
    if any(entry.answered for entry in gap):
        recent[-1] = replace(recent[-1], answered=True)
    return (*recent, *grown[LINEAGE_KEPT + len(gap) : max(indexes) + 1])


def mark_answered(lineage: Lineage, answered: bool = True) -> Lineage:
    """Return the lineage with the current generation's `answered` mark set or cleared."""
    return (replace(lineage[0], answered=answered), *lineage[1:])


def provisional(lineage: Lineage) -> Lineage:
    """Return the provisional generations with which the lineage begins, newest first."""
    return tuple(takewhile(lambda entry: entry.former, lineage))


def make_final(lineage: Lineage) -> Lineage:
    """Return the lineage after its former member is ruled out.

    The mark `answered` keeps the successor from being rewound to that member's generation.
    """
    final = tuple(replace(entry, former=0) for entry in provisional(lineage))
    return mark_answered((*final, *lineage[len(final) :]))


def with_overwrites(lineage: Lineage, other: Lineage) -> Lineage:
    """Return the lineage with each `overwrite_id` that 0.5 has dropped, and that `other` knows."""
    known = {entry.id: entry.overwrite_id for entry in other if entry.overwrite_id}
    return tuple(
        replace(entry, overwrite_id=known[entry.id])
        if entry.id in known and not entry.overwrite_id
        else entry
        for entry in lineage
    )


def with_lines(lineage: Lineage, other: Lineage) -> Lineage:
    """Return the lineage with the lines that a node of 0.3 has dropped, and that `other` knows."""
    known = {entry.id: entry.line for entry in other if entry.line.id}
    filled, line = [], FIRST_LINE
    for entry in reversed(lineage):
        line = entry.line if entry.line.id else known.get(entry.id, line)
        filled.append(entry if line == entry.line else replace(entry, line=line))
    return tuple(reversed(filled))
