"""The checks that decide whether this node may become primary. They have no side effects.

`Roles.promote` acts on the result, and `status` shows it as `promotable`. A positive verdict may be
conditional: if `Evidence.ask` is set, that peer must still agree.
"""

from __future__ import annotations

from dataclasses import dataclass

from repl.core.handshake.decision import Decision
from repl.core.membership import identity, replacement, revalidation
from repl.core.model.states import Phase
from repl.core.model.verdict import Verdict, granted, refused
from repl.core.state.volume_state import Peer, VolumeState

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
    """The options of a promote command. `peer_dead` names the node confirmed down, or is empty."""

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


def judge(volume: VolumeState, request: PromoteRequest) -> Evidence:
    """Decide whether this replica may be served and no other primary can be active."""
    evidence = _judge(volume, request)
    code = evidence.verdict.code
    for peer in volume.peers.values():
        if code in _LIFTED_BY_PEER and replacement.awaits_confirmation(peer):
            # The usual advice is to start the peer, but this peer is already running.
            return Evidence(refused(code, *replacement.why_and_next(peer)))
    return evidence


def judge_data_loss(volume: VolumeState) -> Verdict:
    """Refuse `--lose-data` while a connected peer is primary and up-to-date.

    The promotion would needlessly give up that peer's writes and cause an immediate split-brain. An
    operator who wants exactly that can disconnect the volume first. The peer's reported role may be
    stale, so the caller probes the peers before it asks.
    """
    for peer in volume.peers.values():
        status = peer.peer_status
        served = (status.get("role"), status.get("disk_state")) == ("primary", "up-to-date")
        if peer.connected and served:
            return refused(
                "PROMOTE_PEER_REFUSED",
                f"{peer.name} is connected and primary, and its replica is up to date: there "
                "would be two primaries, and the replicas would diverge",
                f"on {peer.name}: replctl demote {volume.name}; to make two all the same, "
                f"first: replctl disconnect {volume.name}",
            )
    return granted("no connected peer is an up-to-date primary")


def takeover_refusal(volume: VolumeState) -> Verdict | None:
    """Return why this node may not be promoted even if the arbiter rules out its peer, or None."""
    refusal = _busy_or_unusable(volume) or join_refusal(volume)
    if refusal is None and volume.full:
        why = f"no space is left for the local replica: {volume.full}"
        return refused("VOLUME_BUSY", why, "free space under the backing")
    if refusal is None and volume.record.released:
        return _released_refusal(volume)
    return refusal


def _judge(volume: VolumeState, request: PromoteRequest) -> Evidence:
    refusal = _busy_or_unusable(volume)
    if refusal is None:
        refusal = (
            _lost_data_refusal(volume, request) if request.lose_data else _replica_refusal(volume)
        )
    if refusal is not None:
        return Evidence(refusal)
    if request.lose_data:
        half = ", even of an inconsistent replica" if request.accept_half_copied else ""
        accepted = f"an operator accepted the loss of data by name{half}"
        return Evidence(granted(accepted + _caller(request)))
    if request.peer_dead:
        return Evidence(_judge_peer_dead(volume, request))
    return _evidence(volume)


def next_after_refusal(volume: VolumeState) -> str:
    """Return the command to suggest after the peer did not agree to a promotion."""
    for peer in volume.peers.values():
        if peer.peer_status.get("role") == "primary":
            return f"on {peer.name}: replctl demote {volume.name}"
    verdict = judge(volume, PromoteRequest()).verdict
    return verdict.next_step or f"replctl promote {volume.name}"


def awaits_handshake(volume: VolumeState, code: str) -> bool:
    """Whether a handshake that is due may lift the refusal with this code.

    That holds for a new volume until its first contact, and for any volume just after its start.
    """
    peers = volume.peers.values()
    if any(s.refusal or s.shows_replacement or s.phase in _STUCK for s in peers):
        return False
    if code == "PROMOTE_FRESH":
        return volume.record.known_zeroes
    return code in _LIFTED_BY_PEER and bool(peers) and revalidation.expects_contact(volume)


