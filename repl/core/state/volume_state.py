"""The state that the parts of the core share: `VolumeState`, and a `Peer` for each peer.

The state holds no part of the core. Any part may read a field, but only the module in the "Owner"
line above it may change it. If several parts cause changes of a field, its class is the owner, and
has a method for each transition. The few calls from a lower layer to a higher one go through
`Hooks` and `Health`.

Only what replication itself needs belongs here. A `Feature` keeps its fields in its own folder.

`VolumeState` and `Peer` refer to each other, which is why they share this module. A "member" is a
node in the in-sync set. The rules that comments name are in `docs/internals/replication.md`.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any, Final, Protocol

from repl.core import wire
from repl.core.handshake.decision import Action, Decision
from repl.core.handshake.hello import FAILOVER_LEVEL, Hello
from repl.core.model import guards, throttle
from repl.core.model.bitmap import Bitmap
from repl.core.model.budget import Budget
from repl.core.model.contact import Contact
from repl.core.model.coverage import Coverage
from repl.core.model.differences import Differences, Span
from repl.core.model.fitness import FitnessReport
from repl.core.model.gate import Gate
from repl.core.model.intents import Intents
from repl.core.model.lane import Carrier, LinkNews, LogEntry, NoLane
from repl.core.model.lineage import sole_and_answered
from repl.core.model.link_load import LinkLoad
from repl.core.model.liveness import Liveness, RejoinBackoff
from repl.core.model.missed import MissedWrites
from repl.core.model.outbox import Op, Outbox, SendJob
from repl.core.model.peer_facts import HandshakeTerms, PeerAbsence, ReportedStatus
from repl.core.model.placement import Placement
from repl.core.model.progress import Progress
from repl.core.model.read_lease import ReadLease
from repl.core.model.record import Bitmaps, PeerRecord, VolumeRecord
from repl.core.model.states import (
    MIRRORING,
    RECEIVING,
    ChangeKind,
    DiskState,
    Ending,
    Phase,
    Role,
    Task,
    check_transition,
)
from repl.core.model.throttle import Throttle, ThrottleSettings
from repl.core.model.timeouts import Timeouts
from repl.core.model.undo import Room, room_to_json
from repl.core.model.verdict import Verdict
from repl.core.model.write import Write, WriteQueue
from repl.core.model.write_log import WriteLog, take_up_to
from repl.core.state.durability import Barrier, Commits, Syncs, Waiter
from repl.core.wire import Frame, PeerError, Type
from repl.messages.events import Note, event
from repl.messages.wording.reasons import Reason

#: Each flush asks for it, and looking up an enum member is several times slower.
_ESTABLISHED: Final = Phase.ESTABLISHED


class Hooks(Protocol):
    """The calls that go from a lower layer of the core to a higher one. `Parts` implements them.

    They are synchronous, because the order within a turn matters. None runs for an ordinary write.
    """

    def on_record_stored(self, old: VolumeRecord, new: VolumeRecord) -> None:
        """A commit has made a new volume record durable."""

    def on_handshake_agreed(self, peer: Peer) -> None:
        """A handshake has ended, and a resync of some kind begins."""

    def on_control_frame(self, peer: Peer, frame: Frame) -> None:
        """The peer's ordered stream has reached a frame that concerns a resync or the roles."""

    def on_resync_started(self, peer: Peer) -> None:
        """This node has begun to send a resync to the peer."""

    def on_becoming_target(self) -> None:
        """A resync is about to make this replica inconsistent."""

    def on_resync_done(self, peer: Peer) -> None:
        """The resync to the peer is durable on both nodes, so the peer may join."""

    def on_peer_in_sync(self, peer: Peer) -> None:
        """The replicas are identical, and this node has stored that."""

    def on_peer_dropped(self, peer: Peer, reason: str, broken: bool) -> None:
        """This node has closed the connection to the peer."""

    def on_handshakes_unblocked(self) -> None:
        """A generation change or the last abandoned write has ended, so a HELLO may be due."""

    def on_withdrawing(self) -> None:
        """This node is about to offer its peer a promotion grant that it has not stored."""

    def may_join(self, peer: Peer) -> bool:
        """Return whether every feature lets the resynced peer enter the in-sync set."""

    def image_id(self) -> int:
        """Return the id of the snapshot of this replica from before its resync, or 0."""

    def after_marking_snapshots(self, then: Callable[[], None]) -> None:
        """Call `then` once the record may lose `everything_suspect` (the suspect rule)."""

    def before_intents_clear(self) -> None:
        """This primary is about to tell its receivers that they may clear write intents."""

    def change_peer(self) -> None:
        """Make the third node the peer, and disconnect the former one."""

    def on_follower_left_out(self, follower: Peer) -> None:
        """A stored generation leaves out a follower that may be alive."""

    def on_checkpoint_aborted(self) -> None:
        """The barrier of the running checkpoint will never complete."""

    def ask_for_polls(self) -> None:
        """Poll the features at the end of each turn, until none needs that any more."""


class Health(Protocol):
    """What the peer-loss rule and a failover ask about the nodes. `FitnessState` implements it."""

    @property
    def report(self) -> FitnessReport:
        """This node's ailments, as its peers are told them."""

    @property
    def disk_trouble(self) -> str:
        """Why the disks are stuck or fail their probes. Empty while they work."""

    @property
    def disk_proven_s(self) -> float:
        """When the last probe that has succeeded began."""

    @property
    def thin_full_s(self) -> float:
        """When this node's disk was last seen to be over-committed and full."""

    @property
    def disk_wait_s(self) -> float:
        """The age of the oldest operation on the disks."""

    @property
    def is_disk_lagging(self) -> bool:
        """Whether the disks are in trouble, or an operation has waited so long that they may be."""

    def report_of(self, peer: Peer) -> FitnessReport | None:
        """Return the peer's report on this connection, if any. Release 0.2.0 sends none."""

    def reports(self) -> list[tuple[str, FitnessReport]]:
        """Return the known reports with the names of their nodes, this node's first."""


