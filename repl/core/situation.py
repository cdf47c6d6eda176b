"""The most important facts about a volume, and the steps that an operator takes next.

A situation is a list of reasons. The status words it as `why` and `next`. This module only reads
state.
"""

from __future__ import annotations

from repl.core.failover.controller import ClaimWait, Failover
from repl.core.fitness.advice import serve_on_peer
from repl.core.handshake.decision import Action
from repl.core.membership import (
    account,
    dead_nodes,
    failed_replicas,
    identity,
    promotion,
    replacement,
    succession,
)
from repl.core.membership.promotion import PromoteRequest, judge, last_resort, peer_dead
from repl.core.membership.survivors import recent_sighting
from repl.core.model import fitness
from repl.core.model.failover import PACEMAKER
from repl.core.model.liveness import SLOW_PART, LinkAdvice, Outstanding
from repl.core.model.peer_facts import DECLINED
from repl.core.model.states import Phase
from repl.core.parts import Parts
from repl.core.stalls import pause_reason, paused_on
from repl.core.state.volume_state import Peer, VolumeState
from repl.messages.wording.reasons import Reason, reason

#: Phases in which the peer counts as unreachable. HANDSHAKE is one of them, because the kernel of a
#: hung node still accepts connections.
_AWAY = (Phase.DOWN, Phase.HANDSHAKE)
#: The steps that are only a wait.
_IDLE = ("nothing-to-do", "wait-for-resync")
#: The refusals whose own advice gives up data for want of a complete replica.
_OF_INCONSISTENCY = ("both-inconsistent", "newer-is-inconsistent", "fresh-meets-inconsistent")


def situation(parts: Parts, cut_by: str, link: LinkAdvice) -> list[Reason]:
    """Return the volume's situation; it is empty if all is well.

    `cut_by` describes the operator who disconnected this node, or is empty.
    """
    volume, failover = parts.state, parts.failover
    found = _of_this_node(parts, link) or _of_the_third(parts) or _of_the_pair(parts, cut_by, link)
    if failover is not None and failover.is_stranded:
        found[:0] = _unblock_takeover(volume, failover)
    if failover is not None and (outage := failover.outage_blocker()) is not None:
        told = volume.reason("quoted", why=outage.why, advice=outage.advice)
        # A node that is about to serve must not advise a forced promotion.
        found = [told] if failover.serves_soon else [*found, told]
    return _with_link(volume, found, link)


def is_refused(peer: Peer) -> bool:
    """Return whether either node refuses the other before the handshake."""
    return peer.phase in _AWAY and (
        bool(peer.absence.refusal)
        or replacement.awaits_confirmation(peer)
        or _has_unfit_replica(peer)
    )


def is_in_split_brain(peer: Peer) -> bool:
    """Return whether the last handshake found a split-brain that is still open on this node.

    It is no longer open once this replica has agreed to be discarded. Only the next handshake shows
    whether the peer has discarded its own changes. With three replicas, the handshake may have been
    that of another node on this side.
    """
    decision = peer.decision
    found = decision is not None and decision.action is Action.SPLIT_BRAIN
    if found and peer.absence.sighting is None:
        return not peer.volume.record.outdated
    return found or account.is_on_other_side(peer)


def slowness(peer: Peer) -> Outstanding | None:
    """Return the peer's worst outstanding request, if it has used `SLOW_PART` of its timeout."""
    if peer.phase in _AWAY:
        return None
    outstanding = peer.live.worst(peer.volume.now, peer.volume.timeouts)
    return outstanding if outstanding.part >= SLOW_PART else None


def reported_claim_wait(parts: Parts) -> ClaimWait | None:
    """Return the primary's wait for a grant, once it counts as a freeze."""
    wait = parts.failover.wait if parts.failover is not None else None
    # The grant may have made the follower the peer. The next tick ends the wait.
    is_current = wait is not None and wait.peer in parts.state.peers
    return wait if wait is not None and is_current and wait.is_reported else None


