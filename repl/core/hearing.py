"""Has this node heard everybody within reach since it started, or stood still?

Its record may say that nobody else can have been given the volume. But that was so when it was
written: its disks may have been taken back to an earlier time, and a node that did not run for a
while may have been given up. So before a record counts as leave to serve, peers that can be reached
get the time to say that they went on. Only looks.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from repl.core import contact, lineage
from repl.core.states import Phase
from repl.core.timeouts import SHORT_S

if TYPE_CHECKING:
    from repl.core.session import Session
    from repl.core.volume import Volume

#: The peer was heard, and neither copies to this node nor will be asked to agree.
_HEARD = frozenset(
    {Phase.REFUSED, Phase.IDLE, Phase.SPLIT_BRAIN, Phase.SOURCE_STARTING, Phase.SOURCE}
)


def sole_survivor(volume: Volume) -> bool:
    """Whether this node alone holds everything and has proof of it."""
    facts = volume.facts
    return lineage.sole_and_answered(facts.lineage, facts.node_id)


class Hearing:
    """Since when, and what has been heard."""

    def __init__(self, volume: Volume) -> None:
        self._volume = volume
        self._begin()
        #: A peer said that it went on, and nothing came of that by which one copy gave way.
        self.went_on = False
        #: How many handshakes were decided: what was said of a peer before may not hold after.
        self.meetings = 0

    def _begin(self) -> None:
        self._since_s = self._volume.now
        #: Whether this node has come to an understanding with a peer since then.
        self.met = False
        entries = self._volume.facts.lineage
        #: A generation that is newer than this one was made since then, and is no old news.
        self._old_id = entries[0].id if entries else 0

    def stood_still(self, away_s: float) -> None:
        """This node did not run for so long."""
        if away_s < SHORT_S:
            self._since_s += away_s
        else:
            self._begin()

    def survivor_goes_on(self) -> bool:
        """Whether a lone survivor may be primary again by itself (design §8)."""
        return sole_survivor(self._volume) and not (self.went_on or self.has_to_wait())

    def has_to_wait(self) -> bool:
        """Whether a peer within reach may yet say that it went on without this node.

        Two nodes that reach each other meet within `meeting_s`.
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
            # With the peer's hello here, this node decides when it has stored all and said its own.
            undecided = in_time if session.their_hello is None else session.my_hello is None
            return undecided or contact.may_yet_say(session, self._since_s)
        return session.phase not in _HEARD or contact.gives_way(session)
