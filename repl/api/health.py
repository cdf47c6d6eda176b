"""The rules that say what is wrong with a volume, a node or the cluster, as findings.

Each feature has one rule. CRITICAL needs an operator now. DEGRADED means that redundancy or a
safeguard is lost or at risk, or that something waits.

The findings depend only on the status. The daemon publishes them as `findings`, and the worst as
`health`. `replctl` computes them with the same rules, so that it also works with an older daemon.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Final

from repl.api import progress
from repl.api.finding import Finding, Level, ranked
from repl.api.schema import ClusterStatus, NodeStatus, PeerStatus, ProblemStatus, VolumeStatus
from repl.api.status import (
    failover_blockers,
    is_connected,
    is_in_sync,
    is_peer_in_sync,
    is_split_brain,
    is_stopped,
    is_worker_silent,
    problem_code,
    unfinished_verify,
    voter_name,
    worker_transition,
)
from repl.messages import units

#: The disk states of a replica whose data cannot be used.
UNUSABLE = frozenset({"failed", "inconsistent", "diskless"})
#: The causes that a failover blocker gives. Their sentences are these words and its reason.
OF_FAILOVER = {
    "stranded": "no primary is known, and this node cannot take over",
    "no-failover": "no failover now",
}
#: The ailments under which a primary serves no client, or no new one.
_STOPS_SERVICE = frozenset({"DISK_STUCK", "DISK_ERRORS", "DISK_FULL", "SUPERVISOR_SILENT"})
#: After another refused reload, the daemon would still start with its files.
_UNUSABLE_FILES = ("CONFIG_INVALID", "CONFIG_UNREADABLE")
_NOTE, _DEGRADED, _CRITICAL = Level.OK, Level.DEGRADED, Level.CRITICAL

Findings = Iterator[Finding]


def of_volume(volume: VolumeStatus) -> list[Finding]:
    """Return the findings about a volume, the worst first."""
    if is_stopped(volume):
        return [_told(volume, _DEGRADED, "stopped", "stopped on this node")]
    return ranked(finding for rule in _RULES for finding in rule(volume))


def judge_volume(volume: VolumeStatus, findings: Sequence[Finding] | None = None) -> Finding:
    """Return the verdict on a volume. `findings` is the result of `of_volume`, if it is at hand."""
    found = of_volume(volume) if findings is None else findings
    if found and found[0].level is not Level.OK:
        return found[0]
    sentence = "in sync" if volume["peers"] else "healthy; it has no peer"
    return Finding(Level.OK, "none", sentence, volume["next"], volume["why"])


def worst_first(volumes: Sequence[VolumeStatus]) -> list[tuple[VolumeStatus, Finding]]:
    """Return the volumes with their verdicts, ranked."""
    verdicts = [judge_volume(volume) for volume in volumes]
    volume_of = {id(verdict): volume for verdict, volume in zip(verdicts, volumes, strict=True)}
    return [(volume_of[id(verdict)], verdict) for verdict in ranked(verdicts)]


def _told(volume: VolumeStatus, level: Level, cause: str, sentence: str) -> Finding:
    """Return a finding that the worker explains, or else the error for which it cannot."""
    name, problem = volume["name"], volume["problem"]
    wait = f"wait, and if it lasts:  replctl events {name}"
    # The `problem` of an absent worker is the error that a command would get. Its advice would
    # lead back to the status.
    if worker_transition(volume):
        why = problem["what"].removeprefix(f"{name}: ") if problem else ""
        return Finding(level, cause, sentence, wait, why)
    if problem is not None:
        is_absent = problem_code(volume) in ("WORKER_SILENT", "SHUTTING_DOWN")
        leads_back = is_absent and problem["next"] in ("", f"replctl status {name}")
        step = wait if leads_back else problem["next"] or volume["next"]
        return Finding(
            level, cause, sentence, step, problem["why"], problem["code"], problem["what"]
        )
    step = volume["next"]
    if volume["role"] == "secondary" and not all(map(is_connected, volume["peers"])):
        step = step or volume["promotable"]["next"]
    return Finding(level, cause, sentence, step, volume["why"])


def _of_problem(level: Level, cause: str, problem: ProblemStatus) -> Finding:
    return Finding(level, cause, problem["why"], problem["next"], code=problem["code"])


def _worker(volume: VolumeStatus) -> Findings:
    if (problem := volume["problem"]) and problem["code"] != "WORKER_SILENT":
        yield _told(volume, _CRITICAL, "not-open", f"not usable: {problem['what'].rstrip('.')}")
    if absent := _absent_worker(volume):
        yield _told(volume, _DEGRADED, "no-worker", absent)


def _service(volume: VolumeStatus) -> Findings:
    absent = _absent_worker(volume)
    if wait := volume.get("alone"):
        waited = units.describe_duration(wait["for_s"])
        what = f"frozen for {waited}: {wait['peer']} did not respond"
        what += ", and there is no permit to continue degraded"
        yield _told(volume, _CRITICAL, "no-permit", what)
    is_due = volume["role"] == "primary" and (absent or not volume.get("standby"))
    if is_due and not volume["serving"]:
        what = f"primary, but {absent or 'it does not serve'}"
        yield _told(volume, _CRITICAL, "not-serving", what)
    if clients := volume.get("waiting_clients"):
        is_stuck = clients["no_primary"] or (clients["device"] and not volume["serving"])
        yield _told(volume, _CRITICAL if is_stuck else _DEGRADED, "clients-wait", clients["why"])
    if volume.get("frozen"):
        yield _told(volume, _DEGRADED, "frozen", "frozen: its requests wait")
    if (forwarding := volume.get("forwarding")) and (refusal := forwarding["refusal"]):
        what = f"no forwarding: {refusal['why']}"
        yield replace(_of_problem(_DEGRADED, "no-forwarding", refusal), sentence=what)


def _replicas(volume: VolumeStatus) -> Findings:
    disk, peers, awaited = volume["disk_state"], volume["peers"], _awaits_peer(volume)
    if awaited:
        yield _told(volume, _DEGRADED, "new", f"new, and not created on {awaited} yet")
    elif disk in UNUSABLE and _has_no_usable_peer(volume):
        what = f"the local replica is {disk}, and no usable replica is connected"
        yield _told(volume, _CRITICAL, "no-replica", what)
    if peers and disk != "up-to-date":
        yield _told(volume, _DEGRADED, "local-replica", f"the local replica is {disk}")
    if not peers and disk in UNUSABLE:
        yield _told(volume, _DEGRADED, "local-replica", f"its only replica is {disk}")


def _peers(volume: VolumeStatus) -> Findings:
    for peer in volume["peers"]:
        if is_split_brain(peer):
            what = f"split-brain with {peer['name']}: the replicas have diverged"
            if peer["connection_state"] != "split-brain":
                what += f"; {peer['name']} is not connected now"
            yield _told(volume, _CRITICAL, "split-brain", what)
        if not is_peer_in_sync(peer):
            cause = "peer-behind" if is_connected(peer) else "peer-away"
            yield _told(volume, _DEGRADED, cause, _describe_peer(peer))
        elif problem := peer.get("link_problem"):  # otherwise it is in the volume's `why`
            yield _of_problem(_NOTE, "link", problem)
        if slow := describe_slow(peer):
            yield _told(volume, _DEGRADED, "peer-slow", slow)


def _fitness(volume: VolumeStatus) -> Findings:
    roles = {peer["name"]: peer["role"] for peer in volume["peers"]}
    for ailment in volume["fitness"]["ailments"] if "fitness" in volume else ():
        code, why = ailment["code"], ailment["why"]
        is_on_primary = roles.get(ailment.get("node", ""), volume["role"]) == "primary"
        if code in _STOPS_SERVICE or code == "DISK_SLOW":
            is_critical = is_on_primary and code in _STOPS_SERVICE
            yield _told(volume, _CRITICAL if is_critical else _DEGRADED, "unfit", why)
        elif code == "SERVICE_UNAVAILABLE" and is_on_primary:
            # A primary that is frozen or does not serve has a finding that says more.
            is_at_work = volume["role"] != "primary" or volume["serving"]
            if primary_services(volume) == "running" and is_at_work and not volume.get("alone"):
                yield _told(volume, _CRITICAL, "unfit", why)


def _space(volume: VolumeStatus) -> Findings:
    what = "no space is left for the local replica"
    if volume.get("disk_full") and volume["role"] == "primary":
        yield _told(volume, _CRITICAL, "disk-full", f"{what}; requests wait")
    elif volume.get("disk_full"):
        yield _told(volume, _DEGRADED, "disk-full", what)
    if (growth := volume.get("growth")) and growth["problem"]:
        yield _of_problem(_DEGRADED, "growth", growth["problem"])
    if (space := volume.get("space")) and space["low"]:
        free = units.format_size(space["free_bytes"])
        what = f"little space under its backing: {free} free, and it may need more"
        step = f"free some space under the backing of {volume['name']} on this node"
        yield Finding(_DEGRADED, "space-low", what, step)


def _failover(volume: VolumeStatus) -> Findings:
    def explained(cause: str, reasons: list[str]) -> tuple[str, str]:
        parts = [OF_FAILOVER[cause], *reasons[:1]]
        return ": ".join(parts), "; ".join(filter(None, (*parts, volume["why"])))

    blockers = failover_blockers(volume)
    if (failover := volume.get("failover")) and failover["stranded"]:
        reasons = [each["why"] for each in blockers if each["code"] != "PEER_NOT_IN_SYNC"]
        what, why = explained("stranded", reasons)
        told = _told(volume, _CRITICAL, "stranded", what)
        yield told if volume["problem"] else replace(told, why=why)
    if volume["peers"] and blockers:
        what, why = explained("no-failover", [blockers[0]["why"]])
        step = volume["next"] or blockers[0]["next"]
        yield Finding(_DEGRADED, "no-failover", what, step, why, blockers[0]["code"])


def _services(volume: VolumeStatus) -> Findings:
    if trouble := services_trouble(volume):
        level = _CRITICAL if primary_services(volume) == "failed" else _DEGRADED
        yield Finding(level, "services", *trouble, f"{trouble[0]}. {volume['why']}".strip())


def _integrity(volume: VolumeStatus) -> Findings:
    name, run = volume["name"], unfinished_verify(volume)
    loss, damage = describe_loss(volume), describe_damage(volume)
    step = "; ".join(filter(None, (volume["next"], *_against_damage(volume))))
    for level, cause, what in ((_CRITICAL, "data-lost", loss), (_DEGRADED, "damaged", damage)):
        if what:
            yield Finding(level, cause, what, step, "; ".join(filter(None, (what, volume["why"]))))
    if differences := describe_differences(volume):
        step = (
            f"see the ranges:  replctl verify {name} --show; "
            "then overwrite them from the node that is right:  "
            f"replctl verify {name} --repair --from NODE"
        )
        if run and run["state"] == "running":
            step = f"wait for the {run['kind']} to end; {step.partition(';')[0]}"
        yield Finding(_DEGRADED, "replicas-differ", differences, step)
    if run and (run["kind"], run["state"]) == ("verify", "stopped"):
        what = f"To continue the {progress.run_name(run)}:  {progress.resume_command(name, run)}"
        yield Finding(_NOTE, "verify-stopped", what)


def _against_damage(volume: VolumeStatus) -> Iterator[str]:
    name, run = volume["name"], unfinished_verify(volume)
    if describe_damage(volume):
        if run and run["state"] == "running" and run["heals"]:
            yield "wait for the heal to end"
        else:
            when = "" if is_in_sync(volume) else "once the replicas are in sync, "
            yield f"{when}heal it from the good replica:  replctl verify {name} --heal"
    if describe_loss(volume):
        yield f"see the lost ranges:  replctl verify {name} --show"
        yield f"write them again from a snapshot or a backup, then:  replctl verify {name}"


def _disks(volume: VolumeStatus) -> Findings:
    if "repaired_sectors" in volume and (count := volume["repaired_sectors"]["total"]):
        sectors = "1 unreadable sector was" if count == 1 else f"{count} unreadable sectors were"
        what = f"{sectors} rewritten from the peer. Check this node's disk."
        yield Finding(_NOTE, "bad-sectors", what)
    for node, damage in found["damage"].items() if (found := volume.get("verify")) else ():
        if damage["is_repeated"]:
            what = f"Replace the disk of {node}: it has damaged data {damage['episodes']} times."
            yield Finding(_NOTE, "damage-repeated", what, code="DAMAGE_REPEATED")
    if (digests := volume.get("digests")) and digests["error"]:
        what = f"New digests cannot be stored: {digests['error']}."
        yield Finding(_NOTE, "digests", what, code="DIGESTS_NOT_STORED")


def _snapshots(volume: VolumeStatus) -> Findings:
    rollback = volume["snapshots"]["rollback"] if "snapshots" in volume else None
    trouble = snapshots_trouble(volume)
    if rollback and volume["role"] == "primary":
        work = "restored" if rollback["restoring"] else "rolled back"
        if rollback["problem"]:
            yield _of_problem(_CRITICAL, "rollback", rollback["problem"])
        elif trouble and not volume.get("standby"):
            what = f"being {work}; clients wait"
            yield Finding(_CRITICAL, "rollback", what, trouble[1], trouble[0])
    if trouble:
        yield Finding(_DEGRADED, "snapshots", *trouble)
    if problem := volume.get("snapshot_failure"):
        yield _of_problem(_DEGRADED, "schedule", problem)


def _backups(volume: VolumeStatus) -> Findings:
    if problem := backup_problem(volume):
        yield _of_problem(_DEGRADED, "backup", problem)
    if (standby := volume.get("standby")) and (problem := standby.get("problem")):
        yield _of_problem(_DEGRADED, "standby", problem)
    elif standby and volume["export"]["primary"] is None:
        what = "the standby is not updated without a primary"
        yield Finding(_DEGRADED, "standby", what, f"replctl promote {volume['name']}")


_RULES: Final = (
    _worker,
    _service,
    _replicas,
    _peers,
    _fitness,
    _space,
    _failover,
    _services,
    _integrity,
    _disks,
    _snapshots,
    _backups,
)


# A node, and the cluster.


def of_node(node: NodeStatus) -> list[Finding]:
    """Return the findings about a node apart from its volumes, the worst first."""
    return ranked(_node(node))


def _node(node: NodeStatus) -> Findings:
    for listener in node["listeners"]:
        if listener["waiting"]:
            why, step = listener["why"], listener["next"]
            yield Finding(_DEGRADED, "node", why, step, code="ADDRESS_WAITING")
    problems = [certificate["problem"] for certificate in node.get("certificates", ())]
    problems += node.get("missing_volumes", ())
    problems.append(watchdog["problem"] if (watchdog := node.get("watchdog")) else None)
    # All voters hold the same data, so one warning stands for all.
    problems += [voter["warning"] for voter in node.get("voters", ()) if voter.get("warning")][:1]
    problems += node["cluster"]["problems"] if "cluster" in node else []
    for problem in filter(None, problems):
        level = _CRITICAL if problem["code"] == "WATCHDOG_STARVED" else _DEGRADED
        yield _of_problem(level, "node", problem)
    config = node.get("config")
    if config and (failure := config["failure"]):
        level, sentence = _NOTE, "the last reload was refused"
        if failure["code"] in _UNUSABLE_FILES:
            level, sentence = _DEGRADED, "the last reload found the configuration unusable"
        what = f"The last reload changed nothing. {failure['what']}"
        step, why, code = failure["next"], failure["why"], failure["code"]
        yield Finding(level, "node", sentence, step, why, code, what)
    for change in config["pending"] if config else ():
        what = f"The new value of {change['key']} is not in effect yet."
        yield Finding(_NOTE, "node", what, change["next"])
    if (hook := node.get("hook")) and hook["last_failure"]:
        yield Finding(_NOTE, "node", hook["last_failure"], code="HOOK_FAILED")


def of_cluster(cluster: ClusterStatus) -> list[Finding]:
    """Return the findings about the cluster's volumes, nodes and voters, the worst first."""
    if why := cluster["stale"]:  # a volume would look critical only because no node is heard
        return [Finding(_DEGRADED, "stale", why, "replctl failover status")]
    return ranked(_cluster(cluster))


