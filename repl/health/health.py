"""The ranked findings about a volume, a node or the cluster, and the verdict on a volume.

The rules about a volume are in `repl.health.features`. CRITICAL needs an operator now. DEGRADED
means that redundancy or a safeguard is lost or at risk, or that something waits.

The findings depend only on the status. The daemon publishes them as `findings`, and the worst as
`health`. `replctl` computes them with the same rules, so that it also works with an older daemon.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from repl.api import copies
from repl.api.schema import (
    ClusterStatus,
    FindingStatus,
    ListedNode,
    ListedVolume,
    NodeStatus,
    VolumeStatus,
    VoterStatus,
)
from repl.api.status import is_split_brain, is_stopped, node_of_voter, voter_name
from repl.health import disk_view, network_paths
from repl.health.features import (
    backups,
    checked_reads,
    disks,
    failover,
    integrity,
    replication,
    services,
    serving,
    sick_replicas,
    snapshots,
    three,
)
from repl.health.finding import (
    CRITICAL,
    DEGRADED,
    NOTE,
    Finding,
    Findings,
    Level,
    from_problem,
    from_worker,
    ranked,
)
from repl.messages.steps import Advice, Step, Steps

_FEATURES: Final = (
    serving,
    replication,
    three,
    sick_replicas,
    disks,
    failover,
    services,
    integrity,
    checked_reads,
    snapshots,
    backups,
)
_RULES: Final = [rule for feature in _FEATURES for rule in feature.RULES]

#: After another refused reload, the daemon would still start with its files.
_UNUSABLE_FILES = ("CONFIG_INVALID", "CONFIG_UNREADABLE")
#: The causes that say no more than that another replica is not in sync.
_OF_A_MISSING_REPLICA: Final = (
    "peer-away",
    "peer-behind",
    "one-copy",
    "two-of-three",
    "no-forwarding",
)
#: The failover blockers that say no more than that a voter cannot be used.
VOTER_BLOCKERS: Final = ("VOTER_DOWN", "VOTER_BEHIND")
#: Until a node has been down for this long, the advice does not take it for lost.
REBOOT_S = 600.0


def of_volume(volume: VolumeStatus) -> list[Finding]:
    """Return the findings about a volume, the worst first."""
    namesake = volume.get("namesake")
    if namesake and volume.get("is_former"):
        return [from_problem(DEGRADED, "former", namesake)]
    if is_stopped(volume):
        return [from_worker(volume, DEGRADED, "stopped", "stopped on this node")]
    found = ranked(finding for rule in _RULES for finding in rule(volume))
    if node := volume.get("answered_by"):
        found = [replace(each, steps=each.advice.commands_on(node)) for each in found]
    if namesake:
        sentence = f"This is the present {volume['name']}, as {node} sees it. {namesake['why']}."
        found.append(Finding(NOTE, "former", sentence, code=namesake["code"]))
    return found


def judge_volume(volume: VolumeStatus, findings: Sequence[Finding] | None = None) -> Finding:
    """Return the verdict on a volume. `findings` is the result of `of_volume`, if it is at hand."""
    found = of_volume(volume) if findings is None else findings
    if found and found[0].level is not Level.OK:
        return found[0]
    sentence = "in sync" if volume["peers"] else "healthy; it has no peer"
    return Finding(Level.OK, "none", sentence, Advice.from_json(volume), volume["why"])


def is_due_to_absence(volume: VolumeStatus, finding: FindingStatus) -> bool:
    """Return whether a finding would end if all other replicas and all voters were back."""
    if finding["cause"] == "no-failover":
        return finding["code"] in ("PEER_NOT_IN_SYNC", *VOTER_BLOCKERS)
    if finding["cause"] not in _OF_A_MISSING_REPLICA or volume.get("cut_by"):
        return False
    for peer in copies.links(volume):
        is_refused = peer["connection_state"] == "refused" and peer["disk_state"] != "failed"
        if is_refused or is_split_brain(peer) or peer.get("enabled") is False:
            return False
    return True


def worst_first(volumes: Sequence[VolumeStatus]) -> list[tuple[VolumeStatus, Finding]]:
    """Return the volumes with their verdicts, ranked."""
    verdicts = [judge_volume(volume) for volume in volumes]
    volume_of = {id(verdict): volume for verdict, volume in zip(verdicts, volumes, strict=True)}
    return [(volume_of[id(verdict)], verdict) for verdict in ranked(verdicts)]


def of_node(node: NodeStatus) -> list[Finding]:
    """Return the findings about a node apart from its volumes, the worst first."""
    return ranked(_node(node))


def _node(node: NodeStatus) -> Findings:
    if held := node.get("held_back"):
        yield from_problem(CRITICAL, "stranger" if held["code"] == "STRANGER" else "node", held)
    for stranger in node.get("strangers", ()):
        yield from_problem(DEGRADED, "stranger", stranger)
    yield from network_paths.of_node(node)
    for listener in node["listeners"]:
        if listener["waiting"]:
            why, step = listener["why"], Advice.from_json(listener)
            yield Finding(DEGRADED, "node", why, step, code="ADDRESS_WAITING")
    problems = [certificate["problem"] for certificate in node.get("certificates", ())]
    problems += node.get("missing_volumes", ())
    problems.append(watchdog["problem"] if (watchdog := node.get("watchdog")) else None)
    # All voters hold the same data, so one warning stands for all.
    problems += [voter["warning"] for voter in node.get("voters", ()) if voter.get("warning")][:1]
    problems += node["cluster"]["problems"] if "cluster" in node else []
    for problem in filter(None, problems):
        level = CRITICAL if problem["code"] == "WATCHDOG_STARVED" else DEGRADED
        yield from_problem(level, "node", problem)
    for disk in node["cluster"].get("disks", ()) if "cluster" in node else ():
        yield from disk_view.warnings_of(disk)
    for release in node.get("pending_releases", ()):
        name = release["volume"]
        why = f"the release of {name} on {node['node']} is pending: {release['why']}"
        advice = Step("the daemon completes it; if that takes long", f"replctl status {name}")
        yield Finding(DEGRADED, "node", why, advice, code="RELEASE_PENDING")
    config = node.get("config")
    if config and (failure := config["failure"]):
        level, sentence = NOTE, "the last reload was refused"
        if failure["code"] in _UNUSABLE_FILES:
            level, sentence = DEGRADED, "the last reload found the configuration unusable"
        what = f"The last reload changed nothing. {failure['what']}"
        step, why, code = Advice.from_json(failure), failure["why"], failure["code"]
        yield Finding(level, "node", sentence, step, why, code, what)
    for change in config["pending"] if config else ():
        what = f"The new value of {change['key']} is not in effect yet."
        yield Finding(NOTE, "node", what, Advice.from_json(change))
    if (hook := node.get("hook")) and hook["last_failure"]:
        yield Finding(NOTE, "node", hook["last_failure"], code="HOOK_FAILED")


def of_cluster(cluster: ClusterStatus) -> list[Finding]:
    """Return the findings about the cluster's volumes, nodes and voters, the worst first."""
    if why := cluster["stale"]:  # a volume would look critical only because no node is heard
        return [Finding(DEGRADED, "stale", why, _step_without_etcd(cluster))]
    return ranked(
        [
            *_volumes(cluster),
            *_nodes(cluster),
            *_voters(cluster),
            *network_paths.of_cluster(cluster),
        ]
    )


