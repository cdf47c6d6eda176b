"""The service to a volume's clients: its worker, waits, forwarding, the device and the holder."""

from __future__ import annotations

import time
from dataclasses import replace
from typing import Final

from repl.api.schema import VolumeStatus
from repl.api.status import (
    holder_client,
    holders_of,
    is_forwarding,
    is_restoring,
    is_resuming,
    is_rolling_back,
    is_stopped,
    is_worker_silent,
    worker_transition,
)
from repl.health.finding import CRITICAL, DEGRADED, Finding, Findings, from_problem, from_worker
from repl.messages import units
from repl.messages.fences import FENCED
from repl.messages.steps import Advice, Step

#: The most clients that are named for one route.
_NAMES_MAX = 8
#: After this long, a second holder is probably left over from a migration that has failed.
MIGRATION_S_MAX: Final = 3600


def _worker(volume: VolumeStatus) -> Findings:
    if (problem := volume["problem"]) and problem["code"] != "WORKER_SILENT":
        yield from_worker(
            volume, CRITICAL, "not-open", f"not usable: {problem['what'].rstrip('.')}"
        )
    if absent := absent_worker(volume):
        yield from_worker(volume, DEGRADED, "no-worker", absent)


def _service(volume: VolumeStatus) -> Findings:
    absent = absent_worker(volume)
    if wait := volume.get("alone"):
        waited = units.describe_duration(wait["for_s"])
        what = f"frozen for {waited}: {wait['peer']} did not respond"
        what += ", and there is no permit to continue degraded"
        yield from_worker(volume, CRITICAL, "no-permit", what)
    is_being_filled = volume.get("is_creating") and is_restoring(volume)
    has_no_clients = volume.get("standby") or is_being_filled
    is_due = volume["role"] == "primary" and (absent or not has_no_clients)
    if is_due and not volume["serving"]:
        what = f"primary, but {absent or 'it does not serve'}"
        yield from_worker(volume, CRITICAL, "not-serving", what)
    if clients := volume.get("waiting_clients"):
        is_stuck = clients["no_primary"] or (clients["device"] and not volume["serving"])
        yield from_worker(
            volume, CRITICAL if is_stuck else DEGRADED, "clients-wait", clients["why"]
        )
    if volume.get("frozen"):
        yield from_worker(volume, DEGRADED, "frozen", "frozen: its requests wait")
    if (forwarding := volume.get("forwarding")) and (refusal := forwarding["refusal"]):
        what = f"no forwarding: {refusal['why']}"
        yield replace(from_problem(DEGRADED, "no-forwarding", refusal), sentence=what)


def _recovery(volume: VolumeStatus) -> Findings:
    if (advice := volume.get("recovery")) is None or volume["problem"] is not None:
        return
    if volume.get("is_creating"):
        yield Finding(CRITICAL, "rollback", advice["why"], Advice.from_json(advice))
    elif volume.get("volume_id") == "" or volume["disk_state"] in ("inconsistent", "failed"):
        # The advice means that no other node serves the volume, and this replica cannot.
        yield Finding(CRITICAL, "no-replica", advice["why"], Advice.from_json(advice))


def _two_holders(volume: VolumeStatus) -> Findings:
    second = volume.get("second_holder")
    if not (second and volume["serving"]):
        return
    held_s = time.time() - second["since_s"]
    if held_s > MIGRATION_S_MAX:
        name = volume["name"]
        nodes = " and ".join(each["node"] for each in holders_of(volume))
        what = f"{nodes} have both held it for {units.describe_duration(held_s)}"
        advice = Step(
            "unless a migration still runs",
            f"replctl detach {name}",
            where="the node without the guest",
        )
        take_over = Step(
            "if one of them is dead, end its hold",
            f"replctl attach {name} --take-over",
            where="the other",
            loses="what the dead node has not synced",
        )
        why = f"{what}, so each of them can write"
        yield Finding(DEGRADED, "two-holders", what, Advice(advice, take_over), why)


def _handover(volume: VolumeStatus) -> Findings:
    if problem := volume.get("blocked_handover"):
        what = "a move or a drain waits for a switch"
        finding = from_problem(DEGRADED, "handover", problem)
        yield replace(finding, sentence=what, why=problem["why"])


