"""The volume record: the durable state of one volume, as kept in the metadata superblock.

`VolumeRecord` is immutable. Each change creates a new record, which a `Commit` makes durable before
anything that depends on it happens. `Bitmaps` holds the bitmaps that go with the record.
docs/internals/metadata-format.md defines the on-disk format, and this module defines what each
field means.
"""

from __future__ import annotations

from collections.abc import Container
from dataclasses import dataclass, field, replace

from repl.core.model.bitmap import DIRTY_PAGE_BYTES, INTENT_PAGE_BYTES, Bitmap
from repl.core.model.coverage import EXTENT_SHIFT
from repl.core.model.failover import LogPosition
from repl.core.model.holder import Hold, Holds
from repl.core.model.lineage import (
    Generation,
    Line,
    Lineage,
    mark_answered,
    with_lines,
    with_overwrites,
)

#: Size limit of a dirty bitmap. Larger volumes use a larger block size to stay within it.
DIRTY_MAP_BYTES_MAX = 32 << 20
BLOCK_SHIFT_MIN = 12
#: Write-intent extents are 1 MiB for volumes up to this size, and 4 MiB for larger ones.
LARGE_VOLUME_BYTES = 1 << 40
TOKENS_KEPT = 2
#: The most peers in a record, former ones included.
PEERS_MAX = 4
#: A bit of the change map covers 16 blocks.
CHANGE_SHIFT = 4


@dataclass(frozen=True, slots=True)
class PeerRecord:
    """The durable state kept for one configured peer."""

    name: str
    #: The peer's node id at the last accepted handshake; 0 before the first.
    node_id: int = 0
    #: Contact tokens, newest first, at most two. The handshake compares them to detect a node that
    #: was restored from a backup, a snapshot or a clone.
    tokens: tuple[int, ...] = ()
    #: The base of the peer's dirty bitmap (the bitmap-base rule): the ids of the last generation
    #: that the peer confirmed storing and of the last one offered to it. The bitmap is valid if the
    #: peer's current generation lies in that interval. Both are 0 if there is no valid base.
    base_from: int = 0
    base_to: int = 0
    #: Wall-clock time at which the last contact ended. It is 0 during contact, and stays 0 if this
    #: node went down during contact. For display only; never compared.
    contact_lost_s: int = 0
    #: The node id of the peer under its former name, whose dirty bitmap and base this record has
    #: taken over. 0 once a handshake has shown who has this name.
    heir_of: int = 0
    #: `Peer.is_exact` at the last clean close. It is false while the volume is open.
    is_exact: bool = False
    #: One of the two replicas is blank and is being copied from the other, and this node has kept
    #: its part of the resume rule since that began. See `repl/core/resync/resuming.py`.
    is_copy_resumable: bool = False

    @property
    def has_valid_bitmap(self) -> bool:
        """Whether the dirty bitmap describes this very replica: by a base, or the resume rule."""
        return (bool(self.base_to) or self.is_copy_resumable) and not self.heir_of

    def with_base(self, generation_id: int) -> PeerRecord:
        """Start the dirty bitmap anew from a generation that the peer has stored, or 0 for none."""
        return replace(
            self, base_from=generation_id, base_to=generation_id, is_copy_resumable=False
        )


