"""The words in which `replctl status` and the web page describe the state of a volume.

A `Line` is a label, such as "Why", and its text. A line without a label continues the one before.
The text may come from a peer or a client, and is not escaped here.
"""

from __future__ import annotations

import time
from collections.abc import Iterator

from repl.api import health, remarks
from repl.api.schema import PeerStatus, RollbackStatus, SnapshotsStatus, VolumeStatus
from repl.api.status import (
    has_diverged,
    is_connected,
    is_forwarding,
    is_holder_client,
    is_in_sync,
    is_resuming,
    is_rolling_back,
    is_stopped,
    is_worker_silent,
    worker_transition,
)
from repl.messages import units
from repl.messages.fences import FENCED

Line = tuple[str, str]

_REPLICATION_WORDS = {
    "established": "in sync",
    "settling": "comparing",
    "sync-source": "resyncing",
    "sync-target": "resyncing",
}
#: The most clients that are named for one route.
_SKEW_S = 300
_NAMES_MAX = 8


def service(volume: VolumeStatus) -> str:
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
        return "restoring" if _is_restoring(volume) else "rolling back"
    if is_forwarding(volume):
        return "forwarding"
    if is_resuming(volume):
        return "resuming"
    return "not serving" if volume["role"] == "primary" else "passive"


def redundancy(volume: VolumeStatus) -> str:
    """Return how many replicas are known to be up-to-date now: "2 of 2 replicas up-to-date"."""
    if has_diverged(volume):
        return "the replicas have diverged"
    linked = [peer for peer in volume["peers"] if is_connected(peer)]
    good = (volume["disk_state"] == "up-to-date") + sum(
        peer["disk_state"] == "up-to-date" for peer in linked
    )
    total = 1 + len(volume["peers"])
    if not good:
        return "redundancy unknown"
    return f"{good} of {total} {'replica' if total == 1 else 'replicas'} up-to-date"


def peer_state(peer: PeerStatus) -> str:
    """Return the state of the replication with a peer: "in sync", "resyncing"..."""
    if peer["replication_state"] == "established" and peer["disk_state"] != "up-to-date":
        return f"replica is {peer['disk_state']}"
    return _REPLICATION_WORDS.get(peer["replication_state"], peer["replication_state"])


def out_of_sync_bytes(volume: VolumeStatus, peer: PeerStatus) -> int | None:
    """Return the bytes that are out of sync with a peer; None if this node cannot know."""
    # A disconnected node that is not up-to-date itself cannot know what its peer has.
    can_know = is_connected(peer) or volume["disk_state"] == "up-to-date"
    return peer["out_of_sync_bytes"] if can_know else None


def link(peer: PeerStatus) -> str:
    """Return the state of the connection, and whether it is encrypted: "up 0.4 ms, encrypted"."""
    if not is_connected(peer):
        state = peer["connection_state"]
    elif (slow_s := peer.get("slow_s")) is not None:
        state = f"slow {slow_s:.1f} s"
    elif (trip_s := peer.get("round_trip_s")) is not None:
        state = f"up {trip_s * 1000:.1f} ms"
    else:
        state = "up"
    if "encrypted" in peer:
        state += ", encrypted" if peer["encrypted"] else ", not encrypted"
    return f"{state}  [{problem['code']}]" if (problem := peer.get("link_problem")) else state


def device(volume: VolumeStatus) -> str:
    """Return the volume's block device on this node and its mount points; "" without one."""
    if (found := volume.get("attachment")) is None:
        return ""
    points = ", ".join(found["mount_points"])
    return f"{found['device']}, " + (f"mounted on {points}" if points else "not mounted")


def holder(volume: VolumeStatus) -> str:
    """Return the node that holds the volume; "" if none does."""
    if (found := volume.get("holder")) is None:
        return ""
    if found["node"].startswith(FENCED):
        return f"none; {found['node'].removeprefix(FENCED)} is fenced off it"
    is_away = volume["serving"] and not any(map(is_holder_client, volume["client_names"]))
    return f"attached on {found['node']}" + (", which is not connected" if is_away else "")


