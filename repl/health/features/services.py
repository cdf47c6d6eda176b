"""The services of a volume's `start` list."""

from __future__ import annotations

from typing import Final

from repl.api.groups import start_step
from repl.api.schema import ServiceStatus, VolumeStatus
from repl.api.status import advice_of_blocker, primary_services
from repl.health.finding import CRITICAL, DEGRADED, Finding, Findings
from repl.messages.steps import Steps


def _services(volume: VolumeStatus) -> Findings:
    if found := trouble(volume):
        yield found


RULES: Final = (_services,)


def trouble(volume: VolumeStatus) -> Finding | None:
    """Return why the services do not run, or would not on the other node; None if all is well."""

    def finding(what: str, step: Steps, code: str = "") -> Finding:
        is_down = primary_services(volume) == "failed" or code == "SERVICES_WAITING"
        level = CRITICAL if is_down else DEGRADED
        return Finding(level, "services", what, step, f"{what}. {volume['why']}".strip())

    if primary_services(volume) == "held":
        return finding("an operator has stopped its services", start_step(volume))
    blockers = services["blockers"] if (services := volume.get("services")) else []
    peers, is_primary = [peer["name"] for peer in volume["peers"]], volume["role"] == "primary"
    # The primary's reasons come first.
    first = min(blockers, key=lambda each: (each.get("node") in peers) == is_primary, default=None)
    if first is None:
        return None
    return finding(first["why"], advice_of_blocker(volume, first), first["code"])


def line(volume: VolumeStatus) -> str:
    """Return the state of the services on both nodes; "" if the volume has none."""
    if (found := volume.get("services")) is None:
        group = volume.get("group")
        return f"mounted by the services of {group['leader']}" if group else ""
    entries = found["entries"]
    is_uniform = all(each["state"] == found["state"] for each in entries)
    names = [_name(each) + ("" if is_uniform else f" ({each['state']})") for each in entries]
    places = [f"{found['state']} here"]
    places += [
        f"{found['peer_state']} on {peer['name']}"
        for peer in volume["peers"]
        if found["peer_state"]
    ]
    listed = f": {', '.join(names)}" if names else ""
    if any(each["code"] in ("SERVICES_DIFFER", "SERVICES_MISSING") for each in found["blockers"]):
        return "; ".join([places[0] + listed, *places[1:]])
    return ", ".join(places) + listed


def _name(entry: ServiceStatus) -> str:
    return f"{entry['service']} of {entry['volume']}" if "volume" in entry else entry["service"]
