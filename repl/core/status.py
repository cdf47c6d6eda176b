"""A volume's status as public JSON.

This module only reads state. Every sentence that an operator sees about a state is worded either
here or in the `Verdict` that decided it.
"""

from __future__ import annotations

from typing import Any

from repl.core.failover.controller import ClaimWait, Failover
from repl.core.handshake.decision import Action
from repl.core.membership import identity, permits, replacement
from repl.core.membership.permits import PermitRequest
from repl.core.membership.promotion import (
    PromoteRequest,
    after_failure,
    join_refusal,
    judge,
    last_resort,
    peer_dead_advice,
    peer_dead_would_help,
)
from repl.core.membership.splitbrain import not_split
from repl.core.model.bitmap import Bitmap
from repl.core.model.failover import PACEMAKER
from repl.core.model.fitness import (
    DISK_ERRORS,
    DISK_FULL,
    DISK_SLOW,
    DISK_STUCK,
    DISK_UNFIT,
    SUPERVISOR_SILENT,
)
from repl.core.model.liveness import SLOW_PART, LinkAdvice, Outstanding
from repl.core.model.states import ConnectionState, Phase, ReplicationState
from repl.core.model.verdict import Verdict, granted, refused
from repl.core.parts import Parts
from repl.core.stalls import pause_reason, paused_on, why_stalled
from repl.core.state.volume_state import Peer, VolumeState

_CONNECTION: dict[Phase, ConnectionState] = {
    Phase.HANDSHAKE: ConnectionState.CONNECTING,
    Phase.REFUSED: ConnectionState.REFUSED,
    Phase.SPLIT_BRAIN: ConnectionState.SPLIT_BRAIN,
}

#: Phases in which the peer counts as unreachable. HANDSHAKE is one of them, because the kernel of a
#: hung node still accepts connections.
_AWAY = (Phase.DOWN, Phase.HANDSHAKE)
#: The ailments that the status of the services does not explain, the worst first.
_OF_THE_WORKER = (DISK_STUCK, DISK_ERRORS, DISK_FULL, SUPERVISOR_SILENT, DISK_SLOW)


def volume_status(parts: Parts, cut_by: str = "", link: LinkAdvice | None = None) -> dict[str, Any]:
    """Return the volume's status object. It is a public interface: never rename a field.

    `cut_by` describes the operator who disconnected this node, or is empty.
    """
    volume = parts.state
    promotable = _promotable(volume)
    serving = volume.is_primary and not volume.failed
    why, next_step = _why_and_next(parts, cut_by, link or LinkAdvice())
    if parts.failover is not None and parts.failover.is_stranded:
        next_step = _to_unblock_takeover(volume, parts.failover) + next_step
    if parts.failover is not None and (outage := parts.failover.outage_blocker()) is not None:
        why, next_step = f"{why}; {outage.why}", f"{next_step}; {outage.next_step}"
    return {
        "name": volume.name,
        "size_bytes": volume.served_bytes,
        "growth": parts.growth.status(),
        "role": volume.role_text,
        "disk_state": volume.disk_state_text,
        "generation": _generation(volume),
        "serving": serving,
        "frozen": serving and (parts.writes.frozen or volume.reads_wait or bool(volume.full)),
        "repaired_sectors": volume.sectors.status(),
        "disk_full": volume.full,
        "resume_pending": volume.resume_pending,
        "pending_requests": parts.writes.pending,
        "hot_extents": volume.intents.hot_extents,
        "intent_bytes": volume.maps.intents.set_bytes,
        "promotable": {
            "ok": promotable.ok,
            "reason": promotable.reason,
            "next": promotable.next_step,
            "code": promotable.code,
        },
        "why": why,
        "next": next_step,
        "resync_order": _resync_order(volume),
        "cut_by": cut_by,
        "alone": _alone(parts),
        "released": volume.record.released,
        "frozen_s_total": round(_frozen_s_total(parts), 1),
        "failover": None if parts.readiness is None else parts.readiness.status(),
        "fitness": _fitness(parts),
        "verify": parts.verification.status(),
        "permits": permits.standing(volume),
        "removed_members": [
            {"name": known.name, "contact_lost_time_s": known.contact_lost_s or None}
            for known in identity.removed_members(volume)
        ],
        "peers": [_peer_status(peer) for peer in volume.peers.values()],
    }