@dataclass(frozen=True, slots=True)
class VolumeRecord:
    """The durable record of one volume on one node."""

    node_id: int
    size_bytes: int
    #: Created with the first generation; 0 while the replica is fresh.
    volume_id: int = 0
    #: Current generation first; empty while fresh.
    lineage: Lineage = ()
    is_primary: bool = False
    #: Writes that were applied but not synced may have been lost in a power failure. Set at open if
    #: the last close was not clean and the boot id has changed or is unknown.
    cache_lost: bool = False
    #: The process ended without a clean stop since the replicas were last known to be identical. A
    #: sync may have failed in that process without the failure being stored.
    crashed: bool = False
    #: The replica is the target of an unfinished resync, or its disk failed.
    inconsistent: bool = False
    #: With `inconsistent`: no block can be trusted (a disk error, or an ordered full comparison).
    everything_suspect: bool = False
    #: With `inconsistent`: the id of the generation being resynced from; 0 after a disk error.
    source_generation: int = 0
    outdated: bool = False
    #: `repld` created the backing file, and it has never been written.
    known_zeroes: bool = False
    #: This node gave its peer a promotion grant when it stopped. Cleared at the next contact.
    released: bool = False
    #: This node holds a promotion grant from its peer. The grant is void after the next contact
    #: with a replica that holds data, and with the next generation.
    holds_release: bool = False
    #: Ids of the peer's generations that were discarded when this node was kept in a split-brain.
    discarded: tuple[int, ...] = ()
    #: The last close was a clean one; false while the volume is open.
    clean: bool = True
    #: The kernel's boot id at the last open; empty when unknown.
    boot_id: str = ""
    peers: tuple[PeerRecord, ...] = ()
    #: No size was configured, so `size_bytes` is the backing's. It yields to the peer's size until
    #: the first agreed handshake or promotion.
    size_is_open: bool = False
    #: The primary may write without a receipt, so after a crash its write intents count.
    is_eager: bool = False
    #: The id of the snapshot area, or 0. The files of any other area are void.
    snapshots_id: int = 0
    #: A serial that the area's index has had, and a length of the live log at that serial.
    snapshots_serial: int = 0
    snapshots_length: int = 0
    #: The id of the digest file, or 0, and a serial that the file has had. Any other file is void.
    digests_id: int = 0
    digests_serial: int = 0
    #: The start and the end of each range whose digests outlive a crash. See `guards.py`.
    guarded: tuple[int, ...] = ()
    #: The same for the ranges that are known not to be the data. See `condemned.py`.
    condemned: tuple[int, ...] = ()
    #: Whether `condemned` has had no room for some blocks, which only their digests protect.
    has_overflowed: bool = False
    #: Whether listed damage may lack its digest, although it is neither overwritten nor condemned.
    has_bare_damage: bool = False
    #: The nodes of the last move: the former peer, and the one that has taken its place.
    moved_from: str = ""
    moved_to: str = ""
    #: The id of the generation in which it did, until it is known to have stored that. Then 0.
    move_generation: int = 0
    #: The last number of holds whose acknowledged writes this replica may have lost with its power.
    voided_holder: int = 0
    #: With three replicas: which of the two other nodes is the peer. Otherwise empty.
    peer_name: str = ""
    #: With three replicas: a position of the arbiter's log at which this node was armed, or empty.
    #: Its cluster id takes two numbers, because it has 64 bits.
    armed_position: tuple[int, ...] = ()
    #: The id of the snapshot as whose copy the backing began, or 0. It stays if the volume's first
    #: generation is made from that copy, and ends when no block of it is relied on any more.
    seed_id: int = 0

    @property
    def fresh(self) -> bool:
        """Whether this replica has no generation yet."""
        return not self.lineage

    @property
    def unused_seed_id(self) -> int:
        """The id of the snapshot that this fresh replica equals, or 0."""
        return self.seed_id if self.fresh else 0

    @property
    def has_known_content(self) -> bool:
        """Whether `repld` created the backing, blank or from a seed, and has not used it yet."""
        return self.known_zeroes or bool(self.unused_seed_id)

    @property
    def generation(self) -> Generation:
        """The current generation of a volume that is not fresh."""
        return self.lineage[0]

    @property
    def alone(self) -> bool:
        """Whether the in-sync set is this node only."""
        return bool(self.lineage) and self.lineage[0].members == (self.node_id,)

    @property
    def last_shared(self) -> Generation | None:
        """The newest generation that has another member than this node."""
        return next((entry for entry in self.lineage if entry.members != (self.node_id,)), None)

    @property
    def is_follower(self) -> bool:
        """Whether this replica is the follower of its current generation."""
        return bool(self.lineage) and self.lineage[0].follower == self.node_id

    @property
    def is_held(self) -> bool:
        """Whether a node or a fence holds the volume."""
        if not self.lineage:
            return False
        current = self.lineage[0]
        return bool(current.holder) and current.holder_number != self.voided_holder

    @property
    def holds(self) -> Holds:
        """The current holds. Those that a power loss has voided are left out."""
        if self.is_held:
            return self.lineage[0].holds
        return Holds((), self.lineage[0].holder_number if self.lineage else 0)

    @property
    def hold(self) -> Hold:
        """The oldest of the current holds. It names no node if there is none."""
        return self.holds.first

    @property
    def line(self) -> Line:
        """The current line, with real ids. `parent` is 0 for a first line."""
        line, first = self.lineage[0].line if self.lineage else Line(), self.volume_id
        return Line(line.id or first, line.id and (line.parent or first), line.root or first)

    @property
    def lacking(self) -> int:
        """The number of newest generations from which this replica may lack acknowledged writes.

        Losing unsynced writes affects at most the current generation. Every member had all older
        writes on stable storage before it stored that generation. The sync-first rule, the join
        rule, a demotion's flush and the crash-recovery resync ensure this.

        An unfinished resync adds nothing to the count. The missing writes belong to the source's
        generations, which are not in this lineage.
        """
        if self.everything_suspect:
            return len(self.lineage)
        if not self.cache_lost or self.fresh or self.alone:
            return 0
        # Only the primary's record has the `answered` mark. A secondary must assume that any
        # generation with a primary acknowledged writes.
        primary = self.generation.primary
        return int(self.generation.answered if primary == self.node_id else primary != 0)

    @property
    def log_position(self) -> LogPosition | None:
        """The position in `armed_position`, if there is one."""
        if not self.armed_position:
            return None
        high, low, *rest = self.armed_position
        return LogPosition(high << 32 | low, *rest)

    @property
    def must_record_grant(self) -> bool:
        """Whether this node holds a promotion grant to which the recording rule applies."""
        return self.holds_release and not self.fresh and self.generation.records_grants

    def peer(self, name: str) -> PeerRecord:
        """Return the record of a configured peer. Passing an unknown name is a bug."""
        return next(record for record in self.peers if record.name == name)

    # Transitions. Each returns a new record, which takes effect on disk with the next commit.
    # Opening and closing.

    def open(self, boot_id: str, configured_peers: Container[str]) -> VolumeRecord:
        """Mark the volume as open, and record what an unclean close may have lost.

        No dirty bits are kept for a peer that was removed from the configuration, so its bitmap
        base is voided. If it is added again, the bitmap-base rule then forces a full comparison.
        """
        rebooted = not boot_id or (not self.fresh and self.boot_id != boot_id)
        peers = tuple(
            known if known.name in configured_peers else known.with_base(0)
            for known in (replace(each, is_exact=False) for each in self.peers)
        )
        voids_hold = rebooted and not self.clean and self.hold.node
        return replace(
            self,
            voided_holder=self.holds.last_number if voids_hold else self.voided_holder,
            clean=False,
            is_eager=False,
            boot_id=boot_id,
            cache_lost=self.cache_lost or (rebooted and not self.clean),
            crashed=self.crashed or not (self.clean or self.fresh),
            peers=peers,
        )

    def close(self, *, resume: bool, exact_peers: Container[str] = ()) -> VolumeRecord:
        """Mark a clean close. With `resume`, the next start asks for the primary role again."""
        peers = tuple(replace(known, is_exact=known.name in exact_peers) for known in self.peers)
        return replace(self, clean=True, is_primary=resume and not self.inconsistent, peers=peers)

    def with_peer(self, known: PeerRecord) -> VolumeRecord:
        """Replace the record of one peer."""
        peers = tuple(known if old.name == known.name else old for old in self.peers)
        return replace(self, peers=peers)

    def with_peer_name(self, name: str) -> VolumeRecord:
        """Record which of the two other nodes is the peer, or "" without a third replica."""
        return self if name == self.peer_name else replace(self, peer_name=name)

    def with_log_position(self, position: LogPosition) -> VolumeRecord:
        """Record a position of the arbiter's log at which this node is armed."""
        return replace(self, armed_position=(*divmod(position.cluster_id, 1 << 32), *position[1:]))

    def forget_copies(self) -> VolumeRecord:
        """Make each unfinished copy from or to this replica compare the whole volume again."""
        peers = tuple(replace(known, is_copy_resumable=False) for known in self.peers)
        return self if peers == self.peers else replace(self, peers=peers)

    def with_snapshots(self, area_id: int, serial: int, length: int) -> VolumeRecord:
        """Name the snapshot area, and record how far it has come."""
        if (area_id, serial, length) == (
            self.snapshots_id,
            self.snapshots_serial,
            self.snapshots_length,
        ):
            return self
        return replace(self, snapshots_id=area_id, snapshots_serial=serial, snapshots_length=length)

    def inherit_snapshots(self, former: VolumeRecord) -> VolumeRecord:
        """Take over the area of the backing's former record. Its snapshots become suspect."""
        if not former.snapshots_id:
            return self
        area = former.snapshots_id, former.snapshots_serial, former.snapshots_length
        return self.invalidate().with_snapshots(*area)

    def with_digests(self, digests_id: int, serial: int) -> VolumeRecord:
        """Name the digest file, and record how far it has come."""
        return replace(self, digests_id=digests_id, digests_serial=serial)

    def with_guarded(self, guarded: tuple[int, ...]) -> VolumeRecord:
        """Name the guarded ranges. The commit of this record must store `uncovered` too."""
        return replace(self, guarded=guarded)

    def with_condemned(self, condemned: tuple[int, ...]) -> VolumeRecord:
        """Name the condemned ranges."""
        return replace(self, condemned=condemned)

    def with_overflow(self, has_overflowed: bool) -> VolumeRecord:
        """Say whether the condemned ranges lack blocks for which they have had no room."""
        return replace(self, has_overflowed=has_overflowed)

    def with_bare_damage(self, has_bare_damage: bool) -> VolumeRecord:
        """Say whether listed damage may have lost its digest without being condemned."""
        return replace(self, has_bare_damage=has_bare_damage)

    def with_voided_holder(self, number: int) -> VolumeRecord:
        """Take the source's `voided_holder` at the end of a resync, together with its data."""
        return self if number == self.voided_holder else replace(self, voided_holder=number)

    # The size.

    def resize(self, size_bytes: int) -> VolumeRecord:
        """Take a new size. The new space must read as zeroes durably (the zero-first rule)."""
        is_open = self.size_is_open and size_bytes < self.size_bytes
        return replace(self, size_bytes=size_bytes, size_is_open=is_open)

    def fix_size(self) -> VolumeRecord:
        """Record that the replica will never become smaller."""
        return replace(self, size_is_open=False) if self.size_is_open else self

    # Generations.

    def create(self, volume_id: int, first: Generation) -> VolumeRecord:
        """Give a fresh replica its volume id and its first generation."""
        return replace(self, volume_id=volume_id, lineage=(first,), known_zeroes=False)

    def start_generation(self, lineage: Lineage) -> VolumeRecord:
        """Take a lineage that this node has extended.

        A promotion grant is valid only for the in-sync set in which it was given, so it ends.
        """
        return replace(self, lineage=lineage, holds_release=False)

    def set_answered(self, answered: bool) -> VolumeRecord:
        """Set or remove the `answered` mark of the current generation."""
        return replace(self, lineage=mark_answered(self.lineage, answered))

    def end_recording(self) -> VolumeRecord:
        """Record that the peer may have continued unseen from the last generation with it."""
        shared = self.last_shared
        if shared is None or not shared.records_grants:
            return self
        unmarked = replace(shared, records_grants=False)
        entries = tuple(unmarked if entry is shared else entry for entry in self.lineage)
        return replace(self, lineage=entries)

    def learn_lines(self, theirs: Lineage) -> VolumeRecord:
        """Take the lines that this node did not store while it ran 0.3, and what 0.5 dropped."""
        filled = with_overwrites(with_lines(self.lineage, theirs), theirs)
        return self if filled == self.lineage else replace(self, lineage=filled)

    def confirm_activation(self) -> VolumeRecord:
        """Record that the store knows of the activation. The peer learns it with a generation."""
        return replace(self, lineage=(replace(self.generation, followed=""), *self.lineage[1:]))

    def join(self, volume_id: int, lineage: Lineage, *, released: bool) -> VolumeRecord:
        """Take the peer's lineage as a member of its newest generation, and become up-to-date.

        `released` keeps a handover in force, and with it the `outdated` flag.
        """
        return replace(
            self,
            lineage=with_overwrites(with_lines(lineage, self.lineage), self.lineage),
            volume_id=volume_id,
            is_primary=False,
            inconsistent=False,
            everything_suspect=False,
            source_generation=0,
            outdated=self.outdated and released,
            released=released,
            cache_lost=False,
            crashed=False,
            known_zeroes=False,
        )

    def confirm_join(self) -> VolumeRecord:
        """Record on the resync source that the peer has stored its join."""
        return replace(self, cache_lost=False, crashed=False, outdated=False, released=False)

    # Moves.

    def begin_move(self, leaving: str, newcomer: str) -> VolumeRecord:
        """Record that the current generation has the newcomer in place of the former peer."""
        swap_id = self.generation.id
        moved = replace(self, moved_from=leaving, moved_to=newcomer, move_generation=swap_id)
        # Only the former peer can have a grant of this node, and no handshake with it will come.
        return moved.end_handover()

    def confirm_move(self) -> VolumeRecord:
        """Record that the newcomer has stored its join."""
        return replace(self, move_generation=0) if self.move_generation else self

    def forget_move(self) -> VolumeRecord:
        """Record that the configured peer is the peer."""
        if not self.moved_to:
            return self
        return replace(self, moved_from="", moved_to="", move_generation=0)

    # Roles and promotion grants.

    def become_primary(self) -> VolumeRecord:
        """Take the primary role, which uses up a promotion grant and fixes the size."""
        return replace(
            self.fix_size(),
            is_primary=True,
            outdated=False,
            holds_release=False,
            known_zeroes=False,
        )

    def become_secondary(self) -> VolumeRecord:
        """Give up the primary role, and with it the right to resume that role."""
        return replace(self, is_primary=False)

    def set_eager(self, is_eager: bool) -> VolumeRecord:
        """Record whether writes may reach the local disk before the member knows of them."""
        return replace(self, is_eager=is_eager)

    def give_grant(self, *, outdated: bool) -> VolumeRecord:
        """Hand over: this node will not be promoted before its next contact with the peer."""
        return replace(self, released=True, is_primary=False, outdated=outdated)

    def end_handover(self) -> VolumeRecord:
        """Record that the peer no longer holds the promotion grant that this node gave it."""
        return replace(self, released=False)

    def take_grant(self) -> VolumeRecord:
        """Hold the promotion grant from the peer's handover."""
        return replace(self, holds_release=True)

    def void_grant(self) -> VolumeRecord:
        """Drop the promotion grant that this node holds."""
        return replace(self, holds_release=False)

    # The state of the replica.

    def mark_failed(self) -> VolumeRecord:
        """Record a disk error, after which no block can be trusted."""
        return replace(
            self.forget_copies(),
            inconsistent=True,
            everything_suspect=True,
            is_primary=False,
            source_generation=0,
            seed_id=0,
        )

    def invalidate(self) -> VolumeRecord:
        """Distrust every block, so that the next handshake starts a full comparison."""
        return replace(
            self.forget_copies(),
            inconsistent=True,
            everything_suspect=True,
            source_generation=0,
            holds_release=False,
            seed_id=0,
        )

    def forget_seed(self) -> VolumeRecord:
        """Record that a full resync overwrites the replica, whatever it began as."""
        return replace(self, seed_id=0) if self.seed_id else self

    def mark_outdated(self) -> VolumeRecord:
        """Record that the peer may have newer data, and give up the primary role."""
        return replace(self, outdated=True, is_primary=False)

    def become_target(self, source_generation: int) -> VolumeRecord:
        """Become the inconsistent target of a resync."""
        return replace(
            self,
            inconsistent=True,
            source_generation=source_generation,
            is_primary=False,
            known_zeroes=False,
        )

    def follow_source(self, source_generation: int) -> VolumeRecord:
        """Record on a resync target that the source has started a generation without it."""
        return replace(self, source_generation=source_generation)

    def finish_crash_recovery(self) -> VolumeRecord:
        """Record that a crash-recovery resync has made the replicas identical."""
        return replace(self, cache_lost=False, crashed=False, outdated=False)

    def accept_data_loss(self) -> VolumeRecord:
        """Declare this replica authoritative as it is, for `--lose-data`."""
        return replace(
            self,
            inconsistent=False,
            everything_suspect=False,
            source_generation=0,
            cache_lost=False,
            crashed=False,
        )

    def rewind(self, lineage: Lineage, source_generation: int) -> VolumeRecord:
        """Return to an earlier lineage. The replica is inconsistent until it is resynced."""
        return replace(
            self, lineage=lineage, inconsistent=True, source_generation=source_generation
        )

    def win_split_brain(self, discarded: tuple[int, ...]) -> VolumeRecord:
        """Record that this replica is kept and that the `discarded` generations are not.

        This cancels any agreement to an earlier, opposite command that the peer never stored.
        """
        return replace(self, discarded=discarded, outdated=False)