def _of_this_node(parts: Parts, link: LinkAdvice) -> list[Reason]:
    """Return what keeps clients waiting or a disk from working, if anything does."""
    volume = parts.state
    if parts.failover is not None and (claim := reported_claim_wait(parts)) is not None:
        return _awaiting_grant(volume.peers[claim.peer], parts.failover)
    if volume.unconfirmed_peers:
        is_newer = any(map(identity.has_newer_generation, volume.peers.values()))
        step = volume.reason("peer-is-newer" if is_newer else "nothing-to-do")
        return [volume.reason("revalidating"), step]
    if volume.failed:
        return [promotion.failure(volume)]
    if volume.placement.excludes(volume.record.volume_id):
        return [volume.reason("foreign-replica")]
    if volume.full and not volume.is_primary:
        return [reason("full-secondary", reason=volume.full)]
    if volume.full:
        full = reason("full-primary", reason=volume.full, pending=parts.writes.pending)
        may_wait = volume.record.alone or parts.fitness.state.is_thin
        return [full] if may_wait else [full, *serve_on_peer(volume)]
    if (question := parts.permits.question) is not None and question.peer in volume.peers:
        peer = volume.peers[question.peer]
        found = [peer.reason("awaits-permit", for_s=volume.now - parts.permits.since_s)]
        if peer.connected:
            found.append(peer.reason("connected-again", phase=peer.phase.value))
        if peer.absence.refusal and is_refused(peer):
            found += [*identity.refusal(peer, _check(link)), reason("otherwise")]
        return [*found, peer.reason("permit-or-peer")]
    return parts.provisional.situation() or parts.fitness.situation()


def _awaiting_grant(peer: Peer, failover: Failover) -> list[Reason]:
    arbiter, engine = failover.arbiter, failover.policy.engine
    advice = arbiter.advice if arbiter.is_armed else peer.reason("bring-peer")
    dead = peer_dead(peer.volume, peer.name)
    wait = peer.reason("awaits-grant", engine=engine, advice=advice, peer_dead=dead)
    if identity.shows_other_replica(peer) and not arbiter.is_armed:
        wait = peer.reason("awaits-grant-beside-blank", engine=engine, peer_dead=dead)
    return [
        wait,
        *(peer.reason("told", cause=each.why, engine=engine) for each in arbiter.blockers()),
    ]


def _unblock_takeover(volume: VolumeState, failover: Failover) -> list[Reason]:
    """Return the step that lets the takeover happen, which is safer than `--peer-dead`."""
    arbiter = failover.arbiter
    if not arbiter.is_armed or failover.wanted_claim() is None:
        return []
    steps = [blocker.advice for blocker in arbiter.blockers()]
    steps += [volume.reason("failover-paused").advice] if arbiter.is_paused else []
    return [reason("unblock-takeover", steps=steps)] if steps else []


def _of_the_third(parts: Parts) -> list[Reason]:
    """Return a split-brain or a refusal between two nodes that are no pair, if there is one."""
    volume = parts.state
    sides = account.sides(volume)
    told = [account.explain(volume, sides)] if sides else []
    for split in parts.splits.values():
        return [*told, *split.situation()] if told else []
    if not succession.applies(volume):
        return []
    bar = succession.refusal(volume)
    has_primary = any(peer.status.role == "primary" for peer in volume.peers.values())
    if bar is not None and not has_primary and judge(volume, PromoteRequest()).verdict == bar:
        is_resolved_by_bar = not sides or bar.cause.name == "third-promoted"
        if is_resolved_by_bar:
            return [*told, bar.cause]
    if sides:
        return [*told, account.choices(volume, sides)]
    if volume.third is None:
        return []
    for each in volume.others():
        if each.decision is not None and _has_unfit_replica(each):
            return _of_a_refusal(each, each.decision.cause)
    return []


def _of_a_refusal(other: Peer, cause: Reason) -> list[Reason]:
    """Return the refusal between two of three nodes, unless the remaining one is to end it."""
    volume = other.volume
    remaining = next(each for each in volume.others() if each is not other)
    if remaining.phase in (Phase.TARGET_STARTING, Phase.TARGET):
        return []
    if cause.name == "unrelated" and (sides := account.unrelated_sides(other)):
        # One replica of a pair would only be resynced by its partner again.
        return [reason("unrelated", advice=account.choices(volume, sides))]
    if cause.name == "newer-is-inconsistent" and _is_primary(remaining):
        # The handshake was with that primary's partner, and has seen no primary.
        broken = cause.fields["node"]
        advice = volume.reason("serving-pair-or-newer", node=broken, primary=remaining.name)
        return [reason(cause.name, node=broken, advice=advice)]
    is_unheard = remaining.phase in _AWAY and not _has_unfit_replica(remaining)
    whole = _with_all_steps(other, cause)
    if is_unheard and cause.name in _OF_INCONSISTENCY:
        return [remaining.reason("may-have-better-replica"), reason("otherwise"), whole]
    return [whole]


def _is_primary(other: Peer) -> bool:
    if other.is_established:
        return other.status.role == "primary"
    if other.their_hello is not None:
        return other.their_hello.is_primary
    sighting = recent_sighting(other)
    return sighting is not None and sighting.replica.is_primary