def _cluster(cluster: ClusterStatus) -> Findings:
    for volume in cluster["volumes"]:
        level = Level.__members__.get(volume["level"].upper(), _DEGRADED)
        if volume["why"] or level is not Level.OK:
            yield Finding(level, "volume", volume["why"], volume["next"], subject=volume["name"])
    for node in cluster["nodes"]:
        name = node["name"]
        if not node["up"]:
            step = f"on {name}:  systemctl status repld"
            if node["state"] != "removed":
                step += f"   (if it is lost:  replctl node remove {name})"
            yield Finding(_DEGRADED, "node-down", "it is down", step, subject=name)
        elif problem := node.get("problem"):
            step = problem["next"] and f"on {name}:  {problem['next']}"
            yield replace(_of_problem(_DEGRADED, "node", problem), next_step=step, subject=name)
        for disk in node.get("disks", ()) if node["up"] else ():
            if disk["why"]:
                yield Finding(_DEGRADED, "disk", disk["why"], disk["next"], subject=name)
    for stray in cluster.get("strays", ()):
        why, step = stray["why"], stray["next"]
        yield Finding(_DEGRADED, "stray", why, step, code="STRAY_ENTRY", subject=stray["name"])
    voters = cluster.get("voters", [])
    spare = {each["name"] for each in cluster["nodes"] if each["up"] and each["state"] == "active"}
    spare -= {each["name"] for each in voters}
    for voter in (each for each in voters if not each["usable"]):
        name = voter_name(voter)
        step = f"on {name}:  systemctl status repl-voter"
        if spare:
            step += f"   (if it is lost, on {min(spare)}:  replctl cluster vote --from {name})"
        why = f"its voter cannot be used: {voter['why']}"
        yield Finding(_DEGRADED, "voter-down", why, step, code="VOTER_DOWN", subject=name)


