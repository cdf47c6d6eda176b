"""The decisions of failover that all engines share: when to claim, continue or step down.

`Failover` exists only for a volume with an arbiter. It decides when a claim is needed, and what
follows from a grant. The `Arbiter` decides whether there is one. A subclass decides when a
secondary is promoted. The rules are in `docs/internals/failover.md`.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final

from repl.core.failover.arbiter import Arbiter, Claim
from repl.core.failover.lease import Lease
from repl.core.membership import dead_nodes, former_member, identity, promotion
from repl.core.membership.generations import Generations
from repl.core.membership.permits import Permits
from repl.core.membership.process_pause import ProcessPause
from repl.core.membership.promotion import PromoteRequest
from repl.core.membership.roles import Roles
from repl.core.model.failover import Arming, Blocker, FailoverPolicy
from repl.core.model.lineage import Origin
from repl.core.model.states import Phase
from repl.core.model.verdict import Verdict, granted, refused
from repl.core.state.volume_state import Peer, VolumeState
from repl.messages.wording.reasons import Reason

#: A member waits this much longer than the lease, so that a living primary claims first. With a
#: shorter lease, it waits twice the lease.
HEAD_START_S: Final = 1.0
#: A claim that takes longer is reported as a freeze.
SLOW_CLAIM_S: Final = 1.0
#: A primary without a lease and without a claim for this long must assume that it was replaced.
DOUBT_S: Final = 30.0


@dataclass(slots=True)
class ClaimWait:
    """A primary's wait for the claim that lets it continue without `peer`."""

    peer: str
    since_s: float
    since_wall_s: int
    is_reported: bool = False


