"""The core's three dealings with the lane: grant a run, catch up after it, and adopt its writes.

Between a grant and the catch-up, the core only stores new write intents and saves old blocks. A
write that is still in the lane afterwards is in all of the core's bitmaps and logs, but not in its
tables of writes in flight. Code that needs those complete calls `VolumeState.lane.recall` first.
"""

from __future__ import annotations

from typing import NamedTuple

from repl.core import wire
from repl.core.lane.permissions import (
    against_frames,
    against_reads,
    against_writes,
    is_sent_writes,
)
from repl.core.model.differences import Span
from repl.core.model.lane import (
    Blocks,
    Conditions,
    Decline,
    DigestGrant,
    FrameGrant,
    FrameNews,
    Grant,
    Journal,
    LinkGrant,
    LinkNews,
    Range,
    SyncBy,
    SyncGrant,
    TrimGrant,
    WriteGrant,
)
from repl.core.model.outbox import Commit, DiskJob
from repl.core.model.pins import PinTable
from repl.core.model.read_check import ReadCheck
from repl.core.model.write import Stage, Write
from repl.core.parts import Parts
from repl.core.replication.receiver import Receiver
from repl.core.replication.trims import UNSURVEYED_BYTES_MAX
from repl.core.state.durability import Then
from repl.core.state.volume_state import Peer

#: The lane compares each request with all busy ranges, and takes no more of them than this.
BUSY_RANGES_MAX = 512


class Permit(NamedTuple):
    """A grant, and what the data path must know about it."""

    grant: Grant
    #: Requests stay in the lane only while this stays equal. If not, all go to Python first.
    epoch: tuple[object, ...]
    #: The nodes behind the grant's two links; "" for a link that it does not use.
    link_names: tuple[str, str]
    #: Why some or all requests are not permitted, or None.
    refusal: Decline | None

    @property
    def permits_any(self) -> bool:
        """Whether the lane may carry anything."""
        return self.grant.may_read or self.grant.frames is not None


class Progress(NamedTuple):
    """How far a client's write has come in the lane."""

    number: int
    #: Its local write has begun. The data path then owes the core a `disk_done`.
    is_issued: bool
    #: For each link: its last frame or 0, and whether its local write waits for that receipt.
    seqs: tuple[int, int]
    needs_receipts: tuple[bool, bool]
    syncs_early: bool


class _Link(NamedTuple):
    peer: Peer
    is_awaited: bool


