"""The words in which `replctl status` and the web page describe a node and its volumes.

A `Line` is a label, such as "Why", and its text. A line without a label continues the one before.
The text may come from a peer or a client, and is not escaped here.
"""

from __future__ import annotations

from collections.abc import Iterator

from repl.api import health, remarks
from repl.api.health import Level
from repl.api.status import Blocker, Node, Peer, Volume
from repl.vocabulary import units

Line = tuple[str, str]

_REPLICATION_WORDS = {
    "established": "in sync",
    "settling": "comparing",
    "sync-source": "resyncing",
    "sync-target": "resyncing",
}


def service(volume: Volume) -> str:
    """Return what this node does for the volume's clients: "serving", "standby"..."""
    if volume.serving:
        return "frozen" if volume.frozen else "serving"
    if volume.worker_transition:
        return volume.worker_transition
    if volume.worker_silent:
        return "no response"
    if volume.problem is not None:
        return "stopped" if volume.is_stopped else "closed"
    if volume.is_forwarding:
        return "forwarding"
    if volume.resume_pending:
        return "resuming"
    return "not serving" if volume.role == "primary" else "standby"


def redundancy(volume: Volume) -> str:
    """Return how many replicas are known to be up-to-date now: "2 of 2 replicas up-to-date"."""
    if has_diverged(volume):
        return "the replicas have diverged"
    linked = [peer for peer in volume.peers if peer.connection_state == "connected"]
    good = (volume.disk_state == "up-to-date") + sum(
        peer.disk_state == "up-to-date" for peer in linked
    )
    total = 1 + len(volume.peers)
    if not good:
        return "redundancy unknown"
    return f"{good} of {total} {'replica' if total == 1 else 'replicas'} up-to-date"


def has_diverged(volume: Volume) -> bool:
    """Return whether the volume is in a split-brain.

    Each node then calls its own replica up-to-date. That must not suggest which one to keep.
    """
    return any(peer.is_split_brain for peer in volume.peers)


def peer_state(peer: Peer) -> str:
    """Return the state of the replication with a peer: "in sync", "resyncing"..."""
    if peer.replication_state == "established" and peer.disk_state != "up-to-date":
        return f"replica is {peer.disk_state}"
    return _REPLICATION_WORDS.get(peer.replication_state, peer.replication_state)


def out_of_sync_bytes(volume: Volume, peer: Peer) -> int | None:
    """Return the bytes that are out of sync with a peer; None if this node cannot know."""
    # A disconnected node that is not up-to-date itself cannot know what its peer has.
    can_know = peer.connection_state == "connected" or volume.disk_state == "up-to-date"
    return peer.out_of_sync_bytes if can_know else None


def link(peer: Peer) -> str:
    """Return the state of the connection, and whether it is encrypted: "up 0.4 ms, encrypted"."""
    if peer.connection_state != "connected":
        state = peer.connection_state
    elif peer.slow is not None:
        state = f"slow {peer.slow.for_s:.1f} s"
    elif peer.round_trip_s is not None:
        state = f"up {peer.round_trip_s * 1000:.1f} ms"
    else:
        state = "up"
    if peer.is_encrypted is not None:
        state += ", encrypted" if peer.is_encrypted else ", not encrypted"
    return state if peer.link_problem is None else f"{state}  [{peer.link_problem.code}]"


def device(volume: Volume) -> str:
    """Return the volume's block device on this node and its mount points; "" without one."""
    if (found := volume.attachment) is None:
        return ""
    points = ", ".join(found.mount_points)
    return f"{found.device}, " + (f"mounted on {points}" if points else "not mounted")


