"""What the core can be told to do, one class for each action. `Volume.command` takes them.

An action only names the part that decides. Its verdict appears in `Outbox.answers`.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import partial
from typing import Protocol

from repl.core.membership import adopt, full_resync, placement, splitbrain
from repl.core.membership.promotion import PromoteRequest
from repl.core.model.failover import NOTICE_CHARACTERS_MAX
from repl.core.model.growth import GrowOrder
from repl.core.model.holder import Hold
from repl.core.model.placement import Placement
from repl.core.model.snapshot_index import OPERATOR
from repl.core.model.states import AGREED
from repl.core.model.throttle import ThrottleSettings
from repl.core.model.undo import UndoCause
from repl.core.model.verdict import granted, refused
from repl.core.model.verify_jobs import VerifyOrder
from repl.core.parts import Parts
from repl.core.resync import throttling
from repl.core.snapshots import cuts
from repl.core.state import undo
from repl.core.state.notices import NOTICES_SINCE


class VolumeAction(Protocol):
    def apply(self, parts: Parts, number: int) -> None:
        """Begin the action, and answer under `number`, now or in a later turn."""


# Roles.


@dataclass
class Promote:
    """On a primary that waits for its arbiter, `peer_dead` takes the place of the grant."""

    request: PromoteRequest

    def apply(self, parts: Parts, number: int) -> None:
        state = parts.state
        if (self.request.peer_dead or self.request.lose_data) and state.third is not None:
            state.contact.on_forced(state.now)
            state.outbox.changed = True  # the third node is dialled now
        if not parts.fitness.giving_way.ask_to_withdraw(number, self.request):
            (parts.failover or parts.roles).promote(number, self.request)


@dataclass
class Demote:
    """The caller must first check for clients that hold the export."""

    drop_clients: bool
    #: If the node has to withdraw, its peer promotes itself in this name.
    hand_over_by: str = ""

    def apply(self, parts: Parts, number: int) -> None:
        if parts.failover is not None:
            parts.failover.on_demotion_ordered()
        parts.fitness.giving_way.demote(
            number, drop_clients=self.drop_clients, hand_over_by=self.hand_over_by
        )


class Leave:
    """Prepare a clean stop: hand over, drain, sync. Call `Volume.close` after the verdict.

    A primary that has clients (`Volume.set_clients`) will resume its role at the next start, unless
    the peer is promoted meanwhile. So will a standby's, and a node that is still waiting to resume.
    """

    def apply(self, parts: Parts, number: int) -> None:
        volume = parts.state
        is_used = bool(parts.writes.client_names or volume.record.hold.node)
        is_needed = volume.is_primary and (is_used or parts.snapshots.state.is_standby)
        parts.roles.leave(number, resume=is_needed or volume.resume_pending)


@dataclass
class Continue:
    """Give an operator's permit to a primary that is frozen for lack of its peer."""

    by: str

    def apply(self, parts: Parts, number: int) -> None:
        if parts.permits.give(number, self.by):
            parts.generations.look_for_losses()


@dataclass
class PauseFailover:
    """Pause or resume takeovers and automatic promotions, on both nodes."""

    paused: bool
    by: str

    def apply(self, parts: Parts, number: int) -> None:
        if parts.failover is not None:
            parts.failover.arbiter.set_paused(number, self.paused, self.by)
        else:
            parts.state.answer(number, refused("FAILOVER_MANUAL", parts.state.reason("manual")))


@dataclass
class SendNotice:
    """Send a text to the peer's supervisor. It arrives at most once, as a `Notice`."""

    peer: str
    text: str

    def apply(self, parts: Parts, number: int) -> None:
        assert len(self.text) <= NOTICE_CHARACTERS_MAX
        to = parts.state.peers.get(self.peer)
        if to is None or to.phase not in AGREED or to.their_hello is None:
            cause = parts.state.reason("not-connected", peer=self.peer)
            verdict = refused("PEER_NOT_IN_SYNC", cause)
        elif (protocol := to.their_hello.protocol) < NOTICES_SINCE:
            verdict = refused("PEER_TOO_OLD", to.reason("takes-no-notices", protocol=protocol))
        else:
            to.send_status({"notice": self.text})
            verdict = granted()
        parts.state.answer(number, verdict)


