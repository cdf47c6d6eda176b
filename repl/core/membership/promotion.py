"""The checks that decide whether this node may become primary. They have no side effects.

`Roles.promote` acts on the result, and `status` shows it as `promotable`. A positive verdict may be
conditional: if `Evidence.ask` is set, that peer must still agree.
"""

from __future__ import annotations

from dataclasses import dataclass

from repl.core.handshake.decision import Decision
from repl.core.membership import (
    dead_nodes,
    failed_replicas,
    former_member,
    identity,
    replacement,
    revalidation,
    succession,
    survivors,
)
from repl.core.model.peer_facts import UNKNOWN
from repl.core.model.states import Phase
from repl.core.model.verdict import Verdict, granted, refused
from repl.core.model.vouches import Epoch
from repl.core.state.volume_state import Peer, VolumeState
from repl.messages.wording.reasons import Reason, quoted, reason, several

#: Handshake rules which mean that both replicas hold data but have no common history.
_NO_RELATION = frozenset({"other-volume", "unrelated"})
#: Phases that last until an operator acts.
_STUCK = frozenset({Phase.REFUSED, Phase.SPLIT_BRAIN, Phase.IDLE})
#: Refusal codes that a handshake with the peer can resolve.
_LIFTED_BY_PEER = frozenset(
    {"PROMOTE_NO_EVIDENCE", "PROMOTE_RELEASED", "PROMOTE_OUTDATED", "PROMOTE_CACHE_LOST"}
)


@dataclass(frozen=True, slots=True)
class PromoteRequest:
    """The options of a promote command.

    `peer_dead` names the nodes that are confirmed down, separated by commas, or is empty.
    """

    peer_dead: str = ""
    lose_data: bool = False
    accept_half_copied: bool = False
    #: The operator who ran the command, such as "uid 0". It is recorded with the promotion.
    by: str = ""


@dataclass(frozen=True, slots=True)
class Evidence:
    """The verdict on a promotion, and the peer that must still agree to it, if any."""

    verdict: Verdict
    ask: Peer | None = None
    #: The evidence is a promotion grant whose use must be recorded first.
    needs_record: bool = False


def judge(volume: VolumeState, request: PromoteRequest) -> Evidence:
    """Decide whether this replica may be served and no other primary can be active."""
    evidence = _judge(volume, request)
    code = evidence.verdict.code
    for peer in volume.peers.values():
        if code in _LIFTED_BY_PEER and replacement.awaits_confirmation(peer):
            # The usual advice is to start the peer, but this peer is already running.
            return Evidence(refused(code, peer.reason("peer-replaced")))
    return evidence


def judge_data_loss(volume: VolumeState) -> Verdict:
    """Refuse `--lose-data` while a connected peer is primary and up-to-date.

    The promotion would needlessly give up that peer's writes and cause an immediate split-brain. An
    operator who wants exactly that can disconnect the volume first. The peer's reported role may be
    stale, so the caller probes the peers before it asks.
    """
    for peer in volume.peers.values():
        if peer.connected and is_serving(peer):
            return refused("PROMOTE_PEER_REFUSED", peer.reason("peer-serves"))
    return granted()


def is_serving(peer: Peer) -> bool:
    """Whether the connected peer's last word is that it is primary and up-to-date."""
    theirs = peer.their_hello
    if peer.phase is Phase.REFUSED and peer.status.role == UNKNOWN and theirs is not None:
        # After a refused handshake, a peer sends STATUS only when its state changes.
        return theirs.is_primary and not (theirs.inconsistent or theirs.outdated)
    return (peer.status.role, peer.status.disk_state) == ("primary", "up-to-date")


def takeover_refusal(volume: VolumeState) -> Verdict | None:
    """Return why this node may not be promoted even if the arbiter rules out its peer, or None."""
    refusal = _busy_or_unusable(volume) or _follower_refusal(volume) or join_refusal(volume)
    if refusal is None and volume.full:
        return refused("VOLUME_BUSY", volume.reason("full", reason=volume.full))
    if refusal is None and volume.record.released:
        return _released_refusal(volume)
    return refusal or succession.refusal(volume)


def two_of_three_refusal(volume: VolumeState) -> Verdict | None:
    """Like `takeover_refusal`, for a claim beside the follower.

    That lifts two bars: the loss of unsynced writes, and a handover to a secondary.
    """
    record = volume.record
    refusal = _busy_or_unusable(volume) or _follower_refusal(volume)
    if refusal is not None:
        return refusal
    if record.inconsistent or record.outdated or identity.removed_members(volume):
        return join_refusal(volume)
    if volume.full:
        return refused("VOLUME_BUSY", volume.reason("full", reason=volume.full))
    return succession.refusal(volume)


