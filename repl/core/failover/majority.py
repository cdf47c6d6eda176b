"""The majority rule: a primary that has lost both other replicas lets those two claim first.

The rule only delays a claim. It is in `docs/internals/three-replicas.md`.
"""

from __future__ import annotations

from typing import Final

from repl.core.state.volume_state import VolumeState

#: With the wait for the next tick, the claim is at most 3 s late.
DELAY_S: Final = 2.7


class Majority:
    """The delay of a primary's claim."""

    def __init__(self, volume: VolumeState) -> None:
        self._volume = volume
        self._needed_since_s: float | None = None

    def tick(self, *, needs_claim: bool) -> None:
        """Note whether this primary needs a claim in order to continue."""
        if not needs_claim:
            self._needed_since_s = None
        elif self._needed_since_s is None:
            self._needed_since_s = self._volume.now

    @property
    def delays_claim(self) -> bool:
        """Whether the claim waits, given that the secondary would take over."""
        volume, since_s = self._volume, self._needed_since_s
        if since_s is not None and volume.now - since_s >= DELAY_S:
            return False
        return self._has_lost_follower and volume.do_all_keep_new_rules and not self._has_users

    @property
    def _has_lost_follower(self) -> bool:
        """Whether the follower is silent too, and the secondary still counts on it."""
        volume, third = self._volume, self._volume.third
        if third is None:
            return False
        if third.is_established and volume.now - third.heard_s < volume.lease.length_s / 2:
            return False
        # This node may have dropped the follower since, in a generation that reached no other.
        confirmed = {volume.record.peer(member.name).base_from for member in volume.members()}
        return any(entry.follower for entry in volume.record.lineage if entry.id in confirmed)

    @property
    def _has_users(self) -> bool:
        """Whether a takeover would strand a holder on this node, or a client of it."""
        volume = self._volume
        is_held_here = any(hold.node == volume.node for hold in volume.record.holds.current)
        return is_held_here or volume.has_bound_clients
