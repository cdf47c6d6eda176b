"""What a gateway knows of its node's volume, and the two things that it asks of it."""

from __future__ import annotations

from typing import NamedTuple

from repl.core.handshake.hello import Hello
from repl.core.model.lineage import Lineage
from repl.core.model.states import Task
from repl.core.volume import Volume


class View(NamedTuple):
    """The state of the local volume. Everything from the volume record is as it is stored."""

    #: The node is primary, and is not being demoted or stopped.
    serving: bool
    node_id: int
    volume_id: int
    #: The size that this node's clients get.
    size_bytes: int
    lineage: Lineage
    #: Whether the connected peer has a gateway. None while no peer has sent a hello. False for a
    #: volume without a peer.
    peer_forwards: bool | None

    @property
    def alone(self) -> bool:
        """Whether the in-sync set is this node only."""
        return bool(self.lineage) and self.lineage[0].members == (self.node_id,)


def enable(volume: Volume) -> None:
    """Tell the peer, in each hello from now on, that this node has a gateway."""
    volume.state.forwards = True


def peer_hello(volume: Volume) -> Hello | None:
    """Return the hello of the connected peer, or None."""
    for peer in volume.state.peers.values():
        return peer.their_hello
    return None


def view_of(volume: Volume) -> View:
    """Return the current view."""
    state = volume.state
    task, stored = state.role_task, state.commits.stored
    serving = volume.serving and (task is None or task not in (Task.DEMOTING, Task.LEAVING))
    hello = peer_hello(volume)
    peer_forwards = None if hello is None and state.peers else bool(hello and hello.forwards)
    return View(
        serving, stored.node_id, stored.volume_id, state.served_bytes, stored.lineage, peer_forwards
    )


def leave_peer_behind(volume: Volume) -> None:
    """Start another generation of a primary that is alone, unless the volume is busy.

    This carries out `Effects.new_generation`, which the gateway repeats until it sees the result.
    """
    state = volume.state
    is_busy = state.is_changing_generation or state.is_changing_role or state.unconfirmed_peers
    if volume.serving and state.record.alone and not is_busy:
        # The new generation only continues the old one, so it needs no permit of its own.
        volume.parts.generations.lose(list(state.peers.values()), state.record.generation.permit)
