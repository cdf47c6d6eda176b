"""Growing a volume on both nodes: the operator's command, and following a peer that is larger.

The node that gets the command has both replicas checked and prepared, and then stores the size.
The other node follows, as it would after an absence. So a crash at any point needs no recovery of
its own.

The served-size rule: clients get a size only when every member has stored it. Any member may be
promoted, and a client must never find the volume smaller.

A confirmation to overwrite names its nodes, and ends with its command. So a node that follows never
has one. See docs/internals/growth.md.
"""

from __future__ import annotations

from collections.abc import Callable, Set
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

from repl.core.membership.resizing import Resizing, Then
from repl.core.model.growth import NOT_BLANK, GrowOrder, Step
from repl.core.model.states import AGREED, Phase
from repl.core.model.verdict import Verdict, granted, refused
from repl.core.replication.writes import ClientWrites
from repl.core.state.durability import Waiter
from repl.core.state.volume_state import Peer, VolumeState
from repl.core.wire import Fields, PeerError, Type
from repl.messages.wording.reasons import Reason, reason, several

#: A handshake waits this long for the replica to grow. It is refused from then on, until the
#: replica has grown, because the peer cannot be promoted during a handshake.
FOLLOW_WAIT_S: Final = 1.0
#: The codes with which a peer refuses a step. Any other is shown as the first.
_PEER_CODES: Final = ("GROW_INCOMPLETE", "GROW_NO_ROOM", "VOLUME_BUSY", "DISK_FAILED", NOT_BLANK)
#: What HELLO says about a node that keeps the blank-space rule. Release 0.2 zeroes without a check.
HELLO_FIELDS: Final = {"checks_blank": True}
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
    step: Step = Step.CHECK
    #: The first refusal of this step, or an operator's stop. The other checks then end early.
    refusal: Verdict | None = None
    #: Since when the size is stored here and the command waits for a peer; else None.
    waits_since_s: float | None = None
    #: What each peer has left to check or zero.
    remaining_bytes: dict[str, int] = field(default_factory=dict)


