"""An unfit primary gives way to a fit peer. `docs/internals/fitness.md` has the rules.

A primary whose disks work demotes as usual. Otherwise it withdraws: it steps down in memory, and
refuses each connection with a GOODBYE that carries a promotion grant. A full disk that is
over-committed is no reason to withdraw: the supervisor switches, if that costs no client anything.
"""

from __future__ import annotations

from functools import partial
from typing import Final

from repl.core.failover.readiness import Readiness
from repl.core.fitness import dismissal
from repl.core.fitness.state import FitnessState
from repl.core.membership import identity
from repl.core.membership.promotion import PromoteRequest
from repl.core.membership.roles import Roles
from repl.core.model.failover import PACEMAKER
from repl.core.model.fitness import (
    DISK_ERRORS,
    DISK_FULL,
    DISK_SLOW,
    DISK_STUCK,
    DISK_UNFIT,
    SUPERVISOR_SILENT,
    FitnessReport,
    Withdrawal,
)
from repl.core.model.states import Phase, Task
from repl.core.model.verdict import granted, refused
from repl.core.state.volume_state import Peer, VolumeState
from repl.core.wire import Fields

#: A stuck primary must have waited this many times as long as its peer. Otherwise both disks may
#: just be saturated.
WAIT_RATIO: Final = 4.0
#: A node whose disks work again keeps offering its grant for at most this long.
OFFER_S: Final = 10.0
#: A member whose connections this node refuses counts as alive for this long after a HELLO.
KNOCK_S: Final = 10.0