class LaneAccess:
    """The lane's access to one volume."""

    def __init__(self, parts: Parts) -> None:
        self._parts = parts
        self._volume = parts.state
        self._writes = parts.writes
        #: Those of the grant that the lane has run under last.
        self._links: list[_Link | None] = [None, None]
        self._receiver: Receiver | None = None
        #: What has waited for a sync that the lane has ended, between `fold` and `act_on`.
        self._synced: list[Then] = []

    # Before a run.

    def permit(self, conditions: Conditions) -> Permit:
        """Return what the lane may do now. The outbox must be empty. Nothing changes."""
        before_reads = self._parts.verification.checked_reads.writes_before_reads()
        busy = [*conditions.on_disk, *self._writes.locks.busy_ranges(before_reads)]
        if len(busy) > BUSY_RANGES_MAX:
            return self.permit_nothing(conditions, Decline.LIMIT)
        if self._volume.is_primary:
            return self._permit_requests(conditions, busy)
        return self._permit_frames(conditions, busy)

    def permit_nothing(self, conditions: Conditions, why: Decline) -> Permit:
        """Return a permit under which the lane only collects the disk's results."""
        return Permit(self._grant(conditions, [], may_read=False), (), ("", ""), why)

    def _permit_requests(self, conditions: Conditions, busy: list[Range]) -> Permit:
        refusal = against_reads(self._parts)
        if refusal is not None:
            return self.permit_nothing(conditions, refusal)
        generation = self._volume.commits.generation_id
        refusal = against_writes(self._parts) or conditions.obstacle
        if refusal is not None:
            grant = self._grant(conditions, busy, may_read=True)
            return Permit(grant, ("reads", generation), ("", ""), refusal)

        epoch: list[object] = ["writes", generation]
        names = ["", ""]
        links: list[LinkGrant | None] = [None, None]
        for index, peer in enumerate(self._linked_peers()):
            if peer is not None and is_sent_writes(peer):
                epoch += (index, peer, peer.connection_number, peer.is_named)
                names[index] = peer.name
                links[index] = self._link_grant(peer)
        writes = WriteGrant(
            number=self._writes.number, credit=conditions.credit, peer=links[0], extra=links[1]
        )
        grant = self._grant(conditions, busy, may_read=True, writes=writes)
        return Permit(grant, tuple(epoch), (names[0], names[1]), None)

    def _permit_frames(self, conditions: Conditions, busy: list[Range]) -> Permit:
        for index, peer in enumerate(self._linked_peers()):
            if peer is None or not peer.receiving:
                continue
            refusal = against_frames(self._volume) or conditions.obstacle
            if refusal is not None:
                return self.permit_nothing(conditions, refusal)
            receiver = self._parts.sessions[peer.name].receiver
            frames = receiver.grant(index, conditions)
            grant = self._grant(conditions, busy, may_read=False, frames=frames)
            names = ("", peer.name) if index else (peer.name, "")
            return Permit(grant, ("frames", index, receiver), names, None)
        return self.permit_nothing(conditions, Decline.ROLE)

    @property
    def sender_name(self) -> str:
        """The node whose frames the lane could carry, or ""."""
        return next((peer.name for peer in self._linked_peers() if peer and peer.receiving), "")

    def _grant(
        self,
        conditions: Conditions,
        busy: list[Range],
        *,
        may_read: bool,
        writes: WriteGrant | None = None,
        frames: FrameGrant | None = None,
    ) -> Grant:
        volume = self._volume
        return Grant(
            now_s=volume.now,
            size_bytes=volume.size_bytes,
            generation=volume.commits.generation_id,
            may_read=may_read,
            lease_ends_s=volume.lease.ends_s,
            writes=writes,
            frames=frames,
            blocks=self._blocks(conditions) if writes or frames else None,
            syncs=self._sync_grant(conditions.may_sync),
            busy=busy,
            allowance=conditions.allowance,
            wait_s_max=conditions.wait_s_max,
            digests=self._digest_grant(conditions.has_digest_file) if may_read else None,
        )

    def _digest_grant(self, has_file: bool) -> DigestGrant | None:
        coverage = self._volume.coverage
        verification = self._parts.verification
        if verification.state.read_check is ReadCheck.OFF or not coverage.is_on:
            return None
        return DigestGrant(
            digests_id=coverage.digests_id,
            serial=self._volume.record.digests_serial,
            size_bytes=coverage.uncovered.size_bytes,
            uncovered=coverage.uncovered.view(),
            tabled=coverage.tabled.view(),
            has_file=has_file,
            is_storing=verification.digests.is_storing,
        )

    def _linked_peers(self) -> tuple[Peer | None, Peer | None]:
        return next(iter(self._volume.peers.values()), None), self._volume.extra

    def _link_grant(self, peer: Peer) -> LinkGrant:
        asks_for_receipts = peer.is_member and not peer.is_extra and not self._writes.is_eager
        wake_acked_seq = peer.awaiting.first_seq
        if peer.source is not None and peer.source.awaited_seq:
            wake_acked_seq = min(wake_acked_seq or peer.sent_seq, peer.source.awaited_seq)
        awaits_durable = peer.has_barriers or peer.source is not None
        return LinkGrant(
            is_awaited=peer.is_named,
            asks_for_receipts=asks_for_receipts,
            waits_for_receipts=asks_for_receipts and peer.keeps_log,
            sent_seq=peer.sent_seq,
            acked_seq=peer.acked_seq,
            durable_seq=peer.durable_seq,
            received_seq=peer.received_seq,
            sync_asked_seq=peer.sync_asked_seq,
            wake_acked_seq=wake_acked_seq,
            wake_durable_seq=peer.durable_seq + 1 if awaits_durable else 0,
            wake_received_seq=peer.unreceived.first_seq,
        )

    def _blocks(self, conditions: Conditions) -> Blocks:
        intents = self._volume.intents
        gate = self._volume.gate
        return Blocks(
            hot=intents.hot,
            coming=intents.coming,
            region_shift=intents.shift,
            saved=gate.saved_view(),
            last_save=gate.passed,
            next_save=gate.next_number_for_lane,
            pins=self._volume.commits.pins.ranges(),
            trims=self._trim_grant(conditions.hole_unit_bytes),
        )

    def _trim_grant(self, unit_bytes: int) -> TrimGrant | None:
        volume = self._volume
        # A secondary surveys nothing. But the snapshots save a zeroing by rules of their own.
        needs_core = self._writes.trims.surveys_all if volume.is_primary else volume.gate.is_on
        if needs_core or not unit_bytes:
            return None
        return TrimGrant(unit_bytes, UNSURVEYED_BYTES_MAX)

    def _sync_grant(self, may_sync: bool) -> SyncGrant:
        syncs = self._volume.syncs
        if syncs.is_wanted:
            by = SyncBy.CORE
        elif not may_sync or self._parts.pinning.is_round_due():
            by = SyncBy.ON_REQUEST
        else:
            by = SyncBy.LANE
        return SyncGrant(
            begun=syncs.begun,
            ended=syncs.ended,
            is_unsynced=not syncs.unsynced.is_empty,
            by=by,
            wakes_core=syncs.is_awaited,
        )

    def begin_epoch(self, permit: Permit) -> None:
        """Record that the lane, which is empty now, runs under this permit's epoch from here on."""
        sessions, grant = self._parts.sessions, permit.grant
        self._links = [None, None]
        self._receiver = None
        if grant.frames is not None:
            self._receiver = sessions[permit.link_names[grant.frames.link]].receiver
            return
        for link, name in enumerate(permit.link_names):
            if name:
                peer = sessions[name].peer
                self._links[link] = _Link(peer, peer.is_named)

    def hand_back_sync(self) -> bool:
        """Request the sync that the primary has asked the lane for. Return whether one was left."""
        return self._receiver is not None and self._receiver.sync_if_lane_owes()

    @property
    def running_sync(self) -> int:
        """The number of the sync that has begun last."""
        return self._volume.syncs.begun

    # In a run. These change only which intents are set and durable, which the lane reads itself.

    def mark_between_turns(self, spans: list[Span]) -> bool:
        """Set the intents for writes that wait in the lane. Return False if that takes a turn."""
        if self._receiver is None and self._parts.checkpoints.are_slots_due:
            return False
        return self._prepare_intents(spans)

    def commit_between_turns(self) -> Commit | None:
        """Return the commit that is due, if it only stores new intents."""
        commits, record = self._volume.commits, self._volume.record
        if not (commits.is_due and commits.next_only_marks(record)):
            return None
        return commits.take(record) if self._parts.eagerness.is_settled else None

    def end_between_turns(self, number: int, pins: PinTable) -> bool:
        """Like `Volume.metadata_done`, if only the lane waits for it. Return whether that is so."""
        commits = self._volume.commits
        if not commits.ends_without_effect(pins):
            return False
        commits.done(number, pins)
        return True

    @property
    def is_commit_due(self) -> bool:
        """Whether a commit is requested, and none is running."""
        return self._volume.commits.is_due

    # After a run. `Volume.catch_up` calls these three.

    def fold(self, journal: Journal) -> None:
        """Enter the lane's writes into the bitmaps and the logs, and take its clock readings."""
        if not self._volume.failed:  # a failed replica must not rely on any sync
            self._synced = self._volume.syncs.on_carried(journal)
        if journal.frames is not None:
            assert self._receiver is not None
            self._receiver.on_carried(FrameNews._make(journal.frames), journal.begun)
            return
        reads = self._parts.verification.state.reads
        reads.read_bytes += journal.read_bytes
        reads.checked_bytes += journal.checked_bytes
        if journal.begun:
            self._mark_for_absent(journal.begun)
        self._writes.on_carried(journal)
        for link, fields in zip(self._links, journal.links, strict=True):
            if link is not None and fields is not None:
                link.peer.on_carried(LinkNews._make(fields))

    def _mark_for_absent(self, spans: list[Span]) -> None:
        for link, peer in zip(self._links, self._linked_peers(), strict=True):
            if link is not None or peer is None:
                continue
            if peer.mirroring and peer.source is not None:
                for offset, length in spans:
                    peer.source.skip(offset, length)
            else:
                peer.mark_all_dirty(spans)

    def act_on(self, journal: Journal) -> None:
        """Take the ACKs and the syncs. It must follow `fold`, because they can clear intents."""
        if journal.frames is not None:
            assert self._receiver is not None
            self._receiver.on_carried_syncs(FrameNews._make(journal.frames))
        for link, fields in zip(self._links, journal.links, strict=True):
            if link is not None and fields is not None and link.peer.connected:
                news = LinkNews._make(fields)
                self._writes.on_ack(link.peer, news.acked_seq, news.durable_seq, news.received_seq)
        synced, self._synced = self._synced, []
        for then in synced:
            then()
        if journal.unmarked and self._parts.checkpoints.are_slots_due:
            self._parts.checkpoints.free_slots()  # the next tick may come after the last slot

    def prepare(self, journal: Journal) -> Decline | None:
        """Start the commits, saves and syncs that the lane's requests wait for.

        If that cannot be done for all, return why. Python must then take the waiting requests.
        """
        volume = self._volume
        if journal.wants_sync and not self.hand_back_sync():
            volume.syncs.request_background()
        has_slots = not journal.unmarked or self._prepare_intents(journal.unmarked)
        self._writes.use_prepared_number()
        if not has_slots:
            return Decline.INTENT_SLOTS
        for offset, length in journal.unsaved:
            volume.gate.request(offset, length, False)
        return None

    def _prepare_intents(self, spans: list[Span]) -> bool:
        if self._receiver is None:
            return self._writes.prepare_intents(spans)
        self._receiver.prepare_intents(spans)
        return True

    @property
    def is_preparing(self) -> bool:
        """Whether a commit or a save is running, or is about to."""
        volume = self._volume
        return not volume.commits.idle or volume.gate.is_saving or volume.gate.is_wanted

    @property
    def preparations(self) -> int:
        """The number of commits that have ended, and of batches that have been saved."""
        return self._volume.commits.ended + self._volume.gate.batches

    # At a recall.

    def adopt(self, job: DiskJob, is_fua: bool, progress: Progress) -> None:
        """Take over a client's write or trim that has begun in the lane. This has no effect yet."""
        write = Write(job.op, job.kind, job.offset, job.length, is_fua)
        write.number = progress.number
        write.stage = Stage.ISSUED if progress.is_issued else Stage.LAUNCHED
        write.syncs_early = progress.syncs_early
        if progress.seqs[0]:
            frames = -(-write.length // wire.PAYLOAD_BYTES_MAX)
            write.after_seq = progress.seqs[0] - frames
        self._writes.adopt(write)
        for index, link in enumerate(self._links):
            if link is None:
                continue
            seq = progress.seqs[index]
            if link.is_awaited:
                self._writes.await_ack(write, link.peer, seq)
            if progress.needs_receipts[index]:
                self._writes.await_receipt(write, link.peer, seq)
