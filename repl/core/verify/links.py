"""The other replicas of a volume, as verify sees them: the peer, and perhaps a third replica."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from repl.core.model.verify_results import Results
from repl.core.replication.writes import ClientWrites
from repl.core.state.volume_state import Peer, VolumeState
from repl.core.verify.pair import Pair
from repl.core.verify.pieces import Pieces
from repl.core.verify.replica import LocalReplica
from repl.core.verify.trio import Trio
from repl.core.verify.trio_check import TrioCheck


class Link:
    """One other node: the checks of its replica against this one, and the results that it has."""

    def __init__(self, peer: Peer, replica: LocalReplica, writes: ClientWrites) -> None:
        self.pair = Pair(peer, replica)
        self.checks = Pieces(self.pair, writes)
        #: The results that the node has last sent or been sent, and when this node sent last.
        self.sent = Results()
        self.sent_s = peer.volume.now
        #: The last connection on which this node has sent its results, and received the other's.
        self.sent_on = 0
        self.heard_on = 0

    @property
    def is_heard(self) -> bool:
        """Whether the node has sent its results on the present connection."""
        return self.heard_on == self.pair.peer.connection_number

    @property
    def has_exchanged(self) -> bool:
        """Whether both nodes have sent their results on the present connection."""
        return self.is_heard and self.sent_on == self.heard_on


class Links:
    """The links of one volume. `on_term_ended` gets the checks whose term has ended."""

    def __init__(
        self,
        volume: VolumeState,
        replica: LocalReplica,
        writes: ClientWrites,
        on_term_ended: Callable[[Pieces], None],
    ) -> None:
        self._volume = volume
        self._replica = replica
        self._writes = writes
        self._on_term_ended = on_term_ended
        self._trio = Trio(volume, replica)
        #: The checks of all three replicas together.
        self.of_three = Pieces(self._trio, writes, TrioCheck)
        self._trio.on_term_ended = partial(on_term_ended, self.of_three)
        #: None for a volume without a peer.
        self.peer = next(map(self._new_link, volume.peers.values()), None)
        self._third: Link | None = None

    def _new_link(self, peer: Peer) -> Link:
        link = Link(peer, self._replica, self._writes)

        def on_term_ended() -> None:
            self._trio.on_pair_ended()
            self._on_term_ended(link.checks)

        link.pair.on_term_ended = on_term_ended
        return link

    @property
    def third(self) -> Link | None:
        """The link to the third replica, which can come and go while the volume is open."""
        former = self._third
        wanted = self._volume.third
        if wanted is not (None if former is None else former.pair.peer):
            self._set_third(None if wanted is None else self._new_link(wanted))
            if former is not None:
                former.pair.end_term()
        return self._third

    def _set_third(self, link: Link | None) -> None:
        self._third = link
        assert self.peer is not None
        self._trio.use(() if link is None else (self.peer.pair, link.pair))

    @property
    def all(self) -> list[Link]:
        """The links to the peer and to the third replica, as far as those exist."""
        return [link for link in (self.peer, self.third) if link is not None]

    @property
    def checks(self) -> list[Pieces]:
        """The checks of each set of replicas that this node can compare."""
        paired = [link.checks for link in self.all]
        return paired if self._third is None else [*paired, self.of_three]

    def to(self, peer: Peer) -> Link | None:
        """Return the link to a node. The newcomer of a move has none."""
        return next((link for link in self.all if link.pair.peer is peer), None)

    def on_peer_changed(self, peer: Peer) -> None:
        """Let the peer and the extra node change places."""
        former = self.peer
        assert former is not None
        if self._volume.third is None:
            former.pair.check_term()
            former.pair.peer = former.pair.other = peer
            return
        is_known = self._third is not None and self._third.pair.peer is peer
        self.peer = self._third if is_known else self._new_link(peer)
        self._set_third(former)
        former.pair.check_term()
