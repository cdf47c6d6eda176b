"""The target side of a resync, and the generations that the peer announces.

`Receiver` applies the data. This module handles the frames around it: MAP and START begin a resync.
SETTLED ends a crash-recovery resync, whose target is not marked inconsistent. GENERATION ends any
other resync with a join, and also tells an established member of a new generation.

Each of these frames but MAP holds back the stream until its commit is durable. Each raises
`PeerError` if it breaks the protocol.
"""

from __future__ import annotations

from repl.core.handshake import hello as hellos
from repl.core.model import lineage
from repl.core.model.lineage import Lineage, Relation
from repl.core.model.outbox import MapName
from repl.core.model.states import Phase
from repl.core.replication.receiver import Receiver
from repl.core.resync import listed, recovery, resuming
from repl.core.state import events
from repl.core.state.volume_state import Peer
from repl.core.wire import Fields, Frame, PeerError, Type


class Target:
    """This node as the follower of one peer, on one connection."""

    def __init__(self, peer: Peer, receiver: Receiver) -> None:
        self._peer = peer
        self._volume = peer.volume
        self._receiver = receiver
        #: START announced a full resync, so no bitmap pages are sent back to the source.
        self._whole = False
        self._settling = False

    def on_map_page(self, frame: Frame) -> None:
        """Handle MAP: merge a page of the source's dirty bitmap into the resync bitmap."""
        _kind, _seq, page_no, _length, _generation, _flags, payload = frame
        remaining = self._volume.maps.remaining
        if self._peer.phase is not Phase.TARGET_STARTING or self._receiver.resync_started:
            raise PeerError("MAP: no map is expected now")
        bits = bytes(payload)  # type: ignore[call-overload]
        if page_no >= remaining.page_count or len(bits) != remaining.page_bytes:
            raise PeerError("MAP: the page does not fit the volume")
        remaining.load_page(page_no, bits)

    def on_start(self, fields: Fields) -> None:
        """Handle START: store the resync bitmap and the target's state, then send READY."""
        peer, volume = self._peer, self._volume
        if peer.phase is not Phase.TARGET_STARTING or self._receiver.resync_started:
            raise PeerError("START: not expected now")
        self._receiver.on_resync_start()
        source_generation = fields.number("generation")
        self._receiver.expect_generation(source_generation)
        settle, self._whole = fields.flag("settle"), fields.flag("whole")
        self._settling = settle
        remaining = volume.maps.remaining
        for owed in recovery.owed_by_target(peer):
            remaining.merge(owed)
        is_resumed = volume.record.fresh and bool(source_generation) and not self._whole
        if self._whole:
            remaining.mark_all()
            volume.change_record(volume.record.forget_seed())
            resuming.begin(peer)
        elif is_resumed and not resuming.is_tracked(peer):
            raise PeerError("START: this replica is blank, and has no copy to resume")
        else:
            listed.keep_if_overwritten(volume, fields)
            listed.uncover_unproven(volume, fields)
        self._receiver.hold()
        if not settle and source_generation != volume.commits.generation_id:
            # In its own generation, a former primary resumes afterwards unless the source has.
            volume.cancel_resume()
        if not settle and source_generation:
            # The replica is inconsistent from now on, and that must be durable before any frame is
            # applied. At first contact START names no generation: both replicas are new and equal.
            volume.hooks.on_becoming_target()
            volume.change_record(volume.record.become_target(source_generation))
        if is_resumed:
            # The source does not send again the client writes that this node has acknowledged.
            volume.syncs.request(self._on_earlier_frames_durable)
        else:
            volume.commits.request(self._on_start_stored, with_maps=True)

    def _on_start_stored(self) -> None:
        self._volume.hooks.after_marking_snapshots(self._ready)

    def _on_earlier_frames_durable(self) -> None:
        if self._receiver.is_alive:
            # Otherwise a crash would compare the intents of all earlier connections again.
            self._volume.intents.clear_suspects()
            self._volume.commits.request(self._on_start_stored, with_maps=True)

    def _ready(self) -> None:
        if not self._receiver.is_alive:
            return
        peer, remaining = self._peer, self._volume.maps.remaining
        if not self._whole:
            for page_no in remaining.set_pages():
                peer.send(Type.MAP, offset=page_no, source=remaining.page(page_no))
        # Send STATUS before READY, so that the source knows of a pause before the resync begins.
        self._volume.send_status()
        peer.send_control(Type.READY, {"whole": self._whole})
        peer.progress.begin(self._volume.now)
        peer.move(Phase.TARGET)
        if remaining.count:
            events.resync_started(peer, remaining.set_bytes, source=False)
        self._receiver.release()

    def on_settled(self) -> None:
        """Handle SETTLED: store the end of a crash-recovery resync."""
        if self._peer.phase is not Phase.TARGET or not self._settling:
            raise PeerError("SETTLED: no crash-recovery resync is running")
        volume, name = self._volume, self._peer.name
        volume.change_record(volume.record.finish_crash_recovery())
        self._follow_voided_holder()
        volume.commits.empty(MapName.REMAINING)
        self._receiver.hold()
        volume.intents.clear_suspects()
        volume.commits.empty(MapName.DIRTY, name)
        volume.set_base(name, volume.record.generation.id)
        volume.commits.request(self._joined)

    def on_generation(self, fields: Fields) -> None:
        """Handle GENERATION: store it, and confirm it if it names this node."""
        peer, volume = self._peer, self._volume
        if not peer.receiving:
            raise PeerError("GENERATION: this node receives none now")
        entries = hellos.lineage_from_fields(fields)
        self._check_lineage(entries)
        volume_id = fields.number("volume_id")
        if not volume_id or volume.record.volume_id not in (0, volume_id):
            raise PeerError("GENERATION: it belongs to another volume")
        self._receiver.hold()
        self._receiver.expect_generation(entries[0].id)
        if entries[0].id != volume.commits.generation_id:
            volume.cancel_resume()
        if volume.record.node_id not in entries[0].named:
            volume.change_record(volume.record.follow_source(entries[0].id))
            volume.commits.request(self._noted)
        elif volume.third is not None or any(entry.follower for entry in entries[:2]):
            # Beside a third replica, a generation can begin without a flush of this one.
            volume.syncs.request(lambda: self._store_generation(volume_id, entries))
        else:
            self._store_generation(volume_id, entries)

    def _store_generation(self, volume_id: int, entries: Lineage) -> None:
        peer, volume, third = self._peer, self._volume, self._volume.third
        if not self._receiver.is_alive:
            return
        # Our LEAVE may have crossed this announcement on the wire. Keep `released` set, because the
        # peer will still act on that LEAVE.
        released = volume.record.released and volume.is_handing_over
        volume.change_record(volume.record.join(volume_id, entries, released=released))
        if peer.phase is Phase.TARGET:
            # By the join rule, the source announces this only when all it sent is durable here.
            self._follow_voided_holder()
            volume.intents.clear_suspects()
            volume.commits.empty(MapName.REMAINING)
            volume.commits.empty(MapName.DIRTY, peer.name)
        volume.set_base(peer.name, entries[0].id)
        if third is not None and third.node_id in entries[0].named:
            volume.offer(third.name)
        volume.commits.request(lambda: self._generation_stored(entries[0].id))

    def _follow_voided_holder(self) -> None:
        """This replica now lacks exactly those writes of the holder that the source lacks."""
        hello = self._peer.their_hello
        assert hello is not None
        self._volume.change_record(self._volume.record.with_voided_holder(hello.voided_holder or 0))

    def _check_lineage(self, entries: Lineage) -> None:
        mine = self._volume.record.lineage
        if not entries:
            raise PeerError("GENERATION: the lineage is empty")
        if not mine:
            return
        known = next((entry for entry in entries if entry.id == mine[0].id), mine[0])
        if (known.named, known.primary) != (mine[0].named, mine[0].primary):
            raise PeerError("GENERATION: it changes the set or the primary of a known one")
        if self._peer.phase is Phase.ESTABLISHED:
            if len(entries) < 2 or entries[1].id != mine[0].id:
                raise PeerError("GENERATION: it does not follow the current one")
        elif lineage.relate(mine, entries) not in (Relation.ANCESTOR, Relation.EQUAL):
            raise PeerError("GENERATION: its lineage does not hold this replica's generation")

    def _generation_stored(self, generation_id: int) -> None:
        if not self._receiver.is_alive:
            return
        self._peer.send(Type.GENERATION_STORED, generation_id)
        self._joined()

    def _joined(self) -> None:
        if not self._receiver.is_alive:
            return
        if self._peer.phase is Phase.TARGET:
            self._receiver.expect_generation(0)
            self._volume.hooks.on_peer_in_sync(self._peer)
        else:
            # This member has stored a connected primary's new generation.
            self._volume.end_agreement(self._peer)
            self._volume.cancel_resume()
            self._volume.offer(self._peer.name)
        self._receiver.release()

    def _noted(self) -> None:
        """Resume the stream after storing the id of a generation that this node has yet to join."""
        if self._receiver.is_alive:
            self._volume.end_agreement(self._peer)
            self._receiver.release()
