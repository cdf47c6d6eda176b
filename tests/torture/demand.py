"""The demand for service: after the faults of a round, a new client must be served in time.

All faults have ended by then, except for one sickness that may last. So etcd has its majority, and
at least one node is fit. The demand is waived only if another fault may have cost that node its
place in the in-sync set or its right to claim, and its status says so. After a wipe of etcd, the
time counts from when that node is armed again, for which it needs its sick peer in sync.
"""

from __future__ import annotations

import time
from collections import deque

from tests.support.daemon import CommandFailed, Json, Node
from tests.support.ledger_client import LedgerClient
from tests.support.patience import PATIENCE
from tests.torture.plan import HARMLESS, Kind, RoundPlan
from tests.torture.rules import VOLUME, TortureFailed
from tests.torture.scene import Scene, brief

SERVICE_DEADLINE_S = 20.0 * PATIENCE
SLOW_SECONDARY_DEADLINE_S = 30.0 * PATIENCE
#: A node serves if it acknowledges so many writes, one after the other, within `STREAK_S`. A pair
#: that still waits for a slow disk does not.
STREAK_WRITES, STREAK_S = 5, 3.0
#: Service counts only when a lasting sickness has had this time to show.
ONSET_S = 2.0
LOOK_PAUSE_S = 0.1
#: The failover blockers with which a fit node rightly waits for its sick peer.
EXCUSES = frozenset({"NOT_ARMED", "NOT_PROMOTABLE", "PEER_HAS_CLAIM"})


def demand_service(scene: Scene, plan: RoundPlan, sick: Node | None) -> float | None:
    """Return the seconds until a node served, or None if the demand is waived.

    `sick` is the node whose sickness lasts. Raises TortureFailed.
    """
    is_slow = sick is not None and plan.strikes[0].kind is Kind.SLOW_DISK
    deadline_s = SLOW_SECONDARY_DEADLINE_S if is_slow else SERVICE_DEADLINE_S
    began_s = time.monotonic()
    time.sleep(ONSET_S if sick is not None else 0.0)
    watches = [_Watch(scene, node, scene.start_probe(node)) for node in scene.pair.nodes]
    candidates = [scene.pair.nodes[plan.preferred], scene.pair.nodes[1 - plan.preferred]]
    is_wiped = sick is not None and any(each.kind is Kind.WIPE_VOTERS for each in plan.strikes)
    due_s = began_s + deadline_s
    try:
        while time.monotonic() < due_s + STREAK_S:
            for watch in watches:
                since_s = watch.serves_since_s()
                if since_s is not None and since_s <= due_s:
                    return max(0.0, since_s - began_s)
            if scene.voters is None:
                _operate(scene, plan, candidates, sick)
            elif is_wiped and _is_disarmed_primary(scene, scene.pair.other(sick)):
                if time.monotonic() > began_s + deadline_s:
                    print(f"no service is due: {brief(_volumes(scene))}", flush=True)
                    return None
                due_s = time.monotonic() + deadline_s
            time.sleep(LOOK_PAUSE_S)
    finally:
        for watch in watches:
            watch.probe.depth = 0
    volumes = _volumes(scene)
    if sick is not None and any(strike.kind not in HARMLESS for strike in plan.strikes[1:]):
        fit = volumes.get(scene.pair.other(sick).name)
        if fit is not None and _must_wait(scene, plan, fit, volumes.get(sick.name)):
            print(f"no service is due: {brief(volumes)}", flush=True)
            return None
    raise TortureFailed(f"no node served a new client within {deadline_s:g} s: {brief(volumes)}")


class _Watch:
    """The recent progress of one node's probe."""

    def __init__(self, scene: Scene, node: Node, probe: LedgerClient) -> None:
        self.probe = probe
        self._hardware = scene.hardware.get(node.name)
        self._looks = deque([(time.monotonic(), 0)])

    def serves_since_s(self) -> float | None:
        """Look again. If the node serves, return the time at which its streak began."""
        now_s, acknowledged = time.monotonic(), self.probe.acknowledged
        if self._hardware is not None and not self._hardware.is_reachable:
            self._looks.clear()
        self._looks.append((now_s, acknowledged))
        while self._looks[0][0] < now_s - STREAK_S:
            self._looks.popleft()
        starts = (at_s for at_s, count in self._looks if acknowledged - count >= STREAK_WRITES)
        return max(starts, default=None)


def _volumes(scene: Scene) -> dict[str, Json]:
    """Return the volume's status on each node that answers, by the node's name."""
    volumes = {}
    for node in scene.pair.nodes:
        if node.name not in scene.frozen:
            try:
                volumes[node.name] = node.volume(VOLUME)
            except CommandFailed:
                continue  # it is still starting
    return volumes


def _operate(scene: Scene, plan: RoundPlan, candidates: list[Node], sick: Node | None) -> None:
    """Give the command that status calls for. Only a fit node is promoted."""
    volumes = _volumes(scene)
    fit = [node for node in candidates if node is not sick and node.name in volumes]
    primaries = {name for name, volume in volumes.items() if volume["role"] == "primary"}
    if fit and not primaries:
        candidates.reverse()
        scene.promote(fit[0])
    elif fit and sick is not None and sick.name in primaries and _is_unfit(volumes[sick.name]):
        if not _is_killed(plan, volumes[sick.name]):
            scene.order(sick, "switch", VOLUME, "--to", fit[0].name, "--drop-clients")
        elif volumes[sick.name]["peers"][0].get("member"):
            scene.promote(fit[0], "--peer-dead", sick.name)


def _is_killed(plan: RoundPlan, volume: Json) -> bool:
    """Return whether the round has killed a worker that cannot end while its disk is stuck.

    That primary is dead, and cannot hand over. A worker that the disk alone has stopped is a fault.
    """
    is_silent = (volume["problem"] or {}).get("code") == "WORKER_SILENT"
    return is_silent and any(strike.kind is Kind.KILL_WORKER for strike in plan.strikes)


def _is_disarmed_primary(scene: Scene, node: Node) -> bool:
    """Return whether a primary needs a claim to go on without its peer, and may make none."""
    volume = _volumes(scene).get(node.name)
    if volume is None or volume["role"] != "primary" or not volume.get("failover"):
        return False
    return not volume["failover"]["armed"] and volume["peers"][0].get("member", False)


def _is_unfit(volume: Json) -> bool:
    return not (volume.get("fitness") or {}).get("fit", True)


def _must_wait(scene: Scene, plan: RoundPlan, volume: Json, sick: Json | None) -> bool:
    """Return whether a fit node's status says that it cannot serve without its peer."""
    if volume["role"] == "primary":
        return False
    if volume["disk_state"] in ("outdated", "inconsistent"):
        return True
    if scene.voters is None:
        if sick is not None and _is_killed(plan, sick) and not sick["peers"][0].get("member"):
            return True  # it may have acknowledged writes alone
        # A sick primary can always hand over. A promotion needs a consent that the peer must store.
        is_connected = volume["peers"][0]["connection_state"] == "connected"
        return not (is_connected or (sick is not None and sick["role"] == "primary"))
    blockers = (volume.get("failover") or {}).get("blockers", ())
    return any(blocker["code"] in EXCUSES for blocker in blockers)
