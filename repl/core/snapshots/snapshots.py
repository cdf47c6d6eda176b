"""The snapshots of one volume, as the rest of the core and the data path see them."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, Final

from repl.core.growth.state import GrowthState
from repl.core.holder.state import HolderState
from repl.core.membership.generations import Generations
from repl.core.model.outbox import Op, WriteKind
from repl.core.model.record import VolumeRecord
from repl.core.model.snapshot_index import Snapshot, SnapshotIndex
from repl.core.model.snapshot_jobs import SnapshotResult, Span
from repl.core.model.verdict import Verdict, granted, refused
from repl.core.replication.receiver import Receiver
from repl.core.replication.writes import ClientWrites
from repl.core.snapshots import seeding
from repl.core.snapshots.check import SnapshotCheck
from repl.core.snapshots.cuts import Cuts
from repl.core.snapshots.exchange import Exchange
from repl.core.snapshots.guard import SaveGuard
from repl.core.snapshots.keeper import Keeper
from repl.core.snapshots.lacks import Lacks
from repl.core.snapshots.restore import Restore, knows_standbys
from repl.core.snapshots.rollback import Rollback, problem_status
from repl.core.snapshots.state import SnapshotState
from repl.core.snapshots.supply import Supply, Then
from repl.core.snapshots.suspicion import Suspicion
from repl.core.state.feature import Feature, Opening, PollTime
from repl.core.state.volume_state import Peer, VolumeState
from repl.core.verify.verification import Verification
from repl.core.wire import Fields, Frame, PeerError, Type, decode_body
from repl.messages.wording.reasons import Reason

#: How long a deletion waits for the two disks. It takes effect later in any case.
DELETE_S: Final = 10.0


class Snapshots(Feature):
    """The parts of `repl.core.snapshots`, wired together."""

    frames = (Type.SNAPSHOTS, Type.CUT_ANSWER, Type.SNAPSHOT_ASK, Type.SNAPSHOT_DATA)
    ordered_frames = (Type.CUT,)
    poll_time = PollTime.AFTER_PEERS

    def __init__(
        self,
        volume: VolumeState,
        writes: ClientWrites,
        generations: Generations,
        receiver_of: Callable[[Peer], Receiver],
        verification: Verification,
        sizes: GrowthState,
        holder: HolderState,
    ) -> None:
        self._volume = volume
        state = self.state = SnapshotState()
        self.keeper = Keeper(volume, state, SaveGuard(volume, verification.state))
        # The lane calls these for each first write, where a method in between would count.
        self.open_save = self.keeper.open_save
        self.add_to_save = self.keeper.add_to_save
        self.on_batch_saved = self.keeper.on_batch_saved
        self.suspicion = Suspicion(volume, state, self.keeper)
        self.exchange = Exchange(volume, state, sizes, self.keeper, verification.urgent)
        self.check = SnapshotCheck(volume, self.keeper, self.exchange, verification)
        self._lacks = Lacks(volume, self.keeper, self.exchange)
        self._supply = Supply(volume, self.exchange, verification.urgent)
        self.cuts = Cuts(volume, state, sizes, writes, self.keeper, self.exchange, receiver_of)
        self.rollback = Rollback(
            volume,
            state,
            holder,
            writes,
            generations,
            self.keeper,
            self.exchange,
            self.cuts,
            verification,
        )
        self.restore = Restore(
            volume, state, writes, generations, self.exchange, self.cuts, self.rollback
        )
        verification.awaits_snapshots = self.check.is_awaited
        verification.damaged_snapshots = self.damaged
        verification.overwrites.has_snapshots = lambda: bool(self.exchange.known())
        writes.trims.peer_saves = lambda: bool(
            self.exchange.theirs.snapshots or self.exchange.of_third.snapshots
        )
        self._is_due = True
        #: The commands that wait until a snapshot is gone: (number, snapshot, deadline).
        self._deletions: list[tuple[int, Snapshot, float]] = []

    @property
    def is_due(self) -> bool:
        """Whether `poll` has anything to do. A save alone does not set it."""
        return self._is_due

    @is_due.setter
    def is_due(self, is_due: bool) -> None:
        self._is_due = is_due
        if is_due:
            self._volume.hooks.ask_for_polls()

    # For the data path.

    def configure(self, bytes_max: int) -> None:
        """Take the limit on the area's space. Until the first call, the peer sees no support."""
        self.is_due = True
        if bytes_max != self.keeper.bytes_max:
            self.exchange.retry_now()
        self.keeper.configure(bytes_max)

    def job_done(self, number: int, result: SnapshotResult) -> None:
        """Report the end of a `SnapshotJob`."""
        is_save = self.keeper.is_save(number)
        self.keeper.on_job_done(number, result)
        self.is_due |= not is_save or bool(result.error or result.given_up)
        for damage in result.damaged if is_save else ():
            self.on_damage(*damage)

    def job_moved(self, number: int, result: SnapshotResult) -> None:
        """Report a step of a long save, which goes on."""
        self.keeper.on_job_moved(number, result)
        for damage in result.damaged:
            self.on_damage(*damage)
        self.is_due = True

    def set_shortage(self, error: str) -> None:
        """Report the error of a shortage for whose end a job waits, or ""."""
        self.keeper.set_shortage(error)

    def set_in_use(self, ids: Iterable[int]) -> None:
        """Report the snapshots that NBD clients have open. They cannot be deleted."""
        self.exchange.in_use, self.is_due = tuple(sorted(set(ids))), True

    def on_damage(self, snapshot_id: int, error: str) -> None:
        """Report that a client's read of a snapshot has failed."""
        self.exchange.on_damage(snapshot_id, error)
        self.is_due = True

    def supply(
        self, snapshot_id: int, spans: list[Span], then: Then, *, is_unreadable: bool = False
    ) -> None:
        """Report that a snapshot shares damaged blocks with the backing, and get good ones."""
        self._supply.fetch(snapshot_id, spans, then, is_unreadable=is_unreadable)

    @property
    def index(self) -> SnapshotIndex:
        """The snapshots and bookmarks that this node holds."""
        return self.keeper.index

    @property
    def has_changes(self) -> bool:
        """Whether the data may have changed since the newest bookmark."""
        return bool(self._volume.maps.changed.count)

    @property
    def is_area_stuck(self) -> bool:
        """Whether the snapshots' disk has stopped answering, so that a read of it would hang."""
        return self.keeper.is_stuck

    @property
    def is_area_changing(self) -> bool:
        """Whether a job is changing the snapshots' files, on a disk that answers."""
        return self.keeper.is_changing and not self.keeper.is_stuck

    def is_suspect(self, snapshot_id: int) -> bool:
        """Return whether this node's copy may be read only by a client that has asked for that."""
        return snapshot_id in self.keeper.suspect_ids

    def seed_refusal(self, snapshot_id: int) -> Reason | None:
        """Return why this node's copy of a snapshot may not seed a clone now, or None."""
        return seeding.refusal(self._volume, self.keeper, self.exchange, snapshot_id)

    @property
    def standby(self) -> str:
        """The text that says which backups a standby follows, or "" for an ordinary volume."""
        return self.rollback.standby

    def find(self, name: str) -> Snapshot | None:
        """Return the snapshot with this name, whichever node holds it."""
        return self.exchange.find(name)

    # For the export through which a restore writes.

    @property
    def restore_id(self) -> int:
        """The id of the restore that is under way, or 0."""
        return self.restore.id

    @property
    def replaceable_bytes(self) -> int:
        """How much of the present data each replica in sync has room to keep."""
        return self.rollback.replaceable_bytes

    @property
    def expects_writer(self) -> bool:
        """Whether that restore waits for its writer to connect."""
        return self.restore.expects_writer

    def on_writer_connected(self) -> None:
        """Report that the writer of a restore has connected."""
        self.restore.on_connected()

    def write_restored(
        self, restore_id: int, op: Op, kind: WriteKind, offset: int, length: int
    ) -> None:
        """Accept a write or a trim of that writer. It is refused if its restore has ended."""
        self.restore.write(restore_id, op, kind, offset, length)

    def on_writer_left(self, restore_id: int) -> None:
        """Report that the writer of a restore has disconnected."""
        self.restore.on_disconnected(restore_id)
        self.is_due = True

    # For the core.

    @property
    def is_working(self) -> bool:
        """Whether a cut, a rollback or a restore is under way, or the area is being loaded."""
        is_running = self.cuts.is_running or self.rollback.is_running or self.restore.is_running
        return is_running or self.state.is_rolling_back or not self.is_known

    # `Feature`, where the methods without a docstring are described.

    def on_opening(self, opening: Opening) -> None:
        self.keeper.open(has_crashed=opening.has_crashed, is_doubted=opening.is_doubted)

    def on_closing(self) -> None:
        self.keeper.note_progress()

    def on_command(self) -> None:
        self.is_due = True

    def status_fields(self) -> dict[str, Any]:
        return {"snapshots": self.status()}

    def hello_fields(self) -> dict[str, Any]:
        return {"snapshots": self.state.keeps_snapshots}

    def prevents_join(self, peer: Peer) -> bool:
        if self.state.is_rolling_back and not (peer.their_hello and peer.their_hello.snapshots):
            return True  # its release would ignore `rollback_to`, and serve the unfinished rollback
        return self.state.is_standby and not knows_standbys(peer)

    @property
    def prevents_dozing(self) -> bool:
        return self._is_due

    @property
    def prevents_rest(self) -> bool:
        keeper = self.keeper
        is_unsettled = bool(self.index.doubted) or self._lacks.is_counting
        return keeper.is_busy or keeper.is_fetching or is_unsettled or self.is_working

    @property
    def needs_poll(self) -> bool:
        return self._is_due

    def poll(self) -> None:
        keeper, cuts, rollback = self.keeper, self.cuts, self.rollback
        self.is_due = False
        # A target is pinned from the moment at which the record names it, not only once stored.
        rollback.update()
        keeper.poll()
        cuts.poll()
        self.restore.poll()
        rollback.poll()
        cuts.poll()
        keeper.poll()
        self.suspicion.poll()
        self.check.poll()
        self._supply.poll()
        self.exchange.poll(is_cutting=cuts.is_running)
        if self._deletions:
            self._deletions = [each for each in self._deletions if not self._end_deletion(*each)]
        is_running = cuts.is_running or rollback.is_running or self.restore.is_running
        self.is_due |= keeper.is_busy or is_running or self.suspicion.is_running

    def tick(self) -> None:
        self.keeper.tick()
        self._lacks.tick(is_cutting=self.cuts.is_running)
        self.is_due = True

    def on_record_stored(self, old: VolumeRecord, new: VolumeRecord) -> None:
        self.rollback.update()
        self.is_due |= self.state.is_rolling_back or self._volume.record.everything_suspect

    def on_handshake_agreed(self, peer: Peer) -> None:
        self.exchange.on_handshake_agreed(peer)
        self.is_due = True

    def on_peer_changed(self, peer: Peer) -> None:
        self.exchange.on_peer_changed(peer)
        self.is_due = True

    def on_becoming_target(self) -> None:
        self.keeper.keep_image()
        self.is_due = True

    def on_frame(self, peer: Peer, frame: Frame) -> None:
        """Handle one of the frames of snapshots. Raises `PeerError`."""
        kind, seq, offset, _length, _generation, _flags, payload = frame
        if not self.state.keeps_snapshots:
            raise PeerError(f"{kind.name}: this node keeps no snapshots")
        self.is_due = True
        if kind is Type.SNAPSHOT_DATA:
            self.exchange.on_data(frame)
            return
        body = payload if isinstance(payload, dict) else decode_body(kind, payload)  # type: ignore[arg-type]
        if kind is Type.SNAPSHOTS:
            self.exchange.on_listing(peer, body)
        elif kind is Type.SNAPSHOT_ASK:
            self.exchange.on_ask(peer, seq, offset, Fields(kind.name, body))
        elif kind is Type.CUT:
            self.cuts.on_cut(peer, Fields(kind.name, body))
        elif peer in self._volume.others():
            self.cuts.on_answer(peer, Fields(kind.name, body))

    # Deleting.

    def find_to_delete(self, name: str) -> Snapshot | None:
        # One that only an absent peer holds keeps its name from being used, so it can be deleted.
        return self.exchange.find(name) or self.exchange.find(name, also_stale=True)

    def delete(self, number: int, name: str) -> None:
        """Delete a snapshot on both nodes. A peer that is away deletes it when it returns."""
        snapshot = self.find_to_delete(name)
        if not (verdict := self._judge_deletion(name, snapshot)).ok or snapshot is None:
            self._volume.answer(number, verdict)
            return
        self.exchange.delete(snapshot.id)
        self._deletions.append((number, snapshot, self._volume.now + DELETE_S))

    def in_use_by_node(self) -> dict[str, tuple[int, ...]]:
        """Return the ids of the snapshots that clients read, on each node that has told."""
        volume, exchange = self._volume, self.exchange
        found = {volume.node: exchange.in_use}
        if exchange.is_current:
            found |= dict.fromkeys(volume.peers, exchange.theirs.in_use)
        if volume.third is not None:
            name = volume.third.name
            found[name] = found.get(name, ()) + exchange.of_third.in_use
        return found

    def _judge_deletion(self, name: str, snapshot: Snapshot | None) -> Verdict:
        volume = self._volume
        if not self.is_known:
            return refused("VOLUME_BUSY", volume.reason("changing"))
        if snapshot is None:
            return refused("NO_SUCH_SNAPSHOT", volume.reason("no-such-snapshot", name=name))
        if snapshot.id in self.state.target_ids:
            return refused("ROLLBACK_UNFINISHED", volume.reason("rolling-back"))
        if users := [node for node, ids in self.in_use_by_node().items() if snapshot.id in ids]:
            return refused(
                "SNAPSHOT_IN_USE", volume.reason("snapshot-open", name=name, nodes=users)
            )
        return granted()

    def _end_deletion(self, number: int, snapshot: Snapshot, until_s: float) -> bool:
        volume, keeper, exchange = self._volume, self.keeper, self.exchange
        holders = exchange.holders(snapshot.id)
        is_stored = snapshot.id in keeper.index.deleted
        if (holders or (keeper.has_area and not is_stored)) and volume.now < until_s:
            return False
        lagging = set(holders)
        if exchange.peer is not None and not exchange.is_current:
            lagging.add(exchange.peer.name)
        # Without an area, a restart forgets the deletion before the peer has heard of it.
        may_be_forgotten = bool(lagging) and not is_stored
        if volume.third is not None and exchange.of_extra is None:
            lagging.add(volume.third.name)
        if volume.node in holders:
            verdict = refused("SNAPSHOT_FAILED", keeper.why_stuck)
        elif may_be_forgotten:
            verdict = refused("SNAPSHOT_FAILED", volume.reason("deletion-not-stored"))
        elif lagging:
            verdict = granted(volume.reason("deleted-later", peer=", ".join(sorted(lagging))))
        else:
            verdict = granted()
        volume.answer(number, verdict)
        return True

    # Status.

    @property
    def is_known(self) -> bool:
        """Whether the area is loaded, and a connected peer has listed its snapshots."""
        return not self.keeper.is_loading and (
            self.exchange.is_current or not self.exchange.is_expected
        )

    def may_list(self) -> Verdict:
        """Refuse while the area is being loaded, because the index is empty until then."""
        if self.keeper.is_loading:
            return refused("VOLUME_BUSY", self._volume.reason("area-loading"))
        return granted()

    def listing(self) -> list[dict[str, Any]]:
        """Return an object for each snapshot that either node holds, oldest first."""
        exchange = self.exchange
        here = {each.id for each in self.keeper.index.snapshots}
        there = {each.id for each in exchange.theirs.snapshots} if exchange.is_current else set()
        doubted = self._doubted_ids()
        holders = [(self._volume.node, here), *((name, there) for name in self._volume.peers)]
        if (third := self._volume.third) is not None:
            holders.append((third.name, {each.id for each in exchange.of_third.snapshots}))
        return [
            {
                "name": each.name,
                "id": f"{each.id:016x}",
                "kind": each.kind,
                "order": each.order,
                "made_at_s": each.made_at_s,
                "size_bytes": each.size_bytes,
                "nodes": sorted(node for node, ids in holders if each.id in ids),
                "damaged": each.id in exchange.damaged,
                "doubted": each.id in doubted,
                "suspect_on": exchange.suspect_holders(each.id),
            }
            for each in exchange.known()
        ]

    def _doubted_ids(self) -> set[int]:
        return {*self.index.doubted, *self.keeper.suspect_ids}

    def _suspect_status(self, known: list[Snapshot]) -> list[dict[str, Any]]:
        """Return an object for each node that holds suspect copies."""
        exchange = self.exchange
        ids = {*self.keeper.suspect_ids, *exchange.theirs.suspect, *exchange.of_third.suspect}
        names: dict[str, list[str]] = {}
        for each in known:
            for node in exchange.suspect_holders(each.id) if each.id in ids else ():
                names.setdefault(node, []).append(each.name)
        return [
            {"node": node, "count": len(found), "newest": found[-1]}
            for node, found in sorted(names.items())
        ]

    def deleted_ids(self) -> list[int]:
        """Return the ids of the snapshots that are known to have been deleted on purpose."""
        # A replica that was made after a deletion knows of it only from its peer.
        return sorted(self.exchange.known_deleted().union(self.index.deleted))

    def damaged(self) -> list[dict[str, Any]]:
        """Return an object for each damaged copy of a snapshot, oldest first."""
        exchange, volume = self.exchange, self._volume
        there = exchange.theirs.damaged if exchange.is_current else ()
        if not (exchange.damaged or there or exchange.damaged_on_third):
            return []
        holders = [(volume.node, exchange.damaged), *((name, set(there)) for name in volume.peers)]
        if volume.third is not None:
            holders.append((volume.third.name, set(exchange.damaged_on_third)))
        return [
            {"name": each.name, "damaged_on": node}
            for each in exchange.known()
            for node, ids in sorted(holders)
            if each.id in ids
        ]

    def status(self) -> dict[str, Any]:
        """Return the object `snapshots` of the volume's status."""
        keeper, exchange, known = self.keeper, self.exchange, self.exchange.known()
        here = {each.id for each in keeper.index.snapshots}
        there = {each.id for each in exchange.theirs.snapshots}
        return {
            "count": len(known),
            "newest_s": max((each.made_at_s for each in known), default=None),
            "used_bytes": keeper.holdings.used_bytes,
            "limit_bytes": keeper.limit_bytes,
            "low": keeper.is_low,
            "lacking_here": sum(each.id not in here for each in known),
            "lacking_there": sum(each.id not in there for each in known)
            if exchange.is_current
            else None,
            "missing": self._lacks.status(),
            "fetching": None if exchange.fetched is None else exchange.fetched.name,
            "damaged": sum(each.id in exchange.damaged for each in known),
            "doubted": len(self._doubted_ids().intersection(each.id for each in known)),
            "suspect": self._suspect_status(known),
            "loss": problem_status(keeper.last_loss),
            "lost_to_fault": None if keeper.is_loading else keeper.has_lost_to_fault,
            "has_image": bool(self.state.image_id),
            "rollback": self.rollback.status(),
        }