class ResyncObserver(Protocol):
    """The view of an outgoing resync for code that does not run it. `Source` implements it."""

    @property
    def action(self) -> Action: ...
    @property
    def target_is_inconsistent(self) -> bool: ...
    @property
    def reading(self) -> bool: ...
    @property
    def waits_for_heal(self) -> bool: ...
    @property
    def waits_for_writes(self) -> bool: ...
    @property
    def waits_for_own_sync(self) -> bool: ...
    @property
    def is_keeping_up(self) -> bool: ...
    @property
    def awaited_seq(self) -> int: ...
    def write_launched(self, offset: int, length: int) -> None: ...
    def on_carried(self, entries: list[LogEntry], acked_seq: int) -> None: ...
    def acked(self, applied: int, durable: int) -> None: ...
    def keep_marked(self) -> None: ...
    def skip(self, offset: int, length: int) -> None: ...
    def forget_skipped(self) -> None: ...
    def takes_write(self, offset: int, length: int, payload_bytes: int) -> bool: ...
    @property
    def is_complete(self) -> bool: ...
    @property
    def remaining_bytes(self) -> int: ...
    def target_has(self, offset: int, length: int) -> bool: ...
    def target_can_take_over(self, span: tuple[int, int]) -> bool: ...
    @property
    def zeroed_chunks(self) -> int: ...
    @property
    def lost_blocks(self) -> frozenset[int]: ...
    def set_unrecorded(self, piece: tuple[int, int], lost: list[tuple[int, int]]) -> None: ...
    def has_lost_outside(self, ranges: Differences) -> bool: ...
    def has_lost_without_digest(self) -> bool: ...

    def may_have_sent(self, span: tuple[int, int]) -> bool: ...


