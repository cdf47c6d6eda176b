"""What two nodes tell each other of their snapshots: the bodies of SNAPSHOTS and CUT."""

from __future__ import annotations

from dataclasses import asdict, dataclass
from typing import Any

from repl.core.model.snapshot_index import DELETED_MAX, IMAGE, NAME, SNAPSHOTS_MAX, Snapshot
from repl.core.wire import Fields, PeerError

#: After a split-brain, a node may hold the snapshots of both sides.
LISTED_MAX = 2 * SNAPSHOTS_MAX + 64
#: No more damaged ones are listed, because one frame must hold all lists.
DAMAGED_MAX = 64
_ORDER_MAX = 1 << 48


@dataclass(frozen=True, slots=True)
class SnapshotListing:
    """The snapshots that a node holds, oldest first, and what it knows of them."""

    snapshots: tuple[Snapshot, ...] = ()
    doubted: tuple[int, ...] = ()
    deleted: tuple[int, ...] = ()
    #: The ids of those that NBD clients have open.
    in_use: tuple[int, ...] = ()
    #: It wants some of the other node's snapshots, and then perhaps an anchor for them.
    is_fetching: bool = False
    needs_anchor: bool = False
    #: The other node is a newcomer, and is to fetch them before it joins.
    is_for_newcomer: bool = False
    #: The ids of those in which it has found damage.
    damaged: tuple[int, ...] = ()
    #: The id of the last verify for which it has checked them. None if its release checks none.
    checked: int | None = None
    #: From the primary of three replicas: the `damaged` of its other receiver.
    damaged_on_third: tuple[int, ...] = ()
    #: The ids of the doubted ones that the node gives to no other, because its replica has failed.
    suspect: tuple[int, ...] = ()

    def to_json(self) -> dict[str, Any]:
        # Lists, because the names of the fields would not leave room for all in one frame.
        rows = [[*asdict(each).values()] for each in self.snapshots]
        body: dict[str, Any] = {
            "snapshots": rows,
            "doubted": self.doubted,
            "deleted": self.deleted,
            "in_use": self.in_use,
            "fetching": self.is_fetching,
            "needs_anchor": self.needs_anchor,
            "damaged": self.damaged,
            "checked": self.checked or 0,
        }
        if self.is_for_newcomer:
            body["newcomer"] = True
        if self.damaged_on_third:
            body["damaged_on_third"] = self.damaged_on_third
        if self.suspect:
            # Places in `doubted`, because one frame has no space for another list of all ids.
            suspect = set(self.suspect)
            body["suspect"] = [place for place, each in enumerate(self.doubted) if each in suspect]
        return body


def listing_from(body: dict[str, Any]) -> SnapshotListing:
    """Parse the body of SNAPSHOTS. Raises `PeerError`."""
    fields, rows = Fields("SNAPSHOTS", body), body["snapshots"]
    if not isinstance(rows, list) or len(rows) > LISTED_MAX:
        raise PeerError("SNAPSHOTS: the list is missing or too long")
    if not all(isinstance(row, list) and len(row) == len(Snapshot.__slots__) for row in rows):
        raise PeerError("SNAPSHOTS: a snapshot is not a list of its fields")
    named = (Fields("SNAPSHOTS", dict(zip(Snapshot.__slots__, row, strict=True))) for row in rows)
    doubted = fields.numbers("doubted", LISTED_MAX)
    places = fields.numbers("suspect", LISTED_MAX) if fields.has("suspect") else ()
    if any(place >= len(doubted) for place in places):
        raise PeerError("SNAPSHOTS: a suspect snapshot is not among the doubted ones")
    return SnapshotListing(
        tuple(sorted(map(snapshot_from, named), key=lambda each: each.rank)),
        doubted,
        fields.numbers("deleted", DELETED_MAX),
        fields.numbers("in_use", LISTED_MAX),
        fields.flag("fetching"),
        fields.flag("needs_anchor"),
        fields.has("newcomer") and fields.flag("newcomer"),
        fields.numbers("damaged", LISTED_MAX) if fields.has("damaged") else (),
        fields.number("checked") if fields.has("checked") else None,
        fields.numbers("damaged_on_third", LISTED_MAX) if fields.has("damaged_on_third") else (),
        tuple(doubted[place] for place in places),
    )


def snapshot_from(fields: Fields) -> Snapshot:
    """Parse a snapshot that a peer has sent. Raises `PeerError`."""
    snapshot = Snapshot(
        fields.number("id"),
        fields.number("order"),
        fields.text("name", 64),
        fields.text("kind", 16),
        fields.number("made_at_s"),
        fields.number("size_bytes"),
    )
    is_named_well = not snapshot.name or NAME.fullmatch(snapshot.name)
    is_kind = snapshot.kind != IMAGE and NAME.fullmatch(snapshot.kind)
    if not (snapshot.id and snapshot.size_bytes and is_named_well and is_kind):
        raise PeerError("a snapshot has no id or size, or an invalid name or kind")
    if max(snapshot.order, snapshot.made_at_s) > _ORDER_MAX:
        raise PeerError("a snapshot's order or time is beyond all that can be reached")
    return snapshot