# The replica's content.


@dataclass
class Adopt:
    """Make this fresh replica authoritative: create a first generation with only this node."""

    #: No other program has written to the backing, so a seed's digests still describe it.
    is_untouched: bool = False

    def apply(self, parts: Parts, number: int) -> None:
        adopt.adopt(parts.state, parts.generations, number, is_untouched=self.is_untouched)


@dataclass
class Resolve:
    """Resolve a split-brain: keep the replica on node `keep`, and rewind the other."""

    keep: str
    #: Describes the operator who disconnected this node, for a refusal.
    cut_by: str = ""

    def apply(self, parts: Parts, number: int) -> None:
        splitbrain.resolve(parts.state, parts.splits, number, self.keep, self.cut_by)


@dataclass
class KeepVersion:
    """Keep the replica's content as an undo version. There is no answer."""

    cause: UndoCause

    def apply(self, parts: Parts, number: int) -> None:
        undo.keep_version(parts.state, self.cause)


@dataclass
class StartFullResync:
    """Hand over to `source` and invalidate this replica, so that all of it is compared."""

    source: str
    by: str

    def apply(self, parts: Parts, number: int) -> None:
        full_resync.start(parts.state, parts.roles, number, self.source, self.by)


@dataclass
class TakePlacement:
    """Take what the catalogue says. `peer` is the configured peer, if there is one."""

    placement: Placement
    peer: str = ""

    def apply(self, parts: Parts, number: int) -> None:
        before = parts.state.placement
        placement.place(parts.state, parts.generations, self.placement, self.peer)
        # A volume has one extra node. Each feature removes its own before the other adds one.
        parts.third.on_placed()
        parts.moves.on_placed(before.move)
        parts.third.on_placed()
        parts.state.answer(number, granted())


@dataclass
class Exchange:
    """Make the follower the secondary, and the secondary the follower."""

    def apply(self, parts: Parts, number: int) -> None:
        parts.exchange.start(number)


@dataclass
class SetThrottle:
    settings: ThrottleSettings

    def apply(self, parts: Parts, number: int) -> None:
        throttling.set_throttle(parts.state, number, self.settings)


@dataclass
class StartVerify:
    order: VerifyOrder

    def apply(self, parts: Parts, number: int) -> None:
        parts.verification.start(number, self.order)


@dataclass
class StopVerify:
    by: str

    def apply(self, parts: Parts, number: int) -> None:
        parts.verification.stop(number, self.by)


@dataclass
class Grow:
    order: GrowOrder

    def apply(self, parts: Parts, number: int) -> None:
        parts.growth.grow(number, self.order)


class StopGrow:
    def apply(self, parts: Parts, number: int) -> None:
        parts.growth.stop(number)


# Snapshots.


@dataclass
class TakeSnapshot:
    """With `waits`, the verdict comes once requests are held, and `ReleaseSnapshot` must follow."""

    name: str
    kind: str = OPERATOR
    waits: bool = False
    #: Only tell whether it could begin.
    dry_run: bool = False

    def apply(self, parts: Parts, number: int) -> None:
        then = partial(parts.state.answer, number)
        if self.dry_run:
            then(parts.snapshots.cuts.judge(self.name, self.kind))
        else:
            parts.snapshots.cuts.take(cuts.CutOrder(self.name, self.kind, then, self.waits))


@dataclass
class ReleaseSnapshot:
    """Cut the snapshot that waits. With `cancels`, let the requests go on without it."""

    name: str
    cancels: bool = False

    def apply(self, parts: Parts, number: int) -> None:
        then = partial(parts.state.answer, number)
        parts.snapshots.cuts.release(self.name, None if self.cancels else then)
        if self.cancels:
            then(granted())