def _with_all_steps(other: Peer, cause: Reason) -> Reason:
    """Return the cause of a refusal, with the whole way back if both replicas have failed."""
    volume = other.volume
    theirs = other.their_hello
    has_other_failed = theirs is None or theirs.everything_suspect
    if cause.name == "both-inconsistent" and volume.record.everything_suspect and has_other_failed:
        resort = failed_replicas.keep(volume, failed_replicas.best_node(volume))
        return volume.reason("both-failed", resort=resort)
    return cause


def _has_unfit_replica(other: Peer) -> bool:
    """Return whether a handshake between two nodes that are no pair has ended in a refusal."""
    is_declined = other.absence.sighting is not None or other.absence.refusal_code == DECLINED
    return is_declined and other.decision is not None and other.decision.action is Action.REFUSE


def _of_the_pair(parts: Parts, cut_by: str, link: LinkAdvice) -> list[Reason]:
    volume = parts.state
    if not volume.is_primary and identity.unconfigured_members(volume):
        refusal = judge(volume, PromoteRequest()).verdict
        if not refusal.ok:
            return [refusal.cause]
    for peer in volume.peers.values():
        if replacement.awaits_confirmation(peer):
            return [peer.reason("peer-replaced")]
        if _is_only_declined(peer):
            continue
        if peer.absence.refusal and (is_refused(peer) or peer.phase is Phase.REFUSED):
            serve = _serve_here(volume) or _serve_instead(peer)
            return [*identity.refusal(peer, _check(link)), *serve]
        if (split := parts.sessions[peer.name].split) is not None:
            return split.situation()
        if found := _of_the_connection(peer):
            return found
    away = next((peer for peer in volume.peers.values() if peer.phase in _AWAY), None)
    if volume.resume_pending:
        return _resuming(volume, away, cut_by)
    if away is not None:
        return _away(away, cut_by, link)
    if volume.record.fresh and not volume.peers:
        return [volume.reason("no-data" if volume.placement.may_create else "may-not-create")]
    return []


def _is_only_declined(peer: Peer) -> bool:
    """Return whether the peer waits for a primary, and neither of the two nodes is one."""
    sighting = recent_sighting(peer)
    if sighting is None or peer.phase not in _AWAY:
        return False
    return not (sighting.replica.is_primary or peer.volume.is_primary)


def _of_the_connection(peer: Peer) -> list[Reason]:
    volume, decision = peer.volume, peer.decision
    if peer.phase in (Phase.REFUSED, Phase.IDLE) and decision is not None:
        return [_with_all_steps(peer, decision.cause)]
    if (slow := slowness(peer)) is not None:
        return [peer.reason("slow", what=slow.what, for_s=slow.for_s, limit_s=slow.limit_s)]
    if where := paused_on(peer):
        return [peer.reason("resync-paused", pause=pause_reason(peer), where=where)]
    lacks = None if volume.is_primary or peer.is_member else promotion.join_refusal(volume)
    if peer.phase is Phase.SOURCE and lacks is not None:
        resort = last_resort(volume) or volume.reason("lose-data")
        return [peer.reason("restore-peer-disk", cause=lacks.cause, resort=resort)]
    if peer.phase in (Phase.SOURCE, Phase.TARGET) and decision is not None:
        cause = _long_recovery(peer, decision.action) or decision.cause
        return [cause, volume.reason("wait-for-resync"), *_serve_here(volume)]
    return []


def _long_recovery(peer: Peer, action: Action) -> Reason | None:
    """Explain a crash-recovery resync that runs as a bitmap resync; return None for any other."""
    if action is Action.SETTLE_TARGET and peer.volume.record.inconsistent:
        return reason("long-recovery", target=peer.volume.node)
    if action is Action.SETTLE_SOURCE and peer.source and peer.source.target_is_inconsistent:
        return reason("long-recovery", target=peer.name)
    return None


def _resuming(volume: VolumeState, away: Peer | None, cut_by: str) -> list[Reason]:
    if volume.is_sole_survivor and not volume.contact.superseded:
        return [volume.reason("resumes-alone"), reason("nothing-to-do")]
    resumes = volume.reason("resumes")
    if away is None:
        return [resumes, reason("nothing-to-do")]
    if cut_by:
        return [resumes, away.reason("cut", by=cut_by)]
    resort = last_resort(volume)
    force = _give_up(away, resort) if resort else peer_dead(volume)
    if _is_only_declined(away):
        return [*_awaiting_primary(away), force]
    return [resumes, away.reason("may-be-promoted"), force]


def _awaiting_primary(peer: Peer) -> list[Reason]:
    """Return that the peer runs but replicates only with a primary, and the node to bring back."""
    volume = peer.volume
    absent = [volume.reason("bring-peer", peer=name) for name in dead_nodes.unheard(volume)]
    return [peer.reason("awaits-primary"), *absent]


