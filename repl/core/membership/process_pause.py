"""Revalidation of a primary's peers after a process pause.

While this process was stopped, suspended or starved of CPU, an operator may have declared it dead
and promoted a member of its in-sync set. After a pause the primary therefore replies to no client
request, reads included, until it has confirmed each member. Confirmation is the reply to a ping
sent after the pause, or a handshake begun after it. Frames that were already in the socket buffers
prove nothing.

The wait is bounded by `meeting_s`. It is extended while the peer replies to pings but has not sent
its hello, and throughout a handshake in which the peer showed a newer generation. After the wait,
the peer-loss rule applies as for any unreachable peer.

A primary that is the only member of its set, and has acknowledged a write since that became so,
does not wait. Any node promoted in its place lacks that write, so only an operator can choose
between the two. A primary that has acknowledged nothing yet can still discard its generation, so it
does wait. If it has set the generation's `answered` mark but sent no reply under it yet, it clears
the mark again.
"""

from __future__ import annotations

from repl.core.membership import identity
from repl.core.model.states import Phase, Task
from repl.core.model.timeouts import SHORT_PAUSE_S
from repl.core.replication.writes import ClientWrites
from repl.core.state.volume_state import Peer, VolumeState

_FREEZE = "absent"
#: Role changes that end with this node as primary.
_BECOMING = (Task.ASKING, Task.PROMOTING)
#: Only longer pauses emit an event. A busy machine or a slow disk explains a shorter one, and a
#: single ping resolves it.
LONG_PAUSE_S = 3.0


class ProcessPause:
    """The procedure that fills and empties `VolumeState.unconfirmed_peers`."""

    def __init__(self, volume: VolumeState, writes: ClientWrites) -> None:
        self._writes = writes
        self._volume = volume
        self._back_at_s = self._unconfirmed_since_s = volume.now
        #: Length of the longest pause during this node's promotion; 0 if there was none.
        self._promotion_pause_s = 0.0
        self._follows_long_pause = False

    @property
    def may_be_replaced(self) -> bool:
        """Whether this primary still revalidates after a pause long enough for `--peer-dead`."""
        return self._follows_long_pause and bool(self._volume.unconfirmed_peers)

    def on_pause_ended(self, pause_s: float) -> None:
        """Handle a process pause of `pause_s` seconds, at the start of the first turn after it."""
        volume = self._volume
        for peer in volume.peers_and_extra():
            # The peer only seemed silent or slow, because this node was not listening.
            peer.live.excuse(pause_s)
            peer.progress.excuse(pause_s)
        generation_id = volume.record.generation.id if volume.record.lineage else 0
        volume.contact.on_pause_ended(pause_s, volume.now, generation_id)
        box = volume.outbox
        replies, reads = box.replies, box.reads
        if replies or reads:
            box.replies, box.reads = [], []
        if volume.role_task in _BECOMING and not volume.is_primary:
            self._promotion_pause_s = max(self._promotion_pause_s, pause_s)
        self._revalidate(pause_s)
        if replies or reads:
            # The local disk hung in the middle of a turn. These replies were approved with the
            # clock value from before the hang, so they must be checked again.
            self._writes.resubmit(replies, reads)

    def became_primary(self) -> None:
        """Revalidate the peers if the process was paused during its promotion.

        The evidence for the promotion predates the pause, and a peer may have become primary since.
        """
        pause_s, self._promotion_pause_s = self._promotion_pause_s, 0.0
        if pause_s:
            self._revalidate(pause_s)

    def _revalidate(self, pause_s: float) -> None:
        volume = self._volume
        in_split_brain = any(peer.phase is Phase.SPLIT_BRAIN for peer in volume.peers.values())
        if volume.is_primary and not in_split_brain:
            self._writes.replies.remove_mark()
        to_confirm = volume.members()
        if not to_confirm and not volume.is_sole_survivor:
            to_confirm = list(volume.peers.values())
        if not volume.is_primary or not to_confirm:
            return
        if volume.unconfirmed_peers and pause_s < SHORT_PAUSE_S:
            # Keep the time already waited. A busy machine pauses repeatedly, and restarting the
            # timer each time would make it wait forever for a dead peer.
            self._back_at_s += pause_s
            self._unconfirmed_since_s += pause_s
        else:
            self._back_at_s = self._unconfirmed_since_s = volume.now
            self._follows_long_pause = pause_s >= SHORT_PAUSE_S
        for peer in to_confirm:
            volume.unconfirmed_peers[peer.name] = peer.ping() if peer.connected else 0
        self._writes.freezes.freeze(_FREEZE)
        if pause_s > LONG_PAUSE_S:
            volume.emit("NODE_WAS_ABSENT", away_s=round(pause_s, 1))

    def on_pong(self, peer: Peer, number: int) -> None:
        """Handle the peer's reply to ping `number` of the current connection."""
        wanted = self._volume.unconfirmed_peers.get(peer.name, 0)
        if not wanted or number < wanted:
            return
        if peer.phase in (Phase.HANDSHAKE, Phase.IDLE):
            # The peer is alive but may have been promoted. Only a completed handshake shows that.
            self._volume.unconfirmed_peers[peer.name] = 0
        else:
            self._confirm(peer)

    def on_handshake_done(self, peer: Peer) -> None:
        """Confirm the peer after a completed handshake.

        If the connection predates the pause, the handshake may be stale. In that case only the
        reply to the ping confirms the peer.
        """
        if self._volume.unconfirmed_peers.get(peer.name) == 0:
            self._confirm(peer)

    def _confirm(self, peer: Peer) -> None:
        del self._volume.unconfirmed_peers[peer.name]
        if not self._volume.unconfirmed_peers:
            self._proceed()

    def connection_ended(self, peer: Peer) -> None:
        """Require a handshake from an unconfirmed peer whose ping can no longer be answered."""
        if peer.name in self._volume.unconfirmed_peers:
            self._volume.unconfirmed_peers[peer.name] = 0

    def tick(self) -> None:
        """Stop waiting after `meeting_s`, the time that two reachable nodes need to reconnect."""
        volume = self._volume
        unconfirmed = [volume.peers[name] for name in volume.unconfirmed_peers]
        greeting = any(
            identity.may_still_report(peer, self._unconfirmed_since_s) for peer in unconfirmed
        )
        # The peer may have closed the old connection long ago and be ready for a new one. It does
        # not count as unreachable until that connection has timed out and been dropped.
        asked = any(volume.unconfirmed_peers.values())
        # The timer also restarts while a cleared `answered` mark is being committed, because this
        # node sends no hello before that.
        if self._writes.replies.mark_removals_pending or greeting or asked:
            self._back_at_s = volume.now
        if volume.unconfirmed_peers and volume.now - self._back_at_s >= volume.timeouts.meeting_s:
            volume.note(
                "warning", f"{', '.join(volume.unconfirmed_peers)} cannot be reached: continuing"
            )
            self.end_revalidation()

    def end_revalidation(self) -> None:
        """End the revalidation, because it timed out or this node is no longer primary."""
        if self._volume.unconfirmed_peers:
            self._volume.unconfirmed_peers.clear()
            self._proceed()

    def _proceed(self) -> None:
        self._writes.freezes.thaw(_FREEZE)
        self._writes.replies.reply_to_waiting()
