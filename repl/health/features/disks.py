"""The nodes' ailments, the space under a backing, growth and the undo versions."""

from __future__ import annotations

from typing import Final

from repl.api import copies
from repl.api.schema import VolumeStatus
from repl.api.status import primary_services
from repl.health.finding import CRITICAL, DEGRADED, Finding, Findings, from_problem, from_worker
from repl.messages import units

#: The ailments under which a primary serves no client, or no new one.
_STOPS_SERVICE = frozenset({"DISK_STUCK", "DISK_ERRORS", "DISK_FULL", "SUPERVISOR_SILENT"})


def _fitness(volume: VolumeStatus) -> Findings:
    roles = {peer["name"]: peer["role"] for peer in copies.links(volume)}
    for ailment in volume["fitness"]["ailments"] if "fitness" in volume else ():
        code, why = ailment["code"], ailment["why"]
        is_on_primary = roles.get(ailment.get("node", ""), volume["role"]) == "primary"
        if code in _STOPS_SERVICE or code == "DISK_SLOW":
            is_critical = is_on_primary and code in _STOPS_SERVICE
            yield from_worker(volume, CRITICAL if is_critical else DEGRADED, "unfit", why)
        elif code == "SERVICE_UNAVAILABLE" and is_on_primary:
            # A primary that is frozen or does not serve has a finding that says more.
            is_at_work = volume["role"] != "primary" or volume["serving"]
            if primary_services(volume) == "running" and is_at_work and not volume.get("alone"):
                yield from_worker(volume, CRITICAL, "unfit", why)


def _space(volume: VolumeStatus) -> Findings:
    what = "no space is left for the local replica"
    if volume.get("disk_full") and volume["role"] == "primary":
        yield from_worker(volume, CRITICAL, "disk-full", f"{what}; requests wait")
    elif volume.get("disk_full"):
        yield from_worker(volume, DEGRADED, "disk-full", what)
    if (growth := volume.get("growth")) and growth["problem"]:
        yield from_problem(DEGRADED, "growth", growth["problem"])
    if (space := volume.get("space")) and space["low"]:
        free = units.format_size(space["free_bytes"])
        what = f"little space under its backing: {free} free, and it may need more"
        step = f"free some space under the backing of {volume['name']} on this node"
        yield Finding(DEGRADED, "space-low", what, step)


RULES: Final = (_fitness, _space)


def growth_line(volume: VolumeStatus) -> str:
    """Return the state of a grow; "" unless one is under way."""
    if (found := volume.get("growth")) is None:
        return ""
    parts = [f"to {units.format_size(found['size_bytes'])}"]
    if found["problem"] is not None:
        parts.append(f"not possible here  [{found['problem']['code']}]")
    if found["remaining_bytes"]:
        work = "check" if found.get("checking") else "zero"
        parts.append(f"{units.format_size(found['remaining_bytes'])} left to {work}")
    if found["waits_for"]:
        parts.append(f"waiting for {found['waits_for']}")
    return ", ".join(parts)


def undo_line(volume: VolumeStatus) -> str:
    """Return the discarded versions that this node keeps; "" for none."""
    if (found := volume.get("undo")) is None or not (count := found["versions"]):
        return ""
    versions = "1 discarded version" if count == 1 else f"{count} discarded versions"
    size = units.format_size(found["used_bytes"])
    return f"{versions}, {size}:  replctl undo list {volume['name']}"