def failover(volume: Volume) -> str:
    """Return the engine and whether a failover would work now; "" if that has no answer."""
    if volume.worker_silent or volume.worker_transition:
        return ""
    if volume.failover is None:
        return f"manual, {_manual_failover(volume)}" if volume.peers and not volume.problem else ""
    engine, blockers = volume.failover.engine, volume.failover.blockers
    if not blockers:
        return f"{engine}, ready{_doubt(volume)}"
    first = blockers[0]
    words = f"{engine}, not ready: {first.why}  [{first.code}]"
    # Without a peer in sync, most other blockers only follow from that.
    if len(blockers) > 1 and first.code != "PEER_NOT_IN_SYNC":
        words += f"; for all {len(blockers)} reasons:  replctl failover status {volume.name}"
    return words


def _doubt(volume: Volume) -> str:
    return ", but the replicas differ" if health.describe_differences(volume) else ""


def _manual_failover(volume: Volume) -> str:
    """Return whether an operator could promote the secondary without losing a write."""
    is_primary, promotable = volume.role == "primary", volume.promotable
    standby = volume.peers[0].name if is_primary else "this node"
    if volume.is_in_sync:
        return f"ready: {standby} has every write{_doubt(volume)}"
    if has_diverged(volume):
        return "not ready: the replicas have diverged"
    if not is_primary and promotable is not None and promotable.ok:
        return "ready: this node can be promoted"
    if not is_primary and promotable is not None and promotable.code == "PROMOTE_NO_EVIDENCE":
        peer = volume.peers[0].name
        return f"ready only if {peer} is down, and acknowledged no write after contact was lost"
    return f"not ready: {standby} is not in sync"


def verified(volume: Volume) -> str:
    """Return what verifies have found, and when; "" if there is nothing to say."""
    if (found := volume.verify) is None:
        return ""
    when = remarks.moment(found.verified_s)
    last = f"the last full verify ended at {when}" if when else ""
    differences = health.describe_differences(volume) or (last and "no difference is known")
    return "; ".join(filter(None, (differences, last)))


def growth(volume: Volume) -> str:
    """Return the state of a grow; "" unless one is under way."""
    if (found := volume.growth) is None:
        return ""
    parts = [f"to {units.format_size(found.size_bytes)}"]
    if found.problem is not None:
        parts.append(f"not possible here  [{found.problem.code}]")
    if found.remaining_bytes:
        work = "check" if found.is_checking else "zero"
        parts.append(f"{units.format_size(found.remaining_bytes)} left to {work}")
    if found.waits_for:
        parts.append(f"waiting for {found.waits_for}")
    return ", ".join(parts)


def undo(volume: Volume) -> str:
    """Return the discarded versions that this node keeps; "" for none."""
    if not (count := volume.undo_versions):
        return ""
    versions = "1 discarded version" if count == 1 else f"{count} discarded versions"
    return f"{versions}, {units.format_size(volume.undo_bytes)}:  replctl undo list {volume.name}"


def summaries(volume: Volume) -> Iterator[Line]:
    """Yield one line for each thing that the volume has, such as a device or services."""
    for label, summary in (
        ("Device", device),
        ("Growing", growth),
        ("Verified", verified),
        ("Undo", undo),
        ("Failover", failover),
        ("Services", remarks.services),
        ("Clients", remarks.clients),
    ):
        if text := summary(volume):
            yield label, text


def node_explanations(node: Node) -> Iterator[Line]:
    """Yield what is wrong with the node apart from its volumes, and what to run."""
    for listener in node.waiting_listeners:
        yield "Why", f"{listener.why}."
        yield "Next", listener.next_step
    for problem in (*node.certificate_problems, *node.voter_warnings):
        yield from _advice("Why", problem)
    if node.watchdog_problem is not None:
        yield from _advice("Why", node.watchdog_problem)
    if (failure := node.reload_failure) is not None:
        yield "What", f"the last reload changed nothing. {failure.what}  [{failure.code}]"
        yield from (("Why", line) for line in failure.why.splitlines())
        yield "Next", failure.next_step
    for key, next_step in node.pending_keys:
        yield "Note", f"the new value of {key} is not in effect yet."
        yield "Next", next_step
    if node.hook_failure:
        yield "Note", f"{node.hook_failure}  [HOOK_FAILED]"


