"""The life cycle of a peer's connection: handshake, in sync, down.

`decision.decide` makes the decision from the two hellos. This module exchanges the frames, stores
what the decision requires, and starts whatever follows: a resync, a rewind or a split-brain.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from repl.core.handshake import hello as hellos
from repl.core.handshake.decision import (
    AWAITED,
    MIRROR,
    SOURCE_ACTIONS,
    TARGET_ACTIONS,
    Action,
    Decision,
    common_size,
    decide,
)
from repl.core.handshake.hello import Hello
from repl.core.membership import identity, peer_names, replacement
from repl.core.membership.generations import Generations
from repl.core.membership.process_pause import ProcessPause
from repl.core.membership.rewind import discard_unacknowledged
from repl.core.membership.roles import Roles
from repl.core.membership.splitbrain import SplitBrain
from repl.core.membership.token_renewal import TokenRenewal
from repl.core.model.failover import NOTICE_CHARACTERS_MAX, Notice
from repl.core.model.peer_facts import HandshakeTerms
from repl.core.model.pins import Trust
from repl.core.model.record import block_shift_for
from repl.core.model.states import Phase
from repl.core.model.vouches import Vouch
from repl.core.replication.receiver import Receiver
from repl.core.replication.writes import ClientWrites
from repl.core.resync import recovery
from repl.core.resync.source import Source
from repl.core.resync.target import Target
from repl.core.state import events, notices
from repl.core.state.feature import Feature
from repl.core.state.volume_state import Peer
from repl.core.wire import FLAG_UNLOGGED, Fields, PeerError, Type


class Introduction:
    """What this node's hello says beyond the volume's state and the features' abilities."""

    def __init__(self, discarded_id: int, trust: Trust) -> None:
        #: The node id of the replica that an operator has just discarded in favour of the peer's.
        self.discarded_id = discarded_id
        #: What the check at the start has shown of the backing, until the replicas are in sync.
        self.trust = trust
        #: Whether this node has a gateway (`export = "any"`).
        self.forwards = False


