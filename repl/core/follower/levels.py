"""LEVEL: the primary tells each of its two receivers how far the other one has come.

The receivers are not connected. Each logs what it changes, so that the survivors of a takeover
compare only the last writes. LEVEL lets them forget what both have applied. A receiver can lose an
applied write only in a crash, and its own write intents then cover that. LEVEL also gives them a
bitmap base and a contact token for each other. See `docs/internals/three-replicas.md`.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Final

from repl.core.model.outbox import MapName
from repl.core.model.record import TOKENS_KEPT, PeerRecord
from repl.core.replication.receiver import Receiver
from repl.core.state.feature import Feature
from repl.core.state.volume_state import Peer, VolumeState
from repl.core.wire import Fields, Frame, PeerError, Type

#: The time between two LEVEL frames under light writes, and between two contact tokens.
LEVEL_INTERVAL_S = 2.0
#: After a takeover, clients wait while the survivors compare the writes since the last LEVEL. So
#: one is also due after this many frames, but no more often than the second value allows.
BUSY_FRAMES = 128
BUSY_INTERVAL_S = 0.025


@dataclass(frozen=True, slots=True)
class _Position:
    """The last frame that each receiver had been sent at one time."""

    at_s: float
    secondary_seq: int
    follower_seq: int


class Levels(Feature):
    """Both ends of LEVEL. `receiver_of` gives the current receiver of a peer's stream."""

    frames = (Type.LEVEL_STORED,)
    ordered_frames = (Type.LEVEL,)

    def __init__(self, volume: VolumeState, receiver_of: Callable[[Peer], Receiver]) -> None:
        self._volume = volume
        self._receiver_of = receiver_of
        #: The connection numbers of the secondary and the follower, for all that follows.
        self._connections: Final[list[int]] = []
        #: The positions that have not been reported yet, oldest first, and the last one taken.
        self._pending: deque[_Position] = deque()
        self._last: _Position | None = None
        #: When the last LEVEL was sent, and the follower's frame in it.
        self._sent_s = -math.inf
        self._sent_seq = 0
        #: The receivers' newest contact token, and those of them that have not stored it yet.
        self._token = 0
        self._lacking_token: set[str] = set()
        self._token_made_s = -math.inf

    # The primary.

    def tick(self) -> None:
        receivers = self._receivers_in_sync()
        if receivers is None:
            return
        self._take_position(*receivers)
        now = self._volume.now
        if now - self._sent_s >= LEVEL_INTERVAL_S:
            self._send_reached(*receivers)
        is_late = bool(self._pending) and now - self._pending[0].at_s >= LEVEL_INTERVAL_S
        if is_late and not self._volume.do_all_keep_new_rules:
            for each in receivers:
                each.ask_sync()

    def keep_up(self, follower: Peer) -> None:
        """Send LEVEL between two ticks if clients write much. Called in each turn."""
        volume = self._volume
        if follower.sent_seq - self._sent_seq < BUSY_FRAMES:
            return
        if volume.now - self._sent_s >= BUSY_INTERVAL_S and volume.do_all_keep_new_rules:
            self.send_now()

    def send_now(self) -> None:
        """Report what both receivers have, which they then need not mark as dirty."""
        receivers = self._receivers_in_sync()
        if receivers is not None:
            self._take_position(*receivers)
            self._send_reached(*receivers)

    def _receivers_in_sync(self) -> tuple[Peer, Peer] | None:
        """Return the secondary and the follower if both are in sync. Else forget all positions."""
        volume, follower = self._volume, self._volume.third
        if follower is None:
            return None
        secondary = next(iter(volume.peers.values()))
        is_steady = volume.is_primary and not volume.is_changing_generation
        if not (is_steady and follower.is_in_sync and secondary.is_in_sync):
            self._connections.clear()
            return None
        connections = [secondary.connection_number, follower.connection_number]
        if connections != self._connections:
            self._connections[:] = connections
            self._pending.clear()
            self._last = None
            self._sent_s = -math.inf
            self._sent_seq = 0
            # A receiver that lacks the last token gets it again, so that both keep one in common.
            self._token = self._token or volume.random_id()
            self._lacking_token = {secondary.name, follower.name}
        return secondary, follower

    def _take_position(self, secondary: Peer, follower: Peer) -> None:
        last = self._last
        seqs = (secondary.sent_seq, follower.sent_seq)
        if last is None or (last.secondary_seq, last.follower_seq) != seqs:
            self._last = _Position(self._volume.now, *seqs)
            self._pending.append(self._last)

    def _reached_seq(self, receiver: Peer) -> int:
        """Return the frame up to which the other receiver may forget what this one was sent."""
        # Release 0.5 would go on calling itself exact, and this one's intents would not count.
        return receiver.acked_seq if self._volume.do_all_keep_new_rules else receiver.durable_seq

    def _send_reached(self, secondary: Peer, follower: Peer) -> None:
        reached: _Position | None = None
        while self._pending:
            oldest = self._pending[0]
            is_on_secondary = oldest.secondary_seq <= self._reached_seq(secondary)
            is_on_follower = oldest.follower_seq <= self._reached_seq(follower)
            if not (is_on_secondary and is_on_follower):
                break
            reached = self._pending.popleft()
        if reached is None:
            return
        now = self._volume.now
        self._sent_s = now
        self._sent_seq = reached.follower_seq
        if not self._lacking_token and now - self._token_made_s >= LEVEL_INTERVAL_S:
            self._token = self._volume.random_id()
            self._token_made_s = now
            self._lacking_token = {secondary.name, follower.name}
        self._send(secondary, reached.secondary_seq, follower)
        self._send(follower, reached.follower_seq, secondary)

    def _send(self, receiver: Peer, seq: int, other: Peer) -> None:
        body = {"seq": seq, "node": other.name, "node_id": other.node_id, "token": self._token}
        receiver.send_control(Type.LEVEL, body)

    # Both ends.

    def on_frame(self, peer: Peer, frame: Frame) -> None:
        """Handle LEVEL or LEVEL_STORED. Raises `PeerError`."""
        if frame[0] is Type.LEVEL:
            body = frame[6]
            assert isinstance(body, dict)
            self._on_level(peer, Fields("LEVEL", body))
        elif frame[1] == self._token:
            self._lacking_token.discard(peer.name)

    # A receiver.

    def _on_level(self, primary: Peer, fields: Fields) -> None:
        volume, other = self._volume, self._volume.third
        node_id, token = fields.number("node_id"), fields.number("token")
        if not primary.is_established or volume.is_primary:
            raise PeerError("LEVEL: this node is not a receiver in sync")
        if not token or node_id not in volume.record.generation.named:
            raise PeerError("LEVEL: it has no token, or is about a replica that is not named")
        if other is None or other.name != fields.text("node", 64):
            return  # the settings of this node lag behind
        receiver = self._receiver_of(primary)
        if fields.number("seq") < receiver.logged_from_seq:
            return  # no log has the frames in between, so the bitmap and its base must stay
        # The other receiver may yet lose what this one forgets now. Only its intents tell of that.
        other.set_exact(False)
        other.missed.forget()
        if receiver.on_level(fields.number("seq")):
            self._empty_bitmap(other)
        known = volume.record.peer(other.name)
        if known.node_id != node_id:
            known = PeerRecord(other.name, node_id)
        older = [each for each in known.tokens if each != token]
        known = replace(known, tokens=(token, *older)[:TOKENS_KEPT])
        volume.update_peer(known.with_base(volume.record.generation.id))
        confirm = primary.on_this_connection(lambda: primary.send(Type.LEVEL_STORED, token))
        volume.commits.when_stored(volume.record, confirm)

    def _empty_bitmap(self, other: Peer) -> None:
        if self._volume.maps.dirty[other.name].count:
            self._volume.commits.empty(MapName.DIRTY, other.name)
