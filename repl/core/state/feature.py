"""The rare events of a volume, as a feature gets them. See docs/development/adding-a-feature.md.

Each event goes to all of `Parts.features`, in that order. No event comes for an ordinary request.
"""

from __future__ import annotations

import enum
from collections.abc import Collection
from typing import Any, ClassVar, NamedTuple

from repl.core.handshake.decision import Decision
from repl.core.handshake.hello import Hello
from repl.core.model.pins import Trust
from repl.core.model.record import VolumeRecord
from repl.core.state.volume_state import Peer
from repl.core.wire import Fields, Frame, Type


class PollTime(enum.Enum):
    """When a turn polls a feature: before or after the resyncs advance and the peers get ACKs."""

    NEVER = enum.auto()
    BEFORE_PEERS = enum.auto()
    AFTER_PEERS = enum.auto()


class Opening(NamedTuple):
    """What the checks at the start have shown of the replica."""

    has_crashed: bool
    trust: Trust
    #: A resync with the peer will compare blocks of which the backing may have an old version.
    is_doubted: bool
    #: The offsets of the blocks that differ from their stored digests.
    damaged: Collection[int]


class Feature:
    """A part of the core beyond plain replication. It overrides only the events that it needs."""

    #: The kinds of frame that `on_frame` gets as soon as they arrive.
    frames: ClassVar[tuple[Type, ...]] = ()
    #: The kinds that it gets in their place in the peer's ordered stream.
    ordered_frames: ClassVar[tuple[Type, ...]] = ()
    poll_time: ClassVar[PollTime] = PollTime.NEVER

    # The volume.

    def on_opening(self, opening: Opening) -> None:
        """The volume starts. Its record is still the one that the last process left."""

    def on_opened(self) -> None:
        """The record is marked as open. The first commit stores any further change with that."""

    def on_closing(self) -> None:
        """A clean stop is about to store the record for the last time."""

    def on_command(self) -> None:
        """An action is about to begin."""

    def on_record_stored(self, old: VolumeRecord, new: VolumeRecord) -> None:
        """A commit has made a new volume record durable."""

    def on_disk_full(self) -> None:
        """A write has found the backing's filesystem full."""

    def status_fields(self) -> dict[str, Any]:
        """Return the feature's keys of the volume's status. They are a public interface."""
        return {}

    # Turns and ticks.

    @property
    def needs_poll(self) -> bool:
        """Whether `poll` has work. When that begins, the feature calls `Hooks.ask_for_polls`."""
        return False

    def poll(self) -> None:
        """Run the steps that have waited for this turn's inputs."""

    def watch(self) -> None:
        """Check deadlines. Every tick calls this before it checks the peers' timeouts."""

    def tick_before_losses(self) -> None:
        """Like `tick`, for work that may need an absent member. The peer-loss rule runs next."""

    def tick(self) -> None:
        """Do the periodic work. A dozing volume calls this only about once a second."""

    @property
    def prevents_dozing(self) -> bool:
        """Whether the feature needs every tick, even on an idle volume."""
        return False

    @property
    def prevents_rest(self) -> bool:
        """Whether something runs that needs a timer."""
        return False

    # A connection, from start to end. The peer may be the extra node, unless stated otherwise.

    def refuse_connection(self, name: str) -> bool:
        """Close this node's new connection if the feature does not want it, and return True."""
        return False

    def withholds_hello(self, peer: Peer) -> bool:
        """Return whether this node sends no HELLO now. See `on_unwanted_hello`."""
        return False

    def on_unwanted_hello(self, peer: Peer, is_trusted: bool) -> None:
        """The peer's HELLO has come while ours is withheld. `is_trusted`: it would pass."""

    def hello_fields(self) -> dict[str, Any]:
        """Return the arguments of `hello.build` that tell the peer of the feature's abilities."""
        return {}

    def on_hello(self, peer: Peer, theirs: Hello) -> None:
        """The peer's HELLO has arrived, and the handshake goes on."""

    def refuse_decision(self, peer: Peer, decision: Decision) -> bool:
        """Close the connection if this decision must not be carried out, and return True."""
        return False

    def on_size_needed(self, peer: Peer, size_bytes: int) -> None:
        """The handshake waits until this replica has stored this size."""

    def on_handshake_recorded(self, peer: Peer, theirs: Hello) -> None:
        """The decision has accepted the peer as a replica of this volume."""

    def on_handshake_agreed(self, peer: Peer) -> None:
        """The handshake with the peer, not the extra node, has ended. Some resync begins."""

    def on_becoming_target(self) -> None:
        """A resync is about to make this replica inconsistent."""

    def prevents_join(self, peer: Peer) -> bool:
        """Return whether the resynced peer must stay outside the in-sync set for now."""
        return False

    def on_peer_in_sync(self, peer: Peer) -> None:
        """The replicas are identical, and this node has stored that."""

    def on_frame(self, peer: Peer, frame: Frame) -> None:
        """Handle one of `frames` or `ordered_frames`. Raises `PeerError`."""

    def on_status(self, peer: Peer, fields: Fields) -> None:
        """Take the feature's fields of a STATUS frame, if it has any. Raises `PeerError`."""

    def on_goodbye(self, peer: Peer) -> None:
        """The peer refuses the connection, which is still open. `Peer.absence` says why."""

    def on_connection_ended(self, peer: Peer) -> None:
        """The connection to the peer or the third replica, not to a newcomer, has ended."""

    def after_goodbye(self, peer: Peer, fields: Fields) -> None:
        """Take the feature's fields of the GOODBYE that has ended the connection."""

    def on_peer_changed(self, peer: Peer) -> None:
        """This node has become the peer, and the former peer the extra node."""
