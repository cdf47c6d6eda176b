"""Growing a volume on both nodes: the operator's command, and following a peer that is larger.

The node that gets the command has both replicas checked and prepared, and then stores the size.
The other node follows, as it would after an absence. So a crash at any point needs no recovery of
its own.

The served-size rule: clients get a size only when every named replica has stored it. Any may be
promoted, and a client must never find the volume smaller.

A confirmation to overwrite names its nodes, and ends with its command. So a node that follows never
has one. See docs/internals/growth.md.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Set
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

from repl.core.growth.resizing import Resizing, Then
from repl.core.growth.state import GrowthState
from repl.core.handshake.hello import Hello
from repl.core.membership.connect import Session
from repl.core.model import advice_frames
from repl.core.model.growth import NOT_BLANK, GrowOrder, GrowStep
from repl.core.model.record import VolumeRecord
from repl.core.model.states import AGREED, Phase
from repl.core.model.verdict import Verdict, granted, refused
from repl.core.replication.writes import ClientWrites
from repl.core.state.durability import Waiter
from repl.core.state.feature import Feature
from repl.core.state.volume_state import Peer, VolumeState
from repl.core.wire import Fields, Frame, PeerError, Type, decode_body
from repl.messages.wording.reasons import Reason, reason, several

#: A handshake waits this long for the replica to grow. It is refused from then on, until the
#: replica has grown, because the peer cannot be promoted during a handshake.
FOLLOW_WAIT_S: Final = 1.0
#: The codes with which a peer refuses a step. Any other is shown as the first.
_PEER_CODES: Final = ("GROW_INCOMPLETE", "GROW_NO_ROOM", "VOLUME_BUSY", "DISK_FAILED", NOT_BLANK)
_TEXT_CHARACTERS_MAX: Final = 2000


@dataclass(slots=True)
class _Command:
    """The `volume grow` in progress on this node."""

    size_bytes: int
    #: The nodes whose new space may be zeroed.
    overwrite: frozenset[str]
    #: The numbers to answer. A repeated command joins the running one.
    numbers: list[int]
    #: The peers that were connected at its start.
    peers: list[Peer]
    step: GrowStep = GrowStep.CHECK
    #: The first refusal of this step, or an operator's stop. The other checks then end early.
    refusal: Verdict | None = None
    #: Since when the size is stored here and the command waits for a peer; else None.
    waits_since_s: float | None = None
    #: What each peer has left to check or zero.
    remaining_bytes: dict[str, int] = field(default_factory=dict)


class Growth(Feature):
    """The size of one volume, as the nodes agree on it."""

    frames = (Type.GROW, Type.GROW_ANSWER, Type.RESIZED)

    def __init__(
        self, volume: VolumeState, writes: ClientWrites, sessions: Mapping[str, Session]
    ) -> None:
        self._volume = volume
        self._writes = writes
        self._sessions = sessions
        self.state = GrowthState(volume.size_bytes)
        self.local = Resizing(volume, self._survives_resize)
        #: The peers whose last HELLO was from a release that cannot change a replica's size.
        self._fixed: set[str] = set()
        self._command: _Command | None = None
        #: For each peer that has been sent a GROW: what to do with its answer.
        self._asked: dict[str, Then] = {}
        #: The peers whose GROW this node is working on.
        self._asking: set[str] = set()
        #: The peers whose last HELLO was from a release that zeroes its new space unchecked.
        self._unchecking: set[str] = set()
        #: The peer's size that this replica is taking, or 0; and since when.
        self._following_bytes = 0
        self._following_since_s = 0.0
        #: The size that this replica last failed to take, and why.
        self._problem: tuple[int, Verdict] | None = None

    # For the data path.

    def job_done(self, number: int, verdict: Verdict) -> None:
        """Report the end of the `GrowthJob` with this number."""
        self.local.on_done(number, verdict)

    def job_moved(self, remaining_bytes: int) -> bool:
        """Report how much the running `GrowthJob` has left. Return whether it is to go on."""
        return self.local.on_progress(remaining_bytes)

    # `Feature`, where these methods are described.

    def on_record_stored(self, old: VolumeRecord, new: VolumeRecord) -> None:
        if new.size_bytes != old.size_bytes:
            self.state.served_bytes = min(self.state.served_bytes, new.size_bytes)
            for session in self._sessions.values():
                if session.peer.my_hello is not None:  # otherwise the HELLO will show the size
                    session.peer.send(Type.RESIZED, offset=new.size_bytes)
                    session.amend_own_size()
        self.update()

    def status_fields(self) -> dict[str, Any]:
        return {"size_bytes": self.state.served_bytes, "growth": self.status()}

    @property
    def prevents_rest(self) -> bool:
        return self.status() is not None

    def hello_fields(self) -> dict[str, Any]:
        return {"checks_blank": True}

    def on_hello(self, peer: Peer, theirs: Hello) -> None:
        self._fixed.discard(peer.name)
        self._unchecking.discard(peer.name)
        if not theirs.can_grow:
            self._fixed.add(peer.name)
        elif not theirs.checks_blank:
            self._unchecking.add(peer.name)

    def on_size_needed(self, peer: Peer, size_bytes: int) -> None:
        self._follow(peer, size_bytes)

    def on_handshake_recorded(self, peer: Peer, theirs: Hello) -> None:
        if self._command is None:  # a command may still ask about a node that a move has retired
            for gone in self.state.peer_bytes.keys() - self._volume.peers_and_extra():
                del self.state.peer_bytes[gone]
        self._on_peer_size(peer, theirs.size_bytes)

    def on_frame(self, peer: Peer, frame: Frame) -> None:
        kind, _seq, offset, _length, _generation, _flags, payload = frame
        if kind is Type.RESIZED:
            self._on_peer_resized(peer, offset)
            return
        fields = Fields(kind.name, decode_body(kind, payload))  # type: ignore[arg-type]
        if kind is Type.GROW:
            self._on_ask(peer, fields)
        else:
            self._on_answer(peer, fields)

    # The command.

    def grow(self, number: int, order: GrowOrder) -> None:
        """Grow the volume. A size that it has already only repeats the last steps."""
        volume, running, size_bytes = self._volume, self._command, order.size_bytes
        if running and running.size_bytes == size_bytes and order.overwrite <= running.overwrite:
            running.numbers.append(number)
            return
        refusal = self._refusal(size_bytes) or self._refusal_of_overwriting(order)
        if refusal is not None:
            volume.answer(number, refusal)
            return
        peers = [peer for peer in volume.others() if peer.phase in AGREED]
        command = self._command = _Command(size_bytes, order.overwrite, [number], peers)
        volume.outbox.changed = True

        def prepare() -> None:
            self._everywhere(command, GrowStep.PREPARE, store)

        def store() -> None:
            self.local.store(size_bytes, self._on_stored)

        self._everywhere(command, GrowStep.CHECK, prepare)

    def stop(self, number: int) -> None:
        """Stop a command of either node that is still in its check."""
        volume, command, job = self._volume, self._command, self.local.running
        verdict = granted(volume.reason("grow-stops"))
        if command is not None and command.step is GrowStep.CHECK:
            command.refusal = self._incomplete(reason("grow-stopped"))
        elif self._asking and job is not None and job.step is GrowStep.CHECK:
            self.local.stop_check()
        elif command is not None or job is not None:
            verdict = refused("VOLUME_BUSY", volume.reason("past-the-check"))
        else:
            verdict = refused("ALREADY", volume.reason("not-growing"))
        volume.answer(number, verdict)

    def _refusal(self, size_bytes: int) -> Verdict | None:
        volume, record = self._volume, self._volume.record
        if size_bytes < record.size_bytes:
            return refused("GROW_SMALLER", reason("never-shrinks", size_bytes=record.size_bytes))
        if self._command is not None:
            cause = volume.reason("growing", size_bytes=self._command.size_bytes)
            return refused("VOLUME_BUSY", cause)
        if volume.is_provisional:
            return refused("VOLUME_BUSY", reason("changing"))
        if self._problem and self._problem[0] == size_bytes and self._problem[1].code == NOT_BLANK:
            return None  # the peer has this size, and this replica only waits for a confirmation
        if volume.third is not None and not volume.is_primary:
            return refused("NOT_PRIMARY", volume.reason("grow-on-primary"))
        for peer in volume.others():
            if (refusal := self._refusal_by_peer(peer, size_bytes)) is not None:
                return refusal
        is_connected = any(peer.phase in AGREED for peer in volume.peers.values())
        if record.fresh or not (volume.is_primary or is_connected or not volume.peers):
            cause = volume.reason("grow-without-data" if record.fresh else "grow-apart")
            return refused("PEER_NOT_IN_SYNC", cause)
        return None

    def _refusal_by_peer(self, peer: Peer, size_bytes: int) -> Verdict | None:
        """Return why the state of this peer forbids growing to this size now, if it does."""
        volume = peer.volume
        if peer.name in self._fixed and size_bytes > volume.size_bytes:
            return refused("PEER_TOO_OLD", peer.reason("cannot-grow"))
        # A resync to an inconsistent replica may take hours, and can be interrupted without harm.
        is_long = peer.source.target_is_inconsistent if peer.source else volume.record.inconsistent
        is_settling = peer.phase in AGREED and not (peer.is_established or is_long)
        if is_settling or (peer.phase is Phase.HANDSHAKE and peer.their_hello is not None):
            return refused("VOLUME_BUSY", peer.reason("just-connected"))
        return None

    def _refusal_of_overwriting(self, order: GrowOrder) -> Verdict | None:
        """Refuse a confirmation that cannot reach its node, and a peer that would need none."""
        volume, size_bytes = self._volume, order.size_bytes
        others = {each.name: each for each in volume.others()}
        for name in sorted(order.overwrite - {volume.node}):
            if name not in others:
                cause = reason("no-such-node", known=[volume.node, *others], peer=name)
                return refused("NO_SUCH_PEER", cause)
            if others[name].phase not in AGREED and name not in self._unchecking:
                return refused("PEER_NOT_IN_SYNC", volume.reason("cannot-confirm", peer=name))
        if (order.strict or order.overwrite) and size_bytes > volume.size_bytes:
            for name in sorted(self._unchecking - order.overwrite):
                confirm = self._confirmation(size_bytes, order.overwrite | {name})
                cause = reason(
                    "zeroes-unchecked", peer=name, end=volume.size_bytes, confirm=confirm
                )
                return refused("PEER_TOO_OLD", cause)
        return None

    def _confirmation(self, size_bytes: int, nodes: Set[str]) -> Reason:
        return self._volume.reason("confirm-grow", size_bytes=size_bytes, nodes=sorted(nodes))

    def _offer_confirmation(self, verdict: Verdict, size_bytes: int, nodes: Set[str]) -> Verdict:
        """Add the confirming command to a refusal for data in the new space."""
        if verdict.code != NOT_BLANK:
            return verdict
        confirm = self._confirmation(size_bytes, nodes)
        cause = self._volume.reason("not-blank", found=verdict.cause, confirm=confirm)
        return refused(NOT_BLANK, cause)

    def _everywhere(self, command: _Command, step: GrowStep, then: Callable[[], None]) -> None:
        """Run a step here and on the connected peers. End the command unless all succeed."""
        node, size_bytes, command.step = self._volume.node, command.size_bytes, step
        peers = [peer for peer in command.peers if self.state.size_of(peer) < size_bytes]
        verdicts: dict[str, Verdict] = {}

        def done(name: str, verdict: Verdict) -> None:
            verdicts[name] = verdict
            if command.refusal is None and not verdict.ok:
                command.refusal = verdict
            if len(verdicts) <= len(peers):
                return
            if command.refusal is None:
                then()
            else:
                self._end(self._refusal_of_step(command, verdicts))

        for peer in peers:
            self._ask(peer, step, size_bytes, partial(done, peer.name))
        self.local.run(
            step, size_bytes, partial(done, node), is_confirmed=node in command.overwrite
        )

    def _refusal_of_step(self, command: _Command, verdicts: dict[str, Verdict]) -> Verdict:
        """Return one refusal for all nodes. It asks for no confirmation while one lacks room."""
        assert command.refusal is not None
        if command.refusal.code != NOT_BLANK:
            return command.refusal
        if lack := next((each for each in verdicts.values() if each.code == "GROW_NO_ROOM"), None):
            return lack
        found = {name: each for name, each in sorted(verdicts.items()) if each.code == NOT_BLANK}
        parts = [each.cause for each in found.values()]
        verdict = refused(NOT_BLANK, reason("clauses", parts=parts))
        return self._offer_confirmation(verdict, command.size_bytes, command.overwrite.union(found))

    def _on_stored(self, verdict: Verdict) -> None:
        assert self._command is not None
        if verdict.ok:
            if self._problem and self._problem[0] == self._volume.size_bytes:
                self._problem = None
            self._command.waits_since_s = self._volume.now
            self.update()
        else:
            self._end(verdict)

    def _finish_if_served(self) -> None:
        """Once clients get the size, have the primary grow its device and filesystem."""
        volume, command = self._volume, self._command
        if command is None or command.waits_since_s is None or self._awaited(command) is not None:
            return
        command.waits_since_s = None
        if volume.is_primary:
            self.local.run(GrowStep.FINISH, command.size_bytes, self._on_finished)
        elif command.peers and command.peers[0].name not in self._fixed:
            self._ask(command.peers[0], GrowStep.FINISH, command.size_bytes, self._on_finished)
        else:
            self._on_finished(granted())

    def _awaited(self, command: _Command) -> Peer | None:
        """Return a peer that must have the size before the command can finish."""
        volume, size_bytes = self._volume, command.size_bytes
        if self.state.served_bytes < size_bytes:
            return self._smaller_peer()
        for peer in () if volume.is_primary else command.peers:
            if self.state.size_of(peer) < size_bytes or peer.phase not in AGREED:
                return peer
        return None

    def _on_finished(self, verdict: Verdict) -> None:
        volume, command = self._volume, self._command
        assert command is not None
        parts, size_bytes = [verdict.cause], command.size_bytes
        for peer in volume.others():
            is_unchecking = peer.name in self._unchecking
            if peer not in command.peers and self.state.size_of(peer) < size_bytes:
                need = reason("if-room" if is_unchecking else "if-blank", size_bytes=size_bytes)
                is_split = peer.phase is Phase.SPLIT_BRAIN
                parts.append(peer.reason("grows-apart" if is_split else "grows-later", need=need))
            if is_unchecking:
                parts.append(peer.reason("peer-zeroes"))
        self._end(granted(several(*parts)) if verdict.ok else verdict)

    def _end(self, verdict: Verdict) -> None:
        command, self._command = self._command, None
        assert command is not None
        if not verdict.ok:
            self.local.forget()
        for number in command.numbers:
            self._volume.answer(number, verdict)

    def _incomplete(self, why: Reason) -> Verdict:
        assert self._command is not None
        size_bytes = self._command.size_bytes
        cause = self._volume.reason("grow-incomplete", cause=why, size_bytes=size_bytes)
        return refused("GROW_INCOMPLETE", cause)

    # Steps on the peer.

    def _ask(self, peer: Peer, step: GrowStep, size_bytes: int, then: Then) -> None:
        if peer.phase not in AGREED or peer.name in self._fixed:
            then(self._incomplete(peer.reason("grow-cut")))
            return
        assert self._command is not None
        self._asked[peer.name] = then
        overwrite = peer.name in self._command.overwrite
        body = {"step": step.value, "size_bytes": size_bytes, "overwrite": overwrite}
        peer.send_control(Type.GROW, body)

    def _on_answer(self, peer: Peer, fields: Fields) -> None:
        """Handle GROW_ANSWER: the progress or the result of the step that the peer was asked."""
        if peer.name not in self._asked or self._command is None:
            raise PeerError("GROW_ANSWER: nothing was asked")
        if fields.has("remaining_bytes"):
            self._command.remaining_bytes[peer.name] = fields.number("remaining_bytes")
            return
        code = fields.text("code", 40)
        why = fields.text("reason", _TEXT_CHARACTERS_MAX)
        advice = advice_frames.from_frame(fields, _TEXT_CHARACTERS_MAX)
        self._command.remaining_bytes.pop(peer.name, None)
        known_code = code if code in _PEER_CODES else _PEER_CODES[0]
        verdict = refused(known_code, why, advice) if code else granted(why)
        self._asked.pop(peer.name)(verdict)

    def _on_ask(self, peer: Peer, fields: Fields) -> None:
        """Handle GROW: carry out a step of the peer's command, and answer."""
        volume = self._volume
        name, size_bytes = fields.text("step", 40), fields.number("size_bytes")
        if name == "stop":  # it may have crossed the answer
            if peer.name in self._asking:
                self.local.stop_check()
            return
        is_confirmed = fields.has("overwrite") and fields.flag("overwrite")
        step = next((each for each in GrowStep if each.value == name), None)
        if step is None or peer.their_hello is None or peer.name in self._asking:
            raise PeerError("GROW: not expected now")
        self._asking.add(peer.name)
        connection = peer.connection_number

        def answer(verdict: Verdict) -> None:
            if peer.connection_number != connection:
                self.local.forget()
            else:
                self._asking.discard(peer.name)
                if peer.name in self._unchecking:  # its release cannot confirm
                    verdict = self._offer_confirmation(verdict, size_bytes, {volume.node})
                body = {"code": verdict.code, "reason": verdict.reason[:_TEXT_CHARACTERS_MAX]}
                body |= advice_frames.to_frame(verdict.advice, _TEXT_CHARACTERS_MAX)
                peer.send_control(Type.GROW_ANSWER, body)

        if step is GrowStep.FINISH and not (
            volume.is_primary and size_bytes <= self.state.served_bytes
        ):
            answer(granted())
        elif (
            step is GrowStep.CHECK
            and (refusal := self._refusal_by_peer(peer, size_bytes)) is not None
        ):
            answer(refusal)
        else:
            self.local.run(step, size_bytes, answer, is_confirmed=is_confirmed)

    def on_connection_ended(self, peer: Peer) -> None:
        """Give up the steps that either node was asked, and what they have found."""
        self.local.forget()
        if peer.name in self._asking:
            self._asking.remove(peer.name)
            self.local.stop_check()
        if (then := self._asked.pop(peer.name, None)) is not None:
            then(self._incomplete(peer.reason("grow-cut")))

    # Following the peer.

    def _on_peer_resized(self, peer: Peer, size_bytes: int) -> None:
        """Handle RESIZED: the peer has stored a new size."""
        if peer.their_hello is None or not peer.their_hello.can_grow or not size_bytes:
            raise PeerError("RESIZED: not expected now")
        if not peer.is_established:
            self._sessions[peer.name].amend_peer_size(size_bytes)
        elif size_bytes <= self.state.size_of(peer):
            raise PeerError("RESIZED: a replica in sync only grows")
        else:
            self._on_peer_size(peer, size_bytes)

    def _on_peer_size(self, peer: Peer, size_bytes: int) -> None:
        """Record the size that a peer of this volume has stored, and follow it if it is larger."""
        self.state.peer_bytes[peer] = size_bytes
        if size_bytes > self._volume.size_bytes:
            self._follow(peer, size_bytes)
        else:
            self._problem = None
        self.update()

    def _follow(self, peer: Peer, size_bytes: int) -> None:
        """Give this replica the peer's size. If that fails, refuse the peer."""
        if self._following_bytes:
            return  # the next tick looks at the peer's size again
        self._following_bytes, self._following_since_s = size_bytes, self._volume.now
        self.local.store(size_bytes, lambda result: self._followed(peer, result), may_shrink=True)

    def _followed(self, peer: Peer, verdict: Verdict) -> None:
        volume = self._volume
        size_bytes, self._following_bytes = self._following_bytes, 0
        verdict = self._offer_confirmation(verdict, size_bytes, {volume.node})
        if not verdict.ok and (self._problem is None or self._problem[1].code != verdict.code):
            told = peer.reason("cannot-follow", cause=verdict.cause)
            volume.emit("GROW_FAILED", told, peer=peer.name, size_bytes=size_bytes)
        self._problem = None if verdict.ok else (size_bytes, verdict)
        volume.outbox.changed = True
        if not verdict.ok and not volume.failed and self._wanted_by(peer):
            # GOODBYE would cut these commands short. The peer has advice of its own for the code.
            advised = reason("goodbye-small", cause=verdict.cause)
            _refuse(peer, verdict.code, verdict.cause if verdict.code == NOT_BLANK else advised)

    def _wanted_by(self, peer: Peer) -> int:
        """Return the size that this replica must take for the connected peer, or 0."""
        size_bytes = self._volume.size_bytes
        if peer.is_established:
            return self.state.size_of(peer) if self.state.size_of(peer) > size_bytes else 0
        return self._common_bytes(peer) if self._common_bytes(peer) != size_bytes else 0

    def _common_bytes(self, peer: Peer) -> int:
        return self._sessions[peer.name].common_bytes if peer.connected else 0

    def _survives_resize(self, peer: Peer) -> bool:
        """Return whether the connection can go on while the bitmaps change their block size.

        A resync and a split-brain exchange bitmaps and digests, which need equal sizes.
        """
        is_in_sync = peer.is_established and peer.name not in self._fixed
        return peer.my_hello is None or bool(self._common_bytes(peer)) or is_in_sync

    # The size that clients get.

    def update(self) -> None:
        """Apply the served-size rule. Call it when a stored size or the in-sync set has changed."""
        volume = self._volume
        if self.state.served_bytes < volume.size_bytes and self._smaller_peer() is None:
            # Only the primary learns the size of the third replica.
            known = volume.named() if volume.commits.stored.is_primary else volume.members()
            is_everywhere = all(self.state.size_of(peer) >= volume.size_bytes for peer in known)
            assert is_everywhere, "served-size rule: a member is smaller"
            self.state.served_bytes, volume.outbox.changed = volume.size_bytes, True
            volume.emit("VOLUME_GROWN", size_bytes=volume.size_bytes)
        self._finish_if_served()

    def _smaller_peer(self) -> Peer | None:
        """Return a peer that keeps clients from getting this replica's size.

        On a secondary that is any smaller peer, because its gateway forwards to one.
        """
        volume = self._volume
        if self.state.served_bytes == volume.size_bytes:
            return None
        peers = volume.named() if volume.commits.stored.is_primary else volume.peers.values()
        return next((peer for peer in peers if self.state.size_of(peer) < volume.size_bytes), None)

    def tick_before_losses(self) -> None:
        """Report progress, and stop waiting for what takes too long."""
        volume = self._volume
        if volume.failed:
            self._give_up(volume.reason("grow-disk-failed"))
            return
        for peer in volume.others():
            self._tick_peer(peer)
        self.update()
        member = self._smaller_peer()
        is_away = member is not None and member.phase not in AGREED
        if member is not None and is_away and volume.is_primary and member.needed_since_s is None:
            # A flush needs the member too, and so starts the peer-loss rule.
            self._writes.barrier(Waiter.FLUSH, lambda: None)
        command, timeouts = self._command, volume.timeouts
        if command is not None and command.refusal is not None and command.step is GrowStep.CHECK:
            self._stop_checks(command)
        if command is not None and command.waits_since_s is not None:
            awaited = self._awaited(command)
            limit_s = timeouts.meeting_s + 3 * timeouts.peer_timeout_s
            if awaited is not None and volume.now - command.waits_since_s > limit_s:
                self._give_up(awaited.reason("size-unreported"))

    def _stop_checks(self, command: _Command) -> None:
        self.local.stop_check()
        for peer in command.peers:
            if peer.name in self._asked and peer.name not in self._unchecking:
                peer.send_control(Type.GROW, {"step": "stop", "size_bytes": command.size_bytes})

    def _tick_peer(self, peer: Peer) -> None:
        volume, local = self._volume, self.local
        if peer.name in self._asking and local.running:
            peer.send_control(Type.GROW_ANSWER, {"remaining_bytes": local.remaining_bytes})
        if not (wanted := self._wanted_by(peer)):
            return
        if not self._following_bytes:
            self._follow(peer, wanted)
        is_slow = local.running and volume.now - self._following_since_s > FOLLOW_WAIT_S
        if is_slow and peer.phase is Phase.HANDSHAKE:
            _refuse(peer, "VOLUME_BUSY", reason("goodbye-growing", size_bytes=wanted))

    def _give_up(self, why: Reason) -> None:
        if self._command is not None and self._command.waits_since_s is not None:
            self._end(self._incomplete(why))

    def status(self) -> dict[str, Any] | None:
        """Return the `growth` object of the status; None unless the size is changing."""
        volume, command, job = self._volume, self._command, self.local.running
        member = self._smaller_peer()
        failed_bytes, problem = self._problem or (0, None)
        if problem is not None and problem.code == NOT_BLANK and self.local.remaining_bytes:
            problem = None  # the data is gone, or is being zeroed
        work = job or command
        size_bytes = (
            (command.size_bytes if command is not None else 0)
            or self._following_bytes
            or (job.size_bytes if job is not None else 0)
            or failed_bytes
            or (volume.size_bytes if member is not None else 0)
        )
        if not size_bytes:
            return None
        on_peers = command.remaining_bytes.values() if command is not None else ()
        return {
            "size_bytes": size_bytes,
            "remaining_bytes": max([self.local.remaining_bytes, *on_peers]),
            "checking": work is not None and work.step is GrowStep.CHECK,
            "waits_for": None if member is None else member.name,
            "problem": problem
            and {"code": problem.code, "why": problem.reason, **problem.advice.to_json()},
        }


def _refuse(peer: Peer, code: str, cause: Reason) -> None:
    """Close the connection to a peer of another size, and tell it why."""
    peer.drop(cause.why)
    peer.send_control(Type.GOODBYE, {"code": code, "sentence": cause.why[:500]})
