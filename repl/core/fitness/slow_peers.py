"""A primary leaves a slow secondary behind. `docs/internals/fitness.md` has the rule.

It only refuses the peer's connections for a while. To the rest of the core that is a broken link,
so the usual permit or claim is needed, and the peer rejoins by the usual resync.
"""

from __future__ import annotations

from typing import Final

from repl.core.failover.controller import Failover
from repl.core.fitness import dismissal
from repl.core.fitness.state import FitnessState
from repl.core.membership.permits import AskOperator, Permits
from repl.core.model.liveness import SYNC_TIMEOUT_FACTOR
from repl.core.state.volume_state import Peer, VolumeState
from repl.core.verify.state import VerifyState

#: For this long the peer's disks must have kept stalling, and this node's must have been prompt.
PATIENCE_S: Final = 15.0
#: The time until the peer may try again.
SHUN_S: Final = 10.0


class SlowPeers:
    """The decision to continue without a slow peer. `failover` is None without an engine."""

    def __init__(
        self,
        volume: VolumeState,
        state: FitnessState,
        verify: VerifyState,
        permits: Permits,
        failover: Failover | None,
    ) -> None:
        self._volume = volume
        self._state = state
        self._verify = verify
        self._permits = permits
        self._failover = failover
        #: The peers that were left behind, and have not been in sync since.
        self._left: set[str] = set()

    def tick(self) -> None:
        """Leave each peer behind that is too slow."""
        volume = self._volume
        for peer in volume.others():
            if peer.is_established:
                self._left.discard(peer.name)
            if self._is_too_slow(peer) and self._may_do_without(peer):
                self._leave_behind(peer)

    def _is_too_slow(self, peer: Peer) -> bool:
        disk, theirs = self._state.disk, self._state.report_of(peer)
        slow_s = None if theirs is None else theirs.slow_s
        if slow_s is None or disk.clock_s - disk.lagged_s < PATIENCE_S:
            return False
        # Each new attempt holds up the clients, so it ends at the first stall.
        return slow_s >= PATIENCE_S or (peer.name in self._left and not peer.is_named)

    def _may_do_without(self, peer: Peer) -> bool:
        volume, failover = self._volume, self._failover
        if not volume.is_primary or volume.is_changing_role or volume.is_changing_generation:
            return False
        if isinstance(self._permits.provider, AskOperator) or not volume.is_watched:
            return False
        has_damage = bool(volume.listed) or self._verify.sectors.has_recent_errors
        has_damage |= self._may_heal_a_mismatch(peer)
        if has_damage or self._state.corrupts_data or self._state.report.ailments:
            return False
        needs_claim = peer.is_member and peer.terms.shares_arbiter and failover is not None
        return not (needs_claim and failover is not None and failover.arbiter.blockers())

    def _may_heal_a_mismatch(self, peer: Peer) -> bool:
        """Return whether a peer may have the only good copy of a block that is not listed yet."""
        reads = self._verify.reads
        theirs = self._state.report_of(peer)
        # A check can hold all writes back. No write's timeout would then end the wait for a hang.
        check_s = SYNC_TIMEOUT_FACTOR * self._volume.timeouts.peer_timeout_s
        hangs = theirs is not None and theirs.wait_s > check_s
        # On a slow disk, the checks' own reads can make another operation wait that long.
        hangs &= self._verify.silent_s(peer.name, self._volume.now) > check_s
        return bool(reads.open_checks or reads.unhealed_blocks) and not hangs

    def _leave_behind(self, peer: Peer) -> None:
        volume = self._volume
        assert not volume.listed, "slow-peer rule: the peer may have the only good copy"
        if peer.name not in self._left:
            volume.emit("PEER_LEFT_BEHIND", peer=peer.name)
        self._left.add(peer.name)
        self._state.shunned, self._state.shunned_until_s = peer, volume.now + SHUN_S
        dismissal.dismiss(self._state, peer)