@dataclass
class DeleteSnapshot:
    name: str

    def apply(self, parts: Parts, number: int) -> None:
        parts.snapshots.delete(number, self.name)


class RetryFetches:
    """End the wait after a failed fetch of a snapshot, because an operator has made a repair."""

    def apply(self, parts: Parts, number: int) -> None:
        parts.snapshots.exchange.retry_now()
        parts.snapshots.is_due = True
        parts.state.answer(number, granted())


@dataclass(frozen=True)
class RollBack:
    """The caller must first check that the volume has no client."""

    name: str
    abandons: bool = False
    #: A repeated request with another one is the same action.
    undo_name: str = field(default="before-rollback", compare=False)

    def apply(self, parts: Parts, number: int) -> None:
        if self.abandons:
            parts.snapshots.rollback.abandon(number)
        else:
            parts.snapshots.rollback.start(number, self.name, self.undo_name)


@dataclass
class RehearseRollBack:
    """Only tell whether a `RollBack` could begin."""

    action: RollBack

    def apply(self, parts: Parts, number: int) -> None:
        rollback = parts.snapshots.rollback
        if self.action.abandons:
            parts.state.answer(number, rollback.judge_abandoning())
        else:
            rollback.rehearse(number, self.action.name, self.action.undo_name)


@dataclass
class BeginRestore:
    """The caller must first check that the volume has no client."""

    undo_name: str
    standby: str = ""
    #: Only tell whether it could begin.
    dry_run: bool = False

    def apply(self, parts: Parts, number: int) -> None:
        restore = parts.snapshots.restore
        if self.dry_run:
            parts.state.answer(number, restore.judge(self.undo_name, self.standby))
        else:
            restore.begin(number, self.undo_name, self.standby)


@dataclass
class AllowRestoreWrites:
    restore_id: int
    replaced_bytes: int

    def apply(self, parts: Parts, number: int) -> None:
        parts.snapshots.restore.allow_writes(number, self.restore_id, self.replaced_bytes)


@dataclass
class FinishRestore:
    restore_id: int
    name: str
    standby: str = ""

    def apply(self, parts: Parts, number: int) -> None:
        parts.snapshots.restore.finish(number, self.restore_id, self.name, self.standby)


@dataclass
class Activate:
    followed_line: int = 0

    def apply(self, parts: Parts, number: int) -> None:
        parts.snapshots.restore.activate(number, self.followed_line)


@dataclass
class ConfirmActivation:
    followed: str

    def apply(self, parts: Parts, number: int) -> None:
        parts.snapshots.restore.confirm_activation(number, self.followed)


# The holder.


@dataclass
class Acquire:
    node: str
    force: bool = False
    #: A number that the node has, and no longer uses.
    stale: int = 0
    #: The names of the clients that are connected now, other than a holder's.
    clients: tuple[str, ...] = ()
    #: For a migration: the holder that keeps its hold.
    beside: str = ""

    def apply(self, parts: Parts, number: int) -> None:
        if self.beside:
            parts.holding.acquire_beside(number, self.node, self.beside, self.stale)
        else:
            parts.holding.acquire(number, self.node, self.force, self.stale, self.clients)


@dataclass
class Release:
    node: str
    #: If not 0, only the hold with this number ends.
    only: int = 0

    def apply(self, parts: Parts, number: int) -> None:
        parts.holding.release(number, self.node, self.only)


@dataclass
class Fence:
    volume_id: int
    hold: Hold

    def apply(self, parts: Parts, number: int) -> None:
        parts.holding.fence(number, self.volume_id, self.hold)


class Mark:
    def apply(self, parts: Parts, number: int) -> None:
        parts.holding.mark(number)


# Forwarding.


class LeavePeerBehind:
    """It has no verdict. The gateway repeats it until its view shows the new generation."""

    def apply(self, parts: Parts, number: int) -> None:
        parts.generations.leave_peer_behind()
