"""Whether a failover would work now, automatically or by hand."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from repl.api import copies
from repl.api.replicas import is_follower
from repl.api.schema import VolumeStatus
from repl.api.status import (
    advice_of_blocker,
    failover_blockers,
    has_diverged,
    is_connected,
    is_in_sync,
    is_worker_silent,
    worker_transition,
)
from repl.health.features.integrity import describe_differences
from repl.health.finding import CRITICAL, DEGRADED, Finding, Findings, from_worker
from repl.messages.steps import Advice

#: The causes that a failover blocker gives. Their sentences are these words and its reason.
OF_FAILOVER = {
    "stranded": "no primary is known, and this node cannot take over",
    "no-failover": "no failover now",
}


def _failover(volume: VolumeStatus) -> Findings:
    def explained(cause: str, reasons: list[str]) -> tuple[str, str]:
        parts = [OF_FAILOVER[cause], *reasons[:1]]
        # After an outage, the worker's own explanation already quotes the blocker.
        unsaid = [part for part in parts if part not in (volume["why"] or "")]
        return ": ".join(parts), "; ".join(filter(None, (*unsaid, volume["why"])))

    blockers = failover_blockers(volume)
    if (failover := volume.get("failover")) and failover["stranded"]:
        reasons = [each["why"] for each in blockers if each["code"] != "PEER_NOT_IN_SYNC"]
        if is_follower(volume):
            reasons = ["it is the follower"]
        what, why = explained("stranded", reasons)
        told = from_worker(volume, CRITICAL, "stranded", what)
        yield told if volume["problem"] else replace(told, why=why)
    elif volume["disk_state"] == "outdated" and (recovery := volume.get("recovery")):
        # The worker knows only that another node has continued, and not that it has stopped since.
        yield Finding(CRITICAL, "stranded", recovery["why"], Advice.from_json(recovery))
    if volume["peers"] and blockers and takes_part(volume):
        what, why = explained("no-failover", [blockers[0]["why"]])
        step = Advice.from_json(volume) or advice_of_blocker(volume, blockers[0])
        yield Finding(DEGRADED, "no-failover", what, step, why, blockers[0]["code"])


RULES: Final = (_failover,)


def takes_part(volume: VolumeStatus) -> bool:
    """Return False on a third replica. Its blockers say nothing of the other two's failover."""
    return not (is_follower(volume) or copies.is_joining(volume))


def line(volume: VolumeStatus, verdict: Finding) -> str:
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
    if not takes_part(volume):
        return f"{engine}, between the primary and the secondary; this node does not take over"
    if not blockers:
        return f"{engine}, ready{_doubt(volume)}"
    first = blockers[0]
    # If the blocker decides the verdict, the explanation gives its reason.
    why = "" if verdict.cause == "no-failover" else f": {first['why']}"
    words = f"{engine}, not ready{why}  [{first['code']}]"
    # Without a peer in sync, most other blockers only follow from that.
    if len(blockers) > 1 and first["code"] != "PEER_NOT_IN_SYNC":
        words += f"; for all {len(blockers)} reasons:  replctl failover status {volume['name']}"
    return words


def _doubt(volume: VolumeStatus) -> str:
    return ", but the replicas differ" if describe_differences(volume) else ""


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
