"""The words in which `replctl status` and the web page describe a node and its volumes.

A `Line` is a label, such as "Why", and its text. A line without a label continues the one before.
The text may come from a peer or a client, and is not escaped here.
"""

from __future__ import annotations

from collections.abc import Iterator

from repl.api import health, remarks
from repl.api.health import Level
from repl.api.schema import NodeStatus, PeerStatus, ProblemStatus, VolumeStatus
from repl.api.status import (
    failover_blockers,
    has_diverged,
    is_connected,
    is_forwarding,
    is_in_sync,
    is_resuming,
    is_stopped,
    is_worker_silent,
    node_problems,
    unfinished_verify,
    worker_transition,
)
from repl.vocabulary import units

Line = tuple[str, str]

_REPLICATION_WORDS = {
    "established": "in sync",
    "settling": "comparing",
    "sync-source": "resyncing",
    "sync-target": "resyncing",
}


def service(volume: VolumeStatus) -> str:
    """Return what this node does for the volume's clients: "serving", "standby"..."""
    if volume["serving"]:
        return "frozen" if volume.get("frozen") else "serving"
    if worker_transition(volume):
        return worker_transition(volume)
    if is_worker_silent(volume):
        return "no response"
    if volume["problem"] is not None:
        return "stopped" if is_stopped(volume) else "closed"
    if is_forwarding(volume):
        return "forwarding"
    if is_resuming(volume):
        return "resuming"
    return "not serving" if volume["role"] == "primary" else "standby"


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
    words = f"{engine}, not ready: {first['why']}  [{first['code']}]"
    # Without a peer in sync, most other blockers only follow from that.
    if len(blockers) > 1 and first["code"] != "PEER_NOT_IN_SYNC":
        words += f"; for all {len(blockers)} reasons:  replctl failover status {volume['name']}"
    return words


def _doubt(volume: VolumeStatus) -> str:
    return ", but the replicas differ" if health.describe_differences(volume) else ""


def _manual_failover(volume: VolumeStatus) -> str:
    """Return whether an operator could promote the secondary without losing a write."""
    is_primary, promotable = volume["role"] == "primary", volume["promotable"]
    standby = volume["peers"][0]["name"] if is_primary else "this node"
    if is_in_sync(volume):
        return f"ready: {standby} has every write{_doubt(volume)}"
    if has_diverged(volume):
        return "not ready: the replicas have diverged"
    if not is_primary and promotable["ok"]:
        return "ready: this node can be promoted"
    if not is_primary and promotable["code"] == "PROMOTE_NO_EVIDENCE":
        peer = volume["peers"][0]["name"]
        return f"ready only if {peer} is down, and acknowledged no write after contact was lost"
    return f"not ready: {standby} is not in sync"


def verified(volume: VolumeStatus) -> str:
    """Return what verifies have found, and when; "" if there is nothing to say."""
    if (found := volume.get("verify")) is None:
        return ""
    when = remarks.moment(found["verified_s"])
    last = f"the last full verify ended at {when}" if when else ""
    differences = health.describe_differences(volume) or (last and "no difference is known")
    return "; ".join(filter(None, (differences, last)))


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


def summaries(volume: VolumeStatus) -> Iterator[Line]:
    """Yield one line for each thing that the volume has, such as a device or services."""
    for label, summary in (
        ("Device", device),
        ("Growing", growth),
        ("Verified", verified),
        ("Undo", undo),
        ("Failover", failover),
        ("Services", remarks.services),
        ("Clients", remarks.clients),
    ):
        if text := summary(volume):
            yield label, text


def node_explanations(node: NodeStatus) -> Iterator[Line]:
    """Yield what is wrong with the node apart from its volumes, and what to run."""
    for listener in node["listeners"]:
        if listener["waiting"]:
            yield "Why", f"{listener['why']}."
            yield "Next", listener["next"]
    for problem in node_problems(node):
        yield from _advice("Why", problem)
    config = node.get("config")
    if config and (failure := config["failure"]):
        yield "What", f"the last reload changed nothing. {failure['what']}  [{failure['code']}]"
        yield from (("Why", line) for line in failure["why"].splitlines())
        yield "Next", failure["next"]
    for change in config["pending"] if config else ():
        yield "Note", f"the new value of {change['key']} is not in effect yet."
        yield "Next", change["next"]
    if (hook := node.get("hook")) and hook["last_failure"]:
        yield "Note", f"{hook['last_failure']}  [HOOK_FAILED]"


