"""Split-brain resolution: one replica is kept, and the other discards its diverged writes.

An operator names the replica to keep, on either node. Each step is durable before the next begins:

1. The node to be discarded agrees, and stores that it is outdated. From then on only `--lose-data`,
   which creates a new generation, can promote it.
2. The kept node stores the id of the other's generation as discarded. From then on it refuses to be
   discarded in favour of that generation.
3. The kept node sends DISCARD. Only then does the other node rewind, in a single commit: its
   generation becomes the common ancestor, it is inconsistent, and its resync bitmap holds every
   block that it may have changed since.

The nodes then handshake again. One generation is now an ancestor of the other, so an ordinary
resync copies the differences. After an interruption between steps 2 and 3, the kept node repeats
DISCARD on every new connection.

No data is copied or changed before step 3 is durable. The two replicas are never both discarded,
and a primary is never discarded.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping
from typing import Any

from repl.core.membership import identity
from repl.core.membership.divergence import Divergence
from repl.core.membership.rewind import rewind
from repl.core.model import advice_frames
from repl.core.model.failover import TEXT_CHARACTERS_MAX
from repl.core.model.states import Phase
from repl.core.model.verdict import Verdict, granted, refused
from repl.core.replication.writes import ClientWrites
from repl.core.state.undo import UndoCause, keep_version
from repl.core.state.volume_state import Peer, VolumeState
from repl.core.wire import Fields, PeerError, Type
from repl.messages.wording.reasons import Reason, reason, several

#: How many discarded generations the kept node remembers. A replica that held an older one has long
#: since been resynced from ours.
DISCARDED_KEPT = 16
#: The first protocol version that has the frames for split-brain resolution.
RESOLVE_PROTOCOL = 2
#: Error codes accepted in the peer's refusal. Any other becomes RESOLVE_PEER_REFUSED.
_PEER_CODES = frozenset({"RESOLVE_PRIMARY", "RESOLVE_DECIDED", "RESOLVE_RACED", "VOLUME_BUSY"})


class ResolveStep(enum.Enum):
    """The progress of a resolution on this connection, as this node sees it."""

    NONE = "none"
    #: An operator on this node chose the peer's replica. The command was forwarded to the peer.
    FORWARDED = "forwarded"
    #: This node is to be kept, and has asked the peer to agree to being discarded.
    ASKING = "asking"
    #: The peer agreed. This node is storing the choice.
    KEEPING = "keeping"
    #: This node has stored the choice and sent DISCARD.
    TELLING = "telling"
    #: This node agreed to be discarded, and waits for DISCARD.
    AGREED = "agreed"
    #: This node is storing, or has stored, its rewind to the common ancestor.
    DISCARDING = "giving-up"


STEPS: dict[ResolveStep, frozenset[ResolveStep]] = {
    ResolveStep.NONE: frozenset(
        {
            ResolveStep.FORWARDED,
            ResolveStep.ASKING,
            ResolveStep.AGREED,
            ResolveStep.TELLING,
            ResolveStep.DISCARDING,
        }
    ),
    ResolveStep.FORWARDED: frozenset(
        {ResolveStep.NONE, ResolveStep.ASKING, ResolveStep.AGREED, ResolveStep.DISCARDING}
    ),
    ResolveStep.ASKING: frozenset(
        {ResolveStep.NONE, ResolveStep.KEEPING, ResolveStep.AGREED, ResolveStep.DISCARDING}
    ),
    ResolveStep.KEEPING: frozenset({ResolveStep.TELLING}),
    ResolveStep.TELLING: frozenset({ResolveStep.NONE}),
    ResolveStep.AGREED: frozenset({ResolveStep.AGREED, ResolveStep.DISCARDING}),
    ResolveStep.DISCARDING: frozenset(),
}


#: By `keep_me`: the steps in which that same choice is already being carried out. A command for it
#: then waits for the result instead of being refused as busy.
_SAME_CHOICE = {
    True: frozenset({ResolveStep.ASKING, ResolveStep.KEEPING, ResolveStep.TELLING}),
    False: frozenset({ResolveStep.FORWARDED, ResolveStep.AGREED}),
}


class SplitBrain:
    """The split-brain exchange on one connection, and the command to resolve it, if any.

    The object ends with the connection. State that must outlive it is in the volume record.
    """

    def __init__(self, peer: Peer, writes: ClientWrites) -> None:
        self._peer = peer
        self._writes = writes
        self._volume = peer.volume
        self._connection_number = peer.connection_number
        self.divergence = Divergence(peer, writes)
        self.step = ResolveStep.NONE
        #: The peer's reason for refusing a DISCARD, if it did.
        self.discard_refusal: Verdict | None = None
        self._number = 0
        self._asks = 0

    # Queries for the rest of the core.

    @property
    def peer_can_resolve(self) -> bool:
        """Whether the peer's protocol version supports split-brain resolution."""
        hello = self._peer.their_hello
        return hello is not None and hello.protocol >= RESOLVE_PROTOCOL

    @property
    def kept(self) -> bool:
        """Whether this node has stored, or is storing, that the peer's generation is discarded."""
        return self._their_generation in self._volume.record.discarded

    @property
    def agreed(self) -> bool:
        """Whether this node has agreed to be discarded, on this connection or an earlier one."""
        return self._volume.record.outdated

    @property
    def _their_generation(self) -> int:
        hello = self._peer.their_hello
        assert hello is not None
        return hello.lineage[0].id

    def situation(self) -> list[Reason]:
        """Return the state of the resolution, for the volume's status."""
        peer = self._peer
        assert peer.decision is not None
        if self.discard_refusal is not None:
            return [peer.reason("peer-not-discarding", refusal=self.discard_refusal.cause)]
        if self.kept:
            return [peer.reason("peer-discarding"), reason("nothing-to-do")]
        if self.agreed:
            return [peer.reason("choice-unstored")]
        if self._volume.is_primary and peer.status.role == "primary":
            return [peer.decision.cause, reason("both-primary")]
        return [peer.decision.cause]

    # Connection life cycle.

    def begin(self) -> None:
        """Start the exchange after the handshake. Repeat DISCARD if this node is already kept."""
        self._volume.send_status()
        if not self.peer_can_resolve:
            return
        self.divergence.send_report(self.kept, self.agreed)
        if self.kept:
            self._send_discard()

    def tick(self) -> None:
        """Send the peer any change in this node's divergence report. Called on each timer tick."""
        if self.peer_can_resolve and self._peer.phase is Phase.SPLIT_BRAIN:
            self.divergence.tick(self.kept, self.agreed)

    def ended(self) -> None:
        """Send a waiting command its result, because the connection has ended."""
        if self.step is ResolveStep.TELLING:
            self._answer(granted(self._peer.reason("kept-untold")))
        elif self.step in (ResolveStep.FORWARDED, ResolveStep.AGREED):
            self._answer(refused("RESOLVE_INTERRUPTED", self._peer.reason("cut-after-agreement")))
        elif self.step is ResolveStep.ASKING:
            self._answer(refused("RESOLVE_INTERRUPTED", self._peer.reason("cut-before-choice")))

    def _go(self, step: ResolveStep) -> None:
        assert step in STEPS[self.step], f"illegal step {self.step.value} → {step.value}"
        self.step = step
        self._volume.outbox.changed = True

    @property
    def _alive(self) -> bool:
        return self._peer.connection_number == self._connection_number

    def _answer(self, verdict: Verdict) -> None:
        """Send the result to the command that waits on this node, if there is one."""
        number, self._number = self._number, 0
        if number:
            self._volume.answer(number, verdict)

    # An operator's command.

    def resolve(self, number: int, keep_me: bool) -> None:
        """Start a resolution commanded on this node. `keep_me` chooses the local replica."""
        volume = self._volume
        if not self._number and self.step in _SAME_CHOICE[keep_me]:
            # The same choice is already in progress, started on the peer or resumed after an
            # interruption. Wait for its result.
            self._number = number
            return
        refusal: Verdict | None = None
        if not self.peer_can_resolve:
            refusal = refused("RESOLVE_PEER_REFUSED", self._peer.reason("cannot-resolve"))
        elif (
            self.step is not ResolveStep.NONE
            or volume.is_changing_generation
            or volume.is_changing_role
        ):
            refusal = refused("VOLUME_BUSY", reason("changing"))
        elif not keep_me:
            refusal = self._refusal_to_discard()
        if refusal is not None:
            volume.answer(number, refusal)
            return
        self._number = number
        if keep_me:
            self._ask()
        else:
            self._go(ResolveStep.FORWARDED)
            self._send_ask(keep_me=False, generation=volume.commits.stored.generation.id)

    def _send_ask(self, *, keep_me: bool, generation: int) -> None:
        self._asks += 1
        body = {"number": self._asks, "keep_me": keep_me, "generation": generation}
        self._peer.send_control(Type.RESOLVE_ASK, body)

    def _ask(self) -> None:
        """Ask the peer to agree to being discarded, so that this replica is kept."""
        self._go(ResolveStep.ASKING)
        self._peer.live.await_agreement(self._volume.now)
        self._send_ask(keep_me=True, generation=self._their_generation)

    # Requests from the peer.

    def on_ask(self, fields: Fields) -> None:
        """Handle RESOLVE_ASK: the peer asks to be kept, or forwards a command to keep this node."""
        number, keep_it = fields.number("number"), fields.flag("keep_me")
        discarded_id = fields.number("generation")
        mine = self._volume.commits.stored.generation.id
        if discarded_id != (mine if keep_it else self._their_generation):
            # One node has created a generation since the handshake. Reconnect to compare again.
            self._peer.drop("a replica changed its generation while it was being chosen")
            return
        refusal = self._refusal_to_discard() if keep_it else self._refusal_to_keep()
        if refusal is not None:
            self._send_answer(number, refusal)
            if keep_it and self.step is ResolveStep.FORWARDED:
                self._go(ResolveStep.NONE)
                self._answer(refusal)
            return
        if keep_it:
            self._agree(number)
        elif self.step in (ResolveStep.NONE, ResolveStep.FORWARDED):
            self._lose_race()
            self._ask()

    def _send_answer(self, number: int, verdict: Verdict) -> None:
        body: dict[str, Any] = {"number": number, "agree": verdict.ok, "code": verdict.code}
        body["reason"] = verdict.reason
        body |= advice_frames.to_frame(verdict.advice, TEXT_CHARACTERS_MAX)
        self._peer.send_control(Type.RESOLVE_ANSWER, body)

    def _refusal_to_discard(self) -> Verdict | None:
        """Return why this replica cannot be discarded, or None if it can."""
        volume, peer = self._volume, self._peer
        if self.kept:
            return refused("RESOLVE_DECIDED", peer.reason("kept-already"))
        if volume.is_primary:
            count = len(self._writes.client_names)
            held = reason("clients" if count > 1 else "one-client", count=count)
            clients = held if count else ""
            return refused("RESOLVE_PRIMARY", peer.reason("loser-is-primary", clients=clients))
        if (
            volume.is_changing_generation
            or volume.is_changing_role
            or self.step is ResolveStep.DISCARDING
        ):
            return refused("VOLUME_BUSY", volume.reason("loser-is-busy"))
        if self.step is ResolveStep.ASKING and volume.record.node_id < self._peer.node_id:
            return self._raced(volume.node)
        return None

    def _refusal_to_keep(self) -> Verdict | None:
        """Return why a forwarded command to keep this replica must be refused, or None."""
        if self.step in (ResolveStep.AGREED, ResolveStep.DISCARDING):
            return refused("VOLUME_BUSY", self._volume.reason("being-discarded"))
        if self.step is ResolveStep.FORWARDED and self._volume.record.node_id < self._peer.node_id:
            return self._raced(self._volume.node)
        return None

    def _raced(self, winner: str) -> Verdict:
        return refused("RESOLVE_RACED", self._volume.reason("raced", winner=winner))

    def _lose_race(self) -> None:
        """Fail the local command: the peer got the opposite one and has the lower node id."""
        self._answer(self._raced(self._peer.name))

    # The discarded node.

    def _agree(self, number: int) -> None:
        """Store that this replica is outdated, then send the agreement (step 1).

        From then on only `--lose-data`, which creates a new generation, can promote it.
        """
        volume, peer = self._volume, self._peer
        if self.step is ResolveStep.ASKING:
            self._lose_race()
        self._go(ResolveStep.AGREED)
        volume.cancel_resume()
        volume.change_record(volume.record.mark_outdated())

        def agree() -> None:
            self._send_answer(number, granted(volume.reason("agrees-to-discard")))
            volume.send_status()

        volume.commits.when_stored(volume.record, peer.on_this_connection(agree))

    def on_discard(self, generation_id: int) -> None:
        """Handle DISCARD: rewind, now that the peer has stored its choice (step 3)."""
        volume, peer_name = self._volume, self._peer.name
        refusal: Verdict | None = None
        if generation_id != volume.record.generation.id or volume.is_changing_generation:
            refusal = refused("VOLUME_BUSY", volume.reason("loser-is-busy"))
        elif volume.is_primary or self.kept or not volume.commits.stored.outdated:
            # A replica discards its writes only if its own stored record shows that it agreed. A
            # replica restored from a backup may have no such record.
            refusal = self._refusal_to_discard() or refused(
                "RESOLVE_PEER_REFUSED", self._peer.reason("agreement-forgotten")
            )
        if refusal is not None:
            self._send_answer(0, refusal)
            return
        if self.step is ResolveStep.ASKING:
            self._answer(self._raced(peer_name))
        self._go(ResolveStep.DISCARDING)
        volume.emit("COPY_GIVEN_UP", peer=peer_name)
        keep_version(volume, UndoCause.SPLIT_BRAIN)
        rewind(self._peer)
        volume.commits.request(lambda: self._rewind_stored(generation_id), with_maps=True)

    def _rewind_stored(self, generation_id: int) -> None:
        self._answer(granted(self._peer.reason("discarded-here")))
        if self._alive:
            # The kept node then disconnects. The next handshake finds this replica an ancestor.
            self._peer.send(Type.DISCARDED, generation_id)
            self._volume.send_status()

    # The kept node.

    def on_answer(self, fields: Fields) -> None:
        """Handle RESOLVE_ANSWER: the peer's agreement to be discarded, or its refusal."""
        number, agree = fields.number("number"), fields.flag("agree")
        code = fields.text("code", 40)
        why = fields.text("reason")
        advice = advice_frames.from_frame(fields, TEXT_CHARACTERS_MAX)
        if number > self._asks:
            raise PeerError("RESOLVE_ANSWER: nothing was asked")
        if number == self._asks:
            self._peer.live.on_answered()
        refusal = refused(code if code in _PEER_CODES else "RESOLVE_PEER_REFUSED", why, advice)
        if number == 0 and self.step is ResolveStep.TELLING and not agree:
            self._go(ResolveStep.NONE)
            self.discard_refusal = refusal
            self._volume.note("warning", f"{self._peer.name} is not discarded: {why}")
            self._answer(granted(self._peer.reason("kept-unobeyed", refusal=why)))
        elif number == self._asks and self.step in (ResolveStep.ASKING, ResolveStep.FORWARDED):
            if agree and self.step is ResolveStep.ASKING:
                self._keep()
            elif not agree:
                self._go(ResolveStep.NONE)
                self._answer(refusal)
        # Any other reply belongs to a request that was withdrawn in favour of the peer's.

    def _keep(self) -> None:
        """Store the peer's generation as discarded (step 2).

        From then on this node refuses to be discarded in favour of that generation.
        """
        volume, discarded_id = self._volume, self._their_generation
        self._go(ResolveStep.KEEPING)
        older = [known for known in volume.record.discarded if known != discarded_id]
        volume.change_record(volume.record.win_split_brain((discarded_id, *older)[:DISCARDED_KEPT]))
        volume.commits.request(self._stored)

    def _stored(self) -> None:
        volume, peer_name = self._volume, self._peer.name
        volume.emit("COPY_KEPT", peer=peer_name)
        if self._alive and not volume.failed:
            self._send_discard()
            volume.send_status()
        else:
            self._answer(granted(self._peer.reason("kept-untold")))

    def _send_discard(self) -> None:
        assert self._their_generation in self._volume.commits.stored.discarded, "stored, then told"
        self._go(ResolveStep.TELLING)
        self._peer.send(Type.DISCARD, self._their_generation)

    def on_discarded(self, generation_id: int) -> None:
        """Handle DISCARDED: the peer has stored its rewind. Reconnect to start the resync."""
        if self.step is not ResolveStep.TELLING or generation_id != self._their_generation:
            raise PeerError("DISCARDED: nothing was told")
        self._answer(granted(self._peer.reason("discarded-there")))
        # The command has its result. Reset the step so that `ended` reports nothing more.
        self.step = ResolveStep.NONE
        self._peer.drop(f"{self._peer.name} discarded its changes and repeats the handshake")