def parts_lacking(cluster: ClusterStatus, volume: ListedVolume) -> tuple[str, ...]:
    """Return the nodes, disks and voters that a volume lacks, as keys for `Finding.part`."""
    parts = []
    for lack in volume.get("lacks", ()):
        if lack["kind"] == "voter":
            parts += [_voter_part(each) for each in cluster.get("voters", ()) if not each["usable"]]
        elif lack["kind"] == "disk":
            parts.append(_disk_part(lack["node"], lack["path"]))
        else:
            parts.append(_node_part(lack["node"]))
    return tuple(parts)


def _node_part(name: str) -> str:
    return f"node {name}"


def _disk_part(node: str, path: str) -> str:
    return f"disk {node} {path}"


def _voter_part(voter: VoterStatus) -> str:
    return f"voter {voter['endpoint']}"


def _step_without_etcd(cluster: ClusterStatus) -> Steps:
    step = "replctl failover status"
    if len(cluster["nodes"]) > 1 or cluster["volumes"]:
        return step
    join = Step(command="replctl cluster join BUNDLE", where="each machine that has not joined yet")
    return Advice(join, Step("if all have", step))


def _volumes(cluster: ClusterStatus) -> Findings:
    for volume in cluster["volumes"]:
        name = volume["name"]
        level = Level.__members__.get(volume["level"].upper(), DEGRADED)
        if volume["why"] or level is not Level.OK:
            parts = parts_lacking(cluster, volume) if volume.get("is_due_to_lacks") else ()
            yield Finding(
                level,
                "volume",
                volume["why"],
                Advice.from_json(volume),
                subject=name,
                follows=parts,
            )
        if other := volume.get("other_problem"):
            yield Finding(DEGRADED, "volume", other["why"], Advice.from_json(other), subject=name)
    for stray in cluster.get("strays", ()):
        why, step = stray["why"], Advice.from_json(stray)
        yield Finding(DEGRADED, "stray", why, step, code="STRAY_ENTRY", subject=stray["name"])


