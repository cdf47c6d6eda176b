"""The hello: everything that the handshake needs to know about one node.

Each node sends one, and both run `decision.decide` on the same pair. A hello is built only from a
durable volume record, because the sync-first rule forbids showing a generation before it is stored.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from typing import Any

from repl.core.model.holder import HOLDER_CHARACTERS_MAX, are_marks_possible
from repl.core.model.lineage import STANDBY_CHARACTERS_MAX, Generation, Line, Lineage, Origin
from repl.core.model.placement import Placement
from repl.core.model.record import VolumeRecord
from repl.core.model.vouches import Vouch
from repl.core.wire import Fields, PeerError

#: Version of the hello and of the frames that may follow it. docs/internals/peer-protocol.md lists
#: what each version added. A node refuses a peer whose version differs by more than one.
PROTOCOL_VERSION = 3
#: Which rules of failover this release keeps. Those of level 1 came with release 0.6.
FAILOVER_LEVEL = 1
#: The same for stored digests. Level 1 keeps the durability rule, and knows `VerifyStep.LOST`.
DIGESTS_LEVEL = 2
#: A lineage on the wire has at most this many entries; `lineage.extend` keeps far fewer.
LINEAGE_MAX = 256
COUNTER_MAX = 1 << 48
#: The range of a lease that a peer may announce.
LEASE_MS_MIN, LEASE_MS_MAX = 100, 600_000
_LINE_KEYS = ("line", "parent_line", "root_line")
_ANYWHERE = Placement()


@dataclass(frozen=True, slots=True, kw_only=True)
class Hello:
    """One node's state. `base_*` and `tokens` come from its record of the other node.

    Each field is sent under its name, unless `_KEYS` has another. A field with a default is left
    out while it has that value. So the default is what a release that lacks the field means.
    """

    protocol: int
    node: str
    volume: str
    node_id: int
    volume_id: int
    size_bytes: int
    block_shift: int
    lineage: Lineage
    is_primary: bool
    cache_lost: bool
    inconsistent: bool
    everything_suspect: bool
    outdated: bool
    known_zeroes: bool
    #: The sender's bitmaps or suspect write intents mark blocks that may differ.
    has_dirt: bool
    #: The node id that the sender has recorded for the other node, or 0. The next three fields
    #: apply to that id.
    known_peer_id: int
    tokens: tuple[int, ...]
    base_from: int
    base_to: int
    #: The node id of the replica that this fresh one replaces, if an operator discarded it in
    #: favour of the connected peer's; otherwise 0.
    discarded_id: int = 0
    #: The id of the sender's arbiter; empty for manual failover.
    arbiter: str = ""
    #: The read lease that the sender gives, and expects in return; 0 if it uses none.
    lease_ms: int = 0
    #: Whether the sender has `export = "any"`. None if its version cannot forward requests.
    forwards: bool | None = None
    #: Whether the sender can change its replica's size, and knows the frames of a grow.
    can_grow: bool = False
    #: As in the volume record.
    size_is_open: bool = False
    #: Whether the sender knows the frames of a verify.
    verifies: bool = False
    #: Whether the sender knows every block in which the replicas can differ (`Peer.is_exact`). None
    #: if its version sends no receipts and keeps no log of writes.
    is_exact: bool | None = None
    #: How much evidence the sender's backing lacks (`Trust.doubt`).
    doubt: int = 0
    #: Whether the sender knows the requests about stored digests.
    digests: bool = False
    #: The sender's `DIGESTS_LEVEL`.
    digests_level: int = 0
    #: Whether the sender knows the frames of snapshots, and the mark of a rollback.
    snapshots: bool = False
    #: Whether the sender keeps clients away from a standby.
    standbys: bool = False
    #: Whether the sender can be a newcomer, and knows RETIRE.
    moves: bool = False
    #: Whether the sender can be a follower, and knows LEVEL.
    follows: bool = False
    #: Whether the sender keeps the marks of a second holder.
    shares_holds: bool = False
    #: The sender's `FAILOVER_LEVEL`.
    failover_level: int = 0
    #: What the sender asks of the follower, and what the follower has promised the receiver.
    wanted_vouch: Vouch = Vouch.NONE
    vouch: Vouch = Vouch.NONE
    #: Whether the sender's settings have three replicas. The receiver's may lag behind.
    has_three: bool = False
    #: Whether the sender has three replicas, and the receiver is not its peer.
    is_to_third: bool = False
    #: Whether the former member of the sender's provisional generation is to store `outdated`.
    dismisses_former: bool = False
    #: Whether the sender would be no source for that third node now, even if it is primary.
    only_asks: bool = False
    #: Whether the sender knows the request to save blocks before a repair.
    saves: bool = False
    #: As in the volume record. None if the sender's version knows no holders.
    voided_holder: int | None = None
    #: As in the sender's `Placement`. They are sent only while they can decide something.
    may_create: bool = True
    wanted_volume_id: int = 0
    #: None if the sender is an older version, which also ignores this field in our hello.
    crashed: bool | None = None
    #: Whether the sender keeps the blank-space rule. Release 0.2 zeroes new space without a check.
    checks_blank: bool = False
    #: As in the sender's record of the other node. None if its release resumes no copy.
    is_copy_resumable: bool | None = None
    #: The id of the snapshot that the sender's fresh replica equals, or 0.
    seed_id: int = 0
    #: As in the sender's `Placement`, while its replica is fresh.
    taken_ids: tuple[int, ...] = ()

    @property
    def fresh(self) -> bool:
        """Whether the sender's replica has no generation yet."""
        return not self.lineage