# The facts and words that the rules share with the lines of the status.


def backup_problem(volume: VolumeStatus) -> ProblemStatus | None:
    """Return why the scheduled backup has failed, or else that it is overdue or damaged."""
    if not (found := volume.get("backup")):
        return None
    return found["failure"] or found["overdue"] or found.get("damaged")


def snapshots_trouble(volume: VolumeStatus) -> tuple[str, str] | None:
    """Return what is wrong with the snapshots on this node, and what to run."""
    if (found := volume.get("snapshots")) is None:
        return None
    listing = f"replctl snapshot list {volume['name']}"
    if (rollback := found["rollback"]) is not None and (problem := rollback["problem"]):
        return problem["why"], problem["next"]
    if rollback is not None and not volume.get("standby"):
        wait = "wait; if no node is primary, promote one, which finishes it"
        return "a rollback or a restore has not ended", wait
    if found["damaged"]:
        return (
            "a snapshot is damaged on this node",
            f"replctl verify {volume['name']} --heal; if it stays, delete it:  {listing}",
        )
    if (loss := found["loss"]) is not None:
        return loss["why"], loss["next"]
    if found["low"]:
        used, limit = (
            units.format_size(found["used_bytes"]),
            units.format_size(found["limit_bytes"]),
        )
        why = f"its snapshots take {used} of {limit}, and at the limit the oldest is given up"
        return (
            why,
            f"delete snapshots, free space in snapshot_dir, or raise snapshot_size:  {listing}",
        )
    return None