def _busy_or_unusable(volume: VolumeState) -> Verdict | None:
    name = volume.name
    if volume.failed:
        return refused(
            "DISK_FAILED",
            f"the local replica failed: {volume.failed}",
            after_failure(volume),
        )
    if volume.record.fresh:
        for peer in volume.peers.values():
            if peer.refusal_code == replacement.REFUSAL_CODE:
                return refused("PROMOTE_FRESH", *identity.refusal_and_fix(peer))
        return refused(
            "PROMOTE_FRESH",
            "the volume is new on this node and holds no data yet",
            f"wait for the peer:  replctl wait {name} --for in-sync   (or, if no other node has "
            f"the data, promote this replica, which gives up any other:  {last_resort(volume)})",
        )
    if volume.is_changing_generation or volume.is_changing_role:
        return refused(
            "VOLUME_BUSY", "another change of this volume is in progress", "try again in a moment"
        )
    if volume.abandoned_writes:
        return refused(
            "VOLUME_BUSY",
            "the local disk still works on writes that were abandoned when this node was demoted",
            "try again in a moment",
        )
    return None


def after_failure(volume: VolumeState) -> str:
    """Return advice for the operator of a replica whose disk failed."""
    name, peers = volume.name, ", ".join(volume.peers)
    restart = f"replctl volume stop {name} && replctl volume start {name}"
    if not volume.record.alone:
        return (
            "let the peer serve; then remove that cause (repair the disk, free its space, or end "
            f"its other use) and run: {restart}; to overwrite a disk that is new: "
            f"replctl volume adopt {name} --discard"
        )
    why = (
        f"{peers} lacks what was acknowledged here since" if peers else "there is no other replica"
    )
    return (
        f"{why}: save what can be read of the backing, repair the disk (or free its space), "
        f"run: {restart}; then accept the loss of damaged blocks: {last_resort(volume)}"
    )


def last_resort(volume: VolumeState) -> str:
    """Return the command that makes this replica authoritative if no better one is left.

    Returns "" if the replica is not known to lack any data.
    """
    record, name = volume.record, volume.name
    adopt, promote = f"replctl volume adopt {name}", f"replctl promote {name} --lose-data {name}"
    if record.fresh:
        return f"{adopt} --discard, then: {adopt}" if record.inconsistent else adopt
    if record.inconsistent:
        return f"{promote} --accept-half-copied"
    return promote if record.outdated or (record.cache_lost and not record.alone) else ""


def _lost_data_refusal(volume: VolumeState, request: PromoteRequest) -> Verdict | None:
    if volume.record.inconsistent and not request.accept_half_copied:
        return refused(
            "PROMOTE_INCONSISTENT",
            "the replica is inconsistent: files on it may be damaged",
            "connect a node with a consistent replica; if none is left, accept the loss of "
            f"those files: {last_resort(volume)}",
        )
    return None


def peer_dead_would_help(volume: VolumeState) -> bool:
    """Whether `--peer-dead` would succeed where a plain promotion fails, with the peer away."""
    refusal = _busy_or_unusable(volume) or _record_refusal(volume)
    return refusal is None and not _evidence(volume).verdict.ok


def peer_dead_advice(volume: VolumeState, peers: str) -> str:
    """Return advice that gives the `--peer-dead` command and the conditions for using it.

    A peer that holds our promotion grant can use it until the nodes reconnect. In that case the
    operator must also ensure that the peer is not promoted.
    """
    lasting = ""
    if volume.record.released:
        lasting = ", and will not be promoted before the two have met again"
    return (
        f"if {peers} is stopped and acknowledged nothing after contact was lost{lasting} "
        f"(this gives up any later write): replctl promote {volume.name} --peer-dead {peers}"
    )


def _replica_refusal(volume: VolumeState) -> Verdict | None:
    return _connection_refusal(volume) or _record_refusal(volume)


def _may_not_be(volume: VolumeState, decision: Decision) -> bool:
    """Whether the refused peer's replica may be the authoritative one instead of ours."""
    has_newer_generation = identity.suggests_restore(decision) and volume.superseded
    return has_newer_generation or decision.rule in _NO_RELATION


