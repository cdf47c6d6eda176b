"""The lines that `replctl status --verbose` adds. Any field of the status may be absent."""

from __future__ import annotations

from collections.abc import Iterator

from repl.api.remarks import moment
from repl.api.schema import NodeStatus, VolumeStatus
from repl.api.wording import Line


def of_node(node: NodeStatus) -> Iterator[Line]:
    """Yield the daemon's version, its listeners, its watchdog and its voters."""
    yield "Version", f"repld {node.get('version', 'unknown')}, {node.get('build', 'unknown')}"
    if (nbd := node.get("nbd")) and (socket := nbd.get("socket")):
        yield "Listens", f"[nbd] socket on {socket}"
    for listener in node.get("listeners", ()):
        yield "Listens", f"{listener.get('setting')} on {listener.get('address')}"
    if watchdog := node.get("watchdog"):
        state = "armed" if watchdog.get("armed") else "not armed"
        yield "Watchdog", f"{watchdog.get('device')}, {watchdog.get('timeout_s', 0):g} s, {state}"
    for voter in node.get("voters", ()):
        state = "usable" if voter.get("usable") else voter.get("why") or "not usable"
        endpoint = f"{voter.get('endpoint')}: "
        yield "Voter", endpoint + state.removeprefix(endpoint)


def of_volume(volume: VolumeStatus) -> Iterator[Line]:
    """Yield a volume's clients, its generation, its last handshakes and its worker."""
    if not volume.get("forwarding"):  # Otherwise the summary lists them, with their routes.
        yield "Clients", _clients(volume)
    yield "Lineage", _generation(volume)
    for peer in volume.get("peers", ()):
        if (handshake := peer.get("last_handshake")) and handshake.get("sentence"):
            yield "", f"last handshake with {peer.get('name')}: {handshake['sentence']}"
    if pid := volume.get("worker_pid"):
        found = volume.get("disk_io")
        disk_io = f", {found.get('cache')} I/O through {found.get('engine')}" if found else ""
        yield "Worker", f"pid {pid}{disk_io}"


def _clients(volume: VolumeStatus) -> str:
    count, names = volume.get("clients", 0), volume.get("client_names", [])
    unnamed = [f"{count - len(names)} more"] if count > len(names) else []
    return f"{count}: {', '.join([*names, *unnamed])}" if names else str(count or "none")


def _generation(volume: VolumeStatus) -> str:
    found = volume.get("generation")
    if not found or not found.get("counter"):
        return "no generation"
    when = moment(found.get("made_at_s"))
    parts = (
        f"generation {found['counter']} ({found.get('id', 'unknown')})",
        f"since {when}" if when else "",
        ": ".join(filter(None, (found.get("origin"), found.get("permit")))),
    )
    return ", ".join(filter(None, parts))