def _absent_worker(volume: VolumeStatus) -> str:
    """Return why the volume's worker is not at work; "" if it is."""
    if transition := worker_transition(volume):
        return f"its worker process is {transition}"
    return "its worker process does not respond" if is_worker_silent(volume) else ""


def primary_services(volume: VolumeStatus) -> str | None:
    """Return the state of the services on the primary; None if there is none, or it is unknown."""
    if (services := volume.get("services")) is None:
        return None
    if volume["role"] == "primary":
        return services["state"]
    has_primary = any(peer["role"] == "primary" for peer in volume["peers"])
    return services["peer_state"] if has_primary else None


def services_trouble(volume: VolumeStatus) -> tuple[str, str] | None:
    """Return why the services do not run, or would not on the other node, and what to run."""
    if primary_services(volume) == "held":
        return "an operator has stopped its services", f"replctl services start {volume['name']}"
    blockers = services["blockers"] if (services := volume.get("services")) else []
    peers, is_primary = [peer["name"] for peer in volume["peers"]], volume["role"] == "primary"
    # The primary's reasons come first.
    first = min(blockers, key=lambda each: (each.get("node") in peers) == is_primary, default=None)
    return None if first is None else (first["why"], first["next"])


def _has_no_usable_peer(volume: VolumeStatus) -> bool:
    """Return whether every peer refuses the connection and reports no usable replica."""
    return bool(volume["peers"]) and all(
        peer["connection_state"] == "refused"
        and peer["disk_state"] not in ("up-to-date", "consistent")
        for peer in volume["peers"]
    )


