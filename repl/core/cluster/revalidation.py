"""Delay promotion after a start or a process pause.

The volume record may say that no other node can have been promoted, but the record may be stale.
The disks may have been restored from a backup, or a peer may have been promoted during the pause.
Reachable peers therefore get `meeting_s` to report a newer generation, and longer while a handshake
is in progress. This module only answers queries; its callers do the waiting.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from repl.core.cluster import identity
from repl.core.model import lineage
from repl.core.model.states import Phase
from repl.core.model.timeouts import SHORT_S

if TYPE_CHECKING:
    from repl.core.state.peer import Session
    from repl.core.volume import Volume

#: Phases in which the handshake is over and the peer need not be waited for: it is not resyncing
#: this node, and it is not an established member whose agreement is due.
_HEARD = frozenset(
    {Phase.REFUSED, Phase.IDLE, Phase.SPLIT_BRAIN, Phase.SOURCE_STARTING, Phase.SOURCE}
)


def sole_survivor(volume: Volume) -> bool:
    """Whether the lineage proves that only this node holds every acknowledged write."""
    facts = volume.facts
    return lineage.sole_and_answered(facts.lineage, facts.node_id)


class Hearing:
    """What this node has learned from its peers since its start or its last long pause."""

    def __init__(self, volume: Volume) -> None:
        self._volume = volume
        self._begin()
        #: A peer reported a newer generation, and no rollback or resync has resolved that yet.
        self.went_on = False
        #: The number of handshakes decided. A `--peer-dead` confirmation may be stale after
        #: another.
        self.meetings = 0

    def _begin(self) -> None:
        self._since_s = self._volume.now
        #: Whether this node has had contact with a peer (`Session.met`) since `_since_s`.
        self.met = False
        entries = self._volume.facts.lineage
        #: The current generation at `_since_s`. Any later generation was made since, and is not
        #: stale.
        self._old_id = entries[0].id if entries else 0

    def stood_still(self, away_s: float) -> None:
        """Restart the wait after a process pause, or just extend it if the pause was short."""
        if away_s < SHORT_S:
            self._since_s += away_s
        else:
            self._begin()

    def survivor_goes_on(self) -> bool:
        """Whether this node is the sole survivor and may resume as primary without an operator."""
        return sole_survivor(self._volume) and not (self.went_on or self.has_to_wait())

    def has_to_wait(self) -> bool:
        """Whether a reachable peer may still report a newer generation.

        Two nodes that can reach each other connect within `meeting_s`.
        """
        volume = self._volume
        if volume.facts.generation.id != self._old_id:
            return False
        in_time = self.expects_contact
        return any(self._may_speak(session, in_time) for session in volume.sessions.values())

    @property
    def expects_contact(self) -> bool:
        """Whether a reachable peer may still connect for the first time since a start or pause."""
        volume = self._volume
        return volume.now - self._since_s < volume.timeouts.meeting_s and not self.met

    def _may_speak(self, session: Session, in_time: bool) -> bool:
        if session.phase is Phase.DOWN:
            return in_time and not session.refusal
        if session.phase is Phase.GREETING:
            # Once the peer's hello is here, the decision waits only for our own hello, which is
            # sent when the volume record is stored.
            undecided = in_time if session.their_hello is None else session.my_hello is None
            return undecided or identity.may_yet_say(session, self._since_s)
        return session.phase not in _HEARD or identity.gives_way(session)