def build(
    *,
    node: str,
    volume: str,
    peer: str,
    record: VolumeRecord,
    block_shift: int,
    primary: bool,
    has_dirt: bool,
    discarded_id: int = 0,
    arbiter: str = "",
    lease_s: float = 0.0,
    forwards: bool = False,
    verifies: bool = False,
    digests: bool = False,
    is_exact: bool = False,
    doubt: int = 0,
    snapshots: bool = False,
    checks_blank: bool = False,
    placement: Placement = _ANYWHERE,
    is_to_third: bool = False,
    only_asks: bool = False,
    dismisses_former: bool = False,
    failover_level: int = FAILOVER_LEVEL,
    wanted_vouch: Vouch = Vouch.NONE,
    vouch: Vouch = Vouch.NONE,
) -> Hello:
    """Build this node's hello for `peer`. `primary` is the active role, not the stored one."""
    known = record.peer(peer)
    return Hello(
        protocol=PROTOCOL_VERSION,
        node=node,
        volume=volume,
        node_id=record.node_id,
        volume_id=record.volume_id,
        size_bytes=record.size_bytes,
        block_shift=block_shift,
        lineage=record.lineage,
        is_primary=primary,
        cache_lost=record.cache_lost,
        crashed=record.crashed,
        inconsistent=record.inconsistent,
        everything_suspect=record.everything_suspect,
        outdated=record.outdated,
        known_zeroes=record.known_zeroes,
        seed_id=record.unused_seed_id,
        has_dirt=has_dirt,
        known_peer_id=known.node_id,
        tokens=known.tokens,
        base_from=known.base_from,
        base_to=known.base_to,
        is_copy_resumable=known.is_copy_resumable,
        discarded_id=discarded_id if record.fresh else 0,
        arbiter=arbiter,
        lease_ms=int(lease_s * 1000),
        forwards=forwards,
        can_grow=True,
        size_is_open=record.size_is_open,
        verifies=verifies,
        digests=digests,
        digests_level=DIGESTS_LEVEL if digests else 0,
        is_exact=is_exact,
        doubt=doubt,
        snapshots=snapshots,
        standbys=snapshots,
        moves=True,
        follows=True,
        shares_holds=True,
        failover_level=failover_level,
        wanted_vouch=wanted_vouch,
        vouch=vouch,
        has_three=bool(placement.others),
        is_to_third=is_to_third,
        only_asks=only_asks,
        dismisses_former=dismisses_former,
        checks_blank=checks_blank,
        saves=snapshots and digests,
        voided_holder=record.voided_holder,
        may_create=placement.may_create or not record.fresh,
        wanted_volume_id=0 if placement.volume_id == record.volume_id else placement.volume_id,
        taken_ids=placement.taken_ids if record.fresh else (),
    )


def generation_to_json(generation: Generation) -> dict[str, Any]:
    """Return a generation as the object that HELLO and GENERATION frames carry."""
    marks = {
        "rollback_to": generation.rollback_to,
        "standby": generation.standby,
        "holder": generation.holder,
        "holder_number": generation.holder_number,
        "second_holder": generation.second_holder,
        "shared_number": generation.shared_number,
        "line": generation.line.id,
        "parent_line": generation.line.parent,
        "root_line": generation.line.root,
        "followed": generation.followed,
        "follower": generation.follower,
        "former": generation.former,
        "records_grants": generation.records_grants,
        "overwrite_id": generation.overwrite_id,
    }
    return {
        "counter": generation.counter,
        "id": generation.id,
        "primary": generation.primary,
        "members": list(generation.members),
        "answered": generation.answered,
        "origin": generation.origin.value,
        "made_at_s": generation.made_at_s,
        "permit": generation.permit,
    } | {key: value for key, value in marks.items() if value}


