"""The words for the whole cluster, which `replctl list` and the web page share."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from repl.api import copies, disk_view, health, usage_view
from repl.api.explanations import ANY_VOLUME, for_any_volume
from repl.api.finding import Finding, Level
from repl.api.remarks import ago, listed
from repl.api.schema import (
    UNKNOWN,
    ClusterStatus,
    ListedKept,
    ListedNode,
    ListedVolume,
    VoterStatus,
)
from repl.api.status import voter_name
from repl.messages import units
from repl.messages.fences import describe_hold

NODE_HEADS: Final = (
    "NODE",
    "STATE",
    "ADDRESS",
    "ZONE",
    "USED",
    "ROOM",
    "REPLICAS",
    "PRIMARIES",
    "VOTE",
    "VERSION",
)
VOLUME_HEADS: Final = (
    "VOLUME",
    "HEALTH",
    "SIZE",
    "USED",
    "SNAPSHOTS",
    "PRIMARY",
    "REPLICAS",
    "STATE",
)
KEPT_HEADS: Final = ("VOLUME", "ID", "NODE", "CAUSE", "DATA", "USED", "SNAPSHOTS", "SINCE", "LEFT")
_NAMES_MAX: Final = 4
_EXPLANATIONS_MAX: Final = 10


def level(cluster: ClusterStatus) -> Level:
    """Return the level of the worst finding."""
    return next((each.level for each in health.of_cluster(cluster)), Level.OK)


def _down(cluster: ClusterStatus) -> list[str]:
    return [each["name"] for each in cluster["nodes"] if not each["up"]]


def headline(cluster: ClusterStatus) -> str:
    """Return the verdict in one line."""
    return f"{level(cluster).name}  {sentence(cluster)}"


def sentence(cluster: ClusterStatus) -> str:
    """Return what follows the level in the verdict."""
    if cluster["stale"]:
        return f"Without etcd, {cluster['node']} knows only its own state: {cluster['stale']}"
    total = len(cluster["volumes"])
    needy, down = sum(each["level"] != "ok" for each in cluster["volumes"]), _down(cluster)
    nodes = f"{_counted(len(cluster['nodes']), 'node')} up."
    if down:
        nodes = f"{listed(down, _NAMES_MAX)} {'is' if len(down) == 1 else 'are'} down."
    if unknown := [each["name"] for each in cluster["nodes"] if not is_known(cluster, each)]:
        silence = f"No current report from {listed(unknown, _NAMES_MAX)}."
        nodes = f"{nodes} {silence}" if down else silence
    if disks := disk_view.needy(cluster):
        nodes += f" {_counted(len(disks), 'disk')} unusable."
    volumes = f"{_counted(total, 'volume')} healthy." if total else "There is no volume yet."
    if needy:
        volumes = f"{needy} of {total} volumes {'needs' if needy == 1 else 'need'} attention."
        volumes += _of_three_replicas(cluster)
    findings = health.of_cluster(cluster)
    for cause, words in (
        ("voter-down", "A voter is down"),
        ("stranger", "Nodes that see a stranger"),
        ("node", "A node needs attention"),
        ("stray", "An entry is a stray"),
    ):
        if names := [each.subject for each in findings if each.cause == cause]:
            nodes += f" {words}: {listed(names, _NAMES_MAX)}."
    return f"{nodes} {volumes}"


def _of_three_replicas(cluster: ClusterStatus) -> str:
    """Name the volumes that have one of three replicas left, and then those that have two."""
    text = ""
    for count, words in ((1, "One copy left"), (2, "Two of three replicas, still redundant")):
        if names := [each["name"] for each in cluster["volumes"] if _remaining(each) == count]:
            text += f" {words}: {listed(names, _NAMES_MAX)}."
    return text


def _remaining(volume: ListedVolume) -> int:
    """Return how many replicas are in sync, if some of three are not. Otherwise return 0."""
    replicas = volume.get("replicas")
    if not replicas or volume["is_creating"] or len(replicas["in_sync"]) >= replicas["wanted"]:
        return 0
    return len(replicas["in_sync"])


def _counted(count: int, noun: str) -> str:
    return f"1 {noun} is" if count == 1 else f"{count} {noun}s are"


def is_known(cluster: ClusterStatus, node: ListedNode) -> bool:
    """Return whether a node's state is current. Without etcd, only the answering node's is."""
    if cluster["stale"]:
        return node["name"] == cluster["node"]
    return not node["up"] or node.get("is_confirmed", True)


def node_row(cluster: ClusterStatus, node: ListedNode) -> tuple[str, ...]:
    """Return the cells under `NODE_HEADS`."""
    is_current = is_known(cluster, node)
    states = [("up" if node["up"] else "down") if is_current else UNKNOWN]
    states += [node["state"]] if node["state"] != "active" else []
    return (
        node["name"],
        ", ".join(states),
        node["address"],
        node["zone"] or "-",
        usage_view.size_cell(node.get("used_bytes") if is_current else None),
        units.format_size(node["room_bytes"]) if node["up"] and is_current else "-",
        str(node["replicas"]),
        str(node["primaries"]) if is_current else "-",
        next((_vote(v) for v in cluster.get("voters", ()) if v["name"] == node["name"]), "-"),
        node["version"] or "-",
    )


def witnesses(cluster: ClusterStatus) -> list[VoterStatus]:
    """Return the voters that run on no node."""
    nodes = {each["name"] for each in cluster["nodes"]}
    return [each for each in cluster.get("voters", ()) if each["name"] not in nodes]


def witness_row(voter: VoterStatus) -> tuple[str, ...]:
    """Return the cells under `NODE_HEADS`."""
    state, address = "up" if voter["usable"] else "down", voter["endpoint"].partition("//")[2]
    of_nodes = ("-", "-", "-", "-", "-")
    return voter_name(voter), f"{state}, witness", address, *of_nodes, _vote(voter), "-"


def _vote(voter: VoterStatus) -> str:
    return "yes" if voter["usable"] else "down"


def volume_row(cluster: ClusterStatus, volume: ListedVolume) -> tuple[str, ...]:
    """Return the cells under `VOLUME_HEADS`."""
    size = units.format_size(volume["size_bytes"]) if volume["size_bytes"] else "-"
    nodes = ", ".join(volume["nodes"])
    sizes = (size, *usage_view.summary_cells(volume))
    replicas = volume.get("replicas")
    if cluster["stale"]:  # a volume would look critical only because its nodes are not heard
        primary = cluster["node"] if volume["primary"] == cluster["node"] else "-"
        return volume["name"], UNKNOWN, *sizes, primary, nodes, "-"
    states = [_sync_state(volume)]
    if replicas:
        shown = {replicas["follower"]: f"{replicas['follower']} (follower)"}
        nodes = ", ".join(shown.get(each, each) for each in volume["nodes"])
    if replicas and replicas["change"] and not volume["move"]:
        states.append(copies.describe_change(replicas["change"]))
    if move := volume["move"]:
        verb = "rebuilding" if move["is_replacement"] else "moving"
        states.append(f"{verb} from {move['leaving']} to {move['to']}")
    states += [f"{volume['percent']} %"] if volume["percent"] is not None else []
    if holder := volume["holder"]:
        second = volume.get("second_holder")
        states.append(describe_hold(f"{holder} and {second}" if second else holder))
    states += ["in the files"] if volume["id"] is None else []
    primary = volume["primary"] or "-"
    return volume["name"], volume["level"], *sizes, primary, nodes, ", ".join(states)


def _sync_state(volume: ListedVolume) -> str:
    if volume["is_creating"]:
        return "being created"
    if volume["in_sync"]:
        return "in sync"
    words = {1: "one copy left", 2: "2 of 3 in sync, still redundant"}
    return words.get(_remaining(volume), "not in sync")


def kept_row(kept: ListedKept) -> tuple[str, ...]:
    """Return the cells under `KEPT_HEADS`."""
    until_s = kept["until_s"]
    return (
        kept["name"],
        kept.get("copy_id") or kept["id"],
        kept["node"] if kept["up"] else f"{kept['node']} (down)",
        kept["cause"],
        kept["data"],
        units.format_size(kept["used_bytes"]),
        str(kept["snapshots"]),
        ago(kept["since_s"]),
        "stays" if until_s is None else units.describe_duration(max(0, until_s - time.time())),
    )


def claim_of(subject: Mapping[str, Any]) -> str:
    """Return NAMESPACE/NAME for a volume, a kept replica or a backup; "" if it has no claim."""
    return f"{pvc['namespace']}/{pvc['name']}" if (pvc := subject.get("pvc")) else ""


def with_labels(
    heads: tuple[str, ...], rows: list[tuple[str, ...]], subjects: Sequence[Mapping[str, Any]]
) -> tuple[tuple[str, ...], list[tuple[str, ...]]]:
    """Add the columns CLAIM and OWNER to a table, each if the subject of any row has one."""
    columns = {
        "CLAIM": [claim_of(each) for each in subjects],
        "OWNER": [each.get("owner", "") for each in subjects],
    }
    for head, cells in columns.items():
        if any(cells):
            heads = (*heads, head)
            rows = [(*row, cell or "-") for row, cell in zip(rows, cells, strict=True)]
    return heads, rows


def explanations(cluster: ClusterStatus) -> list[tuple[str, str, str]]:
    """Return (subjects, why, next), the worst first. One cause is told once for all its volumes."""
    alike: dict[tuple[str, str, str], list[Finding]] = {}
    for each in health.of_cluster(cluster):
        if each.sentence and each.subject:
            is_volume = each.cause == "volume"
            step = for_any_volume(each.next_step, each.subject) if is_volume else each.next_step
            alike.setdefault((each.cause, each.sentence, step), []).append(each)
    told = []
    for (_cause, why, step), found in list(alike.items())[:_EXPLANATIONS_MAX]:
        names, own_step = listed([each.subject for each in found], _NAMES_MAX), found[0].next_step
        if len(found) > 1 and step != own_step:
            names, own_step = f"{names} ({ANY_VOLUME} is each of them)", step
        told.append((names, why, own_step))
    return told


def settings_lines(settings: Mapping[str, Any], prefix: str = "") -> Iterator[str]:
    """Yield each setting in the form that `replctl set` takes."""
    for key, value in settings.items():
        if isinstance(value, dict):
            yield from settings_lines(value, f"{prefix}{key}.")
        else:
            yield f"{prefix}{key}={value if isinstance(value, str) else json.dumps(value)}"