def block_shift_for(size_bytes: int) -> int:
    """Return log2 of the dirty bitmap's block size, chosen to keep the bitmap within 32 MiB."""
    shift = BLOCK_SHIFT_MIN
    while (size_bytes >> shift) > DIRTY_MAP_BYTES_MAX * 8:
        shift += 1
    return shift


def extent_shift_for(size_bytes: int) -> int:
    """Return log2 of the write-intent extent size."""
    return 22 if size_bytes > LARGE_VOLUME_BYTES else 20


@dataclass(slots=True)
class Bitmaps:
    """The in-memory bitmaps of one volume, which are authoritative between commits."""

    intents: Bitmap
    #: The resync bitmap: blocks of this replica that an unfinished resync may still have to copy.
    remaining: Bitmap
    #: The change map: what has changed since the newest bookmark. It needs a snapshot area.
    changed: Bitmap
    #: The blocks without a valid stored digest, and the extents with a table. See `Coverage`.
    uncovered: Bitmap
    tabled: Bitmap
    #: The dirty bitmaps, by peer name: blocks that the peer may lack.
    dirty: dict[str, Bitmap] = field(default_factory=dict)
    #: The bits of `uncovered` that were read from intact pages. None unless damage has set others.
    intact_uncovered: Bitmap | None = None

    @classmethod
    def empty(cls, size_bytes: int, peers: tuple[str, ...]) -> Bitmaps:
        """Return empty bitmaps with the right granularity for a volume of this size."""
        block_shift = block_shift_for(size_bytes)

        def blank() -> Bitmap:
            return Bitmap(size_bytes, block_shift, DIRTY_PAGE_BYTES)

        return cls(
            intents=Bitmap(size_bytes, extent_shift_for(size_bytes), INTENT_PAGE_BYTES),
            remaining=blank(),
            changed=Bitmap(size_bytes, block_shift + CHANGE_SHIFT, DIRTY_PAGE_BYTES),
            uncovered=blank(),
            tabled=Bitmap(size_bytes, EXTENT_SHIFT, DIRTY_PAGE_BYTES),
            dirty={name: blank() for name in peers},
        )