def _fitness(parts: Parts) -> dict[str, Any]:
    volume, withdrawal = parts.state, parts.state.withdrawal
    return {
        "fit": not volume.fitness.ailments,
        "ailments": [
            {"node": node, **ailment.to_json()}
            for node, report in volume.fitness_reports()
            for ailment in report.ailments
        ],
        "gives_way": parts.giving_way.is_due,
        "can_hand_over": parts.giving_way.heir_on_order() is not None,
        "withdrawn": withdrawal is not None,
        "successor": (withdrawal.successor or None) if withdrawal else None,
        "in_doubt": parts.failover is not None and parts.failover.is_in_doubt,
        "disk_wait_s": round(volume.disk.wait_s, 1),
    }


def _unfit_why_and_next(parts: Parts) -> tuple[str, str] | None:
    """Return the worst ailment of either node, and how to move the volume if that would help."""
    volume = parts.state
    reports, name = volume.fitness_reports(), volume.name
    found = [(node, ailment) for node, report in reports for ailment in report.ailments]
    found = [(node, ailment) for node, ailment in found if ailment.code in _OF_THE_WORKER]
    withdrawal = volume.withdrawal
    if withdrawal is not None:
        why, next_step = found[0][1][1:] if found else ("its disk was unfit", "nothing to do")
        peers = ", ".join(volume.peers)
        if withdrawal.successor:
            return f"{peers} has taken over from {volume.node}: {why}", next_step
        promote = f"if no node serves, on {peers}:  replctl promote {name}"
        return f"{volume.node} has given {name} up to {peers}: {why}", f"{next_step}; {promote}"
    if not found:
        return None
    node, ailment = min(found, key=lambda each: _OF_THE_WORKER.index(each[1].code))
    primaries = [p.name for p in volume.peers.values() if p.peer_status.get("role") == "primary"]
    is_primary = node in primaries or (node == volume.node and volume.is_primary)
    has_heir = bool(volume.established_members() or parts.giving_way.heir_on_order())
    is_alone_unfit = {each for each, _ in found} == {node} and has_heir
    if is_primary and is_alone_unfit and ailment.code in DISK_UNFIT:
        return ailment.why, f"{ailment.next_step}; or {_serve_on_peer(volume)}"
    return ailment.why, ailment.next_step


def _serve_on_peer(volume: VolumeState) -> str:
    return (
        "let the other node serve, and lose what the clients have not synced:  "
        f"replctl switch {volume.name} --drop-clients"
    )


def _generation(volume: VolumeState) -> dict[str, Any]:
    """Return the current generation, with its origin, its permit and its creation time."""
    if not volume.record.lineage:
        return {"counter": 0, "id": "", "origin": "", "permit": "", "made_at_s": None}
    newest = volume.record.generation
    return {
        "counter": newest.counter,
        "id": f"{newest.id:016x}",
        "origin": newest.origin.value,
        "permit": newest.permit,
        "made_at_s": newest.made_at_s,
    }


def split_brain_status(parts: Parts, cut_by: str = "") -> dict[str, Any]:
    """Return the object for `splitbrain show`, which describes both replicas on either node.

    If no replica can be chosen now, `split_brain` is false and `why` gives the reason. `unresolved`
    is then true if a split-brain is known but the peer is not connected. `cut_by` describes the
    operator who disconnected this node, or is empty.
    """
    volume = parts.state
    peers = list(volume.peers.values())
    for peer in peers:
        if (split := parts.sessions[peer.name].split) is not None:
            why, next_step = split.why_and_next()
            return {
                "volume": volume.name,
                "node": volume.node,
                "peer": peer.name,
                "size_bytes": volume.size_bytes,
                "split_brain": True,
                "step": split.step.value,
                "why": why,
                "next": next_step,
                **split.divergence.describe(split.kept, split.agreed),
            }
    refusal = not_split(volume, peers, cut_by)
    return {
        "volume": volume.name,
        "node": volume.node,
        "peer": peers[0].name if peers else None,
        "size_bytes": volume.size_bytes,
        "split_brain": False,
        "unresolved": any(map(_in_split_brain, peers)),
        "why": refusal.reason,
        "next": refusal.next_step,
    }


