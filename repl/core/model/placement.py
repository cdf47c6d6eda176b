"""What the cluster's catalogue says of one replica. It grants nothing, and may change any time."""

from __future__ import annotations

from dataclasses import dataclass

from repl.core.model.lineage import FIRST_LINE, Line
from repl.core.model.record import VolumeRecord


@dataclass(frozen=True, slots=True)
class Move:
    """The replica on `newcomer` is to succeed that of the peer `leaving`."""

    leaving: str
    newcomer: str
    #: The move does not wait for the leaving node.
    is_replacement: bool = False
    #: It is to end without the newcomer, unless that has joined already.
    is_cancelled: bool = False

    def is_swapped_in(self, record: VolumeRecord) -> bool:
        """Whether the record has the newcomer as its peer, confirmed or not."""
        return (record.moved_from, record.moved_to) == (self.leaving, self.newcomer)

    def peer_in(self, record: VolumeRecord) -> str:
        """Return which of the two nodes is the peer."""
        return self.newcomer if self.is_swapped_in(record) else self.leaving

    def extra_in(self, record: VolumeRecord) -> str:
        """Return the other one, or "" once the move is done."""
        if not self.is_swapped_in(record):
            return self.newcomer
        return self.leaving if record.move_generation else ""


@dataclass(frozen=True, slots=True)
class Placement:
    """The defaults are those of a volume in the configuration files."""

    #: Whether blank replicas may create the first generation without an operator.
    may_create: bool = True
    #: The id that the lineage must have, or 0 for any.
    volume_id: int = 0
    #: Set only on the node whose replica stays.
    move: Move | None = None
    #: This node is taking the volume in a switch, whose way back needs the leaving node.
    is_switching: bool = False
    #: With three replicas: the two other nodes that are to hold one, or the one that stays while
    #: the volume shrinks. The first is the peer of a replica that is new.
    others: tuple[str, ...] = ()
    #: With three replicas: a further node with a replica, which may yet take a place in `others`.
    #: It is the newcomer of a move or the replica that leaves.
    unlinked: str = ""
    #: In the files: the ids of this node's other volumes, none of which a fresh replica may join.
    taken_ids: tuple[int, ...] = ()

    def __post_init__(self) -> None:
        assert len(self.others) <= 2 and not (self.others and self.move), self

    def linked_in(self, record: VolumeRecord) -> tuple[str, ...]:
        """With three replicas, return the peer with which a replica starts, and the third node.

        The settings may lag behind the record or be ahead of it. So a stored peer stays, and so
        does the follower of a primary that may resume. `Third` replaces them when that is safe.
        """
        if not self.others:
            return ()
        # A member that had no third node has stored no name. If it took the follower for its peer,
        # it could never agree with the other member on a primary again.
        member = _other_member(record) if len(self.others) == 1 else ""
        peer = record.peer_name or member or _last_member(self.others, record) or self.others[0]
        follower = record.generation.follower if record.is_primary and record.lineage else 0
        followers = [known.name for known in record.peers if follower and known.node_id == follower]
        thirds = [name for name in (*followers, *self.others) if name != peer]
        return (peer, *thirds[:1])

    def unlinked_in(self, record: VolumeRecord) -> tuple[str, ...]:
        """Return the further nodes for which a replica that starts goes on marking changes."""
        wanted = {*self.others, self.unlinked} - set(self.linked_in(record))
        valid = [known.name for known in record.peers if known.has_valid_bitmap]
        return tuple(name for name in valid if name in wanted)

    def marked_in(self, record: VolumeRecord) -> tuple[str, ...]:
        """With three replicas, return all nodes for which a replica starts with a dirty bitmap."""
        return (*self.linked_in(record), *self.unlinked_in(record))

    def extra_in(self, record: VolumeRecord) -> str:
        """Return the node that is linked to this one without being its peer, or ""."""
        if self.move is not None:
            return self.move.extra_in(record)
        return "".join(self.linked_in(record)[1:])

    def first_line(self, generation_id: int) -> Line:
        """Return the fork of the backups that a first generation with this id begins.

        A volume in the files gets a new id with that generation, and a volume that is being created
        has no backups yet. Any other volume keeps its id, although nothing shows that the adopted
        data continues what was backed up. So it must not continue those backups.
        """
        is_new_volume = self.may_create or not self.volume_id
        return FIRST_LINE if is_new_volume else FIRST_LINE.forked(generation_id)

    def excludes(self, volume_id: int) -> bool:
        """Whether a replica with this volume id belongs to another volume. A fresh one has 0."""
        return bool(self.volume_id and volume_id) and volume_id != self.volume_id


def _other_member(record: VolumeRecord) -> str:
    """Return the node with which this one forms the current in-sync set, or ""."""
    members = record.generation.members if record.lineage else ()
    if record.node_id not in members:
        return ""
    return next((known.name for known in record.peers if known.node_id in members), "")


def _last_member(others: tuple[str, ...], record: VolumeRecord) -> str:
    """Return the one of these nodes that was a member last, or "". Of two, it is the primary."""
    names = {known.node_id: known.name for known in record.peers if known.name in others}
    for generation in record.lineage:
        for node_id in (generation.primary, *generation.members):
            if node_id in names:
                return names[node_id]
    return ""