def _awaits_peer(volume: VolumeStatus) -> str:
    """Return the peer on which a new volume has yet to be created; "" if there is none."""
    for peer in volume["peers"] if volume["generation"]["counter"] == 0 else ():
        if (problem := peer.get("link_problem")) and problem["code"] == "LINK_UNKNOWN_VOLUME":
            return peer["name"]
    return ""


def describe_differences(volume: VolumeStatus) -> str:
    """Return how much a verify has found to differ; "" for nothing."""
    if (found := volume.get("verify")) is None or not found["differing_bytes"]:
        return ""
    ranges = "1 range" if found["range_count"] == 1 else f"{found['range_count']} ranges"
    return f"the replicas differ in {units.format_size(found['differing_bytes'])}, in {ranges}"


def describe_damage(volume: VolumeStatus) -> str:
    """Return how much is damaged on which node, apart from what is lost; "" for nothing."""
    if (found := volume.get("verify")) is None:
        return ""
    parts = [
        f"{units.format_size(count_bytes)} is damaged on {node}"
        for node, damage in sorted(found["damage"].items())
        if (count_bytes := damage["damaged_bytes"] - found["lost_bytes"]) > 0
    ]
    return " and ".join(parts)


def describe_loss(volume: VolumeStatus) -> str:
    """Return how much is damaged on every replica; "" for nothing."""
    if (found := volume.get("verify")) is None or not found["lost_bytes"]:
        return ""
    where = "both replicas" if volume["peers"] else "its only replica"
    return f"{units.format_size(found['lost_bytes'])} is lost: it is damaged on {where}"