def _promotable(volume: VolumeState) -> Verdict:
    """Return whether a plain promotion would be granted now, as far as this node can tell."""
    if volume.is_primary:
        return granted("this node is primary already")
    verdict = judge(volume, PromoteRequest()).verdict
    primary = next(
        (s.name for s in volume.peers.values() if s.peer_status.get("role") == "primary"), ""
    )
    if verdict.ok and primary:
        # The peer would refuse. Its reported role may be stale, so only the status relies on it: a
        # real `promote` asks the peer.
        return refused(
            "PROMOTE_PEER_REFUSED",
            f"{primary} is primary",
            f"on {primary}: replctl demote {volume.name}",
        )
    return verdict


def connection_state(peer: Peer) -> ConnectionState:
    """Return the public connection state of a peer."""
    if peer.phase in _AWAY and (peer.refusal or replacement.awaits_confirmation(peer)):
        return ConnectionState.REFUSED
    if peer.phase is Phase.DOWN:
        return ConnectionState.DISCONNECTED
    return _CONNECTION.get(peer.phase, ConnectionState.CONNECTED)


def replication_state(peer: Peer) -> ReplicationState:
    """Return the public replication state of a peer."""
    if peer.phase is Phase.ESTABLISHED:
        return ReplicationState.ESTABLISHED
    if pause_reason(peer):
        return ReplicationState.PAUSED
    if peer.phase in (Phase.SOURCE_STARTING, Phase.SOURCE, Phase.JOINING):
        settling = peer.source is not None and peer.is_member
        return ReplicationState.SETTLING if settling else ReplicationState.SYNC_SOURCE
    if peer.phase in (Phase.TARGET_STARTING, Phase.TARGET):
        if peer.volume.record.inconsistent:
            return ReplicationState.SYNC_TARGET
        return ReplicationState.SETTLING
    return ReplicationState.OFF


def out_of_sync(volume: VolumeState, peer_name: str) -> Bitmap:
    """Return the blocks known to be out of sync with `peer`. Do not modify the bitmap."""
    peer = volume.peers[peer_name]
    return volume.maps.remaining if peer.phase is Phase.TARGET else volume.maps.dirty[peer_name]


def _peer_status(peer: Peer) -> dict[str, Any]:
    volume = peer.volume
    behind = out_of_sync(volume, peer.name)
    decision = peer.decision
    lost_s, lost_before_s = identity.lost_at(peer)
    slow = _slow(peer)
    return {
        "name": peer.name,
        "connection_state": connection_state(peer).value,
        "disk_state": peer.peer_status.get("disk_state", "unknown"),
        "replication_state": replication_state(peer).value,
        "role": peer.peer_status.get("role", "unknown"),
        "phase": peer.phase.value,
        "refusal": peer.refusal,
        "refusal_code": peer.refusal_code,
        "in_sync": peer.is_established,
        "split_brain": _in_split_brain(peer),
        "member": peer.is_member,
        "slow_s": None if slow is None else round(slow.for_s, 1),
        "slow_why": "" if slow is None else slow.what,
        "dropped_after_s": None if slow is None else slow.limit_s,
        "round_trip_s": peer.live.round_trip_s,
        "contact_lost_time_s": lost_s,
        "contact_lost_before_s": lost_before_s,
        "last_away": peer.last_away and {"from_s": peer.last_away[0], "to_s": peer.last_away[1]},
        "out_of_sync_bytes": behind.set_bytes,
        "resync": _resync(peer, behind.set_bytes),
        "resync_sent_bytes_total": peer.resync_sent_bytes,
        "broken_connections_total": peer.broken_connections,
        "last_handshake": None
        if decision is None
        else {
            "rule": decision.rule,
            "action": decision.action.value,
            "sentence": decision.sentence,
            "next": decision.next_step,
        },
    }


def _full_why_and_next(parts: Parts) -> tuple[str, str]:
    volume = parts.state
    why = f"no space is left for the local replica: {volume.full}"
    if not volume.is_primary:
        return why, "free space under the backing; the replica then resyncs automatically"
    next_step = "free space under the backing, and they continue"
    if not volume.record.alone:
        next_step += f"; or {_serve_on_peer(volume)}"
    return f"{why}; {parts.writes.pending} requests wait, none is failed", next_step