def _connection_refusal(volume: VolumeState) -> Verdict | None:
    """Return a refusal if the state of any connection forbids a promotion."""
    name = volume.name
    wait = f"replctl wait {name} --for promotable"
    for peer in volume.peers.values():
        if peer.phase in (Phase.TARGET, Phase.TARGET_STARTING):
            return refused(
                "PROMOTE_SETTLING", f"this replica is being resynced from {peer.name}'s", wait
            )
        if peer.phase is Phase.HANDSHAKE or identity.is_about_to_yield(peer):
            return refused(
                "PROMOTE_HANDSHAKE", f"the handshake with {peer.name} is in progress", wait
            )
        if peer.phase is Phase.SPLIT_BRAIN:
            return refused(
                "SPLIT_BRAIN",
                f"this replica and {peer.name}'s have diverged (split-brain)",
                f"choose the replica to keep:  replctl splitbrain show {name}",
            )
        decision = peer.decision
        if peer.phase is Phase.REFUSED and decision and _may_not_be(volume, decision):
            # One replica was declared authoritative, perhaps by mistake. Only an operator knows
            # which one is right.
            return refused(
                "PROMOTE_PEER_REFUSED",
                f"{peer.name} has data under this name, too, and may be serving it: "
                f"{decision.sentence}",
                f"{decision.next_step}   (or, to continue without {peer.name}:  "
                f"replctl disconnect {name})",
            )
        # A peer that has stored that its replica is inconsistent does not block the promotion. It
        # is left out of the in-sync set, however long its resync takes.
        incomplete = peer.source is not None and peer.source.target_is_inconsistent
        settling = peer.phase in (Phase.SOURCE_STARTING, Phase.SOURCE) and not incomplete
        if (settling and peer.is_member) or peer.phase is Phase.JOINING:
            return refused("PROMOTE_SETTLING", f"{peer.name} is in a crash-recovery resync", wait)
    return None


def _record_refusal(volume: VolumeState) -> Verdict | None:
    """Return a refusal if the volume record shows that this replica may lack writes."""
    record, name = volume.record, volume.name
    wait = f"replctl wait {name} --for promotable"
    for peer in volume.peers.values():
        if record.inconsistent and peer.phase is Phase.TARGET:
            # A better replica is connected, so do not suggest that this one could be forced.
            why = f"this replica is inconsistent until the resync from {peer.name} has finished"
            return refused("PROMOTE_INCONSISTENT", why, wait)
    if record.inconsistent:
        return refused(
            "PROMOTE_INCONSISTENT",
            "this replica is inconsistent: a resync did not finish, or its disk failed or changed",
            f"connect the node with the consistent replica, then: {wait}   (if none is left, "
            f"accept the loss of writes and damaged files:  {last_resort(volume)})",
        )
    if record.outdated:
        return refused(
            "PROMOTE_OUTDATED",
            "this replica is outdated: its peer has continued without it, it lost a split-brain, "
            "or its disks were restored to an earlier time",
            f"start the peer, then: {wait}   "
            f"(or give up the writes that only the peer has:  {last_resort(volume)})",
        )
    if record.cache_lost and not record.alone:
        return refused(
            "PROMOTE_CACHE_LOST",
            "this node lost power: writes that its peer still has may be missing here",
            f"start the peer, then: {wait}   "
            f"(or give up the writes that only the peer has:  {last_resort(volume)})",
        )
    return None


def join_refusal(volume: VolumeState) -> Verdict | None:
    """Return a refusal if this node must not add a member to its set while no node is primary.

    After the join, both replicas would appear fully in sync. That would hide any writes that other
    nodes acknowledged without this one.
    """
    if removed := [known.name for known in identity.removed_members(volume)]:
        return _removed_refusal(volume, removed)
    return _record_refusal(volume)


def _caller(request: PromoteRequest) -> str:
    return f" ({request.by})" if request.by else ""