class GivingWay:
    """The decision that this primary gives way. `readiness` is None without an engine."""

    def __init__(
        self, volume: VolumeState, state: FitnessState, roles: Roles, readiness: Readiness | None
    ) -> None:
        self._volume = volume
        self._state = state
        self._roles = roles
        self._readiness = readiness
        #: Since when the disks have been full or have failed their probes, on the watch's clock.
        self._troubled_s: float | None = None
        #: Of the running demotion: who wants the peer to promote itself, or "".
        self._hand_over_by = ""
        #: The refused member that could take over, its generation, and the time of its last HELLO.
        self._knock: tuple[Peer, int, float] | None = None

    def tick(self) -> None:
        """Run everything that is due."""
        volume = self._volume
        if not (volume.full or self._state.disk_trouble):
            self._troubled_s = None
        elif self._troubled_s is None:
            self._troubled_s = self._state.disk.clock_s
        self._end_withdrawal_if_over()
        is_ordered = volume.role_task is Task.DEMOTING and bool(self._state.disk_trouble)
        if is_ordered and (heir := self.heir_on_order()) is not None:
            self._withdraw(heir, self._hand_over_by)
        elif self.is_due and not volume.is_changing_role and (heir := self._heir()) is not None:
            self._give_way(heir)
        for peer in volume.peers.values():
            if peer.phase is Phase.DOWN or not dismissal.is_aloof(self._state, peer):
                continue
            if peer.phase is not Phase.HANDSHAKE:
                dismissal.dismiss(self._state, peer)
            elif peer.their_hello is not None:
                # This handshake began earlier, and would wait for the disk. `on_hello` judges the
                # peer on its next connection.
                dismissal.dismiss(self._state, peer, may_grant=False)

    # The decision.

    @property
    def is_due(self) -> bool:
        """Whether this node is an unfit primary, and the engine could move the volume now."""
        if not any(self._counts(ailment.code) for ailment in self._state.report.ailments):
            return False
        heir = self._heir()
        if heir is None or self._readiness is None or not self._readiness.would_serve(heir):
            return False
        theirs = self._state.report_of(heir)
        if self._is_only_full and not self._has_space_for_the_volume(theirs):
            return False
        if theirs is None:
            return True  # a release that reports nothing; it is in sync, and has no blocker
        if self._state.report.has(DISK_STUCK):
            is_only_slow = all(ailment.code == DISK_SLOW for ailment in theirs.ailments)
            return is_only_slow and self._state.disk.wait_s >= WAIT_RATIO * theirs.wait_s
        return not theirs.ailments

    @property
    def _is_only_full(self) -> bool:
        """Whether the disks work, and a write waits for free space."""
        return bool(self._volume.full) and not self._state.disk_trouble

    def _has_space_for_the_volume(self, theirs: FitnessReport | None) -> bool:
        """Whether the peer would not fill up as well. Over-committed disks fill up together."""
        has_free_space = None if theirs is None else theirs.has_free_space
        if has_free_space is None:
            return not self._state.is_thin  # release 0.5 does not tell
        return has_free_space

    def _counts(self, code: str) -> bool:
        """Whether this ailment is a reason to give way by now."""
        if code not in (DISK_FULL, DISK_ERRORS):
            return code != DISK_SLOW
        # A full filesystem often has room again at once, and a probe may fail only once.
        volume, since_s = self._volume, self._troubled_s
        grace_s = volume.timeouts.disk_timeout_s / 2
        return since_s is not None and self._state.disk.clock_s - since_s >= grace_s

    def _heir(self) -> Peer | None:
        """Return the peer of this primary if it has every write, and was heard lately."""
        volume = self._volume
        if not volume.is_primary or volume.is_changing_generation or volume.unconfirmed_peers:
            return None
        for peer in volume.established_members():
            is_alive = volume.now - peer.live.received_s < 2 * volume.timeouts.ping_interval_s
            if peer.confirmed and is_alive and not peer.is_leaving:
                return peer
        return None

    def heir_on_order(self) -> Peer | None:
        """Return the peer to which this primary could withdraw if an operator ordered that.

        That includes a member whose connections it refuses: nothing is acknowledged without one.
        """
        volume = self._volume
        if self._knock is None or not self._state.disk_trouble or self._knock[0].is_established:
            return self._heir()
        peer, generation_id, heard_s = self._knock
        is_steady = not (volume.is_changing_generation or volume.unconfirmed_peers)
        is_current = volume.record.generation.id == generation_id and volume.now - heard_s < KNOCK_S
        return peer if volume.is_primary and is_steady and is_current else None

    def _give_way(self, heir: Peer) -> None:
        volume, ailments = self._volume, self._state.report
        is_managed = volume.arbiter_id == PACEMAKER
        if self._state.is_thin and self._is_only_full:
            return  # a withdrawal would cut mounts off, whose writes only need to wait
        if any(each.code in DISK_UNFIT and self._counts(each.code) for each in ailments.ailments):
            self._withdraw(heir, "" if is_managed else f"the unfit disk of {volume.node}")
        elif ailments.has(SUPERVISOR_SILENT) and not is_managed:
            self._announce(heir)
            self._roles.demote(0, drop_clients=True)
        # The supervisor acts on any other ailment, because it must stop the services first.

    def _announce(self, heir: Peer) -> None:
        volume = self._volume
        ailments = self._state.report.ailments
        why = ailments[0].why if ailments else volume.reason("disk-full")
        told = heir.reason("gives-way", cause=why)
        volume.emit("GAVE_WAY", told, peer=heir.name, ailments=[each.code for each in ailments])
        volume.outbox.cut_device_off |= self._state.report.has(SUPERVISOR_SILENT)

    # The withdrawal rule.

    def _withdraw(self, heir: Peer, by: str) -> None:
        volume = self._volume
        stored = volume.commits.stored
        assert stored.generation.id == volume.record.generation.id, "withdrawal rule: moving on"
        assert heir.node_id in stored.generation.members, "withdrawal rule: the peer is no member"
        self._announce(heir)
        volume.hooks.on_withdrawing()
        self._state.withdrawal = Withdrawal(stored.generation.id, volume.now, by)
        # A peer without a connection gets the grant in answer to its next HELLO.
        self._roles.withdraw(
            partial(dismissal.dismiss, self._state, heir) if heir.is_established else lambda: None
        )

    def _end_withdrawal_if_over(self) -> None:
        volume, withdrawal = self._volume, self._state.withdrawal
        if withdrawal is None:
            return
        # A handshake would void the grant, so the peer first gets time to use it.
        is_settled = bool(withdrawal.successor) or volume.now - withdrawal.since_s > OFFER_S
        is_forced = volume.is_primary or volume.record.generation.id != withdrawal.generation_id
        if is_forced or (is_settled and not (self._state.disk_trouble or volume.full)):
            self._state.withdrawal = None
            volume.outbox.changed = True
            volume.hooks.on_handshakes_unblocked()

    # Commands.

    def demote(self, number: int, *, drop_clients: bool, hand_over_by: str) -> None:
        """Demote, by a withdrawal if the disks would not let writes drain."""
        volume = self._volume
        is_full = bool(volume.full) and (volume.is_watched or bool(hand_over_by))
        heir = self.heir_on_order() if is_full or self._state.disk_trouble else None
        if heir is not None and not volume.is_changing_role:
            self._withdraw(heir, hand_over_by)
        if self._state.withdrawal is not None and not volume.is_changing_role:
            volume.answer(number, granted(volume.reason("withdrawn")))
            return
        if not volume.is_changing_role:
            self._hand_over_by = hand_over_by
        self._roles.demote(number, drop_clients=drop_clients)

    def ask_to_withdraw(self, number: int, request: PromoteRequest) -> bool:
        """Ask a stuck primary that an operator calls dead to withdraw. Return whether it is one."""
        named = request.peer_dead.split(",")
        peer = next((each for each in self._volume.peers.values() if each.name in named), None)
        theirs = None if peer is None else self._state.report_of(peer)
        if peer is None or theirs is None or not theirs.has(DISK_STUCK):
            return False
        if not peer.is_established or peer.status.role != "primary":
            return False
        peer.send_status({"withdraw": True})
        self._volume.answer(number, refused("PROMOTE_HANDSHAKE", peer.reason("asked-to-withdraw")))
        return True

    # The peer.

    def on_status(self, fields: Fields) -> None:
        """Handle the peer's request of `ask_to_withdraw`. Raises `PeerError`."""
        volume = self._volume
        is_asked = (
            fields.has("withdraw") and fields.flag("withdraw") and bool(self._state.disk_trouble)
        )
        if is_asked and not volume.is_changing_role and (heir := self._heir()) is not None:
            self._withdraw(heir, "")

    def after_goodbye(self, peer: Peer, fields: Fields) -> None:
        """Take the grant of a peer that has withdrawn, and use it if the peer asks for that."""
        by = fields.text("by") if fields.has("by") else ""
        if dismissal.take_grant(peer, fields) and by and not self._state.disk_trouble:
            self._roles.promote(0, PromoteRequest(by=by))

    def on_hello(self, peer: Peer, is_trusted: bool) -> None:
        """Refuse the connection on which an aloof node has received the peer's HELLO.

        is_trusted: a handshake would accept the peer. A restored or cloned one gets no grant.
        """
        volume, theirs = self._volume, peer.their_hello
        assert theirs is not None
        if peer.is_extra:
            dismissal.dismiss(self._state, peer)
            return
        self._knock = None
        may_lack_writes = (
            theirs.cache_lost or theirs.inconsistent or theirs.outdated or theirs.doubt
        )
        is_member = not theirs.fresh and peer.is_member and theirs.node_id == peer.node_id
        if is_trusted and is_member and not (may_lack_writes or theirs.is_primary):
            self._knock = (peer, theirs.lineage[0].id, volume.now)
        dismissal.on_hello(self._state, peer)
        if volume.is_primary and identity.has_newer_generation(peer):
            self._roles.step_down(f"{peer.name} has continued without it")
        dismissal.dismiss(self._state, peer, may_grant=is_trusted)
