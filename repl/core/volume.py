"""One replicated volume: the only public object of the core.

The data path (the "engine") calls methods to report what happened, and takes one `Outbox` of
effects per turn. The core is pure: `turn` supplies the time, the constructor supplies randomness,
and no payload is ever inspected. The package's README.md describes this contract.

The main parts are `ClientWrites` (client requests), `Session`, `Receiver` and `Source` (a peer),
`Changes` (generations), `Roles` (which node is primary) and `Commits` (durable metadata). The rules
that comments name are defined in `docs/internals/replication.md`.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any, Final

from repl.core import dispatch
from repl.core.cluster import adopting, identity, splitbrain
from repl.core.cluster.generations import Changes
from repl.core.cluster.permits import Alone, Manual, Provider
from repl.core.cluster.process_pause import Absence
from repl.core.cluster.promotion import PromoteRequest
from repl.core.cluster.revalidation import Hearing, sole_survivor
from repl.core.cluster.roles import Roles
from repl.core.model.bitmap import runs_of
from repl.core.model.intents import Intents
from repl.core.model.outbox import Op, Outbox, WriteKind
from repl.core.model.record import Facts, Maps, PeerRecord
from repl.core.model.states import DiskState, Phase, Role
from repl.core.model.throttle import Pacing, Wish
from repl.core.model.timeouts import AWAY_S, Timeouts
from repl.core.model.verdict import Verdict
from repl.core.replication.writes import ClientWrites
from repl.core.state import events, invariants
from repl.core.state.commits import Commits, Syncs
from repl.core.state.peer import Session
from repl.core.timers import Upkeep
from repl.core.wire import Frame, Type, encode_body
from repl.events import Note, event

#: An alias for use in every turn: looking up an enum member is several times slower.
_DOWN: Final = Phase.DOWN


class Volume:
    """The replication state of one volume on one node."""

    def __init__(
        self,
        name: str,
        node: str,
        facts: Facts,
        maps: Maps,
        *,
        boot_id: str,
        random_id: Callable[[], int],
        now_s: float,
        wall_clock_s: int,
        timeouts: Timeouts | None = None,
        wish: Wish | None = None,
        provider: Provider | None = None,
        discarded_id: int = 0,
    ) -> None:
        self.name = name
        self.node = node
        self.facts = facts
        self.maps = maps
        self.size_bytes = facts.size_bytes
        self.random_id = random_id
        self.now = now_s
        self.wall_clock_s = self.opened_wall_s = wall_clock_s
        self.timeouts = timeouts or Timeouts()
        self.outbox = Outbox()
        #: Why the local replica failed. Empty while it is healthy.
        self.failed = ""
        #: Describes the write that found the backing's filesystem full. Empty while none is
        #: waiting.
        self.full = ""
        #: The export's clients, as last reported by the data path. Shown here and on the peer;
        #: `leave` also checks whether there are any.
        self.client_names: list[str] = []
        self.is_primary = False
        #: The node id of the replica that an operator has just discarded in favour of the peer's.
        self.discarded_id = discarded_id
        self.hearing = Hearing(self)
        self._freezes: set[str] = set()
        self._closing: Callable[[], None] | None = None  # waits for the sync of a clean stop
        self._chunk_number = 0
        self.commits = Commits(facts, maps, lambda old, new: events.stored(self, old, new))
        self.syncs = Syncs()
        self.intents = Intents(maps.intents)
        self.writes = ClientWrites(self)
        self.changes = Changes(self)
        self.sessions = {record: Session(self, record) for record in maps.dirty}
        self.upkeep = Upkeep(self)
        self.absence = Absence(self)
        self.pacing = Pacing(wish or Wish(), now_s)
        self.alone = Alone(self, provider or Manual())
        resume = bool(facts.lineage) and facts.is_primary
        resume = resume and facts.generation.primary == facts.node_id and not facts.inconsistent
        self.roles = Roles(self, resume)
        self._open(boot_id)

    def _open(self, boot_id: str) -> None:
        facts = self.facts
        lost = not facts.clean and bool(facts.lineage) and facts.boot_id != boot_id
        if not boot_id and not facts.clean:
            lost = True
        # After an unclean close, the remaining write intents become dirty bits for every peer
        # outside the in-sync set. Members get a crash-recovery resync instead.
        self.change_facts(
            clean=False,
            boot_id=boot_id,
            cache_lost=facts.cache_lost or lost,
            crashed=facts.crashed or not (facts.clean or facts.fresh),
            peers=identity.without_bases(facts, self.sessions),
        )
        for session in self.sessions.values():
            if not session.is_member and facts.lineage:
                self.intents.mark_suspects_in(self.maps.dirty[session.name])
        self.commits.request(self._opened, with_maps=True)

    def _opened(self) -> None:
        self.roles.hears_peers = True
        if self.facts.fresh and not self.sessions and self.facts.known_zeroes:
            self.changes.adopt(lambda: None)

    # A turn.

    def turn(self, now_s: float, wall_clock_s: int) -> None:
        """Begin a turn at the given monotonic and wall-clock times, and detect a process pause."""
        assert now_s >= self.now, "time never goes back"
        away_s, self.now = now_s - self.now, now_s
        self.wall_clock_s = wall_clock_s
        if away_s > AWAY_S:
            self.absence.ended(away_s)

    def take(self) -> Outbox:
        """End the turn: run the steps that waited for its inputs, and return all effects.

        The caller must not keep an empty outbox, because the next turn reuses it.
        """
        self.changes.poll()
        self.roles.poll()
        if self.alone.question is not None:
            self.alone.poll()
        for session in self.sessions.values():
            if session.source is not None:
                session.source.advance()
                if session.source is not None:
                    session.source.try_end()
            if session.phase is not _DOWN and not self.failed:
                # A failed replica sends no ACK: its last writes and syncs cannot be trusted.
                session.receiver.acknowledge()
        if self.writes.room.waiting:
            self.upkeep.make_room()
        if self.syncs.unsynced.is_much:
            self.syncs.request_for_nobody()
        box = self.outbox
        box.commit = self.commits.take(self.facts)
        if self.failed:
            # After a disk failure, cancel all queued I/O to the replica and all client replies.
            self.writes.never_done([op for op, *_ in box.disk])
            box.forget += [*box.replies, *box.reads]
            box.apply, box.disk, box.copies, box.replies, box.reads = [], [], [], [], []
        else:
            box.sync = self.syncs.take()
            invariants.replies_may_leave(box, self.commits.stored)
        if not box.empty:
            self.outbox = Outbox()
        return box

    def tick(self) -> None:
        """Run the timers: timeouts, pings, peer loss, background syncs and intent checkpoints."""
        self.upkeep.tick()

    # Client requests. The data path checks `serving` before it submits them.

    @property
    def serving(self) -> bool:
        """Whether client requests are accepted. They still wait while the volume is frozen."""
        return self.is_primary and not self.failed

    @property
    def frozen(self) -> bool:
        """Whether client requests wait."""
        return not self.is_primary or bool(self._freezes or self.failed)

    def client_write(self, op: Op, kind: WriteKind, offset: int, length: int, fua: bool) -> None:
        """Accept a write, trim or zeroing. It must be in bounds and have its whole payload."""
        if self.is_primary and not self.failed:
            self.writes.write(op, kind, offset, length, fua)
        else:
            self._refuse_client(op)

    def client_flush(self, op: Op) -> None:
        """Accept a flush, which makes all acknowledged writes durable here and on every member."""
        if self.serving:
            self.writes.flush(op)
        else:
            self._refuse_client(op)

    def client_read(self, op: Op) -> None:
        """Accept a read. It appears in `Outbox.reads` when the data path may perform it."""
        if self.serving:
            self.writes.read(op)
        else:
            self._refuse_client(op)

    def forget(self, op: Op) -> None:
        """Drop a request without a reply, so that the data path frees its payload and its slot."""
        self.outbox.forget.append(op)

    def _refuse_client(self, op: Op) -> None:
        """Drop a request that arrives while this node is not serving, and close the clients.

        Never reply with an error: that would turn the client's filesystem read-only, whereas a
        closed connection makes the client send the request again.
        """
        self.outbox.abandon_clients = True
        self.forget(op)

    def disk_done(self, op: Op) -> None:
        """Record that the write of `op` has reached the local backing."""
        self.writes.disk_done(op)

    # Results of this node's own disk.

    def sync_done(self, number: int) -> None:
        """Record that everything written before sync `number` began is durable."""
        if not self.failed:  # a failed replica must not create a generation based on this sync
            self.upkeep.synced_at_s = self.now
            self.syncs.done(number)

    def metadata_done(self, number: int) -> None:
        """Record that commit `number` is durable."""
        self.commits.done(number)

    def disk_failed(self, reason: str) -> None:
        """Mark the replica as failed, permanently, after a read, write or sync error.

        No request is acknowledged from now on. The failure is stored if possible. Then established
        peers get a LEAVE, and the others are disconnected.
        """
        if self.failed:
            return
        self.tell("DISK_FAILED", f"the local copy failed: {reason}", reason=reason)
        self.change_facts(
            inconsistent=True, everything_suspect=True, is_primary=False, source_generation=0
        )
        self.roles.disk_failed()
        self.outbox.abandon_clients = self.is_primary
        self.writes.take_back_mark()  # an unmarked generation can yield to a healthy replica
        self.writes.abandon()
        self.is_primary = False
        self.failed = reason
        self.commits.request(self._failure_stored)
        if self._closing is not None:
            self.commits.request(self._closing)  # the stop's sync may be the one that failed
            self._closing = None

    def _failure_stored(self) -> None:
        for session in self.sessions.values():
            if session.phase is Phase.ESTABLISHED:
                session.send_control(Type.LEAVE, {"outdated": True})
            else:
                session.drop(f"the local copy failed: {self.failed}")

    def no_space(self, reason: str) -> None:
        """Handle a full backing filesystem. No data is lost, and the replica is not failed.

        On a primary, the write stays in flight until the data path reports it done. A secondary
        disconnects its peers instead, so that the primary continues degraded. It does not
        acknowledge the frame that did not fit, and applies no later frame.
        """
        if self.full or self.failed:
            return
        self.full = reason
        self.tell("DISK_FULL", f"no space is left for the local copy: {reason}", reason=reason)
        if not self.is_primary:
            for session in self.sessions.values():
                if session.connected:
                    session.drop("no space is left for the local copy")
                    self._dismiss(session.name)
        self.outbox.changed = True

    def space_back(self) -> None:
        """Record that no write waits for free space any more."""
        if self.full:
            self.full = ""
            self.tell("DISK_HAS_ROOM", "the local copy has room again")
            self.outbox.changed = True

    def _dismiss(self, peer: str) -> None:
        """Queue a GOODBYE that tells the peer that the local disk has failed or is full."""
        if self.failed:
            code, sentence = "DISK_FAILED", f"its copy failed: {self.failed[:400]}"
        else:
            code, sentence = "DISK_FULL", f"its copy has no space left: {self.full[:400]}"
        body = encode_body({"code": code, "sentence": sentence, "alone": self.facts.alone})
        self.outbox.send.setdefault(peer, []).append((Type.GOODBYE, 0, 0, 0, 0, 0, body))

    def chunk_read(self, peer: str, number: int, hole_end: int, digests: bytes | None) -> None:
        """Report a finished `CopyJob`. If `hole_end` > 0, the chunk is in a hole ending there."""
        source = self.sessions[peer].source
        if source is not None:
            source.chunk_read(number, hole_end, digests)

    def applied(self, peer: str, seq: int) -> None:
        """Record that frame `seq` of the peer's stream has reached the local backing."""
        self.sessions[peer].receiver.applied(seq)

    def compared(self, peer: str, seq: int, offset: int, length: int, different: bytes) -> None:
        """Report a compared DIGEST frame. Bit n of `different` is set if its block n differs."""
        session = self.sessions[peer]
        session.receiver.applied(seq)
        session.send(Type.DIFFERENT, seq, offset, length, 0, different)
        shift = self.maps.remaining.block_shift
        blocks = (length + (1 << shift) - 1) >> shift
        for differs, first, last in runs_of(different, blocks):
            if not differs:
                start = offset + (first << shift)
                size = min(offset + length, offset + (last << shift)) - start
                session.receiver.brought(seq, start, size)

    # Peers.

    def peer_up(self, peer: str) -> None:
        """Report a new connection. The data path must hold nothing from an earlier one."""
        if self.failed or (self.full and not self.is_primary):
            self._dismiss(peer)
            self.outbox.drop.append((peer, "the local copy takes nothing"))
            return
        self.sessions[peer].up()

    def peer_down(self, peer: str, reason: str, *, broken: bool = False) -> None:
        """Report the end of a connection. `broken` means that its bytes were damaged."""
        self.sessions[peer].down(reason, broken=broken)

    def peer_frames(self, peer: str, frames: list[Frame]) -> None:
        """Process a peer's checksum-verified frames, in order.

        Raises `PeerError` for a frame that breaks the protocol; the caller must then drop the peer.
        The frames before it have taken effect.
        """
        dispatch.route(self, peer, frames)

    # Operators.

    def promote(self, number: int, request: PromoteRequest) -> None:
        """Request promotion. The verdict appears in `Outbox.answers` under `number`."""
        self.roles.promote(number, request)

    def demote(self, number: int, *, drop_clients: bool) -> None:
        """Request demotion. The caller must first check for clients that hold the export."""
        self.roles.demote(number, drop_clients=drop_clients)

    def adopt(self, number: int) -> None:
        """Make this fresh replica authoritative: create a first generation with only this node."""
        adopting.adopt(self, number)

    def resolve(self, number: int, keep: str) -> None:
        """Resolve a split-brain: keep the replica on node `keep`, and roll back the other."""
        splitbrain.order(self, number, keep)

    def leave(self, number: int) -> None:
        """Prepare a clean stop: hand over, drain, sync. Call `close` after the verdict.

        A primary that has clients (`client_names`) will resume its role at the next start, unless
        the peer is promoted meanwhile. So will a node that is still waiting to resume.
        """
        has_clients = self.is_primary and bool(self.client_names)
        self.roles.leave(number, resume=has_clients or self.roles.resume_pending)

    def close(self, then: Callable[[], None]) -> None:
        """Finish a clean stop: sync, commit the record as cleanly closed, then call `then`."""
        self.writes.go_silent()
        if self.failed:
            # The record of the failure must be durable before the exit. The data cannot be synced.
            self.commits.request(then)
        else:
            self._closing = then
            self.syncs.request(self._closed)

    def _closed(self) -> None:
        then, self._closing = self._closing, None
        if then is not None:
            # The next start reads `is_primary` as after a crash: it resumes if the peer agrees.
            resume = self.facts.is_primary or self.roles.resume_pending
            self.change_facts(clean=True, is_primary=resume)
            self.commits.request(then, with_maps=True)

    # Services for the parts of the core.

    def change_facts(self, **changes: Any) -> None:
        """Change the volume record in memory. The caller requests a commit if it needs one."""
        self.facts = replace(self.facts, **changes)

    def change_peer(self, record: PeerRecord, **changes: Any) -> None:
        """Replace one peer's record (and other fields with it), if anything changes."""
        peers = tuple(record if old.name == record.name else old for old in self.facts.peers)
        changed = replace(self.facts, peers=peers, **changes)
        if changed != self.facts:
            self.facts = changed

    def set_base(self, peer: str, generation_id: int) -> None:
        """Set the base of the peer's dirty bitmap to a generation that the peer has stored.

        0 invalidates the base. By the bitmap-base rule, the bitmap is valid only for a peer whose
        generation lies between `base_from` and `base_to`.
        """
        record = self.facts.peer(peer)
        self.change_peer(replace(record, base_from=generation_id, base_to=generation_id))

    def offer(self, peer: str) -> None:
        """Extend the base of the peer's dirty bitmap to the current generation.

        The bitmap-base rule requires this once the peer may have received that generation.
        """
        record = self.facts.peer(peer)
        self.change_peer(replace(record, base_to=self.facts.generation.id))

    def next_chunk(self) -> int:
        """Return a number for a resync chunk, never used before in this process."""
        self._chunk_number += 1
        return self._chunk_number

    def commit_intents(self, then: Callable[[], None]) -> None:
        """Commit the write intents now in `intents.coming`, and call `then` once durable."""
        extents = tuple(self.intents.coming)

        def stored() -> None:
            self.intents.stored(extents)
            then()

        self.commits.request(stored)

    def freeze(self, reason: str) -> None:
        """Hold new client requests until `thaw` is called with the same `reason`."""
        self._freezes.add(reason)

    def thaw(self, reason: str) -> None:
        """Lift the freeze for `reason`. Held requests continue when no freeze is left."""
        self._freezes.discard(reason)
        self.writes.release_held()

    def become_primary(self) -> None:
        """Switch to the primary role. The role and its generation must already be stored."""
        assert self.commits.stored.is_primary and not self.is_primary
        assert self.commits.stored.generation.primary == self.facts.node_id
        self.is_primary = True
        self.tell("ROLE_PRIMARY", f"{self.node} is primary of {self.name}")
        self.writes.release_held()
        self.send_status()

    def become_secondary(self) -> None:
        """Switch to the secondary role. Only a forced step-down does so before storing it."""
        self.is_primary = False
        self.absence.forget()
        self.upkeep.checkpoint_given_up()
        self.intents.connection_ended()
        self.tell("ROLE_SECONDARY", f"{self.node} is secondary of {self.name}")
        self.send_status()

    def clear_intents(self) -> None:
        """Clear the write intents here and on the peers, provided that all peers are established.

        All writes must already be durable here and on every established member.
        """
        if all(session.settled for session in self.sessions.values()):
            self.intents.clear_suspects()
            if self.intents.clear_up_to(self.writes.number):
                for session in self.sessions.values():
                    session.clear_intents_there(session.sent_seq)

    def member_sessions(self) -> list[Session]:
        """Return the peers in the current in-sync set, connected or not."""
        return [session for session in self.sessions.values() if session.is_member]

    def established_members(self) -> list[Session]:
        """Return the members that are connected and in sync."""
        return [session for session in self.member_sessions() if session.settled]

    def connection_ended(self, session: Session) -> None:
        """Fail the requests that were outstanding on a session's connection.

        The peer stays a member. The peer-loss rule applies only when an acknowledgement needs it.
        """
        self.roles.connection_ended(session)
        self.absence.connection_ended(session)

    def peer_established(self, session: Session) -> None:
        """Announce the status and try a pending resume, now that the peer is in sync."""
        self.roles.agreement_ended(session)
        self.send_status()
        if not self.is_primary:
            self.roles.try_resume(session)

    def send_status(self) -> None:
        """Send this node's role, disk state and resync settings to all connected peers."""
        for session in self.sessions.values():
            if session.phase is not Phase.DOWN:
                session.send_status({})

    @property
    def role_text(self) -> str:
        """The role as the status output spells it."""
        role = Role.PRIMARY if self.is_primary else Role.SECONDARY
        return str(role.value)

    @property
    def disk_state_text(self) -> str:
        """The disk state as the status output spells it."""
        facts = self.facts
        if self.failed:
            return DiskState.FAILED.value
        if facts.inconsistent or facts.fresh:
            return DiskState.INCONSISTENT.value
        if facts.outdated:
            return DiskState.OUTDATED.value
        settled = all(session.settled for session in self.member_sessions())
        if self.is_primary or settled or sole_survivor(self):
            doubtful = facts.cache_lost and not facts.alone
            state = DiskState.CONSISTENT if doubtful else DiskState.UP_TO_DATE
            return str(state.value)
        return DiskState.CONSISTENT.value

    def answer(self, number: int, verdict: Verdict) -> None:
        """Queue the result of the operator's command `number`."""
        self.outbox.answers.append((number, verdict))

    def note(self, level: str, text: str) -> None:
        """Queue a log message."""
        self.outbox.notes.append(Note(level, text))

    def tell(self, code: str, text: str, **fields: Any) -> None:
        """Emit an event (see `repl.events`) to subscribers and to the log."""
        self.outbox.notes.append(event(code, text, fields))
