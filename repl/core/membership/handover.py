"""The receiving side of a handover: the peer stops, or steps aside for a full comparison.

Before it sends LEAVE, the peer stores that it will not be promoted without contact. If this node is
secondary, it takes the promotion grant. If it is primary, it continues degraded. Either way it
syncs first, so the peer leaves only when every write that it may hold is durable here.
"""

from __future__ import annotations

from collections.abc import Callable

from repl.core.membership.generations import Generations
from repl.core.model.record import VolumeRecord
from repl.core.model.states import Phase, Task
from repl.core.state.volume_state import Peer, VolumeState
from repl.core.wire import Fields, PeerError, Type


class Handover:
    """The handler of the peer's LEAVE frame. `fail_task` aborts this node's own role change."""

    def __init__(
        self, volume: VolumeState, generations: Generations, fail_task: Callable[[str], None]
    ) -> None:
        self._generations = generations
        self._fail_task = fail_task
        self._volume = volume
        self._held: Callable[[], None] | None = None

    def on_leave(self, peer: Peer, fields: Fields) -> None:
        """Handle LEAVE. Raises `PeerError` unless the connection is established."""
        # Older versions omit `outdated`. Assume that such a peer is outdated, so that it cannot be
        # promoted with `--peer-dead`.
        outdated = fields.flag("outdated") if fields.has("outdated") else True
        compares = fields.has("compares") and fields.flag("compares")
        if peer.phase is not Phase.ESTABLISHED:
            raise PeerError("LEAVE: the replicas are not established")
        peer.is_leaving = True
        # A peer whose disk has failed leaves too, and omits `compares`.
        peer.absence.has_stopped = fields.has("compares") and not compares
        peer.absence.will_resume = fields.has("resumes") and fields.flag("resumes")
        leaves = peer.on_this_connection(lambda: self._leaves(peer, outdated, compares))
        if peer.is_extra:
            peer.drop("the follower leaves")  # it has no vote, so its word grants nothing
            if compares and peer.is_follower:
                # It reconnects at once, and invalidates its replica only if it has been dropped.
                self._generations.drop_follower()
        elif self._volume.role_task is Task.PROMOTING:
            # Defer until our promotion ends. A grant taken now would be consumed by the promotion,
            # and a sync done now would miss the writes that this node then acknowledges as primary.
            self._held = leaves
        else:
            leaves()

    def on_hello(self, peer: Peer) -> None:
        """Note that the peer runs again, whatever the handshake decides."""
        peer.absence.has_stopped = False

    def on_handshake_agreed(self, peer: Peer) -> None:
        """Forget what the peer announced when it stopped, because it is back."""
        peer.absence.will_resume = False

    def poll(self) -> None:
        """Handle a LEAVE that was deferred until this node's promotion ended."""
        volume = self._volume
        if (
            self._held is not None
            and volume.role_task is None
            and not volume.is_changing_generation
        ):
            leaves, self._held = self._held, None
            leaves()

    def _leaves(self, peer: Peer, outdated: bool, compares: bool) -> None:
        if not self._volume.is_primary:
            self._take_over(peer)
        elif not outdated and any(each.records_grants for each in self._volume.record.lineage[:2]):
            # The recording rule. The peer has stored nothing that would keep it from returning
            # with the follower, so this node needs a claim.
            peer.drop("it has left, and did not know that this node is primary")
            peer.note_needed()
        elif not self._volume.is_changing_generation:
            # Closing the connection serves as the reply, since the peer has already stored its
            # part. A peer that did not yet know that we are primary has not marked itself outdated,
            # and can still be promoted with `--peer-dead`. In that case our new generation must be
            # discardable until it acknowledges a write, so it is not marked `answered` in advance.
            why = "needs a full resync" if compares else "completed its handover"
            self._generations.lose([peer], f"{peer.name} {why}", agreed=outdated)

    def _take_over(self, peer: Peer) -> None:
        volume, record = self._volume, self._volume.record
        if not record.released or grant_winner(record, peer.node_id) == record.node_id:
            volume.change_record(volume.record.take_grant())
        stored = peer.on_this_connection(lambda: peer.send(Type.LEAVE_STORED))
        volume.commits.request(lambda: volume.syncs.request(stored))
        if volume.role_task is Task.COMPARING:
            # Full comparisons may have been started on both nodes at once. Cancel ours, so that the
            # two replicas do not both become inconsistent.
            self._fail_task(
                f"{peer.name} is handing over, or got the same command at the same time"
            )
            peer.drop("both nodes started a handover at the same time")


def grant_winner(record: VolumeRecord, peer_id: int) -> int:
    """Return the id of the one node that gets the promotion grant when both leave at once.

    That is the last primary if it is one of the two, and otherwise the lower node id.
    """
    both = (record.node_id, peer_id)
    last_primary = record.generation.primary
    return last_primary if last_primary in both else min(both)