def generation_from_fields(fields: Fields) -> Generation:
    """Parse a generation that a peer sent. Raises `PeerError` if it is invalid."""
    origin = fields.text("origin", 40)
    if origin not in {known.value for known in Origin}:
        raise PeerError(f"a generation has the unknown origin {origin!r}")
    members = fields.numbers("members", 32)
    counter, identifier = fields.number("counter"), fields.number("id")
    if counter > COUNTER_MAX:
        raise PeerError("a generation's counter is beyond all that can be reached")
    if not members or list(members) != sorted(set(members)) or not counter or not identifier:
        raise PeerError("a generation has no members, an unordered set, or a zero id")
    follower = fields.number("follower") if fields.has("follower") else 0
    if follower in members:
        raise PeerError("a generation's follower is a member too")
    holder = _holder_name(fields, "holder")
    holder_number = _holder_number(fields, "holder_number") or 0
    second_holder = _holder_name(fields, "second_holder")
    shared_number = _holder_number(fields, "shared_number") or 0
    if not are_marks_possible(holder, holder_number, second_holder, shared_number):
        raise PeerError("a generation's holders and their numbers do not fit together")
    return Generation(
        follower=follower,
        former=fields.number("former") if fields.has("former") else 0,
        records_grants=fields.has("records_grants") and fields.flag("records_grants"),
        overwrite_id=fields.number("overwrite_id") if fields.has("overwrite_id") else 0,
        counter=counter,
        id=identifier,
        primary=fields.number("primary"),
        members=members,
        answered=fields.flag("answered"),
        origin=Origin(origin),
        made_at_s=fields.number("made_at_s"),
        permit=fields.text("permit", 400),
        rollback_to=fields.number("rollback_to") if fields.has("rollback_to") else 0,
        standby=fields.text("standby", STANDBY_CHARACTERS_MAX) if fields.has("standby") else "",
        holder=holder,
        holder_number=holder_number,
        second_holder=second_holder,
        shared_number=shared_number,
        line=Line(*(fields.number(key) if fields.has(key) else 0 for key in _LINE_KEYS)),
        followed=fields.text("followed", STANDBY_CHARACTERS_MAX) if fields.has("followed") else "",
    )


def _holder_name(fields: Fields, key: str) -> str:
    return fields.text(key, HOLDER_CHARACTERS_MAX) if fields.has(key) else ""


def _holder_number(fields: Fields, key: str) -> int | None:
    number = fields.number(key) if fields.has(key) else None
    if number is not None and number > COUNTER_MAX:
        raise PeerError("a holder's number is beyond all that can be reached")
    return number


def _vouch(fields: Fields, key: str) -> Vouch:
    """Parse a kind of promise. One of a later release counts as none."""
    text = fields.text(key, 40) if fields.has(key) else ""
    return next((each for each in Vouch if each.value == text), Vouch.NONE)


def lineage_from_fields(fields: Fields) -> Lineage:
    """Parse a lineage. Raises `PeerError` unless its counters descend and its ids are distinct."""
    entries = tuple(generation_from_fields(item) for item in fields.objects("lineage", LINEAGE_MAX))
    for newer, older in pairwise(entries):
        if newer.counter <= older.counter:
            raise PeerError("a lineage's counters do not descend")
    if len({entry.id for entry in entries}) != len(entries):
        raise PeerError("a lineage names a generation twice")
    return entries


#: The fields that have another name on the wire.
_KEYS = {
    "is_exact": "exact",
    "has_three": "three",
    "is_to_third": "to_third",
    "is_copy_resumable": "resumable",
}
#: How to parse the fields that are neither a flag nor any number.
_PARSERS: dict[str, Callable[[Fields, str], Any]] = {
    "node": partial(Fields.text, longest=64),
    "volume": partial(Fields.text, longest=64),
    "arbiter": partial(Fields.text, longest=100),
    "lineage": lambda fields, _key: lineage_from_fields(fields),
    "tokens": partial(Fields.numbers, most=2),
    "taken_ids": Fields.numbers,
    "wanted_vouch": _vouch,
    "vouch": _vouch,
    "voided_holder": _holder_number,
}
_PARSERS_BY_TYPE = {"int": Fields.number, "bool": Fields.flag, "bool | None": Fields.flag}


def to_json(hello: Hello) -> dict[str, Any]:
    """Return the body of a HELLO frame."""
    body = {}
    for field in dataclasses.fields(Hello):
        value = getattr(hello, field.name)
        if value != field.default:
            body[_KEYS.get(field.name, field.name)] = _value_to_json(value)
    return body


def _value_to_json(value: object) -> object:
    match value:
        case tuple():
            return [_value_to_json(each) for each in value]
        case Generation():
            return generation_to_json(value)
        case Vouch():
            return value.value
    return value


def from_json(body: dict[str, Any]) -> Hello:
    """Parse the body of a HELLO frame; raise `PeerError` on a missing or impossible field."""
    fields = Fields("HELLO", body)
    values: dict[str, Any] = {}
    for field in dataclasses.fields(Hello):
        key = _KEYS.get(field.name, field.name)
        if fields.has(key) or field.default is dataclasses.MISSING:
            parse = _PARSERS.get(field.name) or _PARSERS_BY_TYPE[str(field.type)]
            values[field.name] = parse(fields, key)
    hello = Hello(**values)
    if (hello.lease_ms or hello.arbiter) and not LEASE_MS_MIN <= hello.lease_ms <= LEASE_MS_MAX:
        raise PeerError(f"HELLO: a lease of {hello.lease_ms} ms is out of range")
    if not hello.node_id:
        raise PeerError("HELLO: a node id is never 0")
    if bool(hello.volume_id) != bool(hello.lineage):
        raise PeerError("HELLO: a volume id comes with the first generation, not before or after")
    if hello.seed_id and (hello.known_zeroes or not hello.fresh):
        raise PeerError("HELLO: only a fresh replica that is not blank has a seed")
    return hello