def failover(volume: VolumeStatus) -> str:
    """Return the engine and whether a failover would work now; "" if that has no answer."""
    if is_worker_silent(volume) or worker_transition(volume):
        return ""
    if (found := volume.get("failover")) is None:
        return (
            f"manual, {_manual_failover(volume)}"
            if volume["peers"] and not volume["problem"]
            else ""
        )
    engine, blockers = found["engine"], found["blockers"]
    if not blockers:
        return f"{engine}, ready{_doubt(volume)}"
    first = blockers[0]
    # If the blocker decides the verdict, the explanation gives its reason.
    why = "" if health.judge_volume(volume).cause == "no-failover" else f": {first['why']}"
    words = f"{engine}, not ready{why}  [{first['code']}]"
    # Without a peer in sync, most other blockers only follow from that.
    if len(blockers) > 1 and first["code"] != "PEER_NOT_IN_SYNC":
        words += f"; for all {len(blockers)} reasons:  replctl failover status {volume['name']}"
    return words


def _doubt(volume: VolumeStatus) -> str:
    return ", but the replicas differ" if health.describe_differences(volume) else ""


def _manual_failover(volume: VolumeStatus) -> str:
    """Return whether an operator could promote the secondary without losing a write."""
    is_primary, promotable = volume["role"] == "primary", volume["promotable"]
    peer, disk, code = volume["peers"][0], volume["disk_state"], promotable["code"]
    heir = peer["name"] if is_primary else "this node"
    if is_in_sync(volume):
        return f"ready: {heir} has every write{_doubt(volume)}"
    if has_diverged(volume):
        return "not ready: the replicas have diverged"
    if not is_primary and promotable["ok"]:
        return "ready: this node can be promoted"
    if is_primary or disk not in ("consistent", "up-to-date"):
        return f"not ready: {heir} is not in sync"
    # The kernel of a hung primary accepts each new connection, so a handshake is mostly pending.
    is_redialling = code == "PROMOTE_HANDSHAKE" and disk == "consistent" and not is_connected(peer)
    if code == "PROMOTE_NO_EVIDENCE" or is_redialling:
        condition = f"{peer['name']} is down, and acknowledged no write after contact was lost"
        return f"ready only if {condition}"
    return f"not ready: {promotable['reason'] or 'this node cannot be promoted'}"


def verified(volume: VolumeStatus) -> str:
    """Return what verifies have found, and when; "" if there is nothing to say."""
    if (found := volume.get("verify")) is None:
        return ""
    when = remarks.moment(found["verified_s"])
    last = f"the last full verify ended at {when}" if when else ""
    differences = health.describe_differences(volume) or (last and "no difference is known")
    if not volume["peers"] or 0 < found["lost_bytes"] == found["differing_bytes"]:
        return last  # `damage` tells the rest
    return "; ".join(filter(None, (differences, last)))


def damage(volume: VolumeStatus) -> str:
    """Return what is damaged or lost, and what was healed; "" if no damage was ever found."""
    if (found := volume.get("verify")) is None:
        return ""
    parts = [health.describe_loss(volume), health.describe_damage(volume)]
    parts += [
        f"{units.format_size(each['healed_bytes'])} healed on {node} so far"
        for node, each in sorted(found["damage"].items())
        if each["healed_bytes"]
    ]
    return "; ".join(filter(None, parts))


def digests(volume: VolumeStatus) -> str:
    """Return the share of the data that has digests, rounded down; "" if none are kept."""
    if (found := volume.get("digests")) is None:
        return ""
    return f"cover {int(found['covered_share'] * 1000) / 10:g} % of the data"


def growth(volume: VolumeStatus) -> str:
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


def undo(volume: VolumeStatus) -> str:
    """Return the discarded versions that this node keeps; "" for none."""
    if (found := volume.get("undo")) is None or not (count := found["versions"]):
        return ""
    versions = "1 discarded version" if count == 1 else f"{count} discarded versions"
    size = units.format_size(found["used_bytes"])
    return f"{versions}, {size}:  replctl undo list {volume['name']}"


def snapshots(volume: VolumeStatus) -> str:
    """Return the number of snapshots, their space, and who lacks any; "" for none."""
    if (found := volume.get("snapshots")) is None or not found["count"]:
        return ""
    parts = [
        f"{found['count']}, the newest of {remarks.moment(found['newest_s'])}",
        snapshot_space(found),
    ]
    if found["lacking_here"]:
        fetching = f", fetching {found['fetching']}" if found["fetching"] else ""
        parts.append(f"{found['lacking_here']} not on this node{fetching}")
    if found["lacking_there"]:
        parts.append(f"{found['lacking_there']} not on {volume['peers'][0]['name']}")
    return "; ".join(parts)


