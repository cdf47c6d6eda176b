"""The further promises for a volume with three replicas, judged from the replicas themselves."""

import math
import time

from repl.api import cluster_commands as orders
from repl.cluster.catalogue.model.entries import NodeState
from tests.orders import rest
from tests.orders.checks import Checks

#: A fault may strike between a decision and its write, or between a report and a reply.
DECISION_AGE_S = 4.0
REPORT_AGE_S = 10.0


class ThreeChecks(Checks):
    def __init__(self, world):
        super().__init__(world)
        #: By (fact, volume, node): when that was last true.
        self._seen_s = {}
        #: By volume: the newest copy of its entry.
        self._newest = {}

    def _was(self, fact, volume, node, age_s):
        return time.monotonic() - self._seen_s.get((fact, volume, node), -math.inf) <= age_s

    def _replica(self, volume, node):
        found = self._world.nodes[node].workers.get(volume.name)
        return found if found is not None and found.settings.entry_id == volume.id else None

    def observe(self):
        super().observe()
        now_s = time.monotonic()
        for volume in (each for each in self._newest.values() if not each.is_deleted):
            replicas = {node: self._replica(volume, node) for node in self._world.nodes}
            primaries = [each for each in replicas.values() if each and each.is_primary]
            in_sync = {each.node.name for primary in primaries for each in primary.in_sync}
            for node, replica in replicas.items():
                facts = {
                    "no member": replica is None or not (replica.is_primary or replica.link),
                    "two others": len(in_sync - {node}) >= 2,
                    "dead": replica is None or not replica.is_whole,
                    "behind": node not in in_sync,
                    "in sync": node in in_sync,
                    "cut off": node in self._world.etcd.cut_off,
                    "no three": not volume.has_three or volume.creation is not None,
                }
                self._seen_s |= {(fact, volume.id, node): now_s for fact in facts if facts[fact]}

    def on_entries(self, values):
        known = len(self.entries)
        super().on_entries(values)
        self.observe()
        for entry in list(self.entries.values())[known:]:
            old = self._newest.get(entry.id)
            if old is None or entry.counter > old.counter:
                self._newest[entry.id] = entry
            is_next = old is not None and entry.counter == old.counter + 1
            if is_next and old.has_three and not entry.is_deleted:
                self._check_change(old, entry)

    def _check_change(self, old, new):
        """Check the replica that an entry excludes or retires."""
        if new.restored_backup:
            return
        if new.excluded and not old.excluded:
            self._world.seen["excluded"] += 1
            self._check_leaving(new, new.excluded, "excluded", excuse="behind")
        if old.excluded and not new.excluded and new.replicas == old.replicas:
            self._world.seen["taken back"] += 1
        for replica in set(old.placed) - set(new.placed):
            is_newcomer = replica not in old.replicas
            self._world.seen["retired of three" if new.has_three else "shrunk"] += 1
            self._check_leaving(new, replica.node, "retired", "behind" if is_newcomer else "dead")

    def _check_leaving(self, volume, node, verb, excuse):
        def was(fact):
            return self._was(fact, volume.id, node, DECISION_AGE_S)

        if not (was("two others") or was(excuse)):
            self.fail("two-copies", f"{volume.name} on {node} is {verb} without two others in sync")
        if not was("no member"):
            self.fail("member", f"{volume.name} on {node} is {verb} as a member")

    def check_success(self, command, reply):
        super().check_success(command, reply)
        if isinstance(command, orders.NodeDrain) and not command.replicas:
            self._check_drained(command.node)
        is_counted = isinstance(command, orders.ClusterCreate | orders.ClusterSet)
        if not is_counted or "replicas=" not in command.settings:
            return
        entry = reply["entry"]
        count = int(command.settings.rpartition("replicas=")[2])
        if isinstance(command, orders.ClusterSet) and len(entry["backings"]) != count:
            self.fail("success", f"replicas={count} is done, and it is on {entry['nodes']}")
        if count == 3 and not getattr(command, "allow_degraded", False):
            for node in entry["nodes"]:
                if not self._was("in sync", int(entry["id"], 16), node, REPORT_AGE_S):
                    self.fail("success", f"{command.verb} is done, and {node} is not in sync")

    def _check_drained(self, node):
        for volume in self._newest.values():
            if volume.is_deleted or node not in volume.nodes:
                continue
            facts = ("no member", "two others", "dead", "no three")
            was = {each for each in facts if self._was(each, volume.id, node, REPORT_AGE_S)}
            # A node without etcd counts as down, so its drain promises only another primary.
            is_cut_off = self._was("cut off", volume.id, node, REPORT_AGE_S)
            if not ({"no member", "two others"} <= was or {"dead", "no three"} & was or is_cut_off):
                self.fail("drained", f"{node} is drained, and {volume.name} needs it")


def judge(world, catalogue, entry, shown):
    """Return (rule, why) unless a volume has all three replicas, or the listing says why not."""
    replicas = [each for each in world.replicas() if each.settings.entry_id == entry.id]
    primary = next((each for each in replicas if each.can_acknowledge), None)
    in_sync = {each.node.name for each in primary.in_sync} if primary else set()
    if entry.is_shrinking and len(in_sync) >= 2 and not shown["next"]:
        return "redundant", f"{entry.name} does not shrink: {shown['why']}"
    if len(in_sync) == 3:
        return _judge_roles(world, catalogue, entry, primary)
    for node in sorted(set(entry.nodes) - in_sync) if primary else ():
        if rest.can_be_rebuilt(world, catalogue, entry, node) and len(in_sync) == 2:
            return "redundant", f"{primary} stays without {node} beside a spare: {shown['why']}"
    return rest.why_unexplained(world, entry, primary, shown)


def _judge_roles(world, catalogue, entry, primary):
    def is_active(replica):
        return catalogue.nodes[replica.node.name].state is NodeState.ACTIVE

    is_settled = not (entry.move or entry.relocation or entry.creation)
    if is_settled and is_active(primary.follower) and not is_active(primary.link):
        return "drained", f"{primary.link} stays a member beside an active follower"
    return None