def _away(peer: Peer, cut_by: str, link: LinkAdvice) -> list[Reason]:
    volume, check = peer.volume, _check(link)
    if cut_by:
        found = [peer.reason("cut", by=cut_by)]
    elif _is_only_declined(peer):
        found = _awaiting_primary(peer)
    elif link.may_be_down and peer.phase is Phase.HANDSHAKE:
        found = [peer.reason("unanswered"), check or peer.reason("check-hang")]
    else:
        found = [peer.reason("away"), _reach(peer, link)]
    if volume.record.fresh and volume.record.has_known_content:
        # Every new pair passes through this state; an adoption would be the wrong advice.
        return [peer.reason("never-met"), *found]
    if is_split := is_in_split_brain(peer):
        found.append(peer.reason("was-split"))
    if volume.is_primary:
        is_degraded = volume.record.alone and volume.record.generation.permit
        return [*found, peer.reason("degraded")] if is_degraded else found
    if here := _serve_here(volume):
        return found + here
    is_member = not (volume.record.fresh or volume.record.is_follower)
    if is_member and (lack := promotion.join_refusal(volume)) is not None:
        found.append(peer.reason("needs-peer", cause=lack.cause))
    resort = last_resort(volume)
    if promotion.peer_dead_would_help(volume):
        if not is_split:
            return [*found, peer_dead(volume)]
        # The peer has acknowledged writes that this replica lacks, so the operator cannot
        # truthfully use `--peer-dead`.
        resort = volume.reason("lose-data")
    return [*found, _give_up(peer, resort)] if resort else found


def _give_up(peer: Peer, resort: Reason) -> Reason:
    """Return the last resort, for the case that every other replica is lost."""
    volume = peer.volume
    if volume.third is None:
        return peer.reason("give-up-peer", resort=resort)
    if (better := dead_nodes.better_node(volume)) is not None:
        return better
    absent = dead_nodes.unheard(volume)
    if len(absent) > 1:
        return volume.reason("give-up-both", nodes=absent, resort=resort)
    if absent:
        return volume.reason("give-up-peer", peer=absent[0], resort=resort)
    return volume.reason("give-up-none", resort=resort)


def _reach(peer: Peer, link: LinkAdvice) -> Reason:
    """Return the step that brings the absent peer back."""
    volume, check = peer.volume, _check(link) or reason("check-network")
    is_managed = volume.arbiter_id == PACEMAKER and link.may_be_down
    if volume.is_primary and volume.record.released:
        start = peer.reason("start-resource" if is_managed else "start-daemon")
        return peer.reason("start-grant-holder", start=start)
    if not link.may_be_down:
        return check
    if peer.absence.has_stopped:
        check = peer.reason("ask-peer")
    return peer.reason("check-resource" if is_managed else "start-peer", check=check)


def _serve_here(volume: VolumeState) -> list[Reason]:
    """Return the step that promotes this node, unless a plain promotion would be refused."""
    if volume.is_primary or not judge(volume, PromoteRequest()).verdict.ok:
        return []
    if volume.arbiter_id == PACEMAKER:
        return []  # Pacemaker promotes it, and would take a promotion by hand for a failure
    is_unsure = volume.record.holds_release and volume.peers and not volume.contact.was_made
    return [volume.reason("serve-here-unless" if is_unsure else "serve-here")]


def _serve_instead(peer: Peer) -> list[Reason]:
    """Return the step that promotes this node while the peer refuses it for its disk.

    Such a peer cannot agree to a promotion, so the operator has to stop it and confirm that it is
    down.
    """
    volume = peer.volume
    if volume.is_primary or peer.absence.refusal_code not in (
        fitness.DISK_FULL,
        fitness.DISK_STUCK,
    ):
        return []
    if volume.contact.superseded or not promotion.peer_dead_would_help(volume):
        return []
    return [peer.reason("serve-instead", peer_dead=peer_dead(volume, peer.name))]


def _check(link: LinkAdvice) -> Reason | None:
    return reason("link-check", check=link.check) if link.check else None


def _with_link(volume: VolumeState, found: list[Reason], link: LinkAdvice) -> list[Reason]:
    """Add what the worker knows of the link, unless the situation has it already."""
    names = {each.name for each in found}
    if link.why and names.isdisjoint(("peer-refuses", "protocol-version")):
        found = [*found, volume.reason("told", cause=link.why)]
    if (check := _check(link)) is None or link.may_be_down or "link-check" in names:
        return found
    if not names or not names.isdisjoint(_IDLE):
        return [check, *(each for each in found if each.name not in _IDLE)]
    return [check, reason("otherwise"), *found]