def _slow(peer: Peer) -> Outstanding | None:
    """Return the peer's worst outstanding request, if it has used `SLOW_PART` of its timeout."""
    if peer.phase in _AWAY:
        return None
    outstanding = peer.live.worst(peer.volume.now, peer.volume.timeouts)
    return outstanding if outstanding.part >= SLOW_PART else None


def _resync(peer: Peer, behind_bytes: int) -> dict[str, Any] | None:
    """Return the progress of this connection's resync, as source or target, or None."""
    if peer.phase not in (Phase.SOURCE, Phase.TARGET):
        return None
    volume = peer.volume
    return peer.progress.forecast(behind_bytes, volume.now) | {
        "stalled": why_stalled(peer),
        "rate_limit_bytes_per_s": volume.throttle.limit(peer.their_throttle),
    }


def _alone(parts: Parts) -> dict[str, Any] | None:
    """Return the pending request for a permit to continue degraded, or None."""
    volume = parts.state
    question = parts.permits.question
    if (wait := _reported_claim_wait(parts)) is not None:
        return {
            "peer": wait.peer,
            "generation": volume.record.generation.counter,
            "since_s": wait.since_wall_s,
            "for_s": round(volume.now - wait.since_s, 1),
        }
    if question is None:
        return None
    return {
        "peer": question.peer,
        "generation": question.counter,
        "since_s": parts.permits.since_wall_s,
        "for_s": round(volume.now - parts.permits.since_s, 1),
    }


def _reported_claim_wait(parts: Parts) -> ClaimWait | None:
    wait = parts.failover.wait if parts.failover is not None else None
    return wait if wait is not None and wait.is_reported else None


def _frozen_s_total(parts: Parts) -> float:
    total_s, failover = parts.permits.frozen_s_total, parts.failover
    if failover is None:
        return total_s
    waited_s = parts.state.now - failover.wait.since_s if failover.wait is not None else 0.0
    return total_s + failover.frozen_s_total + waited_s


def _claim_why_and_next(volume: VolumeState, failover: Failover, peer: str) -> tuple[str, str]:
    engine, blockers = failover.policy.engine, failover.arbiter.blockers()
    why = f"{peer} did not answer, and {volume.node} may not continue without a grant from {engine}"
    why += "".join(f"; {blocker.why}" for blocker in blockers)
    advice = failover.arbiter.advice if failover.arbiter.is_armed else f"bring {peer} back"
    return why, f"{advice}; or, {peer_dead_advice(volume, peer)}"


def _to_unblock_takeover(volume: VolumeState, failover: Failover) -> str:
    """Return the advice that lets the takeover happen, which is safer than `--peer-dead`, or ""."""
    arbiter = failover.arbiter
    if not arbiter.is_armed or failover.wanted_claim() is None:
        return ""
    steps = [blocker.next_step for blocker in arbiter.blockers()]
    steps += [f"replctl failover resume {volume.name}"] if arbiter.is_paused else []
    return f"to let this node take over: {', then: '.join(steps)}; or " if steps else ""


def _resync_order(volume: VolumeState) -> dict[str, Any]:
    throttle_settings = volume.throttle.own
    return {
        "paused": throttle_settings.paused,
        "rate_limit_bytes_per_s": throttle_settings.rate_bytes_per_s,
        "by": throttle_settings.by,
        "since_s": throttle_settings.since_s or None,
    }


def _in_split_brain(peer: Peer) -> bool:
    """Return whether the last handshake found a split-brain that is still open on this node.

    It is no longer open once this replica has agreed to be discarded. Only the next handshake shows
    whether the peer has discarded its own changes.
    """
    decision = peer.decision
    found = decision is not None and decision.action is Action.SPLIT_BRAIN
    return found and not peer.volume.record.outdated


def _frozen_why_and_next(parts: Parts, question: PermitRequest) -> tuple[str, str]:
    volume = parts.state
    waited_s = volume.now - parts.permits.since_s
    why = (
        f"{question.peer} did not answer, and {volume.node} may not continue without it: "
        f"nothing has been acknowledged for {waited_s:.0f} s"
    )
    peer = volume.peers[question.peer]
    if peer.connected:
        why += f"; {question.peer} is connected again ({peer.phase.value})"
    next_step = parts.permits.provider.next_step.format(peer=question.peer, volume=volume.name)
    if peer.refusal and connection_state(peer) is ConnectionState.REFUSED:
        refusal, fix = identity.refusal_and_fix(peer)
        return f"{why}; {refusal}", f"{fix}; or: {next_step}"
    return why, next_step