def _nodes(cluster: ClusterStatus) -> Findings:
    for node in cluster["nodes"]:
        name = node["name"]
        part = _node_part(name)
        if address := node.get("answers_at"):
            why = f"it does not report to etcd, but answers at {address}"
            step: Steps = Step("check its network to etcd", "replctl status", node=name)
            yield Finding(DEGRADED, "node-down", why, step, subject=name, part=part)
        elif not node["up"]:
            step = _step_for_down(cluster, node)
            yield Finding(DEGRADED, "node-down", "it is down", step, subject=name, part=part)
        elif not node.get("is_confirmed", True):
            why = "it has not reported lately"
            step = Step(command="replctl status", node=name)
            yield Finding(DEGRADED, "node-unknown", why, step, subject=name, part=part)
        elif (problem := node.get("problem")) and problem["code"] == "STRANGER":
            yield replace(from_problem(DEGRADED, "stranger", problem), subject=name)
        elif problem and problem["code"] != network_paths.CODE:
            step = Advice.from_json(problem).on(name)
            yield replace(from_problem(DEGRADED, "node", problem), steps=step, subject=name)
        for disk in node.get("disks", ()) if node["up"] else ():
            yield from (replace(each, subject=name) for each in disk_view.warnings_of(disk))
            if disk["why"]:
                part = _disk_part(name, disk["path"])
                yield Finding(
                    DEGRADED, "disk", disk["why"], Advice.from_json(disk), subject=name, part=part
                )


def _step_for_down(cluster: ClusterStatus, node: ListedNode) -> Advice:
    name = node["name"]
    step = Advice(Step(command="systemctl status repld", node=name))
    if any(_silent_node_of(cluster, each) == name for each in cluster.get("voters", ())):
        step = Advice(
            Step(f"start {name}", node=name),
            Step("if it runs", "systemctl status repld repl-voter", node=name),
        )
    since_s = node.get("down_since_s")
    may_be_rebooting = since_s is not None and 0 <= time.time() - since_s < REBOOT_S
    if node["state"] == "removed" or may_be_rebooting:
        return step
    return Advice(
        step,
        Step("if it is lost, replace it", f"replctl cluster replace {name} --dir DIR"),
        Step("or go on without it", f"replctl node remove {name}", loses=f"what only {name} has"),
    )


def _silent_node_of(cluster: ClusterStatus, voter: VoterStatus) -> str:
    """Return the node of a voter that does not even answer, as if its machine were off; or ""."""
    if voter["usable"] or voter.get("is_running"):
        return ""
    return node_of_voter(cluster, voter)


def _voters(cluster: ClusterStatus) -> Findings:
    voters = cluster.get("voters", [])
    spare = {each["name"] for each in cluster["nodes"] if each["up"] and each["state"] == "active"}
    spare -= {node_of_voter(cluster, each) for each in voters}
    # A removed node is not coming back, so its vote needs a step of its own.
    node_names = [each["name"] for each in cluster["nodes"] if each["state"] != "removed"]
    for voter in (each for each in voters if not each["usable"]):
        name = voter_name(voter)
        step = Advice(Step(command="systemctl status repl-voter", node=name))
        if not voter["name"]:  # etcd lists the name of every voter that has ever started
            step += Step("if it has not joined yet", "replctl cluster join BUNDLE", node=name)
        if spare:
            step += Step("if it is lost", f"replctl cluster vote --from {name}", node=min(spare))
        node = _silent_node_of(cluster, voter)
        yield Finding(
            DEGRADED,
            "voter-down",
            f"its voter cannot be used: {voter['why']}",
            step,
            why=voter["why"],
            code="VOTER_DOWN",
            subject=name,
            part=_voter_part(voter),
            follows=(_node_part(node),) if node in node_names else (),
        )
