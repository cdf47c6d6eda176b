"""The text of `replctl status`: the verdict, then each volume with its nodes, reasons and advice.

Every state is shown as a word, and colour only repeats it. The words come from `repl.api`.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from typing import TextIO

from repl.api import copies, progress
from repl.api.schema import NodeStatus, PeerStatus, VolumeStatus
from repl.api.status import (
    is_connected,
    is_diverged_alone,
    is_in_sync,
    is_split_brain,
    read_node,
    unfinished_verify,
)
from repl.cli.render import details
from repl.cli.render.page import BOLD, COLUMNS, GREEN, RED, YELLOW, Page
from repl.cli.render.progress import bar
from repl.health import explanations, headline, health, network_paths, summaries
from repl.health.features import replication, serving
from repl.health.finding import Finding, Level
from repl.health.summaries import Line
from repl.messages import units
from repl.messages.sanitize import one_line

_COLOURS = {Level.OK: GREEN, Level.DEGRADED: YELLOW, Level.CRITICAL: RED}
_INDENT = "   "
_LABEL_CELLS = 8
#: A longer name of a node gets a line of its own.
_LABEL_CELLS_MAX = 18


def render_status(
    status: Mapping[str, object],
    stream: TextIO,
    *,
    verbose: bool = False,
    activity: Mapping[str, Sequence[Line]] | None = None,
    worst_first: bool = False,
) -> str:
    """Return the result of `GET /v1/status` as text, in the width and colours that `stream` has.

    `activity` has further lines for each volume, by its name.
    """
    node, page = read_node(status), Page(stream)
    _add_headline(page, node["node"], node["uptime_s"], headline.judge_node(node))
    names = [
        node["node"],
        *(peer["name"] for volume in node["volumes"] for peer in copies.links(volume)),
        *map(copies.unlinked, node["volumes"]),
    ]
    cells = max([_LABEL_CELLS, *(n for n in map(len, names) if n <= _LABEL_CELLS_MAX)])
    if verbose:
        _add_lines(page, cells, details.of_node(node))
    _add_lines(page, cells, explanations.of_node(node))
    _add_lines(page, cells, (("Path", network_paths.line(each)) for each in node.get("paths", ())))
    _add_lines(page, cells, _snapshot_devices(node))
    volumes = node["volumes"]
    if worst_first:
        volumes = [volume for volume, _verdict in health.worst_first(volumes)]
    explained = explanations.of_volumes(volumes)
    for paragraph in explained.shared.values():
        page.add("")
        _add_lines(page, cells, paragraph)
    for volume in volumes:
        page.add("")
        _add_title(page, volume)
        _add_lines(page, cells, _replicas(node["node"], volume))
        _add_lines(page, cells, _progress(volume, page.is_unicode))
        _add_lines(page, cells, _links(volume))
        _add_lines(page, cells, summaries.lines(volume))
        if verbose:
            _add_lines(page, cells, details.of_volume(volume))
        _add_lines(page, cells, (activity or {}).get(volume["name"], ()))
        _add_lines(page, cells, explained.own[volume["name"]])
    return page.text()


def render_witness(name: str, verdict: Finding, lines: Iterable[Line], stream: TextIO) -> str:
    """Return the status of a witness as text."""
    page = Page(stream)
    _add_headline(page, name, 0, verdict)
    _add_lines(page, _LABEL_CELLS, lines)
    return page.text()


def _add_headline(page: Page, node: str, uptime_s: float, verdict: Finding) -> None:
    """Add the verdict, one sentence a line. The node stands to the right of the first, or below."""
    label, colour = f" {verdict.level.name}  ", _COLOURS[verdict.level]
    first, *rest = re.split(r"(?<=\.) ", one_line(verdict.sentence))
    right = f"node {one_line(node)}"
    if uptime_s:
        right += f", up {units.describe_duration(uptime_s)}"
    gap = min(page.columns or COLUMNS, COLUMNS) - 1 - len(label + first + right)
    page.add(label, first + " " * gap + right if gap >= 3 else first, colour)
    for text in rest if gap >= 3 else (*rest, right):
        page.add(" " * len(label), text)


def _add_title(page: Page, volume: VolumeStatus) -> None:
    size = "size unknown" if not volume["size_bytes"] else units.format_size(volume["size_bytes"])
    level = health.judge_volume(volume).level
    colour = BOLD if level is Level.OK else _COLOURS[level]
    page.add(f" {volume['name']}  ", f"{size}, {replication.redundancy(volume)}", colour)


def _add_lines(page: Page, cells: int, lines: Iterable[Line]) -> None:
    for label, text in lines:
        if len(label) > cells:
            page.add(_INDENT + label)
        shown = "" if len(label) > cells else label
        page.add(f"{_INDENT}{shown:{cells}}  ", text, BOLD if label == "Next" else "")


def _snapshot_devices(node: NodeStatus) -> Iterable[Line]:
    for each in node.get("snapshot_devices", ()):
        text = f"{each['volume']}@{each['snapshot']} is attached read-only as {each['device']}"
        yield "Snapshot", f"{text}; its reads wait: {each['frozen']}" if each["frozen"] else text


def _replicas(node: str, volume: VolumeStatus) -> Iterable[Line]:
    """Yield the role, the disk state and the activity of this node, then of each peer."""
    disk = "diverged" if is_diverged_alone(volume) else volume["disk_state"]
    yield node, _columns(copies.own_role(volume), disk, serving.state(volume))
    for peer in copies.links(volume):
        disk = "diverged" if is_split_brain(peer) else peer["disk_state"]
        yield peer["name"], _columns(copies.role_of(volume, peer), disk, _peer_state(volume, peer))
    if third := copies.unlinked(volume):
        yield third, _columns(*copies.describe_unlinked(volume))


def _columns(role: str, disk: str, activity: str) -> str:
    return f"{role:9}  {disk:12}  {activity}"


def _links(volume: VolumeStatus) -> Iterable[Line]:
    """Yield the state of each connection. With three replicas, it says which node it leads to."""
    for peer in copies.links(volume):
        state = replication.link_line(peer)
        yield "Link", f"to {peer['name']}: {state}" if volume.get("replicas") else state


def _peer_state(volume: VolumeStatus, peer: PeerStatus) -> str:
    if not is_connected(peer):
        state = "split-brain" if peer["connection_state"] == "split-brain" else "not connected"
    else:
        state = replication.peer_state(peer)
    if peer["resync"] is None and (behind_bytes := replication.out_of_sync_bytes(volume, peer)):
        return f"{state}, {units.format_size(behind_bytes)} out of sync"
    return state


def _progress(volume: VolumeStatus, is_unicode: bool) -> Iterable[Line]:
    for peer in copies.links(volume):
        if resync := peer["resync"]:
            way = {"sync-source": f"to {peer['name']}", "sync-target": f"from {peer['name']}"}
            drawn = bar(progress.percent(resync), is_unicode)
            yield "Resync", f"{drawn}  {way.get(peer['replication_state'], '')}"
            yield "", progress.line(resync, progress.of_resync(peer, resync))
            yield from (("", words) for words in progress.bottleneck(resync))
    if (move := volume.get("move")) and (copy := move["progress"]):
        is_planned = is_in_sync(volume)
        drawn = bar(progress.percent(copy), is_unicode)
        yield "Move" if is_planned else "Rebuild", f"{drawn}  to {move['to']}"
        yield "", progress.line(copy, progress.of_copy(copy))
        yield from (("", words) for words in progress.bottleneck(copy, is_planned=is_planned))
    if run := unfinished_verify(volume):
        drawn, name = bar(progress.percent(run), is_unicode), progress.run_name(run)
        yield run["kind"].capitalize(), drawn if name == run["kind"] else f"{drawn}  {name}"
        yield "", progress.line(run, progress.of_verify(run))