def _serve_here(volume: VolumeState) -> str:
    """Return advice to promote this node, or "" if a plain promotion would be refused."""
    if volume.is_primary or not judge(volume, PromoteRequest()).verdict.ok:
        return ""
    if volume.arbiter_id == PACEMAKER:
        return ""  # Pacemaker promotes it, and would take a promotion by hand for a failure
    unless = ""
    if volume.record.holds_release and volume.peers and not volume.had_contact:
        unless = f", unless {', '.join(volume.peers)} was promoted since the two last met"
    return f"; to serve here meanwhile{unless}: replctl promote {volume.name}"


def _serve_instead(peer: Peer) -> str:
    """Return advice on promoting this node while the peer refuses it for its disk, or "".

    Such a peer cannot agree to a promotion, so the operator has to stop it and confirm that it is
    down.
    """
    volume, peer_name = peer.volume, peer.name
    if volume.is_primary or peer.refusal_code not in (DISK_FULL, DISK_STUCK):
        return ""
    if volume.superseded or not peer_dead_would_help(volume):
        return ""
    advice = peer_dead_advice(volume, peer_name)
    return f"; to serve here meanwhile, stop repld on {peer_name}, then, {advice}"


def _away_why_and_next(
    volume: VolumeState, away: list[Peer], cut_by: str, link: LinkAdvice
) -> tuple[str, str]:
    """Return the volume's situation and the operator's next step while a peer is unreachable."""
    name, peers = volume.name, ", ".join(peer.name for peer in away)
    why, start = f"{peers} is not connected", f"start repld on {peers}"
    look = link.check or "look at the network"
    next_step = f"{start}; if it runs, {look}" if link.may_be_down else look
    if volume.arbiter_id == PACEMAKER and link.may_be_down:
        start = f"let Pacemaker start {name} on {peers}"
        next_step = f"see whether {name} runs on {peers}: crm_mon -1rf; if so, {look}"
    if volume.is_primary and volume.record.released:
        next_step = (
            f"look at the network, then {start}: it could be promoted without "
            f"warning, and would serve an older replica, if it did not reach {volume.node}"
        )
    if cut_by:
        why, next_step = f"{cut_by} disconnected {name} from {peers}", f"replctl connect {name}"
    elif link.may_be_down and any(peer.phase is Phase.HANDSHAKE for peer in away):
        why = f"{peers} has not answered on a new connection yet"
        hangs = f"see whether repld on {peers} hangs, or look at the network"
        next_step = f"if it stays so: {link.check or hangs}"
    if volume.record.fresh and volume.record.known_zeroes:
        # Every new pair passes through this state; `volume adopt` would be the wrong advice.
        return f"waiting for {peers} to connect for the first time: {why}", next_step
    split = [peer.name for peer in away if _in_split_brain(peer)]
    if split:
        why += f"; at the last contact this replica and that on {split[0]} were in a split-brain"
        next_step += f"; then, to keep one of the two: replctl splitbrain show {name}"
    if volume.is_primary:
        if volume.record.alone and volume.record.generation.permit:
            why += f"; {volume.node} continues without it: {volume.record.generation.permit}"
    elif here := _serve_here(volume):
        next_step += here
    elif peer_dead_would_help(volume):
        # In a split-brain the peer has acknowledged writes that this replica lacks, so the operator
        # cannot truthfully use `--peer-dead`.
        give_up = (
            f"if {peers} is gone for good, give up the writes that only it has: "
            f"replctl promote {name} --lose-data {name}"
        )
        next_step += f"; {give_up if split else peer_dead_advice(volume, peers)}"
    elif resort := last_resort(volume):
        next_step += f"; if {peers} is gone for good, give up the writes that only it has: {resort}"
    return why, next_step


