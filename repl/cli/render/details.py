"""The lines that `replctl status --verbose` adds."""

from __future__ import annotations

from collections.abc import Iterator

from repl.api import copies
from repl.api.schema import NodeStatus, VolumeStatus
from repl.health import lane, usage_view
from repl.health.remarks import moment
from repl.health.summaries import Line


def of_node(node: NodeStatus) -> Iterator[Line]:
    """Yield the daemon's version, its listeners, its watchdog and its voters."""
    yield "Version", f"repld {node['version']}, {node['build']}"
    if socket := node["nbd"]["socket"]:
        yield "Listens", f"[nbd] socket on {socket}"
    for listener in node["listeners"]:
        yield "Listens", f"{listener['setting']} on {listener['address']}"
    if watchdog := node.get("watchdog"):
        state = "armed" if watchdog["armed"] else "not armed"
        yield "Watchdog", f"{watchdog['device']}, {watchdog['timeout_s']:g} s, {state}"
    for voter in node.get("voters", ()):
        state = "usable" if voter["usable"] else voter["why"] or "not usable"
        endpoint = f"{voter['endpoint']}: "
        yield "Voter", endpoint + state.removeprefix(endpoint)


def of_volume(volume: VolumeStatus) -> Iterator[Line]:
    """Yield a volume's clients, usage, generation, last handshakes, worker and lane."""
    if not volume.get("forwarding"):  # Otherwise the summary lists them, with their routes.
        yield "Clients", _clients(volume)
    if "usage" in volume:
        yield "Usage", usage_view.describe(volume["usage"])
    yield "Lineage", _generation(volume)
    for peer in copies.links(volume):
        if (handshake := peer.get("last_handshake")) and handshake["sentence"]:
            yield "", f"last handshake with {peer['name']}: {handshake['sentence']}"
    if pid := volume["worker_pid"]:
        found = volume.get("disk_io")
        disk_io = f", {found['cache']} I/O through {found['engine']}" if found else ""
        yield "Worker", f"pid {pid}{disk_io}"
    if "lane" in volume:
        yield from lane.lines(volume["lane"])


def _clients(volume: VolumeStatus) -> str:
    count, names = volume["clients"], volume["client_names"]
    unnamed = [f"{count - len(names)} more"] if count > len(names) else []
    return f"{count}: {', '.join([*names, *unnamed])}" if names else str(count or "none")


def _generation(volume: VolumeStatus) -> str:
    found = volume["generation"]
    if not found["counter"]:
        return "no generation"
    when = moment(found.get("made_at_s"))
    parts = (
        f"generation {found['counter']} ({found['id']})",
        f"since {when}" if when else "",
        ": ".join(filter(None, (found.get("origin"), found.get("permit")))),
    )
    return ", ".join(filter(None, parts))