def _advice(label: str, problem: ProblemStatus) -> Iterator[Line]:
    yield label, f"{problem['why']}  [{problem['code']}]"
    if problem["next"]:
        yield "Next", problem["next"]


def explanations(volume: VolumeStatus) -> Iterator[Line]:
    """Yield what is wrong with a volume, why, and what to run. Then what else deserves a look."""
    yield from _main_explanation(volume)
    for peer in volume["peers"]:
        # Unless the peer is in sync, the daemon has put the problem into the volume's `why`.
        if (problem := peer.get("link_problem")) is None or problem["why"].rstrip(".") in volume[
            "why"
        ]:
            continue
        if not (problem["next"] and problem["next"] in volume["next"]):
            yield from _advice("Note", problem)
    if "repaired_sectors" in volume and (count := volume["repaired_sectors"]["total"]):
        sectors = "1 unreadable sector was" if count == 1 else f"{count} unreadable sectors were"
        yield "Note", f"{sectors} rewritten from the peer; check this node's disk."
    if (run := unfinished_verify(volume)) and (run["kind"], run["state"]) == ("verify", "stopped"):
        yield "Note", f"to continue the verify:  replctl verify {volume['name']} --resume"


def _main_explanation(volume: VolumeStatus) -> Iterator[Line]:
    finding, problem = health.judge_volume(volume), volume["problem"]
    why, next_step = volume["why"], volume["next"]
    waiting = f"wait; if it lasts:  replctl events {volume['name']}"
    if worker_transition(volume):
        # The rest of `problem` is the error that a command would get, which would mislead here.
        what = problem["what"].removeprefix(f"{volume['name']}: ") if problem else finding.sentence
        yield "Why", f"{what}."
        yield "Next", waiting
        return
    if problem is not None:
        yield "What", f"{problem['what']}  [{problem['code']}]"
        why = problem["why"] or (why if why != problem["what"] else "")
        next_step = problem["next"] or next_step
    elif (trouble := health.services_trouble(volume)) and finding.cause == "services":
        why = f"{trouble[0]}; {why}" if why else f"{trouble[0]}."
        next_step = trouble[1]
    elif (grow := volume.get("growth")) and grow["problem"]:
        why, next_step = grow["problem"]["why"], grow["problem"]["next"]
    elif not why and finding.level is not Level.OK:
        why = f"{finding.sentence}."
    if not next_step and finding.level is not Level.OK:
        next_step = _default_next_step(volume)
    if next_step == f"replctl status {volume['name']}":  # advice for a command that has failed
        next_step = waiting
    notes = [] if is_stopped(volume) else list(remarks.remarks(volume))
    if why:
        yield "Why", why
    yield from (("" if why else "Note", note) for note in notes)
    yield from (("Since", words) for words in remarks.permits(volume))
    if next_step:
        yield "Next", next_step


def _default_next_step(volume: VolumeStatus) -> str:
    """Return the next step for a volume for which the daemon gives none."""
    connected = all(map(is_connected, volume["peers"]))
    if volume["role"] == "secondary" and not connected:
        # For a disconnected secondary, show what its promotion would need.
        return volume["promotable"]["next"]
    if is_in_sync(volume) and health.describe_differences(volume):
        show = f"see the ranges:  replctl verify {volume['name']} --show"
        if (run := unfinished_verify(volume)) and run["state"] == "running":
            return f"wait for the {run['kind']} to end; {show}"
        return (
            f"{show};  then overwrite them from the node that is right:  "
            f"replctl verify {volume['name']} --repair --from NODE"
        )
    if (space := volume.get("space")) and space["low"]:
        return f"free some space under the backing of {volume['name']} on this node"
    if is_in_sync(volume) and (blockers := failover_blockers(volume)):
        return blockers[0]["next"]
    if (forwarding := volume.get("forwarding")) and forwarding["refusal"]:
        return forwarding["refusal"]["next"]
    return ""
