"""What a node has seen of one volume over time: its peer, its move, and what holds them up."""

from __future__ import annotations

import time
from typing import Final

from repl.api.replicas import other_replicas
from repl.api.schema import PeerStatus, VolumeStatus
from repl.api.status import is_connected, is_in_sync
from repl.cluster.catalogue.model.entries import PlacedReplica, Trouble, VolumeEntry
from repl.cluster.catalogue.model.reports import ClusterView, ReplicaReport
from repl.cluster.catalogue.placement.homing import Homing
from repl.cluster.catalogue.placement.stalls import Stall
from repl.node.supervisor.catalogue import replica_report

#: A move goes on if one of its figures has changed within this time. Reports are that old at most.
MOVING_S: Final = 5.0
#: A trouble that lasts this long ends the commands that wait. A failover or an arming gets longer.
TROUBLE_S: Final = 10.0
TRANSITION_S: Final = 30.0


class Watch:
    """What this node has seen of one volume over time. Call `observe` at each look at it."""

    def __init__(self) -> None:
        self.peer, self.move = Stall(), Stall()
        #: With three replicas: what `peer` is for a pair, by replica.
        self._absences: dict[PlacedReplica, Stall] = {}
        #: This replica lacks a snapshot. The status shows that only while a node with that
        #: snapshot is connected.
        self.lacks_snapshot = False
        #: Another replica has had damage meanwhile.
        self.lacks_beside_damage = False
        self.homing = Homing()
        #: What keeps its primary from starting or ending a move or a rebuild.
        self.rebuild_trouble: Trouble | None = None
        #: By the node of a replica that keeps dropping out: why its move, which is due, waits.
        self.obstacles: dict[str, Trouble] = {}
        self._replicas: tuple[PlacedReplica, ...] = ()
        self._newcomer_id = 0
        #: The sum of the move's figures, and when that has last changed.
        self._figures, self._changed_s = 0, 0.0
        self._hindrance, self._hindered_s = "", 0.0

    def observe(
        self, view: ClusterView, entry: VolumeEntry, status: VolumeStatus, report: ReplicaReport
    ) -> None:
        now_s, peer = time.monotonic(), status["peers"][0]
        reports = {each.node: view.report_of(entry.name, each) for each in entry.placed}
        theirs = reports.get(peer["name"])
        is_left_alone = theirs is not None and (theirs.is_held_back or report.is_held_back)
        is_left_alone = is_left_alone or report.has_diverged
        if (
            is_in_sync(status)
            or not report.is_serving
            or is_left_alone
            or entry.replicas != self._replicas
        ):
            self.peer, self._replicas = Stall(), entry.replicas
        self.peer.observe(now_s, -peer["out_of_sync_bytes"] if _follows(peer) else None)
        self._observe_absences(view, entry, status, report)
        # An idle node reads no reports, so those may be much older than the status.
        has_damage = any(each and each.has_damage for each in reports.values())
        has_damage |= bool(replica_report.damaged_nodes(status))
        self._observe_lack(status, has_damage=has_damage)

        newcomer_id = entry.move.newcomer.id if entry.move and report.is_serving else 0
        if newcomer_id != self._newcomer_id:
            self.move, self._newcomer_id, self._changed_s = Stall(), newcomer_id, now_s
        if entry.move is not None:
            move, newcomer = status.get("move"), reports[entry.move.newcomer.node]
            resyncs = [each["resync"] for each in other_replicas(status)]
            works = (move and move.get("progress"), *resyncs)
            figures = sum(each["done_bytes"] for each in works if each and each["remaining_bytes"])
            figures += newcomer.copying.fetched_bytes if newcomer else 0
            services = status.get("services")  # a move waits for their start, which has a timeout
            if figures != self._figures or (services and services["state"] == "starting"):
                self._figures, self._changed_s = figures, now_s
            self.move.observe(now_s, figures if now_s - self._changed_s < MOVING_S else None)

    @property
    def absences(self) -> dict[str, Stall]:
        return {replica.node: stall for replica, stall in self._absences.items()}

    def _observe_absences(
        self, view: ClusterView, entry: VolumeEntry, status: VolumeStatus, report: ReplicaReport
    ) -> None:
        before = self._absences
        self._absences = {}
        if not (entry.has_three and report.is_serving):
            return
        links = {each["name"]: each for each in other_replicas(status)}
        is_planned_move = entry.move is not None and not entry.move.is_replacement
        for replica in entry.replicas:
            node = replica.node
            link = links.get(node)
            theirs = view.report_of(entry.name, replica)
            is_disconnected = link is not None and link.get("enabled") is False
            is_held_back = theirs is not None and (theirs.is_held_back or is_disconnected)
            is_sent_away = node == entry.excluded and is_planned_move
            if node in report.three.in_sync or is_sent_away:
                continue
            # The time for which an operator keeps a replica away does not add up.
            stall = None if is_held_back or report.has_diverged else before.get(replica)
            result = -link["out_of_sync_bytes"] if link and _follows(link) else None
            self._absences[replica] = stall or Stall()
            self._absences[replica].observe(time.monotonic(), result)

    def _observe_lack(self, status: VolumeStatus, *, has_damage: bool) -> None:
        snapshots = status.get("snapshots")
        if snapshots and snapshots["lacking_here"]:
            self.lacks_snapshot = True
            self.lacks_beside_damage |= has_damage
        elif is_in_sync(status) and not (snapshots and snapshots["lacking_there"] is None):
            self.lacks_snapshot = False
            self.lacks_beside_damage = False

    def has_lasted(self, hindrance: str) -> bool:
        """Note what holds the volume up now, or "". Return whether waiting has not removed that."""
        if hindrance != self._hindrance:
            self._hindrance, self._hindered_s = hindrance, time.monotonic()
        limit_s = TROUBLE_S if hindrance == "trouble" else TRANSITION_S
        return bool(hindrance) and time.monotonic() - self._hindered_s >= limit_s

    def try_again(self) -> None:
        """Begin anew to wait for the move, and for the end of a hindrance."""
        self._hindrance = ""
        self._changed_s = time.monotonic()
        self.move = Stall()
        self.rebuild_trouble = None


def _follows(peer: PeerStatus) -> bool:
    """Return whether the peer is in sync, catches up, or waits because an operator wants that."""
    state, resync = peer["replication_state"], peer["resync"]
    is_stalled = state == "off" or bool(resync and resync["stalled"] and state != "paused")
    return is_connected(peer) and not is_stalled