def epoch(volume: VolumeState) -> Epoch:
    """Return the present epoch."""
    return Epoch(volume.contact.handshakes_decided, volume.commits.generation_id)


def is_grant_unrecorded(volume: VolumeState) -> bool:
    """Return whether the recording rule keeps this node from using its promotion grant."""
    is_recorded = volume.contact.vouches.grant_recorded_in == epoch(volume)
    return volume.record.must_record_grant and not is_recorded


def why_grant_waits(volume: VolumeState) -> Reason:
    """Return the cause of a promotion that waits for the recording rule."""
    return volume.reason("grant-unrecorded", peer_dead=peer_dead(volume))


def _judge(volume: VolumeState, request: PromoteRequest) -> Evidence:
    refusal = _busy_or_unusable(volume)
    if refusal is None:
        refusal = (
            _lost_data_refusal(volume, request) if request.lose_data else _replica_refusal(volume)
        )
    if refusal is not None:
        return Evidence(refusal)
    if request.lose_data:
        accepted = reason("damage-accepted" if request.accept_half_copied else "loss-accepted")
        return Evidence(_signed(accepted, request))
    if request.peer_dead and has_three(volume):
        return Evidence(_judge_nodes_dead(volume, request))
    if request.peer_dead:
        return Evidence(_judge_peer_dead(volume, request))
    evidence = _evidence(volume)
    if evidence.verdict.ok and (refusal := succession.refusal(volume)) is not None:
        return Evidence(refusal)
    return evidence


def after_objection(volume: VolumeState) -> Reason:
    """Return the advice after the peer did not agree to a promotion."""
    for peer in volume.peers.values():
        if peer.status.role == "primary":
            return peer.reason("peer-is-primary")
    verdict = judge(volume, PromoteRequest()).verdict
    return volume.reason("promote") if verdict.ok else verdict.cause


def awaits_handshake(volume: VolumeState, code: str) -> bool:
    """Whether a handshake that is due may lift the refusal with this code.

    That holds for a new volume until its first contact, and for any volume just after its start.
    """
    peers = volume.peers.values()
    if any(s.absence.refusal or s.absence.shows_replacement or s.phase in _STUCK for s in peers):
        return False
    if code == "PROMOTE_FRESH":
        return volume.record.has_known_content
    return code in _LIFTED_BY_PEER and bool(peers) and revalidation.expects_contact(volume)


def _busy_or_unusable(volume: VolumeState) -> Verdict | None:
    if volume.failed:
        return refused("DISK_FAILED", failure(volume))
    if volume.record.fresh:
        for peer in volume.peers.values():
            if peer.absence.refusal_code == replacement.REFUSAL_CODE:
                return refused("PROMOTE_FRESH", several(*identity.refusal(peer)))
        return refused("PROMOTE_FRESH", volume.reason("fresh", resort=last_resort(volume)))
    if volume.placement.excludes(volume.record.volume_id):
        return refused("PROMOTE_FOREIGN", volume.reason("foreign-replica"))
    if volume.is_changing_generation or volume.is_changing_role:
        return refused("VOLUME_BUSY", reason("changing"))
    if volume.abandoned_writes:
        return refused("VOLUME_BUSY", reason("abandoned-writes"))
    return None


def failure(volume: VolumeState) -> Reason:
    """Return the failure of the local replica, with the way out."""
    if not volume.record.alone:
        resort = failed_replicas.keep(volume, failed_replicas.best_node(volume))
        return volume.reason("failed", reason=volume.failed, resort=resort)
    lack = volume.reason("peer-lacks-writes" if volume.peers else "no-other-replica")
    resort = last_resort(volume) or quoted()
    return volume.reason("failed-alone", reason=volume.failed, lack=lack, resort=resort)


def last_resort(volume: VolumeState) -> Reason | None:
    """Return the command that makes this replica authoritative if no better one is left.

    Returns None if the replica is not known to lack any data.
    """
    record = volume.record
    if record.fresh:
        return volume.reason("adopt-anew" if record.inconsistent else "adopt")
    if record.everything_suspect:
        return failed_replicas.keep(volume, volume.node)
    if record.inconsistent and not volume.hooks.image_id():
        return volume.reason("lose-data-half-copied")
    lacks = record.inconsistent or record.outdated or (record.cache_lost and not record.alone)
    return volume.reason("lose-data") if lacks else None


def _lost_data_refusal(volume: VolumeState, request: PromoteRequest) -> Verdict | None:
    if volume.record.inconsistent and not (request.accept_half_copied or volume.hooks.image_id()):
        return refused("PROMOTE_INCONSISTENT", reason("half-copied", resort=last_resort(volume)))
    return survivors.refusal(volume)


