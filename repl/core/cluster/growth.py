"""Growing a volume on both nodes: the operator's command, and following a peer that is larger.

The node that gets the command has both replicas checked and prepared, and then stores the size.
The other node follows, as it would after an absence. So a crash at any point needs no recovery of
its own.

The served-size rule: clients get a size only when every member has stored it. Any member may be
promoted, and a client must never find the volume smaller. See docs/internals/growth.md.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final

from repl.core.cluster.resizing import Resizing, Then
from repl.core.model.growth import Step
from repl.core.model.states import AGREED, Phase
from repl.core.model.verdict import Verdict, granted, refused
from repl.core.replication.writes import ClientWrites
from repl.core.state.durability import Waiter
from repl.core.state.volume_state import Peer, VolumeState
from repl.core.wire import Fields, PeerError, Type
from repl.units import format_size

#: A handshake waits this long for the replica to grow. It is refused from then on, until the
#: replica has grown, because the peer cannot be promoted during a handshake.
FOLLOW_WAIT_S: Final = 1.0
#: The codes with which a peer refuses a step. Any other is shown as the first.
_PEER_CODES: Final = ("GROW_INCOMPLETE", "GROW_NO_ROOM", "VOLUME_BUSY", "DISK_FAILED")
_TEXT_CHARACTERS_MAX: Final = 2000


@dataclass(slots=True)
class _Command:
    """The `volume grow` in progress on this node."""

    size_bytes: int
    #: The numbers to answer. A repeated command joins the running one.
    numbers: list[int]
    #: The peers that were connected at its start.
    peers: list[Peer]
    #: Since when the size is stored here and the command waits for a peer; else None.
    waits_since_s: float | None = None
    #: What each peer has left to zero.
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
        #: The peer's size that this replica is taking, or 0; and since when.
        self._following_bytes = 0
        self._following_since_s = 0.0
        #: The size that this replica last failed to take, and why.
        self._problem: tuple[int, Verdict] | None = None

    # The command.

    def grow(self, number: int, size_bytes: int) -> None:
        """Grow the volume. A size that it has already only repeats the last steps."""
        volume, running = self._volume, self._command
        if running is not None and running.size_bytes == size_bytes:
            running.numbers.append(number)
            return
        refusal = self._refusal(size_bytes)
        if refusal is not None:
            volume.answer(number, refusal)
            return
        peers = [peer for peer in volume.peers.values() if peer.phase in AGREED]
        command = self._command = _Command(size_bytes, [number], peers)
        volume.outbox.changed = True

        def prepare() -> None:
            self._everywhere(command, Step.PREPARE, store)

        def store() -> None:
            self.local.store(size_bytes, self._on_stored)

        self._everywhere(command, Step.CHECK, prepare)

    def _refusal(self, size_bytes: int) -> Verdict | None:
        volume, record = self._volume, self._volume.record
        status = f"replctl status {volume.name}"
        if size_bytes < record.size_bytes:
            why = f"it has {record.size_bytes} bytes, and a volume never shrinks"
            next_step = "give a larger size, or copy the data to a new, smaller volume"
            return refused("GROW_SMALLER", why, next_step)
        if self._command is not None:
            why = f"it is growing to {self._command.size_bytes} bytes"
            return refused("VOLUME_BUSY", why, f"wait until that has ended: {status}")
        for peer in volume.peers.values():
            if (refusal := _refusal_by_peer(peer, size_bytes)) is not None:
                return refusal
        is_connected = any(peer.phase in AGREED for peer in volume.peers.values())
        if record.fresh or not (volume.is_primary or is_connected or not volume.peers):
            lack = "has no data yet" if record.fresh else "is not connected to its peer"
            why = f"{volume.node} is not primary, and {lack}"
            next_step = f"run the command on the primary, or see what is missing: {status}"
            return refused("PEER_NOT_IN_SYNC", why, next_step)
        return None

    def _everywhere(self, command: _Command, step: Step, then: Callable[[], None]) -> None:
        """Run a step here and on the connected peers. End the command unless all succeed."""
        peers = [peer for peer in command.peers if peer.size_bytes < command.size_bytes]
        verdicts: list[Verdict] = []

        def done(verdict: Verdict) -> None:
            verdicts.append(verdict)
            if len(verdicts) <= len(peers):
                return
            refusal = next((each for each in verdicts if not each.ok), None)
            if refusal is None:
                then()
            else:
                self._end(refusal)

        for peer in peers:
            self._ask(peer, step, command.size_bytes, done)
        self.local.run(step, command.size_bytes, done)

    def _on_stored(self, verdict: Verdict) -> None:
        assert self._command is not None
        if verdict.ok:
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
            self._on_finished(granted(""))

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
        sentences = [verdict.reason]
        for peer in volume.peers.values():
            if peer not in command.peers and peer.size_bytes < command.size_bytes:
                state = "is not connected. Its replica grows when it returns"
                if peer.phase is Phase.SPLIT_BRAIN:
                    state = "is in a split-brain with this node. Its replica grows all the same"
                sentences.append(
                    f"{peer.name} {state}, if its backing can hold {command.size_bytes} bytes."
                )
        self._end(granted(" ".join(filter(None, sentences))) if verdict.ok else verdict)

    def _end(self, verdict: Verdict) -> None:
        command, self._command = self._command, None
        assert command is not None
        for number in command.numbers:
            self._volume.answer(number, verdict)

    def _incomplete(self, why: str) -> Verdict:
        assert self._command is not None
        repeat = f"replctl volume grow {self._volume.name} {self._command.size_bytes}"
        return refused("GROW_INCOMPLETE", why, f"see replctl status, then repeat: {repeat}")

    # Steps on the peer.

    def _ask(self, peer: Peer, step: Step, size_bytes: int, then: Then) -> None:
        if peer.phase not in AGREED or peer.cannot_grow:
            then(self._incomplete(f"the connection to {peer.name} was lost"))
            return
        self._asked[peer.name] = then
        peer.send_control(Type.GROW, {"step": step.value, "size_bytes": size_bytes})

    def on_answer(self, peer: Peer, fields: Fields) -> None:
        """Handle GROW_ANSWER: the progress or the result of the step that the peer was asked."""
        if peer.name not in self._asked or self._command is None:
            raise PeerError("GROW_ANSWER: nothing was asked")
        if fields.has("remaining_bytes"):
            self._command.remaining_bytes[peer.name] = fields.number("remaining_bytes")
            return
        code = fields.text("code", 40)
        reason, next_step = (fields.text(key, _TEXT_CHARACTERS_MAX) for key in ("reason", "next"))
        self._command.remaining_bytes.pop(peer.name, None)
        known_code = code if code in _PEER_CODES else _PEER_CODES[0]
        verdict = refused(known_code, reason, next_step) if code else granted(reason)
        self._asked.pop(peer.name)(verdict)

    def on_ask(self, peer: Peer, fields: Fields) -> None:
        """Handle GROW: carry out a step of the peer's command, and answer."""
        volume = self._volume
        name, size_bytes = fields.text("step", 40), fields.number("size_bytes")
        step = next((each for each in Step if each.value == name), None)
        if step is None or peer.their_hello is None or peer.name in self._asking:
            raise PeerError("GROW: not expected now")
        self._asking.add(peer.name)
        connection = peer.connection_number

        def answer(verdict: Verdict) -> None:
            if peer.connection_number == connection:
                self._asking.discard(peer.name)
                reason = verdict.reason[:_TEXT_CHARACTERS_MAX]
                next_step = verdict.next_step[:_TEXT_CHARACTERS_MAX]
                body = {"code": verdict.code, "reason": reason, "next": next_step}
                peer.send_control(Type.GROW_ANSWER, body)

        if step is Step.FINISH and not (volume.is_primary and size_bytes <= volume.served_bytes):
            answer(granted(""))
        elif step is Step.CHECK and (refusal := _refusal_by_peer(peer, size_bytes)) is not None:
            answer(refusal)
        else:
            self.local.run(step, size_bytes, answer)

    def connection_ended(self, peer: Peer) -> None:
        """Give up the step that the peer was asked."""
        self._asking.discard(peer.name)
        if (then := self._asked.pop(peer.name, None)) is not None:
            then(self._incomplete(f"the connection to {peer.name} was lost"))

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
        if not verdict.ok and self._problem is None:
            text = f"{volume.node} cannot take the size of {peer.name}'s replica: {verdict.reason}"
            volume.emit("GROW_FAILED", text, peer=peer.name, size_bytes=size_bytes)
        self._problem = None if verdict.ok else (size_bytes, verdict)
        volume.outbox.changed = True
        if not verdict.ok and not volume.failed and self._wanted_by(peer):
            _refuse(peer, verdict.code, f"{verdict.reason}; {verdict.next_step}")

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
            size = format_size(volume.size_bytes)
            text = f"{volume.name} has {size} for new clients of {volume.node}"
            volume.emit("VOLUME_GROWN", text, size_bytes=volume.size_bytes)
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
            self._give_up(f"the replica on {volume.node} has failed")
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
        if command is not None and command.waits_since_s is not None:
            awaited = self._awaited(command)
            limit_s = timeouts.meeting_s + 3 * timeouts.peer_timeout_s
            if awaited is not None and volume.now - command.waits_since_s > limit_s:
                self._give_up(f"{volume.node} has stored the size, but {awaited.name} has not")

    def _tick_peer(self, peer: Peer) -> None:
        volume, local = self._volume, self.local
        if peer.name in self._asking and local.preparing_bytes:
            peer.send_control(Type.GROW_ANSWER, {"remaining_bytes": local.remaining_bytes})
        if not (wanted := self._wanted_by(peer)):
            return
        if not self._following_bytes:
            self.follow(peer, wanted)
        is_slow = local.preparing_bytes and volume.now - self._following_since_s > FOLLOW_WAIT_S
        if is_slow and peer.phase is Phase.HANDSHAKE:
            sentence = f"its replica is growing to {wanted} bytes, and it returns by itself"
            _refuse(peer, "VOLUME_BUSY", sentence)

    def _give_up(self, why: str) -> None:
        if self._command is not None and self._command.waits_since_s is not None:
            self._end(self._incomplete(why))

    def status(self) -> dict[str, Any] | None:
        """Return the `growth` object of the status; None unless the size is changing."""
        volume, command = self._volume, self._command
        member = self._smaller_peer()
        failed_bytes, problem = self._problem or (0, None)
        size_bytes = (
            (command.size_bytes if command is not None else 0)
            or self._following_bytes
            or self.local.preparing_bytes
            or failed_bytes
            or (volume.size_bytes if member is not None else 0)
        )
        if not size_bytes:
            return None
        on_peers = command.remaining_bytes.values() if command is not None else ()
        return {
            "size_bytes": size_bytes,
            "remaining_bytes": max([self.local.remaining_bytes, *on_peers]),
            "waits_for": None if member is None else member.name,
            "problem": problem
            and {"code": problem.code, "why": problem.reason, "next": problem.next_step},
        }


def _refusal_by_peer(peer: Peer, size_bytes: int) -> Verdict | None:
    """Return why the state of this peer forbids growing to this size now, if it does."""
    volume = peer.volume
    if peer.cannot_grow and size_bytes > volume.size_bytes:
        why = f"{peer.name} runs a version of repld that cannot grow a replica"
        return refused("PEER_TOO_OLD", why, f"upgrade {peer.name}, then repeat the command")
    # A resync to an inconsistent replica may take hours, and can be interrupted without harm.
    is_long = peer.source.target_is_inconsistent if peer.source else volume.record.inconsistent
    is_settling = peer.phase in AGREED and not (peer.is_established or is_long)
    if is_settling or (peer.phase is Phase.HANDSHAKE and peer.their_hello is not None):
        why = f"{volume.node} and {peer.name} have just connected, and are not in sync yet"
        return refused("VOLUME_BUSY", why, f"replctl wait {volume.name} --for in-sync")
    return None


def _refuse(peer: Peer, code: str, sentence: str) -> None:
    """Close the connection to a peer of another size, and tell it why."""
    peer.drop(sentence)
    peer.send_control(Type.GOODBYE, {"code": code, "sentence": sentence[:500]})