def resolve(
    volume: VolumeState, splits: Mapping[str, SplitBrain], number: int, keep: str, cut_by: str
) -> None:
    """Resolve a split-brain in favour of node `keep`. The verdict comes under `number`.

    `splits` are the open split-brains, by peer name. `cut_by` is as for `not_split`.
    """
    if keep != volume.node and keep not in volume.peers:
        cause = reason("no-such-replica", keep=keep, known=[volume.node, *volume.peers])
        volume.answer(number, refused("NO_SUCH_PEER", cause))
        return
    peers = [s for s in volume.peers.values() if keep in (volume.node, s.name)]
    for peer in peers:
        if peer.name in splits:
            splits[peer.name].resolve(number, keep == volume.node)
            return
    volume.answer(number, not_split(volume, peers, cut_by))


def not_split(volume: VolumeState, peers: list[Peer], cut_by: str = "") -> Verdict:
    """Return the refusal that explains why there is no split-brain to resolve with these peers.

    `cut_by` describes the operator who disconnected this node, or is empty.
    """
    if not peers:
        return refused("NOT_SPLIT", volume.reason("no-peer"))
    peer = peers[0]
    if peer.phase is Phase.HANDSHAKE:
        return refused("VOLUME_BUSY", peer.reason("handshaking"))
    if peer.phase is Phase.DOWN:
        away = [peer.reason("away"), peer.reason("start-peer", check=reason("check-network"))]
        if cut_by or peer.absence.refusal:
            away = [peer.reason("cut", by=cut_by)] if cut_by else identity.refusal(peer)
        return refused("NOT_SPLIT", several(*away, peer.reason("split-unknown")))
    if peer.phase is Phase.ESTABLISHED:
        return refused("NOT_SPLIT", peer.reason("same-writes"))
    if peer.phase in (Phase.IDLE, Phase.REFUSED) and peer.decision is not None:
        return refused("NOT_SPLIT", peer.decision.cause)
    return refused("NOT_SPLIT", peer.reason("resyncing-already"))