RULES: Final = (_worker, _service, _recovery, _two_holders, _handover)


def absent_worker(volume: VolumeStatus) -> str:
    """Return why the volume's worker is not at work; "" if it is."""
    if transition := worker_transition(volume):
        return f"its worker process is {transition}"
    return "its worker process does not respond" if is_worker_silent(volume) else ""


def state(volume: VolumeStatus) -> str:
    """Return what this node does for the volume's clients: "serving", "passive"..."""
    if volume["serving"]:
        return "frozen" if volume.get("frozen") else "serving"
    if worker_transition(volume):
        return worker_transition(volume)
    if is_worker_silent(volume):
        return "no response"
    if volume["problem"] is not None:
        return "stopped" if is_stopped(volume) else "closed"
    if volume.get("standby") and volume["role"] == "primary":
        return "following"
    if is_rolling_back(volume):
        return "restoring" if is_restoring(volume) else "rolling back"
    if is_forwarding(volume):
        return "forwarding"
    if is_resuming(volume):
        return "resuming"
    return "not serving" if volume["role"] == "primary" else "passive"


def device_line(volume: VolumeStatus) -> str:
    """Return the volume's block device on this node and its mount points; "" without one."""
    if (found := volume.get("attachment")) is None:
        return ""
    points = ", ".join(found["mount_points"])
    return f"{found['device']}, " + (f"mounted on {points}" if points else "not mounted")


def holder_line(volume: VolumeStatus) -> str:
    """Return the nodes that hold the volume; "" if none does."""
    nodes = [each["node"] for each in holders_of(volume)]
    if not nodes:
        return ""
    if nodes[0].startswith(FENCED):
        return f"none; {nodes[0].removeprefix(FENCED)} is fenced off it"
    described = []
    for node in nodes:
        is_away = volume["serving"] and holder_client(node) not in volume["client_names"]
        described.append(f"{node}, which is not connected" if is_away else node)
    return "attached on " + "; for a migration also on ".join(described)


def limits_line(volume: VolumeStatus) -> str:
    """Return the volume's I/O limits, and how requests wait for them; "" without a limit."""
    if (found := volume.get("io_limits")) is None:
        return ""
    limits = []
    if found["iops_limit"]:
        limits.append(f"{found['iops_limit']} requests/s")
    if found["bandwidth_limit_bytes_per_s"]:
        limits.append(units.format_rate(found["bandwidth_limit_bytes_per_s"]))
    if not limits:
        return ""
    parts = [", ".join(limits)]
    if found["is_suspended"]:
        parts.append("suspended for a snapshot, a sync or the services")
    if waiting := found["waiting_requests"]:
        parts.append("1 request waits now" if waiting == 1 else f"{waiting} requests wait now")
    if delayed := found["delayed_requests"]:
        mean_ms = 1000 * found["waited_s"] / delayed
        parts.append(f"{delayed} delayed so far, by {mean_ms:.1f} ms on average")
    return "; ".join(parts)


def clients_line(volume: VolumeStatus) -> str:
    """Return where each client's requests go; "" without clients, or without `export = "any"`."""
    if (found := volume.get("forwarding")) is None:
        return ""
    words = {"here": "served here", "peer": f"forwarded to {found['to']}", "waiting": "waiting"}
    by_route: dict[str, list[str]] = {}
    for client in found["clients"]:
        name = f"{client['name']} (primary only)" if client["primary_only"] else client["name"]
        by_route.setdefault(words.get(client["route"], client["route"]), []).append(name)
    parts = [f"{route}: {', '.join(names[:_NAMES_MAX])}" for route, names in by_route.items()]
    unnamed = volume["clients"] - sum(len(names[:_NAMES_MAX]) for names in by_route.values())
    parts += [f"{unnamed} more"] if unnamed > 0 else []
    if found["peer_clients"] and volume["peers"]:
        parts.append(
            f"{found['peer_clients']} on {volume['peers'][0]['name']}, forwarded to this node"
        )
    return "; ".join(parts)