class Failover:
    """One volume's automatic failover. It is the arbiter's `Claimant`."""

    arbiter: Arbiter
    #: The longest time for which the forcing rule delays a forced promotion.
    forced_wait_s = 0.0

    def __init__(
        self,
        volume: VolumeState,
        policy: FailoverPolicy,
        inherited: Arming | None,
        lease: Lease,
        process_pause: ProcessPause,
        permits: Permits,
        generations: Generations,
        roles: Roles,
    ) -> None:
        self._volume = volume
        self._lease = lease
        self._process_pause = process_pause
        self._permits = permits
        self._generations = generations
        self._roles = roles
        self.policy = policy
        #: An operator demoted this node. It is not promoted automatically until the peer has been.
        self.stands_back = False
        #: The peers that report the same of themselves.
        self.peers_standing_back: set[str] = set()
        self.wait: ClaimWait | None = None
        self.frozen_s_total = 0.0
        self._wanted: Claim | None = None
        #: When the arbiter last showed that the peer has claimed the volume, or moved on.
        self._peer_claimed_s = -math.inf
        self._lapsed_since_s: float | None = None
        self._open(inherited)

    def _open(self, inherited: Arming | None) -> None:
        """Create `arbiter`. `inherited` is the last `Arming` of the previous worker."""
        raise NotImplementedError

    def tick(self) -> None:
        """Run everything that is due."""
        volume = self._volume
        if not self._may_be_replaced:
            self._lapsed_since_s = None
        elif self._lapsed_since_s is None:
            self._lapsed_since_s = volume.now
        wanted, self._wanted = self._wanted, self.wanted_claim()
        if self._wanted is not None and wanted is None:
            self.arbiter.refresh()
        self.arbiter.tick()
        self._report_wait()

    # Commands.

    def promote(self, number: int, request: PromoteRequest) -> None:
        """Promote this node. On a primary that waits for a grant, `peer_dead` takes its place."""
        if request.peer_dead and self.wanted_claim() is Claim.CONTINUE:
            self._confirm_dead(number, request)
        else:
            self._roles.promote(number, request)

    def on_demotion_ordered(self) -> None:
        """Record that this node was told to be secondary."""

    def on_record_stored(self) -> None:
        """A commit has made a new volume record durable."""

    def outage_blocker(self) -> Blocker | None:
        """Return what this node cannot know after an outage, if that keeps it from serving."""
        return None

    @property
    def serves_soon(self) -> bool:
        """Whether this node only waits a moment for its peer, and then serves without it."""
        return False

    def score(self) -> int | None:
        """Return how much a cluster manager should want to promote this node; None for never."""
        return None

    # Whether a claim is needed.

    def wanted_claim(self) -> Claim | None:
        volume = self._volume
        if volume.failed or volume.is_changing_generation:
            return None
        if volume.health.disk_trouble or (volume.full and volume.is_watched):
            return None  # a claim that this node cannot use would only bar the peer
        if volume.is_primary:
            if volume.health.is_disk_lagging:
                return None  # it could not continue before that operation ends, if it ever does
            if self._process_pause.may_be_replaced:
                # A claimed generation is never rewound, so the peer gets time to report first.
                return None
            return Claim.CONTINUE if self._lost_members() else None
        return Claim.TAKE_OVER if self._may_take_over() and self._is_disk_proven() else None

    def _is_disk_proven(self) -> bool:
        """Whether the disks have worked since the primary fell silent, and hold nothing older."""
        volume = self._volume
        heard_s = max((peer.heard_s for peer in volume.peers.values()), default=-math.inf)
        is_drained = volume.health.disk_wait_s < (volume.now - heard_s) / 2
        return not volume.is_watched or (heard_s < volume.health.disk_proven_s and is_drained)

    @property
    def _may_be_replaced(self) -> bool:
        return self._volume.lease.is_lacking or former_member.may_take_over(self._volume)

    @property
    def is_in_doubt(self) -> bool:
        """Whether this primary has been without its lease for so long that it may be replaced."""
        volume, since_s = self._volume, self._lapsed_since_s
        if not (volume.is_primary and self._may_be_replaced) or since_s is None:
            return False
        return volume.now - since_s >= DOUBT_S

    def _lost_members(self) -> list[Peer]:
        """Return the members that this primary must leave behind, and may not without a claim."""
        return [
            peer
            for peer in self._volume.members()
            if self._permits.needs_claim(peer)
            and not identity.has_newer_generation(peer)
            and (self._has_lost_lease(peer) or self._generations.is_overdue(peer))
        ]

    def _has_lost_lease(self, peer: Peer) -> bool:
        if not self._lease.has_lapsed(peer) or self._volume.lease.is_excused:
            return False
        # The lease also lapses when this node was too busy to ping. A peer that was heard lately
        # gets a moment to renew it, within this node's head start.
        if not (peer.connected and self._was_heard_lately(peer)):
            return True
        now, lease_s = self._volume.now, self._lease.length_s(peer)
        since_s = self._lapsed_since_s
        return since_s is not None and now - since_s >= min(HEAD_START_S, lease_s) / 2

    @property
    def takeover_wait_s(self) -> float:
        """How long the primary must have been silent before this node claims."""
        return self.policy.lease_s + min(HEAD_START_S, self.policy.lease_s)

    def _may_take_over(self) -> bool:
        """Whether this secondary should claim the volume now, without being told to."""
        return False

    def _needs_grant_to_serve(self) -> bool:
        """Whether a grant would let this secondary serve, and nothing less would."""
        volume, peers = self._volume, self._volume.peers.values()
        if volume.contact.superseded or promotion.takeover_refusal(volume) is not None:
            return False
        has_grant = volume.record.holds_release and not former_member.may_take_over(volume)
        if volume.is_sole_survivor or has_grant or not peers:
            return False  # a plain promotion needs no claim
        return all(peer.terms.shares_arbiter is not False for peer in peers)

    @property
    def is_stranded(self) -> bool:
        """Whether a takeover is overdue, and nothing shows that the peer serves the volume."""
        volume = self._volume
        if volume.is_primary or volume.is_changing_role or volume.record.fresh:
            return False
        limit_s = self.takeover_wait_s + volume.timeouts.meeting_s
        return bool(volume.peers) and all(
            peer.terms.shares_arbiter is not False
            and self._peer_claimed_s < peer.heard_s <= volume.now - limit_s
            for peer in volume.peers.values()
        )

    def _is_silent(self, peer: Peer) -> bool:
        volume, wait_s = self._volume, self.takeover_wait_s
        silent_s = volume.now - peer.heard_s
        if peer.phase is Phase.HANDSHAKE and peer.their_hello is not None:
            # A restarted primary is reconnecting. A hung one accepts connections too, but it
            # sends no HELLO.
            is_alive = volume.now - peer.live.received_s < wait_s
            if is_alive and silent_s < wait_s + volume.timeouts.peer_timeout_s:
                return False
        return silent_s >= wait_s

    # What the arbiter reports.

    def on_claim_started(self) -> None:
        for peer in self._volume.peers.values():
            peer.drop("it does not answer, and this node asks to serve without it")

    def on_claim_granted(self, claim: Claim, grant: Reason, number: int = 0) -> None:
        volume = self._volume
        assert not volume.health.disk_trouble, "unfit-disk rule: this node cannot use a claim"
        former_member.rule_out(volume)
        is_takeover = claim is Claim.TAKE_OVER
        permit = volume.reason("takes-over" if is_takeover else "continues", grant=grant)
        told = volume.reason("may-take-over" if is_takeover else "may-continue")
        volume.emit("CLAIM_GRANTED", told, takeover=is_takeover, permit=permit.why)
        if claim is Claim.CONTINUE:
            self._continue_without(self._lost_members(), permit)
            return
        for peer in volume.peers.values():
            assert volume.now > peer.promise_ends_s, "lease rule: the old primary may serve reads"
            peer.drop("this node takes over")
        self._roles.take_over(number, permit)

    def _continue_without(self, lost: list[Peer], permit: Reason) -> None:
        for peer in lost:
            peer.rejoin_backoff.dropped(self._volume.now)
        # The generation is `answered` from the start. The peer can no longer take over, so this
        # node must be able to resume alone after a restart, whether or not it was written to.
        self._generations.lose(lost, permit.why, agreed=True)
        self._process_pause.end_revalidation()

    def on_peer_claimed(self, *, has_moved_on: bool) -> None:
        volume = self._volume
        self._peer_claimed_s = volume.now
        if volume.is_primary:
            if volume.is_changing_generation or not self._lost_members():
                return  # the peer is back, and the rewrite rule clears its claim
            self._roles.step_down(f"{', '.join(volume.peers)} was allowed to serve without it")
        record = volume.record
        is_cut_off = all(peer.their_hello is None for peer in volume.peers.values())
        is_steady = not (volume.is_changing_role or volume.is_changing_generation)
        is_entitled = record.alone and not _has_only_stopped_alone(volume)
        is_member_left_behind = not (is_entitled or record.outdated or record.inconsistent)
        if has_moved_on and is_cut_off and is_steady and is_member_left_behind:
            volume.cancel_resume()
            volume.change_record(record.mark_outdated())

    def on_checked(self) -> None:
        pass

    # A primary that gets no grant.

    def _report_wait(self) -> None:
        volume, wait = self._volume, self.wait
        if self._wanted is Claim.CONTINUE and wait is None:
            self.wait = ClaimWait(self._lost_members()[0].name, volume.now, volume.wall_clock_s)
            volume.outbox.changed = True
        if wait is None:
            return
        waited_s = volume.now - wait.since_s
        if self._wanted is not Claim.CONTINUE:
            self.wait = None
            self.frozen_s_total += waited_s
            volume.outbox.changed = True
            if wait.is_reported:
                volume.emit("THAWED", frozen_s=round(waited_s, 1))
        elif waited_s >= SLOW_CLAIM_S and not wait.is_reported:
            wait.is_reported = volume.outbox.changed = True
            told = volume.reason("frozen-for-grant", peer=wait.peer, engine=self.policy.engine)
            volume.emit("FROZEN", told, peer=wait.peer, generation=volume.record.generation.counter)

    def _confirm_dead(self, number: int, request: PromoteRequest) -> None:
        """Let a primary that waits for a claim continue, on an operator's `--peer-dead`."""
        volume, lost = self._volume, self._lost_members()
        assert self.wanted_claim() is Claim.CONTINUE
        if (refusal := self._why_not_dead(request)) is not None:
            volume.answer(number, refusal)
        else:
            permit = volume.reason("called-dead", by=request.by, peer=request.peer_dead)
            if len(names := request.peer_dead.split(",")) > 1:
                permit = volume.reason("all-called-dead", by=request.by, nodes=names)
            volume.emit(
                "ALONE_PERMITTED",
                permit,
                by=request.by,
                peer=request.peer_dead,
                generation=volume.record.generation.counter,
            )
            self._continue_without(lost, permit)
            volume.answer(number, granted(permit))

    def _why_not_dead(self, request: PromoteRequest) -> Verdict | None:
        volume, lost = self._volume, self._lost_members()
        if volume.third is not None:
            if (refusal := dead_nodes.refusal(volume, request.peer_dead)) is not None:
                return refusal
        elif [peer.name for peer in lost] != [request.peer_dead]:
            return refused("NO_SUCH_PEER", volume.reason("not-awaited", peer=request.peer_dead))
        theirs = lost[0].their_hello
        # A node that shows a new replica says nothing for the one that was the member.
        is_member_there = theirs is not None and not identity.shows_other_replica(lost[0])
        if is_member_there and self._was_heard_lately(lost[0]):
            return refused("PEER_IS_CONNECTED", lost[0].reason("heard-lately"))
        return None

    def _was_heard_lately(self, peer: Peer) -> bool:
        return self._volume.now - peer.live.received_s < self._lease.length_s(peer) / 2


def _has_only_stopped_alone(volume: VolumeState) -> bool:
    """Whether this node, which is alone, has left its member behind and acknowledged nothing since.

    A demotion or a stop does that without a claim, so the member may have taken over. Any other
    node that is alone got there with a grant, consent or an operator's command.
    """
    record = volume.record
    return record.generation.origin is Origin.ALONE and bool(identity.possibly_newer(record))