def snapshot_space(found: SnapshotsStatus) -> str:
    used, limit = units.format_size(found["used_bytes"]), units.format_size(found["limit_bytes"])
    return f"{used} of {limit} used"


def rollback(found: RollbackStatus) -> str:
    """Return the target and the progress of a rollback."""
    done, total = units.format_size(found["done_bytes"]), units.format_size(found["total_bytes"])
    target = found["name"] or "the image from before its resync"
    return f"to {target}" + (f", {done} of {total}" if found["total_bytes"] else "")


def _rollback(volume: VolumeStatus) -> str:
    found = volume["snapshots"]["rollback"] if "snapshots" in volume else None
    is_update = volume.get("standby") and volume["role"] != "primary"
    return "" if found is None or found["restoring"] or is_update else rollback(found)


def _is_restoring(volume: VolumeStatus) -> bool:
    found = volume["snapshots"]["rollback"] if "snapshots" in volume else None
    return found is not None and found["restoring"]


def standby(volume: VolumeStatus) -> str:
    """Return what a standby follows, and how old its data is; "" for an ordinary volume."""
    if not (found := volume.get("standby")):
        if (former := volume.get("unmarked")) and volume["role"] == "primary":
            return (
                f"activated, but {former['store']} does not know that yet, so the old site would "
                f"not be told:  replctl backup mark {volume['name']}"
            )
        return ""
    age = f"its backup was taken {remarks.ago(found['made_at_s'])}"
    if found["made_at_s"] > time.time() + _SKEW_S:
        age = "its backup is dated in the future, so its age is not known"
    work = "; a newer one is being applied" if _is_restoring(volume) else ""
    return f"read-only, follows {found['source']} in {found['store']}; {age}{work}"


def backup(volume: VolumeStatus) -> str:
    """Return the last backup's age, the schedule, and the progress of a running backup."""
    if (found := volume.get("backup")) is None:
        return ""
    age_s = found["last_age_s"]
    parts = ["none is known" if age_s is None else f"{units.describe_duration(age_s)} old"]
    if found["every_s"]:
        parts.append(f"every {units.describe_duration(found['every_s'])} to {found['store']}")
    if (proven_s := found.get("proven_age_s")) is not None:
        parts.append(f"proven within {units.describe_duration(max(proven_s, 1))}")
    elif found["every_s"] and age_s is not None and "proven_age_s" in found:
        parts.append("not proven")
    if (line := volume.get("line")) and line["parent"]:
        parts.append(f"line {line['id']}, begun from {line['parent']}")
    if run := found["running"]:
        done, total = units.format_size(run["done_bytes"]), units.format_size(run["total_bytes"])
        amount = f", {done} of {total}" if run["total_bytes"] else ""
        parts.append(f"running on {run['node']}{amount}")
    if problem := health.backup_problem(volume):
        state = "failed" if found["failure"] else "overdue" if found["overdue"] else "damaged"
        parts.append(f"{state}  [{problem['code']}]")
    return "; ".join(parts)


def _backup_notice(volume: VolumeStatus) -> str:
    return found.get("notice", "") if (found := volume.get("backup")) else ""


def services(volume: VolumeStatus) -> str:
    """Return the state of the services on both nodes; "" if the volume has none."""
    if (found := volume.get("services")) is None:
        return ""
    entries = found["entries"]
    is_uniform = all(each["state"] == found["state"] for each in entries)
    names = [each["service"] + ("" if is_uniform else f" ({each['state']})") for each in entries]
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


def clients(volume: VolumeStatus) -> str:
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


def lines(volume: VolumeStatus) -> Iterator[Line]:
    """Yield one line for each thing that the volume has, such as a device or services."""
    for label, summary in (
        ("Device", device),
        ("Holder", holder),
        ("Growing", growth),
        ("Verified", verified),
        ("Damage", damage),
        ("Digests", digests),
        ("Snapshot", snapshots),
        ("Rollback", _rollback),
        ("Backup", backup),
        ("Notice", _backup_notice),
        ("Standby", standby),
        ("Undo", undo),
        ("Failover", failover),
        ("Services", services),
        ("Clients", clients),
    ):
        if text := summary(volume):
            yield label, text