def _why_and_next(parts: Parts, cut_by: str, link: LinkAdvice) -> tuple[str, str]:
    """Return the most important fact about the volume's state, and the next command to run."""
    volume = parts.state
    name = volume.name
    if parts.failover is not None and (claim := _reported_claim_wait(parts)) is not None:
        return _claim_why_and_next(volume, parts.failover, claim.peer)
    if volume.unconfirmed_peers:
        unconfirmed = ", ".join(volume.unconfirmed_peers)
        why = f"{volume.node} did not run for a while, and clients wait to hear from {unconfirmed}"
        if any(
            identity.has_newer_generation(volume.peers[peer_name])
            for peer_name in volume.unconfirmed_peers
        ):
            why += ", which has a newer generation: their handshake is in progress"
            return (
                why,
                f"if it stays so: see whether a disk of {volume.node} or {unconfirmed} hangs",
            )
        return why, "nothing to do: it continues automatically"
    if volume.failed:
        return f"the local replica failed: {volume.failed}", after_failure(volume)
    if volume.full:
        return _full_why_and_next(parts)
    if parts.permits.question is not None:
        return _frozen_why_and_next(parts, parts.permits.question)
    if (unfit := _unfit_why_and_next(parts)) is not None:
        return unfit
    if not volume.is_primary and identity.removed_members(volume):
        refusal = judge(volume, PromoteRequest()).verdict
        if not refusal.ok:
            return refusal.reason, refusal.next_step
    for peer in volume.peers.values():
        if replacement.awaits_confirmation(peer):
            return replacement.why_and_next(peer)
        if connection_state(peer) is ConnectionState.REFUSED and peer.refusal:
            why, fix = identity.refusal_and_fix(peer)
            return why, (link.check or fix) + (_serve_here(volume) or _serve_instead(peer))
        decision = peer.decision
        if (split := parts.sessions[peer.name].split) is not None:
            return split.why_and_next()
        if peer.phase in (Phase.REFUSED, Phase.IDLE) and decision is not None:
            return decision.sentence, decision.next_step
        if (slow := _slow(peer)) is not None:
            why = f"{peer.name} is slow: {slow.what} for {slow.for_s:.1f} s"
            why += f"; it is dropped after {slow.limit_s:g} s"
            return why, f"look at the network and the disk of {peer.name}"
        if paused := paused_on(peer):
            next_step = f"to resume it, on {paused}: replctl resync {name} resume"
            return f"the resync is {pause_reason(peer)}", next_step
        lacks = None if volume.is_primary or peer.is_member else join_refusal(volume)
        if peer.phase is Phase.SOURCE and lacks is not None:
            return lacks.reason, (
                f"put the former disk of {peer.name} back; if it is gone for good, give up the "
                f"writes that only it has: {last_resort(volume)}"
            )
        if peer.phase in (Phase.SOURCE, Phase.TARGET) and decision is not None:
            wait = f"nothing to do; to wait: replctl wait {name} --for in-sync"
            return _long_recovery(peer) or decision.sentence, wait + _serve_here(volume)
    away = [peer for peer in volume.peers.values() if peer.phase in _AWAY]
    if volume.resume_pending:
        peers = ", ".join(volume.peers)
        if volume.is_sole_survivor and not volume.superseded:
            why = (
                f"{volume.node} was a degraded primary and checks whether {peers} has superseded it"
            )
            return why, "nothing to do: it resumes by itself"
        why = f"{volume.node} was primary and resumes as soon as {peers} agrees"
        if not away:
            return why, "nothing to do"
        if cut_by:
            return f"{why}; {cut_by} disconnected it from {peers}", f"replctl connect {name}"
        why += ", which may have been promoted meanwhile and is not connected"
        if resort := last_resort(volume):
            return why, (
                f"start {peers}; if it is gone for good, give up the writes that only it has: "
                f"{resort}"
            )
        return why, f"start {peers}; {peer_dead_advice(volume, peers)}"
    if away:
        return _away_why_and_next(volume, away, cut_by, link)
    if volume.record.fresh and not volume.peers:
        return "the volume holds no data yet", f"replctl volume adopt {name}"
    return "", ""


def _long_recovery(peer: Peer) -> str:
    """Explain a crash-recovery resync that runs as a bitmap resync; return "" for any other."""
    volume, action = peer.volume, peer.decision.action if peer.decision else None
    if action is Action.SETTLE_TARGET and volume.record.inconsistent:
        target = volume.node
    elif action is Action.SETTLE_SOURCE and peer.source and peer.source.target_is_inconsistent:
        target = peer.name
    else:
        return ""
    return (
        "After a crash, everything under the write intents is compared. "
        f"{target} is inconsistent and cannot take over until that ends."
    )
