"""The words for the whole cluster, which `replctl list` and the web page share."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator, Mapping
from typing import Any, Final

from repl.api.remarks import ago, listed
from repl.api.schema import UNKNOWN, ClusterStatus, ListedKept, ListedNode, ListedVolume
from repl.vocabulary import units

NODE_HEADS: Final = ("NODE", "STATE", "ADDRESS", "ZONE", "ROOM", "REPLICAS", "PRIMARIES")
VOLUME_HEADS: Final = ("VOLUME", "HEALTH", "SIZE", "PRIMARY", "REPLICAS", "STATE")
KEPT_HEADS: Final = ("VOLUME", "ID", "NODE", "CAUSE", "DATA", "USED", "SNAPSHOTS", "SINCE", "LEFT")
_NAMES_MAX: Final = 4
_EXPLANATIONS_MAX: Final = 10


def level(cluster: ClusterStatus) -> str:
    """Return `ok`, `degraded` or `critical`."""
    levels = {each["level"] for each in cluster["volumes"]}
    if "critical" in levels and not cluster["stale"]:
        return "critical"
    return "degraded" if levels - {"ok"} or cluster["stale"] or _down(cluster) else "ok"


def _down(cluster: ClusterStatus) -> list[str]:
    return [each["name"] for each in cluster["nodes"] if not each["up"]]


def headline(cluster: ClusterStatus) -> str:
    """Return the verdict in one line."""
    return f"{level(cluster).upper()}  {sentence(cluster)}"


def sentence(cluster: ClusterStatus) -> str:
    """Return what follows the level in the verdict."""
    if cluster["stale"]:
        return f"Without etcd, {cluster['node']} knows only its own state: {cluster['stale']}"
    total = len(cluster["volumes"])
    needy, down = sum(each["level"] != "ok" for each in cluster["volumes"]), _down(cluster)
    nodes = f"{_counted(len(cluster['nodes']), 'node')} up."
    if down:
        nodes = f"{listed(down, _NAMES_MAX)} {'is' if len(down) == 1 else 'are'} down."
    volumes = f"{_counted(total, 'volume')} healthy." if total else "There is no volume yet."
    if needy:
        volumes = f"{needy} of {total} volumes {'needs' if needy == 1 else 'need'} attention."
    return f"{nodes} {volumes}"


def _counted(count: int, noun: str) -> str:
    return f"1 {noun} is" if count == 1 else f"{count} {noun}s are"


def is_known(cluster: ClusterStatus, node: ListedNode) -> bool:
    """Return whether a node's state is current. Without etcd, only the answering node's is."""
    return not cluster["stale"] or node["name"] == cluster["node"]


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
        units.format_size(node["room_bytes"]) if node["up"] and is_current else "-",
        str(node["replicas"]),
        str(node["primaries"]) if is_current else "-",
    )


def volume_row(cluster: ClusterStatus, volume: ListedVolume) -> tuple[str, ...]:
    """Return the cells under `VOLUME_HEADS`."""
    size = units.format_size(volume["size_bytes"]) if volume["size_bytes"] else "-"
    nodes = ", ".join(volume["nodes"])
    if cluster["stale"]:  # a volume would look critical only because its nodes are not heard
        primary = cluster["node"] if volume["primary"] == cluster["node"] else "-"
        return volume["name"], UNKNOWN, size, primary, nodes, "-"
    states = ["in sync" if volume["in_sync"] else "not in sync"]
    if volume["is_creating"]:
        states = ["being created"]
    if move := volume["move"]:
        verb = "rebuilding" if move["is_replacement"] else "moving"
        states.append(f"{verb} from {move['leaving']} to {move['to']}")
    states += [f"{volume['percent']} %"] if volume["percent"] is not None else []
    states += [f"attached on {volume['holder']}"] if volume["holder"] else []
    states += ["in the files"] if volume["id"] is None else []
    return volume["name"], volume["level"], size, volume["primary"] or "-", nodes, ", ".join(states)


def kept_row(kept: ListedKept) -> tuple[str, ...]:
    """Return the cells under `KEPT_HEADS`."""
    until_s = kept["until_s"]
    return (
        kept["name"],
        kept["id"],
        kept["node"] if kept["up"] else f"{kept['node']} (down)",
        kept["cause"],
        kept["data"],
        units.format_size(kept["used_bytes"]),
        str(kept["snapshots"]),
        ago(kept["since_s"]),
        "stays" if until_s is None else units.describe_duration(max(0, until_s - time.time())),
    )


def explanations(cluster: ClusterStatus) -> list[tuple[str, str, str]]:
    """Return (volumes, why, next). One cause is told once for all its volumes."""
    names: dict[tuple[str, str], list[str]] = {}
    for volume in cluster["volumes"]:
        if volume["why"] and not cluster["stale"]:
            names.setdefault((volume["why"], volume["next"]), []).append(volume["name"])
    told = [(listed(each, _NAMES_MAX), why, advice) for (why, advice), each in names.items()]
    return told[:_EXPLANATIONS_MAX]


def settings_lines(settings: Mapping[str, Any], prefix: str = "") -> Iterator[str]:
    """Yield each setting in the form that `replctl set` takes."""
    for key, value in settings.items():
        if isinstance(value, dict):
            yield from settings_lines(value, f"{prefix}{key}.")
        else:
            yield f"{prefix}{key}={value if isinstance(value, str) else json.dumps(value)}"
