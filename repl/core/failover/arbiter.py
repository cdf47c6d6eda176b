"""The interface between the failover decisions and an arbiter.

An arbiter breaks the tie when two nodes cannot reach each other. It grants at most one of them the
right to continue without the other. It is asked only at that moment, so replication does not depend
on it otherwise. Like the rest of the core, an arbiter does no I/O: it uses the outbox.
"""

from __future__ import annotations

import enum
from typing import Protocol

from repl.core.model.failover import Blocker
from repl.core.state.volume_state import Peer
from repl.core.wire import Fields
from repl.messages.wording.reasons import Reason


class Claim(enum.Enum):
    """The purpose for which a node asks to leave a member behind."""

    CONTINUE = enum.auto()
    TAKE_OVER = enum.auto()
    #: A takeover without proof, which the operator has allowed with `serve_after_outage_s`.
    AFTER_OUTAGE = enum.auto()
    #: A takeover by a member that has returned with the follower.
    TWO_OF_THREE = enum.auto()
    #: The record that this node uses its peer's promotion grant.
    RECORD_GRANT = enum.auto()

    @property
    def needs_arming(self) -> bool:
        """Whether only the arming shows that the peer has not moved on unrecorded."""
        return self in (Claim.CONTINUE, Claim.TAKE_OVER)


class Claimant(Protocol):
    """The node on whose behalf an arbiter claims the volume. `Failover` implements it."""

    def wanted_claim(self) -> Claim | None:
        """Return the claim that this node needs now and could use, if any."""

    def on_claim_started(self) -> None:
        """Close the connections to the members. The arbiter sends the claim only after that."""

    def on_claim_granted(self, claim: Claim, grant: Reason) -> None:
        """Use the grant within this call. `grant` says where it comes from."""

    def on_peer_claimed(self, *, has_moved_on: bool) -> None:
        """The peer holds the claim. With `has_moved_on`, it has also stored a newer generation."""

    def on_checked(self) -> None:
        """An attempt to ask the arbiter has ended, with or without success."""


class Arbiter(Protocol):
    """A source of grants. It makes a claim by itself whenever its `Claimant` wants one."""

    #: Whether this node may claim. See `disarm`.
    is_armed: bool
    #: Whether an operator has paused takeovers and automatic promotions, as last seen.
    is_paused: bool
    #: When the last finished attempt to ask the arbiter began.
    checked_s: float

    @property
    def advice(self) -> Reason:
        """What an operator can do so that a waiting primary gets its grant."""

    def tick(self) -> None:
        """Run the timers."""

    def refresh(self) -> None:
        """Ask the arbiter now, instead of at the next regular time."""

    def on_pong(self, peer: Peer) -> None:
        """Handle the peer's reply to a ping."""

    def on_status(self, peer: Peer, fields: Fields) -> None:
        """Handle a STATUS frame of the peer. Raises `PeerError`."""

    def disarm(self, reason: str) -> None:
        """Forbid claims until the next contact: the peer may continue without asking for one."""

    def set_paused(self, number: int, paused: bool, by: str) -> None:
        """Pause or resume failover on both nodes. The result is a verdict under `number`."""

    def blockers(self) -> list[Blocker]:
        """Return the reasons why the arbiter would not grant this node a takeover now."""