class Session:
    """The protocol with one peer. It owns the parts that live for one connection."""

    def __init__(
        self,
        peer: Peer,
        writes: ClientWrites,
        process_pause: ProcessPause,
        generations: Generations,
        roles: Roles,
        introduction: Introduction,
        features: list[Feature],
    ) -> None:
        self.peer = peer
        self._volume = peer.volume
        self._writes = writes
        self._process_pause = process_pause
        self._generations = generations
        self._roles = roles
        self._introduction = introduction
        self._features = features
        self.contact_times = identity.ContactTimes(peer)
        #: Connections that ended because the peer's bytes were damaged or broke the protocol.
        self.broken_connections = 0
        self._sent_before_bytes = 0
        self._create_parts()

    def _create_parts(self) -> None:
        self._decided = False
        self._decision_sent = False
        #: While the handshake waits for both replicas to have the same size: that size. Else 0.
        self.common_bytes = 0
        #: False while the peer has a write pending that this connection has not carried.
        self._is_log_complete = True
        self._their_decision: tuple[str, int] | None = None
        #: What the peer would add to a resync as its target; None if it allows no long recovery.
        self._their_bytes: int | None = None
        self.receiver = Receiver(self.peer)
        self.target = Target(self.peer, self.receiver)
        self.token_renewal = TokenRenewal(self.peer, self.receiver)
        #: The resync to the peer, if one is running. Lower layers see it as `Peer.source`.
        self.source: Source | None = None
        #: The split-brain resolution on this connection. None unless there is a split-brain.
        self.split: SplitBrain | None = None

    def _reset_connection(self) -> None:
        self._sent_before_bytes = self.resync_sent_bytes
        self.peer.reset_connection()
        self._create_parts()

    @property
    def resync_sent_bytes(self) -> int:
        """Resync and digest payload bytes sent since the start, excluding mirrored writes."""
        return self._sent_before_bytes + self.peer.progress.sent_bytes

    # Connection life cycle.

    def up(self) -> None:
        """Start the handshake on a new connection.

        The data path must hold nothing from an earlier connection.
        """
        assert self.peer.phase is Phase.DOWN
        self._reset_connection()
        self.peer.move(Phase.HANDSHAKE)
        self.send_hello()

    def send_hello(self) -> None:
        """Send HELLO once the volume record is stored and no generation change is in progress.

        This does not wait for commits of bitmaps or intents: under load, one is always pending.
        """
        peer = self.peer
        volume = self._volume
        if peer.phase is not Phase.HANDSHAKE or peer.my_hello or volume.is_changing_generation:
            return
        if self._is_hello_withheld():
            return  # the peer's HELLO is answered with a GOODBYE
        if peer.absence.shows_replacement:
            # Wait for the peer's HELLO, or the peer would report a handshake at every attempt.
            return
        if volume.abandoned_writes:
            return  # `on_handshakes_unblocked` follows the last abandoned write
        if volume.record is not volume.commits.stored:
            volume.commits.request(self.send_hello)
            return
        peer.my_hello = self._build_hello()
        peer.send_control(Type.HELLO, hellos.to_json(peer.my_hello))
        self._try_decide()

    def down(self, reason: str, *, broken: bool = False) -> None:
        """End the connection, and mark every write that the peer may have lost as dirty for it.

        `broken` means that the peer's bytes were damaged or violated the protocol.
        """
        peer = self.peer
        if peer.phase is Phase.DOWN:
            return
        volume = self._volume
        volume.lane.recall()
        was, progress = peer.phase, peer.progress
        has_newer_generation = identity.has_newer_generation(peer)
        if has_newer_generation and not identity.is_only_provisionally_ahead(peer):
            identity.mark_superseded(volume)
        returns = has_newer_generation or was in (Phase.ESTABLISHED, Phase.JOINING)
        peer.move(Phase.DOWN)
        if not peer.is_extra:
            self._writes.lost(peer)
        if returns:
            peer.absence.since_s = volume.now
        # Discard the frames that the data path has not been given yet. They were not acknowledged.
        volume.outbox.apply = [job for job in volume.outbox.apply if job.peer != peer.name]
        peer.keep_outstanding()
        self.contact_times.on_disconnected()
        self.receiver.ended()
        if self.source is not None:
            self.source.ended()
        if self.split is not None:
            self.split.ended()
        self._reset_connection()
        self.broken_connections += broken
        events.connection_ended(peer, was, reason, progress, broken=broken)
        # The peer stays a member. The peer-loss rule applies only when an acknowledgement needs it.
        self._roles.connection_ended(peer)
        self._process_pause.connection_ended(peer)
        if peer in volume.others():
            for feature in self._features:
                feature.on_connection_ended(peer)

    def established(self) -> None:
        """Enter ESTABLISHED: the replicas are equal, and this node has stored that.

        The peer has stored it too, or will before it applies any later frame.
        """
        peer, volume = self.peer, self._volume
        peer.establish(is_exact=peer.keeps_log and self._is_log_complete)
        events.in_sync(peer)
        identity.on_in_sync(volume)
        self.source = None
        peer.source = None
        self._introduction.trust = Trust.PROVEN
        self.contact_times.on_in_sync()
        self._writes.release_waiting(peer)
        volume.end_agreement(peer)
        volume.send_status()
        if not volume.is_primary:
            self._roles.try_resume(peer)

    def on_status(self, fields: Fields) -> None:
        """Handle STATUS: record the peer's role, disk state and resync settings."""
        self.peer.status = self.peer.status.updated(fields)
        self.token_renewal.on_status(fields)
        if fields.has("notice") and not self.peer.is_extra:
            text = fields.text("notice", NOTICE_CHARACTERS_MAX)
            self._volume.outbox.add_message(Notice(self.peer.name, text))
        self._volume.outbox.changed = True

    def on_pinned(self, sent_seq: int, received_seq: int, flags: int) -> None:
        """Handle PINNED: the peer has evidence of the writes that it has sent and received."""
        peer = self.peer
        if not peer.keeps_log or received_seq > peer.sent_seq:
            raise PeerError("PINNED: not expected now, or it names a frame that was not sent")
        self.receiver.on_pinned(sent_seq)
        peer.unpinned.forget(received_seq)
        if flags & FLAG_UNLOGGED:
            self._is_log_complete = False
        elif sent_seq and not self._is_log_complete:
            # The peer reports no frame of this connection while an older write is pending.
            self._is_log_complete = True
            peer.set_exact(peer.is_exact or peer.is_established)

    def on_unreachable(self, refusal: str, code: str) -> None:
        """Record the peer's reason for a failed attempt to connect. An earlier one is stale."""
        self.peer.absence.refusal, self.peer.absence.refusal_code = refusal, code

    def on_offer_waits(self) -> None:
        """Record that the peer may still hold a connection that this node has lost."""
        self.peer.absence.offer_waited_s = self._volume.now

    def on_goodbye(self, fields: Fields) -> None:
        """Handle GOODBYE: record why the peer refuses the connection, and close it."""
        peer = self.peer
        peer.absence.refusal, peer.absence.refusal_code = (
            fields.text("sentence"),
            fields.text("code", 40),
        )
        if fields.has("ailment"):
            peer.absence.refusal_code = fields.text("ailment", 40)
        has_gone_on = any(fields.has(key) and fields.flag(key) for key in ("alone", "primary"))
        if has_gone_on and not peer.is_extra:
            identity.mark_superseded(self._volume)
        for feature in self._features:
            feature.on_goodbye(peer)
        events.refused(peer)
        peer.drop(f"{peer.name} refused: {peer.absence.refusal}")
        for feature in self._features:
            feature.after_goodbye(peer, fields)

    # Handshake.

    def _is_hello_withheld(self) -> bool:
        return any(feature.withholds_hello(self.peer) for feature in self._features)

    def _build_hello(self) -> Hello:
        volume = self._volume
        dirt = volume.maps.dirty[self.peer.name].count + volume.maps.remaining.count
        abilities: dict[str, Any] = {}
        for feature in self._features:
            abilities.update(feature.hello_fields())
        vouches = volume.contact.vouches
        asks_follower = self.peer is volume.third and not volume.is_primary
        return hellos.build(
            node=volume.node,
            volume=volume.name,
            peer=self.peer.name,
            record=peer_names.as_expected(volume.record, self.peer.name),
            block_shift=volume.maps.remaining.block_shift,
            primary=volume.is_primary,
            has_dirt=bool(dirt or volume.intents.suspect.count),
            discarded_id=self._introduction.discarded_id,
            arbiter=volume.arbiter_id,
            lease_s=volume.lease.length_s,
            forwards=self._introduction.forwards,
            is_exact=self.peer.is_exact,
            doubt=self._introduction.trust.doubt,
            placement=volume.placement,
            is_to_third=self.peer is volume.third,
            only_asks=self.peer is volume.third and not volume.may_serve_third,
            failover_level=volume.failover_level,
            wanted_vouch=vouches.wanted if asks_follower else Vouch.NONE,
            vouch=vouches.given.get(self.peer.name, Vouch.NONE),
            **abilities,
        )

    def on_hello(self, body: dict[str, Any]) -> None:
        """Handle the peer's HELLO. Raises `PeerError` if it is unexpected or invalid."""
        peer = self.peer
        if peer.phase is not Phase.HANDSHAKE or peer.their_hello is not None:
            raise PeerError("HELLO: not expected now")
        peer.absence.refusal = peer.absence.refusal_code = ""
        self._roles.handover.on_hello(peer)
        peer.their_hello = hellos.from_json(body)
        if peer.their_hello.volume != self._volume.name:
            raise PeerError(f"HELLO: it is about the volume {peer.their_hello.volume!r}")
        if peer.my_hello is None and self._is_hello_withheld():
            is_trusted = decide(self._build_hello(), peer.their_hello).action is not Action.REFUSE
            for feature in self._features:
                feature.on_unwanted_hello(peer, is_trusted)
            return
        theirs = peer.their_hello
        peer_names.on_hello(peer, theirs.node_id)
        for feature in self._features:
            feature.on_hello(peer, theirs)
        # A promotion that is being stored lifts the rule; `_try_decide` checks again after it.
        if not self._volume.is_changing_generation and replacement.needs_confirmation(
            peer, theirs, decide(self._build_hello(), theirs)
        ):
            replacement.refuse(peer)
        elif replacement.end_refusal(peer):
            self.send_hello()
        else:
            self._try_decide()

    def _try_decide(self) -> None:
        peer = self.peer
        if not (peer.my_hello and peer.their_hello) or self._decided:
            return
        mine, theirs = peer.my_hello, peer.their_hello
        if replace(self._build_hello(), has_dirt=mine.has_dirt) != mine:
            peer.drop("this side's facts changed during the handshake")
            return
        decision = decide(mine, theirs)
        if any(feature.refuse_decision(peer, decision) for feature in self._features):
            self._on_declined(decision)
            return
        if replacement.needs_confirmation(peer, theirs, decision):
            # This node's role or promotion grant may have ended since the peer's hello arrived.
            replacement.refuse(peer)
            return
        if self._retires_member(decision):
            return
        waits = decision.action is not Action.REFUSE and mine.size_bytes != theirs.size_bytes
        self.common_bytes = common_size(mine, theirs) if waits else 0
        if waits:
            self._await_common_size(decision.action)
            return
        peer.decision = decision
        self._decided = True
        if decision.action not in (Action.SETTLE_SOURCE, Action.RESYNC_SOURCE):
            peer.missed.forget()  # the peer may have written by itself, or has other data
        volume = self._volume
        events.decided(peer, decision)
        token = identity.record_handshake(peer, decision, theirs)
        if decision.action not in identity.UNRECORDED:
            volume.change_record(volume.record.fix_size())
            for feature in self._features:
                feature.on_handshake_recorded(peer, theirs)
        body = {"action": decision.action.value, "rule": decision.rule, "token": token}
        volume.commits.when_stored(volume.record, lambda: self._send_decision(mine, body))

    def _on_declined(self, decision: Decision) -> None:
        """With three replicas, report a decision that needs an operator although it is declined."""
        peer = self.peer
        if peer.absence.sighting is None:
            return
        peer.decision = None
        if decision.action in (Action.SPLIT_BRAIN, Action.REFUSE):
            peer.decision = decision
            events.decided(peer, decision)

    def _await_common_size(self, action: Action) -> None:
        """Put off the decision until both replicas have the size `common_bytes`.

        That may take long or fail, so a primary that the peer has replaced steps down first.
        """
        peer, volume = self.peer, self._volume
        if volume.is_primary and (action in TARGET_ACTIONS or action is Action.YIELD):
            self._roles.step_down(f"{peer.name} has newer writes; this node becomes its target")
        elif self.common_bytes != volume.size_bytes:
            for feature in self._features:
                feature.on_size_needed(peer, self.common_bytes)

    def amend_own_size(self) -> None:
        """Go on with a handshake after this node has told the peer of its new stored size."""
        peer = self.peer
        if peer.phase is Phase.HANDSHAKE and peer.my_hello is not None:
            peer.my_hello = _resized(peer.my_hello, self._volume.size_bytes)
            self._try_decide()

    def amend_peer_size(self, size_bytes: int) -> None:
        """Take the new stored size of a peer that has sent its HELLO, and is not in sync."""
        peer, theirs = self.peer, self.peer.their_hello
        assert theirs is not None
        if self._decided:
            peer.drop("its size has changed: the handshake begins anew")
        else:
            peer.their_hello = _resized(theirs, size_bytes)
            self._try_decide()

    def _retires_member(self, decision: Decision) -> bool:
        """On a primary, drop a member whose replica was replaced before accepting the new replica.

        A new disk under a configured name shows a new node id. The old id can never reply again, so
        the peer-loss rule applies. Returns True if the caller must not continue the handshake.
        """
        peer, volume = self.peer, self._volume
        assert peer.their_hello is not None
        replaced = peer.is_named and peer.node_id != peer.their_hello.node_id
        if not replaced or not volume.is_primary or decision.action is Action.REFUSE:
            return False
        if volume.third is not None or volume.placement.others or peer.their_hello.has_three:
            # Before it lost its disk, a member may have passed the volume on to the third node. So
            # it is left behind like one that is absent, which takes a claim.
            peer.note_needed()
        elif not volume.is_changing_generation:
            self._generations.lose([peer], peer.reason("peer-new").why)
        return True

    def _send_decision(self, mine: Hello, body: dict[str, Any]) -> None:
        peer = self.peer
        if peer.phase is not Phase.HANDSHAKE or peer.my_hello is not mine or self._volume.failed:
            return
        peer.send_control(Type.DECISION, body | recovery.terms_to_json(peer))
        self._decision_sent = True
        try:
            self._try_act()
        except PeerError as error:
            peer.broke_protocol(error)

    def on_decision(self, fields: Fields) -> None:
        """Handle the peer's DECISION, which must be the mirror image of this node's."""
        if self.peer.phase is not Phase.HANDSHAKE or self._their_decision is not None:
            raise PeerError("DECISION: not expected now")
        self._their_decision = fields.text("action"), fields.number("token")
        self._their_bytes = recovery.terms_from(self.peer, fields)
        self._try_act()

    def _try_act(self) -> None:
        peer = self.peer
        if not self._decision_sent or self._their_decision is None:
            return
        assert peer.decision is not None and peer.their_hello is not None
        theirs, token = self._their_decision
        if MIRROR[peer.decision.action].value != theirs:
            raise PeerError(
                f"the two sides decided {peer.decision.action.value} and {theirs}, "
                "which do not fit together"
            )
        identity.on_peer_decision(peer, peer.decision.action, token)
        self._act(peer.decision.action)

    def _act(self, action: Action) -> None:
        peer = self.peer
        volume = self._volume
        if action in identity.WAITS_AT:
            peer.move(identity.WAITS_AT[action])
            if action is Action.SPLIT_BRAIN:
                self.split = SplitBrain(peer, self._writes)
                self.split.begin()
        elif action is Action.YIELD:
            discard_unacknowledged(peer, self._roles)
        elif action is Action.PART:
            self._generations.part(peer)
        elif action in SOURCE_ACTIONS:
            self.contact_times.on_handshake_agreed(action)
            peer.move(Phase.SOURCE_STARTING)
            self._take_terms()
            form = recovery.Form.ORDINARY
            if action is Action.SETTLE_SOURCE:
                form = recovery.choose(peer, self._their_bytes)
            self.source = Source(peer, action, self._writes, form)
            peer.source = self.source
            self.source.start()
        elif volume.is_primary:
            # This node is to be the target. As its generation is an ancestor of the peer's, it has
            # acknowledged nothing that the peer lacks, and can safely step down.
            self._roles.step_down(f"{peer.name} has newer writes; this node becomes its target")
        else:
            self.contact_times.on_handshake_agreed(action)
            peer.move(Phase.TARGET_STARTING)
            self._take_terms()
        # This can release client replies, so it comes last: a step-down must happen before it.
        if peer.connected and action not in AWAITED:
            self._process_pause.on_handshake_done(peer)

    def _take_terms(self) -> None:
        """Take the peer's abilities and settings, now that the handshake is agreed."""
        peer, volume, theirs = self.peer, self._volume, self.peer.their_hello
        assert theirs is not None
        peer.terms = HandshakeTerms(
            shares_arbiter=bool(volume.arbiter_id) and theirs.arbiter == volume.arbiter_id,
            lease_s=theirs.lease_ms / 1000,
            allows_wide=self._their_bytes is not None,
            failover_level=theirs.failover_level,
        )
        self._roles.handover.on_handshake_agreed(peer)
        volume.limit_width()
        peer.keeps_log = theirs.is_exact is not None
        if not peer.keeps_log:
            peer.set_exact(False)
        notices.send_standing(peer, is_peer_primary=theirs.is_primary)
        volume.hooks.on_handshake_agreed(peer)


def forget_decision(peer: Peer) -> None:
    """Forget the outcome of the last handshake with a node that is not connected."""
    peer.decision = None


def _resized(hello: Hello, size_bytes: int) -> Hello:
    """Return the hello that its sender would send after `VolumeRecord.resize`."""
    is_open = hello.size_is_open and size_bytes < hello.size_bytes
    shift = block_shift_for(size_bytes)
    return replace(hello, size_bytes=size_bytes, block_shift=shift, size_is_open=is_open)