def describe_slow(peer: PeerStatus) -> str:
    """Describe a slow peer's outstanding request and its timeout; "" if it is not slow."""
    if (slow_s := peer.get("slow_s")) is None:
        return ""
    what = peer.get("slow_why") or "no reply"
    text = f"{peer['name']} is slow: {what} for {slow_s:.1f} s"
    if (limit_s := peer.get("dropped_after_s")) is None:
        return text
    return f"{text}; it is dropped after {limit_s:g} s"


def _describe_peer(peer: PeerStatus) -> str:
    """Return how a peer falls short of being in sync: "not connected to beta"."""
    name, behind_bytes = peer["name"], peer["out_of_sync_bytes"]
    behind = f", {units.format_size(behind_bytes)} out of sync" if behind_bytes else ""
    if not is_connected(peer):
        return f"not connected to {name} ({peer['connection_state']}){behind}"
    if resync := peer["resync"]:
        left = units.format_size(resync["remaining_bytes"])
        if resync["stalled"]:
            return f"resync with {name} is stalled ({resync['stalled']}), {left} left"
        return f"resync with {name} in progress, {left} left"
    if peer["replication_state"] != "established":
        return f"replication with {name} is {peer['replication_state']}{behind}"
    return f"the replica on {name} is {peer['disk_state']}{behind}"


def has_lost_redundancy(volume: VolumeStatus) -> bool:
    """Return whether a volume that is at work, and should have two replicas, lacks one."""
    is_at_work = not (_absent_worker(volume) or is_stopped(volume) or _awaits_peer(volume))
    return is_at_work and bool(volume["peers"]) and not is_in_sync(volume)