def peer_dead_would_help(volume: VolumeState) -> bool:
    """Whether `--peer-dead` would succeed where a plain promotion fails, with the peer away."""
    refusal = _busy_or_unusable(volume) or _record_refusal(volume)
    return refusal is None and not _evidence(volume).verdict.ok


def peer_dead(volume: VolumeState, peer: str = "") -> Reason:
    """Return the `--peer-dead` command with its conditions, by default for the configured peer.

    A peer that holds our promotion grant can use it until the nodes reconnect. In that case the
    operator must also ensure that the peer is not promoted.
    """
    if has_three(volume):
        return dead_nodes.advice(volume)
    peer, is_released = peer or ", ".join(volume.peers), volume.record.released
    return volume.reason("peer-dead-after-release" if is_released else "peer-dead", peer=peer)


def _replica_refusal(volume: VolumeState) -> Verdict | None:
    return _connection_refusal(volume) or _record_refusal(volume)


def _may_not_be(volume: VolumeState, decision: Decision) -> bool:
    """Whether the refused peer's replica may be the authoritative one instead of ours."""
    has_newer_generation = identity.suggests_restore(decision) and volume.contact.superseded
    return has_newer_generation or decision.rule in _NO_RELATION


def _connection_refusal(volume: VolumeState) -> Verdict | None:
    """Return a refusal if the state of any connection forbids a promotion."""
    for peer in volume.peers.values():
        if peer.phase in (Phase.TARGET, Phase.TARGET_STARTING):
            return refused("PROMOTE_SETTLING", peer.reason("being-resynced"))
        if peer.phase is Phase.HANDSHAKE or identity.is_about_to_yield(peer):
            return refused("PROMOTE_HANDSHAKE", peer.reason("handshake-first"))
        if peer.phase is Phase.SPLIT_BRAIN:
            return refused("SPLIT_BRAIN", peer.reason("diverged"))
        decision = peer.decision
        if peer.phase is Phase.REFUSED and decision and _may_not_be(volume, decision):
            # One replica was declared authoritative, perhaps by mistake. Only an operator knows
            # which one is right.
            cause = peer.reason("peer-has-other-data", decision=decision.cause)
            return refused("PROMOTE_PEER_REFUSED", cause)
        # A peer that has stored that its replica is inconsistent does not block the promotion. It
        # is left out of the in-sync set, however long its resync takes.
        incomplete = peer.source is not None and peer.source.target_is_inconsistent
        settling = peer.phase in (Phase.SOURCE_STARTING, Phase.SOURCE) and not incomplete
        if (settling and peer.is_member) or peer.phase is Phase.JOINING:
            return refused("PROMOTE_SETTLING", peer.reason("peer-recovering"))
    return None


def _record_refusal(volume: VolumeState) -> Verdict | None:
    """Return a refusal if the volume record shows that this replica may lack writes."""
    record = volume.record
    for peer in volume.peers.values():
        if record.inconsistent and peer.phase is Phase.TARGET:
            # A better replica is connected, so do not suggest that this one could be forced.
            return refused("PROMOTE_INCONSISTENT", peer.reason("inconsistent-until-resynced"))
    resort = last_resort(volume)
    if record.inconsistent:
        return refused("PROMOTE_INCONSISTENT", volume.reason("inconsistent", resort=resort))
    if record.outdated:
        return refused("PROMOTE_OUTDATED", volume.reason("outdated", resort=resort))
    if record.cache_lost and not record.alone:
        return refused("PROMOTE_CACHE_LOST", volume.reason("cache-lost", resort=resort))
    return None


def join_refusal(volume: VolumeState) -> Verdict | None:
    """Return a refusal if this node must not add a member to its set while no node is primary.

    After the join, both replicas would appear fully in sync. That would hide any writes that other
    nodes acknowledged without this one.
    """
    if removed := [known.name for known in identity.removed_members(volume)]:
        return _removed_refusal(volume, removed)
    return _record_refusal(volume)


def _signed(evidence: Reason, request: PromoteRequest) -> Verdict:
    return granted(reason("signed", evidence=evidence, by=request.by) if request.by else evidence)


def _judge_peer_dead(volume: VolumeState, request: PromoteRequest) -> Verdict:
    peer_name = request.peer_dead
    peer = volume.peers.get(peer_name)
    removed = [known.name for known in identity.removed_members(volume)]
    if peer is None and peer_name not in removed:
        known = [*volume.peers, *removed]
        return refused("NO_SUCH_PEER", reason("no-such-peer", peer=peer_name, known=known))
    if removed and peer_name not in removed:
        return _removed_refusal(volume, removed)
    if peer is not None and peer.connected:
        return refused("PEER_IS_CONNECTED", peer.reason("peer-not-dead"))
    if peer is not None and volume.now <= peer.promise_ends_s:
        return refused("PROMOTE_HANDSHAKE", peer.reason("lease-runs"))
    return _signed(reason("confirmed-dead", peer=peer_name), request)


