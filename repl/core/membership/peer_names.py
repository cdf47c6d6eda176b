"""What becomes of the peers' records when the configuration names another peer.

The metadata knows a peer by its node id, but the configuration has only a name. A new name may be
the same replica or a stranger, and only a handshake tells. Until then the record under the new name
is the **heir** of the former peer. It takes over that peer's dirty bitmap and base, but not its id,
so it is no member and proves nothing.
"""

from __future__ import annotations

from dataclasses import replace

from repl.core.membership.identity import possibly_newer
from repl.core.model.record import PEERS_MAX, Bitmaps, PeerRecord, VolumeRecord
from repl.core.state.volume_state import Peer


def configure_peers(
    record: VolumeRecord, maps: Bitmaps, names: tuple[str, ...], slots: int
) -> VolumeRecord:
    """Return the record with an entry for each configured peer, and give each a dirty bitmap.

    If that takes more than `slots` entries, retired ones are dropped. Call it before
    `VolumeRecord.open`, which voids the bases of the retired peers.
    """
    known = [peer.name for peer in record.peers]
    for name in names:
        if name not in maps.dirty:
            maps.dirty[name] = Bitmaps.empty(record.size_bytes, (name,)).dirty[name]
        if name not in known:
            record = replace(record, peers=(*record.peers, PeerRecord(name)))
    if len(names) == 1:
        record = _inherit(record, maps, record.peer(names[0]))
    for peer in record.peers:
        if peer.heir_of and peer.name not in names:
            record = record.with_peer(replace(peer, heir_of=0))
    return _fit(record, names, slots)


def with_newcomer(record: VolumeRecord, name: str, *kept: str) -> VolumeRecord:
    """Return the record with an entry for a newcomer. It has no base, so its resync is full.

    kept: the nodes whose entries must stay.
    """
    known = next((each for each in record.peers if each.name == name), None)
    if known is not None:
        return record.with_peer(replace(known.with_base(0), heir_of=0))
    return _fit(replace(record, peers=(*record.peers, PeerRecord(name))), (*kept, name), PEERS_MAX)


def _fit(record: VolumeRecord, names: tuple[str, ...], slots: int) -> VolumeRecord:
    while len(record.peers) > slots:
        retired = [peer for peer in record.peers if peer.name not in names]
        unneeded = min(retired, key=lambda peer: _worth(record, peer))
        record = replace(record, peers=tuple(p for p in record.peers if p is not unneeded))
    return record


def _inherit(record: VolumeRecord, maps: Bitmaps, heir: PeerRecord) -> VolumeRecord:
    """Give `heir` the bitmap of the peer that was configured last, if that had another name."""
    if heir.base_from or heir.heir_of:
        return record
    retired = [peer for peer in record.peers if peer is not heir]
    # A peer that is not configured loses its base, so only the last one can still have one.
    former = next((peer for peer in retired if peer.base_from or peer.heir_of), None)
    if former is None and not heir.node_id:
        met = [peer for peer in retired if peer.node_id]
        former = max(met, key=lambda peer: _worth(record, peer), default=None)
    if former is None:
        return record
    node_id = former.heir_of or former.node_id
    if node_id != heir.node_id and heir.node_id in _needed(record):
        return record  # the replica that had this name must not be forgotten
    maps.dirty[heir.name].merge(maps.dirty[former.name])
    heir_of = 0 if node_id == heir.node_id else node_id
    return record.with_peer(
        replace(heir, base_from=former.base_from, base_to=former.base_to, heir_of=heir_of)
    )


def _needed(record: VolumeRecord) -> set[int]:
    """Return the ids of the replicas that a promotion must take into account."""
    return possibly_newer(record) | set(record.generation.members if record.lineage else ())


def _worth(record: VolumeRecord, peer: PeerRecord) -> tuple[bool, bool, int]:
    """Rank a retired peer. The last criterion is the newest generation that it was a member of."""
    has_heir = peer.node_id in [each.heir_of for each in record.peers if each.heir_of]
    counters = [entry.counter for entry in record.lineage if peer.node_id in entry.members]
    return has_heir, peer.node_id in _needed(record), max(counters, default=0)


def as_expected(record: VolumeRecord, name: str) -> VolumeRecord:
    """Return the record as it will be if the peer with this name is the former one.

    A HELLO shows that record. Its tokens and its base apply only to a peer with that node id.
    """
    heir = record.peer(name)
    if not heir.heir_of:
        return record
    former = _former(record, heir)
    renamed = replace(former, name=name, base_from=heir.base_from, base_to=heir.base_to)
    others = tuple(peer for peer in record.peers if peer is not former)
    return replace(record, peers=others).with_peer(renamed)


def _former(record: VolumeRecord, heir: PeerRecord) -> PeerRecord:
    return next(peer for peer in reversed(record.peers) if peer.node_id == heir.heir_of)


def on_hello(peer: Peer, node_id: int) -> None:
    """Settle an heir's entry, now that the peer has shown its node id.

    A stranger changes nothing here. It gets its entry from a handshake that both nodes accept.
    """
    volume = peer.volume
    heir = volume.record.peer(peer.name)
    if not heir.heir_of:
        return
    if node_id == heir.heir_of:
        former = _former(volume.record, heir).name
        volume.change_record(as_expected(volume.record, peer.name))
        volume.emit("PEER_RENAMED", peer=peer.name, former=former)
    elif node_id == heir.node_id:
        # The replica that had this name before is back. The inherited base is not its own.
        volume.update_peer(replace(heir, heir_of=0, base_from=0, base_to=0))