class VolumeState:
    """The replication state of one volume on one node."""

    #: `Parts` sets both before the first input.
    hooks: Hooks
    health: Health

    def __init__(
        self,
        name: str,
        node: str,
        record: VolumeRecord,
        maps: Bitmaps,
        *,
        random_id: Callable[[], int],
        now_s: float,
        wall_clock_s: int,
        timeouts: Timeouts,
        throttle_settings: ThrottleSettings,
        arbiter_id: str,
        lease_s: float,
        wide_intents: bool,
        placement: Placement,
        budget: Budget | None = None,
    ) -> None:
        # Owner: none. These are never replaced. The objects among them have their own operations.
        self.name = name
        self.node = node
        self.random_id = random_id
        #: The id of this node's arbiter; empty for manual failover.
        self.arbiter_id = arbiter_id
        #: The rules of failover that this node keeps. The simulator lowers it for an older release.
        self.failover_level = FAILOVER_LEVEL
        self.lease = ReadLease(lease_s)
        self.maps = maps
        self.coverage = Coverage(
            maps.uncovered,
            maps.tabled,
            record.digests_id,
            guards.ranges_of(record.guarded),
            guards.ranges_of(record.condemned),
            has_overflowed=record.has_overflowed,
        )
        self.intents = Intents(maps.intents, self.coverage)
        self.intents.allows_wide = self.intents.may_widen = wide_intents
        self.commits = Commits(record, maps, self.intents, self._on_record_stored)
        self.contact = Contact(now_s, wall_clock_s, self.commits.generation_id)
        self.gate = Gate(maps.changed, maps.remaining)
        self.syncs = Syncs()
        self.throttle = Throttle(throttle_settings, now_s)
        self.budget = budget or Budget()
        self.link_load = LinkLoad()

        # Owner: volume.py
        self.now = now_s
        self.wall_clock_s = wall_clock_s
        #: The effects of the current turn. Every part adds to it.
        self.outbox = Outbox()
        self.timeouts = timeouts
        #: The clients' writes that are in flight in the lane, and so in no table of the core.
        self.lane: Carrier = NoLane()
        #: Whether a client is connected that a failover would not bring along.
        self.has_bound_clients = False

        # Owner: state/volume_state.py
        #: The volume record in memory. `commits.stored` is the durable one.
        self.record = record
        #: The replica's stored size.
        self.size_bytes = record.size_bytes
        #: Why the local replica failed. Empty while it is healthy.
        self.failed = ""
        #: Describes the write that found the backing's filesystem full. Empty while none is
        #: waiting.
        self.full = ""
        self.is_primary = False
        #: The peer whose promotion this node agreed to, until its new generation arrives.
        self.agreed_to: Peer | None = None
        was_primary = record.is_primary and not (record.fresh or record.inconsistent)
        #: This node was primary when it crashed or was stopped with clients, and waits to resume.
        self.resume_pending = was_primary and record.generation.primary == record.node_id
        self._chunk_number = 0
        self.peers: dict[str, Peer] = {}
        #: The node that is linked to this one without being its peer: the third node of a move, or
        #: the third replica. It has no vote.
        self.extra: Peer | None = None
        #: The extra node if it is a third replica, and otherwise None.
        self.third: Peer | None = None
        self._extras_added = 0
        extra_name = placement.extra_in(record)
        unlinked_names = placement.unlinked_in(record)
        for peer_name in maps.dirty:
            if peer_name == extra_name:
                self._make_extra(peer_name, is_third=bool(placement.others))
            elif peer_name in unlinked_names:
                self.intents.unlinked[peer_name] = maps.dirty[peer_name]
            else:
                self.peers[peer_name] = Peer(self, peer_name, 0)

        # Owner: state/undo.py
        #: The room in this node's undo area; None until the caller has reported it.
        self.undo_room: Room | None = None

        # Owner: state/notices.py
        #: The text that precedes this node's data on each connection, or "".
        self.standing_notice = ""

        # Owner: snapshots/rollback.py
        #: No client may use the backing: in a rollback, on a standby, or while the holder changes.
        self.is_withheld = False

        # Owner: replication/writes.py
        #: Abandoned writes that the local disk still works on. No handshake starts meanwhile,
        #: because such a write could overwrite data from the peer.
        self.abandoned_writes: set[Op] = set()

        # Owner: replication/receiver.py
        #: Grows with the client writes that peers send.
        self.received_writes = 0

        # Owner: verify/verification.py
        #: The differences that a verify has listed. No write or resync overwrites them unasked.
        self.listed: Differences = ()
        #: Returns the listed blocks of which another replica may have the only good copy.
        self.disputed: Callable[[], Bitmap]
        #: Returns those of them that no replica lists as its damage.
        self.unproven: Callable[[], list[Span]]

        # Owner: verify/replica.py
        #: The ranges (offset, length) that a heal or a repair is about to write, or has written and
        #: not synced. No write intent covers them.
        self.rewritten: list[tuple[int, int]] = []

        # Owner: membership/placement.py
        self.placement = placement

        # Owner: membership/generations.py
        #: The generation change in progress. Hellos and further changes wait until it ends.
        self.generation_change: ChangeKind | None = None

        # Owner: membership/roles.py
        #: The role change in progress.
        self.role_task: Task | None = None
        #: The peer was told, or is about to be told, to continue without this replica.
        self.is_handing_over = False

        # Owner: membership/process_pause.py
        #: Peers that a primary has not confirmed since a process pause. While there are any, it
        #: must not reply to clients or remove a member from the set. Maps the peer's name to the
        #: number of the ping whose reply confirms it, or to 0 if only a handshake can.
        self.unconfirmed_peers: dict[str, int] = {}

    # The volume record and the replica.

    def _on_record_stored(self, old: VolumeRecord, new: VolumeRecord) -> None:
        if new.size_bytes != old.size_bytes:
            self.size_bytes = new.size_bytes
            self.outbox.resized = self.outbox.changed = True
            for peer in self.peers_and_extra():
                if peer.missed.blocks is not None:
                    peer.missed.blocks.resize(new.size_bytes, self.maps.remaining.block_shift)
        self.hooks.on_record_stored(old, new)

    def change_record(self, record: VolumeRecord) -> None:
        """Take the result of one of the record's transitions, and request a commit of it.

        This is the only way to change the record. The change takes effect in memory at once. The
        commit begins at the end of the turn, so the caller can add bitmaps or a callback to it.
        """
        if record is not self.record:
            self.record = record
            self.commits.request()

    def update_peer(self, known: PeerRecord) -> None:
        """Replace one peer's record in memory. An equal record causes no superblock write."""
        if known != self.record.peer(known.name):
            self.change_record(self.record.with_peer(known))

    def set_base(self, peer: str, generation_id: int) -> None:
        """Set the base of the peer's dirty bitmap to a generation that the peer has stored.

        0 invalidates the base. By the bitmap-base rule, the bitmap is valid only for a peer whose
        generation lies between `base_from` and `base_to`.
        """
        self.update_peer(self.record.peer(peer).with_base(generation_id))

    def offer(self, peer: str) -> None:
        """Extend the base of the peer's dirty bitmap to the current generation.

        The bitmap-base rule requires this once the peer may have received that generation. A blank
        peer counts as a member from then on, so the resume rule no longer describes its bitmap.
        """
        known = self.record.peer(peer)
        self.update_peer(replace(known, base_to=self.record.generation.id, is_copy_resumable=False))

    def limit_width(self) -> None:
        """Allow wide write intents only while a peer could recover this node's crash exactly.

        A primary without its member has only its intents to tell what that peer lacks.
        """
        self.intents.may_widen = self.intents.allows_wide and all(
            peer.terms.allows_wide and (peer.is_member or not self.is_primary)
            for peer in self.peers.values()
        )

    def next_chunk(self) -> int:
        """Return a number for a resync chunk, never used before in this process."""
        self._chunk_number += 1
        return self._chunk_number

    def fail(self, reason: str) -> None:
        """Mark the replica as failed for the life of this process. That ends the primary role."""
        self.is_primary = False
        self.failed = reason

    def mark_full(self, reason: str) -> None:
        """Record that a write waits for free space under the backing."""
        self.full = reason

    def clear_full(self) -> None:
        """Record that no write waits for free space."""
        self.full = ""

    @property
    def is_watched(self) -> bool:
        """Whether disk operations have a deadline, and the disks are probed."""
        return self.timeouts.disk_timeout_s > 0

    @property
    def is_sole_survivor(self) -> bool:
        """Whether the lineage proves that only this node holds every acknowledged write."""
        return sole_and_answered(self.record.lineage, self.record.node_id)

    @property
    def disk_state_text(self) -> str:
        """The disk state as the status output spells it."""
        record = self.record
        if self.failed:
            return DiskState.FAILED.value
        if record.inconsistent or record.fresh:
            return DiskState.INCONSISTENT.value
        if record.outdated:
            return DiskState.OUTDATED.value
        settled = all(peer.is_established for peer in self.members())
        if self.is_primary or settled or self.is_sole_survivor:
            doubtful = record.cache_lost and not record.alone
            state = DiskState.CONSISTENT if doubtful else DiskState.UP_TO_DATE
            return str(state.value)
        return DiskState.CONSISTENT.value

    # Roles and generations.

    def set_role(self, role: Role) -> None:
        """Switch the role in memory. Only `Roles` does that."""
        self.is_primary = role is Role.PRIMARY
        self.outbox.changed = True  # the role decides whether the worker connects to an extra node
        self.syncs.unsynced.add_unknown()  # a former process, or the peer, may have written

    @property
    def role_text(self) -> str:
        """The role as the status output spells it."""
        role = Role.PRIMARY if self.is_primary else Role.SECONDARY
        return str(role.value)

    @property
    def is_changing_generation(self) -> bool:
        """Whether a generation change is in progress."""
        return self.generation_change is not None

    @property
    def is_provisional(self) -> bool:
        """Whether the stored generation is provisional, or the one that is being stored."""
        records = (self.record, self.commits.stored)
        return any(record.lineage and record.generation.former for record in records)

    @property
    def is_changing_role(self) -> bool:
        """Whether this node is changing its role, or awaits a promotion that it agreed to."""
        return self.role_task is not None or self.agreed_to is not None

    def agree_to_promotion(self, peer: Peer | None) -> None:
        """Record the peer whose new generation this node now awaits; None if it awaits none."""
        self.agreed_to = peer

    def end_agreement(self, peer: Peer) -> None:
        """End any agreement to this peer's promotion, because its outcome is known or lost."""
        if self.agreed_to is peer:
            self.agreed_to = None

    def request_resume(self) -> None:
        """Ask for the primary role again at the next start."""
        self.resume_pending = True

    def cancel_resume(self) -> None:
        """Stop waiting to resume the primary role."""
        self.resume_pending = False

    def give_up_stored_role(self) -> None:
        """Do not resume the primary role, now or after a restart."""
        self.cancel_resume()
        if self.record.is_primary:
            self.change_record(self.record.become_secondary())

    # Peers.

    def members(self) -> list[Peer]:
        """Return the peers in the current in-sync set, connected or not."""
        return [peer for peer in self.peers.values() if peer.is_member]

    def others(self) -> list[Peer]:
        """Return the other replicas of the volume: the peer, and the third one if there is one."""
        peers = list(self.peers.values())
        return peers if self.third is None else [*peers, self.third]

    def named(self) -> list[Peer]:
        """Return the other replicas that a write waits for: the members, and the follower."""
        if self.third is None:
            return self.members()
        return [each for each in self.others() if each.is_named]

    @property
    def do_all_keep_new_rules(self) -> bool:
        """Whether each linked node has agreed a handshake, and keeps the failover rules of 0.6.

        Only a primary has such a handshake with both other replicas.
        """
        levels = [each.terms.failover_level for each in self.peers_and_extra()]
        return all(level >= 1 for level in (self.failover_level, *levels))

    @property
    def needs_third(self) -> bool:
        """Whether the third node must stay whatever the settings say: writes may wait for it."""
        third = self.third
        if third is None:
            return False
        if self.is_changing_generation or self.is_changing_role or self.is_provisional:
            return True
        return third.is_named and (self.is_primary or self.record.is_primary)

    @property
    def may_serve_third(self) -> bool:
        """Whether this node may be a source for the third node now (the one-source rule).

        A primary without its lease may have been replaced. It must not draw the third node away
        from its successor.
        """
        if self.third is None or self.third.name not in self.placement.others:
            return False
        is_serving = self.is_primary and not self.is_changing_role
        return is_serving and not (self.lease.is_lacking or self.unconfirmed_peers)

    def established_members(self) -> list[Peer]:
        """Return the members that are connected and in sync."""
        return [peer for peer in self.members() if peer.is_established]

    def name_of(self, node_id: int) -> str:
        """Return the node that has this replica, or "" if that is not known."""
        record = self.record
        if node_id == record.node_id:
            return self.node
        known = next((each.name for each in record.peers if each.node_id == node_id), "")
        if known or self.third is None or not record.lineage:
            return known
        # The secondary and the follower learn each other's ids only from the first LEVEL.
        named = record.generation.named
        return self.third.name if node_id in named and self.third.node_id not in named else ""

    def nodes_in_sync(self) -> list[str]:
        """Return the nodes that this one sees in sync. A primary counts itself even when alone."""
        others = [each.name for each in self.named() if each.is_established and not each.is_leaving]
        return [self.node, *others] if others or self.is_primary else []

    def send_status(self) -> None:
        """Send this node's role, disk state and resync settings to all connected peers."""
        for peer in self.peers_and_extra():
            if peer.phase is not Phase.DOWN:
                peer.send_status({})

    def peers_and_extra(self) -> list[Peer]:
        """Return all nodes that may have a connection."""
        peers = list(self.peers.values())
        return peers if self.extra is None else [*peers, self.extra]

    def add_extra(self, name: str, *, is_third: bool = False) -> None:
        """Take an extra node, for which the record must have an entry."""
        like = self.maps.remaining
        self.maps.dirty[name] = Bitmap(like.size_bytes, like.block_shift, like.page_bytes)
        self._make_extra(name, is_third=is_third)
        self.outbox.changed = True

    def _make_extra(self, name: str, *, is_third: bool) -> None:
        assert self.extra is None and name not in self.peers
        # Parts that outlive a move tell connections apart by their numbers alone.
        self._extras_added += 1
        self.extra = Peer(self, name, self._extras_added << 32)
        self.third = self.extra if is_third else None

    def remove_extra(self) -> None:
        """Forget the extra node, which must be disconnected and have no base."""
        extra, self.extra = self.extra, None
        self.third = None
        assert extra is not None and not extra.connected
        assert not self.record.peer(extra.name).base_to, "bitmap-base rule: no bitmap is kept"
        del self.maps.dirty[extra.name]
        self.outbox.changed = True

    @property
    def unlinked_names(self) -> list[str]:
        """The nodes that have a dirty bitmap here, and no `Peer`."""
        return list(self.intents.unlinked)

    def unlink_third(self) -> None:
        """Forget the third node, which must be disconnected, but go on marking changes for it."""
        third = self.third
        assert third is not None and not third.connected
        self.extra = self.third = None
        self.intents.unlinked[third.name] = self.maps.dirty[third.name]
        self.outbox.changed = True

    def link_third(self, name: str) -> None:
        """Take an unlinked node as the third one, with its dirty bitmap."""
        del self.intents.unlinked[name]
        self._make_extra(name, is_third=True)
        self.outbox.changed = True

    def forget_unlinked(self, name: str) -> None:
        """Stop marking changes for an unlinked node. Its next resync compares everything."""
        self.set_base(name, 0)
        del self.intents.unlinked[name]
        del self.maps.dirty[name]

    def swap_peer_and_extra(self) -> None:
        """Make the extra node the peer, and the disconnected peer the extra node."""
        extra = self.extra
        assert extra is not None and len(self.peers) == 1
        self.extra = self.peers.popitem()[1]
        assert not self.extra.connected
        self.peers[extra.name] = extra
        if self.third is not None:
            self.third = self.extra
        self.outbox.changed = True

    # Output.

    def answer(self, number: int, verdict: Verdict) -> None:
        """Queue the result of the operator's command `number`. 0 stands for no command."""
        if number:
            self.outbox.answers.append((number, verdict))

    def note(self, level: str, text: str) -> None:
        """Queue a log message."""
        self.outbox.notes.append(Note(level, text))

    def emit(self, code: str, cause: Reason | None = None, /, **fields: Any) -> None:
        """Emit an event. Its message words `cause`, or else the code with the fields."""
        self.outbox.notes.append(event(code, (cause or self.reason(code, **fields)).why, fields))

    def reason(self, template: str, /, **fields: Any) -> Reason:
        """Return a reason with the fields `volume`, `node` and `peer`, and the given ones."""
        names = {"volume": self.name, "node": self.node, "peer": ", ".join(self.peers)}
        return Reason(template, names | fields)