class Growth:
    """The size of one volume, as the nodes agree on it."""

    def __init__(self, volume: VolumeState, writes: ClientWrites) -> None:
        self._volume = volume
        self._writes = writes
        self.local = Resizing(volume)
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
        peers = [peer for peer in volume.peers.values() if peer.phase in AGREED]
        command = self._command = _Command(size_bytes, order.overwrite, [number], peers)
        volume.outbox.changed = True

        def prepare() -> None:
            self._everywhere(command, Step.PREPARE, store)

        def store() -> None:
            self.local.store(size_bytes, self._on_stored)

        self._everywhere(command, Step.CHECK, prepare)

    def stop(self, number: int) -> None:
        """Stop a command of either node that is still in its check."""
        volume, command, job = self._volume, self._command, self.local.running
        verdict = granted(volume.reason("grow-stops"))
        if command is not None and command.step is Step.CHECK:
            command.refusal = self._incomplete(reason("grow-stopped"))
        elif self._asking and job is not None and job.step is Step.CHECK:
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
        if self._problem and self._problem[0] == size_bytes and self._problem[1].code == NOT_BLANK:
            return None  # the peer has this size, and this replica only waits for a confirmation
        for peer in volume.peers.values():
            if (refusal := _refusal_by_peer(peer, size_bytes)) is not None:
                return refusal
        is_connected = any(peer.phase in AGREED for peer in volume.peers.values())
        if record.fresh or not (volume.is_primary or is_connected or not volume.peers):
            cause = volume.reason("grow-without-data" if record.fresh else "grow-apart")
            return refused("PEER_NOT_IN_SYNC", cause)
        return None

    def _refusal_of_overwriting(self, order: GrowOrder) -> Verdict | None:
        """Refuse a confirmation that cannot reach its node, and a peer that would need none."""
        volume, size_bytes = self._volume, order.size_bytes
        for name in sorted(order.overwrite - {volume.node}):
            if name not in volume.peers:
                cause = reason("no-such-node", known=[volume.node, *volume.peers], peer=name)
                return refused("NO_SUCH_PEER", cause)
            if volume.peers[name].phase not in AGREED and name not in self._unchecking:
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

    def _everywhere(self, command: _Command, step: Step, then: Callable[[], None]) -> None:
        """Run a step here and on the connected peers. End the command unless all succeed."""
        node, size_bytes, command.step = self._volume.node, command.size_bytes, step
        peers = [peer for peer in command.peers if peer.size_bytes < size_bytes]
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
            self.local.run(Step.FINISH, command.size_bytes, self._on_finished)
        elif command.peers and not command.peers[0].cannot_grow:
            self._ask(command.peers[0], Step.FINISH, command.size_bytes, self._on_finished)
        else:
            self._on_finished(granted())

    def _awaited(self, command: _Command) -> Peer | None:
        """Return a peer that must have the size before the command can finish."""
        volume, size_bytes = self._volume, command.size_bytes
        if volume.served_bytes < size_bytes:
            return self._smaller_peer()
        for peer in () if volume.is_primary else command.peers:
            if peer.size_bytes < size_bytes or peer.phase not in AGREED:
                return peer
        return None

    def _on_finished(self, verdict: Verdict) -> None:
        volume, command = self._volume, self._command
        assert command is not None
        parts, size_bytes = [verdict.cause], command.size_bytes
        for peer in volume.peers.values():
            is_unchecking = peer.name in self._unchecking
            if peer not in command.peers and peer.size_bytes < size_bytes:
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

    def _ask(self, peer: Peer, step: Step, size_bytes: int, then: Then) -> None:
        if peer.phase not in AGREED or peer.cannot_grow:
            then(self._incomplete(peer.reason("grow-cut")))
            return
        assert self._command is not None
        self._asked[peer.name] = then
        overwrite = peer.name in self._command.overwrite
        body = {"step": step.value, "size_bytes": size_bytes, "overwrite": overwrite}
        peer.send_control(Type.GROW, body)

    def on_hello(self, peer: Peer, fields: Fields) -> None:
        """Note whether the peer keeps the blank-space rule."""
        if peer.cannot_grow or (fields.has("checks_blank") and fields.flag("checks_blank")):
            self._unchecking.discard(peer.name)
        else:
            self._unchecking.add(peer.name)

    def on_answer(self, peer: Peer, fields: Fields) -> None:
        """Handle GROW_ANSWER: the progress or the result of the step that the peer was asked."""
        if peer.name not in self._asked or self._command is None:
            raise PeerError("GROW_ANSWER: nothing was asked")
        if fields.has("remaining_bytes"):
            self._command.remaining_bytes[peer.name] = fields.number("remaining_bytes")
            return
        code = fields.text("code", 40)
        why, next_step = (fields.text(key, _TEXT_CHARACTERS_MAX) for key in ("reason", "next"))
        self._command.remaining_bytes.pop(peer.name, None)
        known_code = code if code in _PEER_CODES else _PEER_CODES[0]
        verdict = refused(known_code, why, next_step) if code else granted(why)
        self._asked.pop(peer.name)(verdict)

    def on_ask(self, peer: Peer, fields: Fields) -> None:
        """Handle GROW: carry out a step of the peer's command, and answer."""
        volume = self._volume
        name, size_bytes = fields.text("step", 40), fields.number("size_bytes")
        if name == "stop":  # it may have crossed the answer
            if peer.name in self._asking:
                self.local.stop_check()
            return
        is_confirmed = fields.has("overwrite") and fields.flag("overwrite")
        step = next((each for each in Step if each.value == name), None)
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
                why, next_step = (text[:_TEXT_CHARACTERS_MAX] for text in verdict.cause.words)
                body = {"code": verdict.code, "reason": why, "next": next_step}
                peer.send_control(Type.GROW_ANSWER, body)

        if step is Step.FINISH and not (volume.is_primary and size_bytes <= volume.served_bytes):
            answer(granted())
        elif step is Step.CHECK and (refusal := _refusal_by_peer(peer, size_bytes)) is not None:
            answer(refusal)
        else:
            self.local.run(step, size_bytes, answer, is_confirmed=is_confirmed)

    def connection_ended(self, peer: Peer) -> None:
        """Give up the steps that either node was asked, and what they have found."""
        self.local.forget()
        if peer.name in self._asking:
            self._asking.remove(peer.name)
            self.local.stop_check()
        if (then := self._asked.pop(peer.name, None)) is not None:
            then(self._incomplete(peer.reason("grow-cut")))

    # Following the peer.

    def on_peer_size(self, peer: Peer, size_bytes: int) -> None:
        """Record the size that a peer of this volume has stored, and follow it if it is larger."""
        peer.size_bytes = size_bytes
        if size_bytes > self._volume.size_bytes:
            self.follow(peer, size_bytes)
        else:
            self._problem = None
        self.update()

    def follow(self, peer: Peer, size_bytes: int) -> None:
        """Give this replica the peer's size. If that fails, refuse the peer."""
        if self._following_bytes:
            return  # `tick` looks at the peer's size again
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
            return peer.size_bytes if peer.size_bytes > size_bytes else 0
        return peer.common_bytes if peer.common_bytes != size_bytes else 0

    # The size that clients get.

    def update(self) -> None:
        """Apply the served-size rule. Call it when a stored size or the in-sync set has changed."""
        volume = self._volume
        if volume.served_bytes < volume.size_bytes and self._smaller_peer() is None:
            volume.serve_whole_replica()
            volume.emit("VOLUME_GROWN", size_bytes=volume.size_bytes)
        self._finish_if_served()

    def _smaller_peer(self) -> Peer | None:
        """Return a peer that keeps clients from getting this replica's size.

        On a secondary that is any smaller peer, because its gateway forwards to one.
        """
        volume = self._volume
        if volume.served_bytes == volume.size_bytes:
            return None
        peers = volume.members() if volume.commits.stored.is_primary else volume.peers.values()
        return next((peer for peer in peers if peer.size_bytes < volume.size_bytes), None)

    def tick(self) -> None:
        """Report progress, and stop waiting for what takes too long."""
        volume = self._volume
        if volume.failed:
            self._give_up(volume.reason("grow-disk-failed"))
            return
        for peer in volume.peers.values():
            self._tick_peer(peer)
        self.update()
        member = self._smaller_peer()
        is_away = member is not None and member.phase not in AGREED
        if member is not None and is_away and volume.is_primary and member.needed_since_s is None:
            # A flush needs the member too, and so starts the peer-loss rule.
            self._writes.barrier(Waiter.FLUSH, lambda: None)
        command, timeouts = self._command, volume.timeouts
        if command is not None and command.refusal is not None and command.step is Step.CHECK:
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
            self.follow(peer, wanted)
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
            "checking": work is not None and work.step is Step.CHECK,
            "waits_for": None if member is None else member.name,
            "problem": problem
            and {"code": problem.code, "why": problem.reason, "next": problem.next_step},
        }


def _refusal_by_peer(peer: Peer, size_bytes: int) -> Verdict | None:
    """Return why the state of this peer forbids growing to this size now, if it does."""
    volume = peer.volume
    if peer.cannot_grow and size_bytes > volume.size_bytes:
        return refused("PEER_TOO_OLD", peer.reason("cannot-grow"))
    # A resync to an inconsistent replica may take hours, and can be interrupted without harm.
    is_long = peer.source.target_is_inconsistent if peer.source else volume.record.inconsistent
    is_settling = peer.phase in AGREED and not (peer.is_established or is_long)
    if is_settling or (peer.phase is Phase.HANDSHAKE and peer.their_hello is not None):
        return refused("VOLUME_BUSY", peer.reason("just-connected"))
    return None


def _refuse(peer: Peer, code: str, cause: Reason) -> None:
    """Close the connection to a peer of another size, and tell it why."""
    peer.drop(cause.why)
    peer.send_control(Type.GOODBYE, {"code": code, "sentence": cause.why[:500]})