def has_three(volume: VolumeState) -> bool:
    """Return whether a promotion must take a third replica into account."""
    is_swapping = former_member.may_take_over(volume) and bool(former_member.name(volume))
    return volume.third is not None or volume.record.is_follower or is_swapping


def _follower_refusal(volume: VolumeState) -> Verdict | None:
    """Return a refusal on a follower. It cannot know whether the members have dropped it."""
    if not volume.record.is_follower:
        return None
    return refused("PROMOTE_NO_EVIDENCE", volume.reason("is-follower", peer_dead=peer_dead(volume)))


def _judge_nodes_dead(volume: VolumeState, request: PromoteRequest) -> Verdict:
    for peer in volume.peers.values():
        if peer.connected:
            return refused("PEER_IS_CONNECTED", peer.reason("peer-not-dead"))
    if (refusal := dead_nodes.refusal(volume, request.peer_dead)) is not None:
        return refusal
    for each in volume.others():
        if volume.now <= each.promise_ends_s:
            return refused("PROMOTE_HANDSHAKE", each.reason("lease-runs"))
    names = request.peer_dead.split(",")
    if len(names) > 1:
        return _signed(reason("all-confirmed-dead", nodes=names), request)
    return _signed(reason("confirmed-dead", peer=request.peer_dead), request)


def _removed_refusal(volume: VolumeState, removed: list[str]) -> Verdict:
    if not identity.unconfigured_members(volume):
        cause = volume.reason("not-ruled-out", nodes=removed, peer_dead=peer_dead(volume))
        return refused("PROMOTE_NO_EVIDENCE", cause)
    advice = peer_dead(volume, removed[0])
    cause = volume.reason("member-removed", removed=removed, peer_dead=advice)
    return refused("PROMOTE_NO_EVIDENCE", cause)


def _released_refusal(volume: VolumeState) -> Verdict:
    return refused("PROMOTE_RELEASED", volume.reason("released", peer_dead=peer_dead(volume)))


def _refuses_alive(peer: Peer) -> bool:
    """Whether the peer refused the last connection for a reason other than its disk.

    A refusal for a failed, full or stuck disk is excluded, because it states whether the peer had
    continued without this node. A stopped volume counts as a daemon that is down.
    """
    excluded = ("DISK_FAILED", "DISK_FULL", "DISK_STUCK", "stopped")
    return bool(peer.absence.refusal) and peer.absence.refusal_code not in excluded


def _evidence(volume: VolumeState) -> Evidence:
    record = volume.record
    refusal = _follower_refusal(volume) or former_member.promotion_refusal(volume)
    if refusal is not None:
        return Evidence(refusal)
    removed = [known.name for known in identity.removed_members(volume)]
    if removed:
        return Evidence(_removed_refusal(volume, removed))
    if volume.third is not None and revalidation.awaits_follower(volume):
        return Evidence(refused("PROMOTE_HANDSHAKE", volume.third.reason("just-started")))
    if revalidation.awaits_record(volume):
        return Evidence(refused("PROMOTE_HANDSHAKE", volume.reason("record-awaited")))
    for peer in volume.peers.values():
        if peer.phase in (Phase.ESTABLISHED, Phase.SOURCE, Phase.SOURCE_STARTING):
            # Provisional: `Roles.promote` still has to ask this peer.
            return Evidence(granted(peer.reason("peer-agreed")), peer)
    survives = volume.is_sole_survivor and not volume.contact.superseded
    if (survives or record.holds_release) and revalidation.has_to_wait(volume):
        return Evidence(refused("PROMOTE_HANDSHAKE", volume.reason("just-started")))
    if survives:
        return Evidence(granted(reason("sole-survivor" if volume.peers else "only-replica")))
    alive = next((s for s in volume.peers.values() if _refuses_alive(s)), None)
    if record.holds_release and alive is not None:
        advice = peer_dead(volume, alive.name)
        cause = alive.reason("releaser-alive", refusal=alive.absence.refusal, peer_dead=advice)
        return Evidence(refused("PROMOTE_PEER_REFUSED", cause))
    if record.holds_release:
        return Evidence(granted(reason("holds-release")), needs_record=is_grant_unrecorded(volume))
    if record.released:
        return Evidence(_released_refusal(volume))
    cause = volume.reason("no-evidence", peer_dead=peer_dead(volume))
    return Evidence(refused("PROMOTE_NO_EVIDENCE", cause))