def _advice(label: str, problem: Blocker) -> Iterator[Line]:
    yield label, f"{problem.why}  [{problem.code}]"
    if problem.next_step:
        yield "Next", problem.next_step


def explanations(volume: Volume) -> Iterator[Line]:
    """Yield what is wrong with a volume, why, and what to run. Then what else deserves a look."""
    yield from _main_explanation(volume)
    for peer in volume.peers:
        # Unless the peer is in sync, the daemon has put the problem into the volume's `why`.
        if (problem := peer.link_problem) is None or problem.why.rstrip(".") in volume.why:
            continue
        if not (problem.next_step and problem.next_step in volume.next_step):
            yield from _advice("Note", problem)
    if count := volume.repaired_sectors:
        sectors = "1 unreadable sector was" if count == 1 else f"{count} unreadable sectors were"
        yield "Note", f"{sectors} rewritten from the peer; check this node's disk."
    if (verify := volume.verify) and verify.state == "stopped" and not verify.is_repair:
        yield "Note", f"to continue the verify:  replctl verify {volume.name} --resume"


def _main_explanation(volume: Volume) -> Iterator[Line]:
    finding, problem = health.judge_volume(volume), volume.problem
    why, next_step = volume.why, volume.next_step
    waiting = f"wait; if it lasts:  replctl events {volume.name}"
    if volume.worker_transition:
        # The rest of `problem` is the error that a command would get, which would mislead here.
        what = problem.what.removeprefix(f"{volume.name}: ") if problem else finding.sentence
        yield "Why", f"{what}."
        yield "Next", waiting
        return
    if problem is not None:
        yield "What", f"{problem.what}  [{problem.code}]"
        why = problem.why or (why if why != problem.what else "")
        next_step = problem.next_step or next_step
    elif (blocker := health.services_blocker(volume)) and blocker.why == finding.sentence:
        why = f"{blocker.why}; {why}" if why else f"{blocker.why}."
        next_step = blocker.next_step
    elif volume.growth is not None and volume.growth.problem is not None:
        why, next_step = volume.growth.problem.why, volume.growth.problem.next_step
    elif not why and finding.level is not Level.OK:
        why = f"{finding.sentence}."
    if not next_step and finding.level is not Level.OK:
        next_step = _default_next_step(volume)
    if next_step == f"replctl status {volume.name}":  # advice for a command that has failed
        next_step = waiting
    notes = [] if volume.is_stopped else list(remarks.remarks(volume))
    if why:
        yield "Why", why
    yield from (("" if why else "Note", note) for note in notes)
    yield from (("Since", words) for words in remarks.permits(volume))
    if next_step:
        yield "Next", next_step


def _default_next_step(volume: Volume) -> str:
    """Return the next step for a volume for which the daemon gives none."""
    connected = all(peer.connection_state == "connected" for peer in volume.peers)
    if volume.role == "secondary" and not connected and volume.promotable is not None:
        # For a disconnected secondary, show what its promotion would need.
        return volume.promotable.next_step
    if volume.is_in_sync and health.describe_differences(volume):
        if volume.verify is not None and volume.verify.state == "running":
            run = "repair" if volume.verify.is_repair else "verify"
            return (
                f"wait for the {run} to end; see the ranges:  replctl verify {volume.name} --show"
            )
        return (
            f"see the ranges:  replctl verify {volume.name} --show;  "
            "then overwrite them from the node that is right:  "
            f"replctl verify {volume.name} --repair --from NODE"
        )
    if volume.space_low_bytes is not None:
        return f"free some space under the backing of {volume.name} on this node"
    if volume.is_in_sync and volume.failover is not None and volume.failover.blockers:
        return volume.failover.blockers[0].next_step
    if volume.forwarding is not None and volume.forwarding.refusal is not None:
        return volume.forwarding.refusal.next_step
    return ""
