"""The words for the whole cluster, which `replctl list` and the web page share."""

from __future__ import annotations

import shlex
import time
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from repl.api import copies
from repl.api.claims import claim_of
from repl.api.schema import (
    UNKNOWN,
    ClusterMessage,
    ClusterStatus,
    ListedKept,
    ListedNode,
    ListedVolume,
    VoterStatus,
)
from repl.api.status import node_of_voter, voter_name
from repl.health import disk_view, folding, health, usage_view
from repl.health.finding import Level
from repl.health.remarks import ago, listed
from repl.messages import units
from repl.messages.fences import describe_hold
from repl.messages.plurals import counted, share_of_volumes
from repl.messages.settings import value_text

NODE_HEADS: Final = (
    "NODE",
    "STATE",
    "ADDRESS",
    "ZONE",
    "USED",
    "AVAILABLE",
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
#: People are shown no more messages than this.
MESSAGES_MAX: Final = 10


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
    messages = folding.messages(cluster)
    outages = [each for each in messages if each["is_in_headline"]]
    sentences = [f"{each['sentence']}." for each in outages] or list(_of_machines(cluster))
    if disks := disk_view.needy(cluster):
        sentences.append(f"{counted(len(disks), 'disk is', 'disks are')} unusable.")
    findings = health.of_cluster(cluster)
    if short := sum(each.code in ("DISK_FILLING", "DISK_NEARLY_FULL") for each in findings):
        sentences.append(f"{counted(short, 'disk is', 'disks are')} short of space.")
    if any(each.code == "OVERCOMMIT_REFUSED" for each in findings):
        sentences.append("Over-commit is not in effect on a disk.")
    for cause, singular, plural in (
        ("stranger", "sees a stranger", "see a stranger"),
        ("node", "needs attention", "need attention"),
        ("stray", "is a stray entry", "are stray entries"),
    ):
        if names := [each.subject for each in findings if each.cause == cause]:
            sentences.append(_say(names, singular, plural))
    if any(each.cause == "path" for each in findings):
        sentences.append("A network path is faulty.")
    return " ".join([*sentences, *_of_volumes(cluster, messages)])


def _say(names: Sequence[str], singular: str, plural: str) -> str:
    return f"{listed(names, _NAMES_MAX)} {singular if len(names) == 1 else plural}."


def _of_machines(cluster: ClusterStatus) -> Iterator[str]:
    """Yield the sentences for no outage, or for too many to describe each."""
    down = _down(cluster)
    unknown = [each["name"] for each in cluster["nodes"] if not is_known(cluster, each)]
    if down:
        yield _say(down, "is down", "are down")
    if unknown:
        yield _say(unknown, "has not reported lately", "have not reported lately")
    if not (down or unknown):
        yield f"{counted(len(cluster['nodes']), 'node is', 'nodes are')} up."
    if voters := [voter_name(each) for each in cluster.get("voters", ()) if not each["usable"]]:
        yield _say(voters, "cannot vote", "cannot vote")


def _of_volumes(cluster: ClusterStatus, messages: Sequence[ClusterMessage]) -> Iterator[str]:
    """Yield the sentences for what the outages in the headline have not said of the volumes."""
    total = len(cluster["volumes"])
    told = {name for each in messages if each["is_in_headline"] for name in each["volumes"]}
    untold = {name for each in messages if not each["is_in_headline"] for name in each["volumes"]}
    explained = told - untold
    needy = [v for v in cluster["volumes"] if v["level"] != "ok" and v["name"] not in explained]
    if needy and told:
        yield _say([each["name"] for each in needy], "also needs attention", "also need attention")
    elif needy:
        yield f"{share_of_volumes(len(needy), total, 'needs', 'need')} attention."
    elif not total:
        yield "There is no volume yet."
    elif not told:
        yield f"{counted(total, 'volume is', 'volumes are')} healthy."
    for count, words in ((1, "One copy left"), (2, "Two of three replicas, still redundant")):
        if names := [each["name"] for each in needy if _remaining(each) == count]:
            yield f"{words}: {listed(names, _NAMES_MAX)}."


def _remaining(volume: ListedVolume) -> int:
    """Return how many replicas are in sync, if some of three are not. Otherwise return 0."""
    replicas = volume.get("replicas")
    if not replicas or volume["is_creating"] or len(replicas["in_sync"]) >= replicas["wanted"]:
        return 0
    return len(replicas["in_sync"])


def is_known(cluster: ClusterStatus, node: ListedNode) -> bool:
    """Return whether a node's state is current. Without etcd, only the answering node's is."""
    if cluster["stale"]:
        return node["name"] == cluster["node"]
    return not node["up"] or node.get("is_confirmed", True)


def node_row(cluster: ClusterStatus, node: ListedNode) -> tuple[str, ...]:
    """Return the cells under `NODE_HEADS`."""
    is_current = is_known(cluster, node)
    states = [("up" if node["up"] else "down") if is_current else UNKNOWN]
    if node.get("answers_at"):
        states = ["no etcd"]
    states += [node["state"]] if node["state"] != "active" else []
    return (
        node["name"],
        ", ".join(states),
        ", ".join(node.get("addresses") or [node["address"]]),
        node["zone"] or "-",
        usage_view.size_cell(node.get("used_bytes") if is_current else None),
        units.format_size(node["room_bytes"]) if node["up"] and is_current else "-",
        str(node["replicas"]),
        str(node["primaries"]) if is_current else "-",
        _vote_of_node(cluster, node["name"]),
        node["version"] or "-",
    )


def witnesses(cluster: ClusterStatus) -> list[VoterStatus]:
    """Return the voters that run on no known node."""
    return [each for each in cluster.get("voters", ()) if not node_of_voter(cluster, each)]


def witness_row(voter: VoterStatus) -> tuple[str, ...]:
    """Return the cells under `NODE_HEADS`."""
    is_up = voter["usable"] or voter.get("is_running", False)
    state = "up, witness" if is_up else "down, witness"
    if not voter["name"]:  # it may as well be a node that has not joined yet
        state = "up" if is_up else UNKNOWN
    cells = {
        "NODE": voter_name(voter),
        "STATE": state,
        "ADDRESS": voter["endpoint"].partition("//")[2],
        "VOTE": _vote(voter),
    }
    return tuple(cells.get(head, "-") for head in NODE_HEADS)


def _vote_of_node(cluster: ClusterStatus, name: str) -> str:
    for voter in cluster.get("voters", ()):
        if node_of_voter(cluster, voter) == name:
            return _vote(voter)
    return "-"


def _vote(voter: VoterStatus) -> str:
    if voter["usable"]:
        return "yes"
    if voter.get("is_running"):
        return "no"
    # A new voter answers nothing until most of the others run, so its silence proves nothing.
    return "down" if voter["name"] else UNKNOWN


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
    if (group := volume.get("group")) and group["leader"] == volume["name"]:
        states.append(f"mounts {' and '.join(group['mounted'])}")
    elif group:
        states.append(f"mounted by {group['leader']}")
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


def settings_lines(settings: Mapping[str, Any], prefix: str = "") -> Iterator[str]:
    """Yield each setting in the form that `replctl set` takes from a shell."""
    for key, value in settings.items():
        if isinstance(value, dict):
            yield from settings_lines(value, f"{prefix}{key}.")
        else:
            yield f"{prefix}{key}={shlex.quote(value_text(value))}"