@dataclass(slots=True)
class Reported:
    """The events already emitted about one peer."""

    #: The last reported refusal, or the rule of a handshake that ended in refusal or split-brain.
    refusal: str = ""
    split: bool = False
    stalled: bool = False
    #: Start time of the running resync, if RESYNC_STARTED was emitted for it.
    resync_began_s: float | None = None


class Peer:
    """The state of one configured peer, and the outgoing stream to it.

    The object outlives its connections. Between them it keeps the writes and flushes that wait for
    the peer. Sequence numbers, watermarks and the phase belong to one connection.
    """

    def __init__(self, volume: VolumeState, name: str, first_connection: int) -> None:
        # Owner: none
        self.volume = volume
        self.name = name
        #: The rejoin backoff: whether the peer's next join has to wait.
        self.rejoin_backoff = RejoinBackoff(volume.now)
        #: The events already emitted about this peer. A repetition only goes to the log.
        self.reported = Reported()
        self.absence = PeerAbsence(volume.now)
        self.missed = MissedWrites()

        # Owner: state/volume_state.py
        self.phase = Phase.DOWN
        self._in_mirroring_phase = self._in_receiving_phase = False
        #: Changes whenever a connection begins or ends, so that late callbacks can detect that.
        self.connection_number = first_connection
        #: Cache for `is_member`: the volume record in memory, the stored record, and the result.
        self._judged: tuple[VolumeRecord | None, VolumeRecord | None, bool] = (None, None, False)
        #: The result for `is_follower`, for the same two records.
        self._is_follower = False
        #: `heard_s` for connections that have ended. An earlier process may have heard the peer
        #: until this one started.
        self._heard_before_s = volume.now
        #: Since when an acknowledgement has waited for this member while it is not established.
        self.needed_since_s: float | None = None
        #: Writes whose acknowledgement waits for this member to reconnect and finish its resync.
        self.waiting_writes: list[Write] = []
        self._waiting_barriers: list[Barrier] = []
        #: See `is_exact`.
        self._is_exact = any(known.is_exact for known in volume.record.peers if known.name == name)

        # Owner: resync/source.py
        #: A crash-recovery resync has stalled at a lost block, and none has got past it since.
        self.has_unrecorded_loss = False

        # Owner: membership/connect.py
        self.decision: Decision | None = None
        self.terms = HandshakeTerms()

        self.reset_connection()

    def reset_connection(self) -> None:
        """Reset everything that belongs to one connection, whichever module owns it."""
        # Owner: none
        #: When this connection began, or when the last one ended.
        self.connected_s = self.volume.now
        self.progress = Progress(self.volume.now)
        self.live = Liveness(self.volume.now, self.volume.wall_clock_s)

        # Owner: state/volume_state.py
        self.connection_number += 1
        self.sent_seq = 0
        self.acked_seq = 0
        self.durable_seq = 0
        #: The last frame that the peer is known to have received.
        self.received_seq = 0
        #: The last frame that the peer has been asked to sync.
        self.sync_asked_seq = 0
        #: The ranges sent beyond the peer's durable watermark.
        self.recent: deque[tuple[int, int, int]] = deque()
        #: The writes that have left `recent`, until the peer reports evidence of them.
        self.unpinned = WriteLog(self.volume.maps.remaining)
        self._barriers: deque[tuple[int, Barrier]] = deque()
        #: The peer has stored the current generation: it showed it in HELLO, or confirmed it.
        self.confirmed = False

        # Owner: replication/writes.py
        #: The writes whose local part waits for the peer's receipt of the given frame.
        self.unreceived = WriteQueue()
        #: The writes that wait for this member's ACK of the given frame.
        self.awaiting = WriteQueue()

        # Owner: membership/connect.py
        self.my_hello: Hello | None = None
        self.their_hello: Hello | None = None
        #: Whether the peer sends receipts and reports, and expects them.
        self.keeps_log = False
        #: The resync from this node to the peer, if one is running.
        self.source: ResyncObserver | None = None
        self.status = ReportedStatus()

        # Owner: membership/token_renewal.py
        #: The renewed contact token that the peer has not confirmed yet, or 0.
        self.offered_token = 0

        # Owner: membership/handover.py
        #: The peer has sent LEAVE on this connection.
        self.is_leaving = False

    # Queries for the rest of the core.

    @property
    def connected(self) -> bool:
        """Whether a connection exists, in any phase."""
        return self.phase is not Phase.DOWN

    @property
    def is_extra(self) -> bool:
        """Whether this node is linked without being the peer. It then has no vote."""
        return self.volume.extra is self

    @property
    def shows_data(self) -> bool:
        """Whether the peer's HELLO on this connection showed a generation of the volume."""
        return self.their_hello is not None and not self.their_hello.fresh

    @property
    def node_id(self) -> int:
        """The peer's node id on record, or 0 before the first agreed handshake."""
        return self.volume.record.peer(self.name).node_id

    @property
    def is_member(self) -> bool:
        """Whether the peer is in the in-sync set, either the stored one or the one being stored.

        Writes wait for a peer that is being removed until the generation without it is durable (the
        peer-loss rule). They wait for a joining peer as soon as its generation is created (the join
        rule). Together these keep the all-members rule while the set changes.
        """
        record, stored = self.volume.record, self.volume.commits.stored
        if record is not self._judged[0] or stored is not self._judged[1]:
            # Both records are immutable, so the result holds until one of them is replaced.
            me = self.node_id
            member = any(
                each.lineage and me in each.generation.members for each in (record, stored)
            )
            self._is_follower = bool(me) and any(
                each.lineage and me == each.generation.follower for each in (record, stored)
            )
            self._judged = record, stored, member
        return self._judged[2]

    @property
    def is_follower(self) -> bool:
        """Whether this is the follower of the stored generation, or of the one being stored."""
        return not self.is_member and self._is_follower

    @property
    def is_named(self) -> bool:
        """Whether writes wait for this replica: it is a member, or the follower."""
        return self.is_member or self._is_follower

    @property
    def has_stored_generation(self) -> bool:
        """Whether the peer is known to have stored this node's current generation."""
        record = self.volume.record
        return record.peer(self.name).base_from == record.generation.id

    @property
    def is_in_sync(self) -> bool:
        """Whether the peer is established, has confirmed the current generation, and stays."""
        return self.is_established and self.confirmed and not self.is_leaving

    @property
    def is_exact(self) -> bool:
        """Whether this node knows all blocks in which the replicas can differ, without its intents.

        They are in the bitmaps of the two nodes, or in this connection's logs. That holds from the
        moment at which the replicas are in sync until this node crashes. It never holds on a
        follower, whose receipts the primary does not wait for.
        """
        record = self.volume.record
        return self._is_exact and not (record.inconsistent or record.is_follower)

    def set_exact(self, is_exact: bool) -> None:
        """Record that this knowledge begins or ends."""
        self._is_exact = is_exact

    def mark_intents_in(self, blocks: Bitmap, *, hot: bool) -> None:
        """Set the blocks under suspect intents, or with `hot` under any, unless `is_exact`."""
        if self.is_exact:
            return
        if hot:
            self.volume.intents.mark_all_in(blocks)
        else:
            self.volume.intents.mark_suspects_in(blocks)

    def assume_missed(self) -> None:
        """Begin `missed` for a member that is being left out. It has every acknowledged write."""
        if self.is_member and not self.is_exact:
            self.missed.assume(self.volume.maps.dirty[self.name])

    def mark_dirty(self, offset: int, length: int) -> None:
        """Record a write that the peer may lack."""
        self.volume.maps.dirty[self.name].mark(offset, length)
        if self.missed.blocks is not None:
            self.missed.blocks.mark(offset, length)

    def mark_all_dirty(self, spans: list[tuple[int, int]]) -> None:
        """Like `mark_dirty`, for many (offset, length) at once."""
        self.volume.maps.dirty[self.name].mark_spans(spans)
        if self.missed.blocks is not None:
            self.missed.blocks.mark_spans(spans)

    def mark_unsent(self, offset: int, length: int) -> None:
        """Record a change that the peer is not sent, although a resync to it may be running."""
        self.mark_dirty(offset, length)
        if self.source is not None:
            self.source.skip(offset, length)

    @property
    def mirroring(self) -> bool:
        """Whether this node, as primary, sends its writes to the peer."""
        return self._in_mirroring_phase and self.volume.is_primary

    @property
    def receiving(self) -> bool:
        """Whether numbered frames of the peer's stream may arrive."""
        return self._in_receiving_phase and not self.volume.is_primary

    @property
    def is_established(self) -> bool:
        """Whether the peer is established, so that its durable watermark covers all our data."""
        return self.phase is _ESTABLISHED

    @property
    def heard_s(self) -> float:
        """When a frame last arrived outside a handshake, or a later time."""
        is_past_handshake = self.phase not in (Phase.DOWN, Phase.HANDSHAKE)
        return self.live.heard_s if is_past_handshake else self._heard_before_s

    @property
    def promise_ends_s(self) -> float:
        """The time until which the peer may serve reads under a lease from this node."""
        lease_s = self.volume.lease.length_s or self.terms.lease_s
        return self.heard_s + lease_s if lease_s else -math.inf

    def move(self, phase: Phase) -> None:
        """Enter `phase`. The transition must be in `PHASE_TRANSITIONS`."""
        check_transition(self.phase, phase)
        self._heard_before_s = self.heard_s
        self.phase = phase
        self._in_mirroring_phase = phase in MIRRORING
        self._in_receiving_phase = phase in RECEIVING
        self.volume.outbox.changed = True

    # Connection life cycle.

    def establish(self, *, is_exact: bool) -> None:
        """Enter ESTABLISHED: the peer has every write, and the current generation."""
        self.move(Phase.ESTABLISHED)
        self.confirmed, self._is_exact = True, is_exact
        self.missed.forget()

    def drop(self, reason: str, ending: Ending = Ending.CHOSEN) -> None:
        """Close the connection from this side."""
        if self.phase is Phase.DOWN:
            return
        self.volume.outbox.send.pop(self.name, None)
        self.volume.outbox.drop.append((self.name, reason, ending))
        self.volume.hooks.on_peer_dropped(self, reason, ending is Ending.BROKEN)

    def reason(self, template: str, /, **fields: Any) -> Reason:
        """Return a reason about this peer; see `VolumeState.reason`."""
        return self.volume.reason(template, peer=self.name, **fields)

    def on_this_connection(self, act: Callable[[], None]) -> Callable[[], None]:
        """Wrap a callback so that it does nothing once the current connection has ended."""
        number = self.connection_number

        def guarded() -> None:
            if self.connection_number == number and self.connected:
                act()

        return guarded

    def broke_protocol(self, error: PeerError) -> None:
        """Drop the peer for a protocol violation found after the turn that delivered the frame."""
        self.drop(f"it broke the protocol: {error}", Ending.BROKEN)

    def keep_outstanding(self) -> None:
        """Keep what was outstanding on a connection that has ended.

        Every write that the peer may have lost becomes dirty for it. Writes and barriers go on
        waiting until the peer is established again or has left the in-sync set.
        """
        for _seq, offset, length in self.recent:
            self.mark_dirty(offset, length)
        if not self.is_leaving:  # a clean stop leaves evidence of its own
            self.unpinned.mark_in(self.volume.maps.dirty[self.name])
        self.waiting_writes += self.awaiting.writes()
        for _seq, barrier in self._barriers:
            self._keep_waiting(barrier)
        if self.waiting_writes or self._waiting_barriers:
            since_s = self.live.waiting_since_s(self.volume.now, self.volume.timeouts)
            if self.needed_since_s is None or since_s < self.needed_since_s:
                self.needed_since_s = since_s

    def trust_newest_only(self) -> None:
        """Forget the older contact token. Both nodes must have stored that of the handshake.

        From then on, a disk image taken during an earlier contact is detected. This must happen
        before a resync clears its first bitmap bit, because a restored image would lack that block
        again.
        """
        volume = self.volume
        known = volume.record.peer(self.name)
        if len(known.tokens) > 1 and not self.offered_token:
            volume.update_peer(replace(known, tokens=known.tokens[:1]))

    # The stream to the peer.

    def send(
        self,
        kind: Type,
        seq: int = 0,
        offset: int = 0,
        length: int = 0,
        flags: int = 0,
        source: object = None,
    ) -> None:
        """Queue a frame; its payload is `source` (see `SendJob`)."""
        volume = self.volume
        # The sync-first rule: a frame carries only a generation that is already stored.
        generation = volume.commits.generation_id
        job = SendJob(kind, seq, offset, length, generation, flags, source)
        jobs = volume.outbox.send.get(self.name)
        if jobs is None:
            volume.outbox.send[self.name] = [job]
        else:
            jobs.append(job)

    def ping(self) -> int:
        """Send a PING and return its number."""
        self.send(Type.PING)
        return self.live.ping_sent(self.volume.now, self.volume.wall_clock_s)

    def begin_report(self, sent_seq: int, received_seq: int) -> Callable[[], None]:
        """Return a callback that reports the writes up to these frames as durable and pinned here.

        It does nothing once this connection has ended.
        """
        return self.on_this_connection(lambda: self.send(Type.PINNED, sent_seq, received_seq))

    def send_clear_intents(self, seq: int) -> None:
        """Let the peer clear its intents up to `seq`, which must be durable on both nodes."""
        self.send(Type.CLEAR_INTENTS, seq)

    def send_control(self, kind: Type, body: dict[str, Any]) -> None:
        """Queue a control frame with a JSON body."""
        self.send(kind, source=wire.encode_body(body))

    def send_status(self, more: dict[str, Any]) -> None:
        """Queue this node's role, disk state and resync throttle, with `more` fields."""
        volume = self.volume
        body = {"role": volume.role_text, "disk_state": volume.disk_state_text}
        more = room_to_json(volume.undo_room) | more
        if volume.placement.others:
            body["in_sync"] = ",".join(volume.nodes_in_sync())
        self.send_control(Type.STATUS, body | throttle.settings_to_json(volume.throttle.own) | more)

    def send_numbered(
        self, kind: Type, offset: int, length: int, flags: int, source: object
    ) -> int:
        """Queue a frame of the ordered stream and return its number."""
        seq = self.sent_seq = self.sent_seq + 1
        if self.live.unapplied_since_s is None:
            self.live.unapplied_since_s = self.volume.now
        self.send(kind, seq, offset, length, flags, source)
        return seq

    def note_sent(self, seq: int, offset: int, length: int) -> None:
        """Record that the frames up to `seq` carry a client's write to this range."""
        self.recent.append((seq, offset, length))
        if self.source is not None:
            self.source.write_launched(offset, length)

    def on_carried(self, news: LinkNews) -> None:
        """Record the WRITE and SYNC frames that the lane has sent, and when it heard the peer."""
        live, now_s = self.live, self.volume.now
        if news.heard_s:
            live.on_received(news.heard_s)
        self.on_receipt(max(news.received_seq, news.acked_seq))
        if news.entries:
            self.sent_seq = news.entries[-1][0]
            self.recent.extend(news.entries)
            if live.unapplied_since_s is None:
                live.unapplied_since_s = now_s
            if self.source is not None:
                self.source.on_carried(news.entries, news.acked_seq)
        if news.sync_asked_seq > self.sync_asked_seq:
            self.sync_asked_seq = news.sync_asked_seq
            if live.unsynced_since_s is None and self.durable_seq < self.sync_asked_seq:
                live.unsynced_since_s = now_s

    def on_receipt(self, received: int) -> None:
        """Record that the peer has received the frames up to this one."""
        self.received_seq = max(received, self.received_seq)

    def on_applied(self, applied: int) -> None:
        """Advance the peer's applied watermark."""
        self.acked_seq = applied
        self.live.unapplied_since_s = self.volume.now if applied < self.sent_seq else None

    def send_generation(self, body: dict[str, Any], *, must_confirm: bool) -> None:
        """Announce the stored generation. Barriers wait from now until `on_confirmed`."""
        self.confirmed = False
        if must_confirm:
            self.live.unconfirmed_since_s = self.volume.now
        self.send_control(Type.GENERATION, body)

    def on_confirmed(self) -> None:
        """Record that the peer has stored the current generation."""
        self.confirmed, self.live.unconfirmed_since_s = True, None
        self._release_durable()

    def require_durable(self, barrier: Barrier, *, established: bool = True) -> None:
        """Notify `barrier` once everything sent so far is durable on the peer.

        A client's barrier covers only completed writes, so it needs only the acknowledged frames.
        It can then share a sync that is already running.

        Unless `established` is false, the peer must also be established.
        """
        if established and not self.is_established:
            self._keep_waiting(barrier)
        else:
            is_for_client = barrier.waiter is Waiter.FLUSH or barrier.waiter is Waiter.WRITE
            seq = self.acked_seq if is_for_client else self.sent_seq
            self._barriers.append((seq, barrier))
            if seq > self.sync_asked_seq and seq > self.durable_seq:
                self.ask_sync()
            self._release_durable()

    @property
    def has_barriers(self) -> bool:
        """Whether a barrier waits for the peer's durable watermark."""
        return bool(self._barriers)

    def _release_durable(self) -> None:
        """Complete the barriers that the peer's durable watermark has passed.

        All but checkpoint barriers also wait until the peer has stored the current generation.
        Otherwise a flush with no pending writes could be acknowledged under a generation that the
        peer has never seen.
        """
        while self._barriers and self._barriers[0][0] <= self.durable_seq:
            if not self.confirmed and self._barriers[0][1].waiter is not Waiter.CHECKPOINT:
                break
            self._barriers.popleft()[1].peer_done(self.name)

    def _keep_waiting(self, barrier: Barrier) -> None:
        """Keep a barrier until the peer is established again, but abandon a checkpoint barrier."""
        if barrier.waiter is Waiter.CHECKPOINT:
            self.volume.hooks.on_checkpoint_aborted()
        else:
            self._waiting_barriers.append(barrier)
            self.note_needed()

    def awaited_by(self, *waiters: Waiter) -> bool:
        """Return whether a client write, or a barrier of the given kinds, waits for this member.

        The wait ends when the member is established again or is removed from the in-sync set.
        """
        return bool(self.waiting_writes) or any(
            each.waiter in waiters for each in self._waiting_barriers
        )

    def ask_sync(self) -> None:
        """Ask the peer to make everything sent until now durable."""
        if self.sync_asked_seq < self.sent_seq:
            self.sync_asked_seq = self.sent_seq
            # A peer that has already synced all this by itself sends no further ACK.
            if self.live.unsynced_since_s is None and self.durable_seq < self.sent_seq:
                self.live.unsynced_since_s = self.volume.now
            self.send(Type.SYNC, self.sent_seq)

    def on_durable(self, durable: int) -> None:
        """Advance the peer's durable watermark, and complete the barriers that it has passed."""
        self.durable_seq = durable
        # Under load a newer sync is always outstanding, so each finished one resets the timer.
        ended = durable >= self.sync_asked_seq
        self.live.unsynced_since_s = None if ended else self.volume.now
        take_up_to(self.recent, min(durable, self.unpinned.forgotten_seq))
        synced = take_up_to(self.recent, durable)
        if self.keeps_log:
            self.unpinned.entries.extend(synced)
        self.unpinned.bound()
        self._release_durable()

    # The peer entered or left the set.

    def add_waiting_write(self, write: Write) -> None:
        """Let a write wait for this member, which cannot receive it."""
        self.waiting_writes.append(write)
        self.note_needed()

    def release_waiters(self, on_done: Callable[[Write], None]) -> None:
        """Release the waiting writes and barriers: the peer is in sync again, or left the set."""
        self.needed_since_s = None
        writes, self.waiting_writes = self.waiting_writes, []
        for write in writes:
            on_done(write)
        barriers, self._waiting_barriers = self._waiting_barriers, []
        for barrier in barriers:
            if self.is_named and self.is_established:
                self.require_durable(barrier)
            else:
                barrier.peer_done(self.name)

    def forget_waiters(self) -> None:
        """Drop the waiting writes and all barriers, without completing them."""
        self.waiting_writes.clear()
        self._waiting_barriers.clear()
        self.needed_since_s = None
        self._barriers.clear()

    def note_needed(self) -> None:
        """Record that an acknowledgement waits for this member, which is not established.

        This starts the peer-loss rule: see `Generations.look_for_losses`.
        """
        if self.needed_since_s is None:
            self.needed_since_s = self.volume.now
