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

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

from repl.core.cluster import identity
from repl.core.model.lineage import sole_and_answered
from repl.core.model.outbox import Op
from repl.core.model.states import Phase, Task
from repl.core.model.timeouts import SHORT_S

if TYPE_CHECKING:
    from repl.core.state.peer import Session
    from repl.core.volume import Volume

_FREEZE = "absent"
#: Role changes that end with this node as primary.
_BECOMING = (Task.ASKING, Task.PROMOTING)
#: Only longer pauses emit an event. A busy machine or a slow disk explains a shorter one, and a
#: single ping resolves it.
LONG_S = 3.0


class Absence:
    """The peers that this primary must confirm before it may reply to clients again."""

    def __init__(self, volume: Volume) -> None:
        self._volume = volume
        self._back_at_s = self._doubtful_since_s = volume.now
        #: Peers not confirmed since the pause. Maps the peer's name to the number of the ping whose
        #: reply confirms it on the existing connection, or to 0 if only a handshake can.
        self._unmet: dict[str, int] = {}
        #: Length of the longest pause during this node's promotion; 0 if there was none.
        self._away_before_s = 0.0

    @property
    def doubtful(self) -> bool:
        """Whether any peer is unconfirmed.

        While that is so, the primary must not reply to clients or remove a member from the set.
        """
        return bool(self._unmet)

    @property
    def unmet(self) -> list[str]:
        """The names of the unconfirmed peers."""
        return list(self._unmet)

    def ended(self, away_s: float) -> None:
        """Handle a process pause of `away_s` seconds, at the start of the first turn after it."""
        volume = self._volume
        for session in volume.sessions.values():
            # The peer only seemed silent or slow, because this node was not listening.
            session.live.excuse(away_s)
            session.progress.excuse(away_s)
        volume.hearing.stood_still(away_s)
        box = volume.outbox
        replies, reads = box.replies, box.reads
        if replies or reads:
            box.replies, box.reads = [], []
        if volume.roles.task in _BECOMING and not volume.is_primary:
            self._away_before_s = max(self._away_before_s, away_s)
        self._doubt(away_s)
        if replies or reads:
            # The local disk hung in the middle of a turn. These replies were approved with the
            # clock value from before the hang, so they must be checked again.
            self.answer_late(replies, reads)

    def became_primary(self) -> None:
        """Revalidate the peers if the process was paused during its promotion.

        The evidence for the promotion predates the pause, and a peer may have become primary since.
        """
        away_s, self._away_before_s = self._away_before_s, 0.0
        if away_s:
            self._doubt(away_s)

    def _doubt(self, away_s: float) -> None:
        volume = self._volume
        if volume.is_primary and not any(each.split for each in volume.sessions.values()):
            volume.writes.take_back_mark()
        to_meet = volume.member_sessions()
        if not to_meet and not sole_and_answered(volume.facts.lineage, volume.facts.node_id):
            to_meet = list(volume.sessions.values())
        if not volume.is_primary or not to_meet:
            return
        if self._unmet and away_s < SHORT_S:
            # Keep the time already waited. A busy machine pauses repeatedly, and restarting the
            # timer each time would make it wait forever for a dead peer.
            self._back_at_s += away_s
            self._doubtful_since_s += away_s
        else:
            self._back_at_s = self._doubtful_since_s = volume.now
        for session in to_meet:
            self._unmet[session.name] = session.ping() if session.connected else 0
        volume.freeze(_FREEZE)
        names = ", ".join(self._unmet)
        if away_s > LONG_S:
            text = f"this node did not run for {away_s:.1f} s: clients wait for word of {names}"
            volume.tell("NODE_WAS_ABSENT", text, away_s=round(away_s, 1))

    def answers_leave(self, replies: Sequence[Op]) -> None:
        """Make the generation's `answered` mark final: the engine is about to send `replies`."""
        writes = self._volume.writes
        if writes.marked_ahead and replies:
            stored = self._volume.commits.stored.generation
            if stored.answered and stored.id == writes.marked_ahead:
                writes.marked_ahead = 0

    def answer_late(self, replies: Iterable[Op], reads: Iterable[Op]) -> None:
        """Resubmit replies and reads that were approved before a pause but not carried out.

        The engine calls this if a hung disk or a stop of the process delayed it between the
        approval and the sending. The requests are checked again in the turn that begins now.
        """
        for op in replies:
            self._volume.writes.reply(op)
        for op in reads:
            self._volume.client_read(op)

    def answered(self, session: Session, number: int) -> None:
        """Handle the peer's reply to ping `number` of the current connection."""
        wanted = self._unmet.get(session.name, 0)
        if not wanted or number < wanted:
            return
        if session.phase in (Phase.GREETING, Phase.IDLE):
            # The peer is alive but may have been promoted. Only a completed handshake shows that.
            self._unmet[session.name] = 0
        else:
            self._met(session)

    def shook_hands(self, session: Session) -> None:
        """Confirm the peer after a completed handshake.

        If the connection predates the pause, the handshake may be stale. In that case only the
        reply to the ping confirms the peer.
        """
        if self._unmet.get(session.name) == 0:
            self._met(session)

    def _met(self, session: Session) -> None:
        del self._unmet[session.name]
        if not self._unmet:
            self._go_on()

    def connection_ended(self, session: Session) -> None:
        """Require a handshake from an unconfirmed peer whose ping can no longer be answered."""
        if session.name in self._unmet:
            self._unmet[session.name] = 0

    def tick(self) -> None:
        """Stop waiting after `meeting_s`, the time that two reachable nodes need to reconnect."""
        volume = self._volume
        unmet = [volume.sessions[name] for name in self._unmet]
        greeting = any(identity.may_yet_say(session, self._doubtful_since_s) for session in unmet)
        # The peer may have closed the old connection long ago and be ready for a new one. It does
        # not count as unreachable until that connection has timed out and been dropped.
        asked = any(self._unmet.values())
        # The timer also restarts while a cleared `answered` mark is being committed, because this
        # node sends no hello before that.
        if volume.writes.taking_back or greeting or asked:
            self._back_at_s = volume.now
        if self._unmet and volume.now - self._back_at_s >= volume.timeouts.meeting_s:
            volume.note("warning", f"{', '.join(self._unmet)} cannot be reached: going on")
            self.forget()

    def forget(self) -> None:
        """End the revalidation, because it timed out or this node is no longer primary."""
        if self._unmet:
            self._unmet.clear()
            self._go_on()

    def _go_on(self) -> None:
        self._volume.thaw(_FREEZE)
        self._volume.writes.answer_waiting()