def _judge_peer_dead(volume: VolumeState, request: PromoteRequest) -> Verdict:
    peer_name = request.peer_dead
    peer = volume.peers.get(peer_name)
    removed = [known.name for known in identity.removed_members(volume)]
    if peer is None and peer_name not in removed:
        return refused(
            "NO_SUCH_PEER",
            f"the volume has no peer {peer_name}",
            f"name one of: {', '.join([*volume.peers, *removed])}",
        )
    if removed and peer_name not in removed:
        return _removed_refusal(volume, removed)
    if peer is not None and peer.connected:
        return refused(
            "PEER_IS_CONNECTED",
            f"{peer_name} is connected: it is not dead",
            f"replctl promote {volume.name}",
        )
    if peer is not None and volume.now <= peer.promise_ends_s:
        why = f"if {peer_name} is not dead, it may still serve reads under its lease"
        return refused("PROMOTE_HANDSHAKE", why, "try again in a moment")
    return granted(f"an operator confirmed that {peer_name} is stopped{_caller(request)}")


def _removed_refusal(volume: VolumeState, removed: list[str]) -> Verdict:
    names = ", ".join(removed)
    return refused(
        "PROMOTE_NO_EVIDENCE",
        f"{names} had every write when this node was last in contact with it, is no peer of "
        f"{volume.name} in the configuration any more, and may be primary or hold newer writes",
        f"put {names} back into the configuration; or {peer_dead_advice(volume, removed[0])}",
    )


def _released_refusal(volume: VolumeState) -> Verdict:
    peers = ", ".join(volume.peers)
    return refused(
        "PROMOTE_RELEASED",
        f"this node gave its right to be promoted to {peers} when it was stopped",
        f"start {peers}, or promote there; {peer_dead_advice(volume, peers)}",
    )


def _refuses_alive(peer: Peer) -> bool:
    """Whether the peer refused the last connection for a reason other than its disk.

    A refusal for a failed, full or stuck disk is excluded, because it states whether the peer had
    continued without this node. A stopped volume counts as a daemon that is down.
    """
    excluded = ("DISK_FAILED", "DISK_FULL", "DISK_STUCK", "stopped")
    return bool(peer.refusal) and peer.refusal_code not in excluded


def _evidence(volume: VolumeState) -> Evidence:
    record = volume.record
    removed = [known.name for known in identity.removed_members(volume)]
    if removed:
        return Evidence(_removed_refusal(volume, removed))
    for peer in volume.peers.values():
        if peer.phase in (Phase.ESTABLISHED, Phase.SOURCE, Phase.SOURCE_STARTING):
            # Provisional: `Roles.promote` still has to ask this peer.
            return Evidence(granted(f"{peer.name} is connected and agreed"), peer)
    peers = ", ".join(volume.peers)
    survives = volume.is_sole_survivor and not volume.superseded
    if (survives or record.holds_release) and revalidation.has_to_wait(volume):
        return Evidence(
            refused(
                "PROMOTE_HANDSHAKE",
                f"this node has just started, or was paused, and {peers} may still report "
                "a newer generation",
                "try again in a moment",
            )
        )
    if survives:
        degraded = ", while degraded" if volume.peers else ""
        return Evidence(granted(f"this node was the last one to acknowledge writes{degraded}"))
    alive = next((s for s in volume.peers.values() if _refuses_alive(s)), None)
    if record.holds_release and alive is not None:
        return Evidence(
            refused(
                "PROMOTE_PEER_REFUSED",
                f"{alive.name} runs, refuses the connection ({alive.refusal}), and may have gone "
                "on since it released the volume",
                f"let {alive.name} connect; or {peer_dead_advice(volume, alive.name)}",
            )
        )
    if record.holds_release:
        return Evidence(granted("the last primary released the volume to this node"))
    if record.released:
        return Evidence(_released_refusal(volume))
    return Evidence(
        refused(
            "PROMOTE_NO_EVIDENCE",
            f"{peers} is not connected and may be primary, or may hold newer writes",
            f"connect {peers}; or {peer_dead_advice(volume, peers)}",
        )
    )
