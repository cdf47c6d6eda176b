"""A small Kubernetes and its storage under random faults, around the warden's real rules.

Two wardens and an attacher take one step at a time, so each acts on outdated facts. A fence may be
lost, run late, or lose its answer. The driver's publishing and the change of a hold are real too.
"""

import contextlib
import itertools
import random
from dataclasses import dataclass, field
from types import SimpleNamespace

from repl.api.commands import Acquire
from repl.core.model.holder import Hold, Holds
from repl.csi import protocol
from repl.csi.calls import CallFailed, Turns
from repl.csi.publishing import Publishing
from repl.csi.warden import rules
from repl.messages.errors import Refused
from repl.messages.fences import fence_of
from tests.support.csi import EXT4

NODES = ("alpha", "beta", "gamma")
#: The volumes of each workload. Those of one group run on one node. "kept" has opted out.
GROUPS = ({"one": "a"}, {"two": "bc", "twin": "c"}, {"kept": "d", "tied": "de", "chained": "e"})
PUBLISH = protocol.classes_of("ControllerPublishVolume")[0]


class Violation(Exception):
    """Its first argument names the rule."""


def require(holds, rule, *facts):
    if not holds:
        raise Violation(rule, *facts)


@dataclass
class Pod:
    uid: str
    node: str
    volumes: str
    #: The holds under which it has got its devices.
    devices: dict = field(default_factory=dict)
    has_failed: bool = False
    is_terminating: bool = False


@dataclass(eq=False)
class Attachment:
    is_deleted: bool = False
    is_fenced: bool = False


class World:
    def __init__(self, seed):
        self.dice, self.uids = random.Random(seed), map(str, itertools.count())
        self.holds = dict.fromkeys("abcde", Hold())
        self.unready, self.down, self.unserved, self.paused = set(), set(), set(), set()
        self.pods, self.attachments, self.late = {}, {}, []
        self.has_faults, self.removed = False, 0
        self.wardens = [self.warden(), self.warden()]
        nodes = lambda: {n: {"up": n not in self.down, "state": "drained"} for n in NODES}  # noqa: E731
        listed = {"is_creating": False}
        cluster = SimpleNamespace(
            client=self,
            volume=lambda _: listed,
            find=lambda _: listed,
            read=lambda: (nodes(), {}, ""),
            holder=self.holder,
        )
        self.driver = Publishing(cluster, Turns())

    # The storage.

    def holder(self, name):
        hold = self.holds[name]
        return {"node": hold.node, "number": hold.number} if hold.node else None

    def run(self, command, name):
        hold, is_acquire = self.holds[name], isinstance(command, Acquire)
        if name in self.unserved or (is_acquire and hold.node not in ("", command.node)):
            raise Refused("refused", code="VOLUME_HELD")
        if is_acquire and not hold.node:
            require(not self.attachments[name, command.node].is_fenced, "old attachment")
            self.holds[name] = Hold(command.node, hold.number + 1)
        elif not is_acquire and hold.node == command.node and command.number in (0, hold.number):
            self.holds[name] = Hold("", hold.number)
        return {"volume": {"holder": self.holder(name)}}

    def fence(self, name, meant):
        before = self.holds[name]
        holds = Holds((before,) if before.node else (), before.number)
        fenced = holds.after_fence(meant, before.number + 1)
        if name in self.unserved or fenced is None:
            return False
        after = fenced.first
        if after != before:
            require(before == meant, "newer hold", name)
            require(name not in "de", "kept pod", name)
            self.holds[name], self.attachments[name, meant.node].is_fenced = after, True
        return True

    def writable(self, pod):
        return {name for name, hold in pod.devices.items() if self.holds[name] == hold}

    # Kubernetes.

    def kubernetes(self):
        for group in GROUPS:
            nodes = [self.pods[each].node for each in group if each in self.pods]
            nodes = sorted(set(nodes or NODES) - self.unready)
            if nodes and (missing := sorted(group.keys() - self.pods.keys())):
                name = missing[0]
                self.pods[name] = Pod(next(self.uids), self.dice.choice(nodes), group[name])
        for name, pod in list(self.pods.items()):
            holds = {each: self.holds[each] for each in pod.volumes}
            for each in pod.volumes:
                if all(each != other for other, _ in self.attachments):
                    self.attachments[each, pod.node] = Attachment()
            if pod.node in self.unready:
                continue
            if pod.is_terminating:
                del self.pods[name]
            elif not pod.devices and all(each.node == pod.node for each in holds.values()):
                pod.devices = holds
            elif len(self.writable(pod)) < len(pod.devices):
                pod.has_failed = True
        wanted = {(each, pod.node) for pod in self.pods.values() for each in pod.volumes}
        for key, attachment in self.attachments.items():
            attachment.is_deleted |= key not in wanted and key[1] not in self.unready

    def attacher(self):
        for (name, node), attachment in list(self.attachments.items()):
            if attachment.is_deleted or self.holds[name].node != node:
                request = PUBLISH(volume_id=name, node_id=node, volume_capability=EXT4)
                with contextlib.suppress(CallFailed, Refused):
                    if attachment.is_deleted:
                        self.driver.controller_unpublish_volume(request)
                        del self.attachments[name, node]
                    else:
                        self.driver.controller_publish_volume(request)

    # The warden, with the checker's questions between its steps.

    def warden(self):
        while True:
            yield from self.round(self.dice.choice(NODES))

    def round(self, node):
        yield
        pods = {
            rules.Pod(
                pod.uid,
                frozenset(pod.volumes),
                "opted out" * (name == "kept"),
                bool(pod.devices),
                pod.is_terminating,
            ): pod
            for name, pod in self.pods.items()
            if pod.node == node
        }
        attached = {name: each for (name, at), each in self.attachments.items() if at == node}
        yield
        seen, paused = dict(self.holds), set(self.paused)
        volumes = {
            name: rules.ServedVolume(name, hold.node, hold.number, name in paused)
            for name, hold in seen.items()
            if name not in self.unserved
        }
        yield
        nodes = {n: rules.Node(n, n not in self.unready, n not in self.down) for n in NODES}
        is_lost, are_many = node in self.unready & self.down, len(self.unready | self.down) > 1
        # A move that has begun goes on while the kubelet stays away.
        is_lost |= node in self.unready and any(h.node == fence_of(node) for h in seen.values())
        failed = {name: "dead" for pod in pods.values() if pod.has_failed for name in pod.volumes}
        halted = rules.why_halted(nodes.values())
        scene = rules.Scene(nodes[node], [*pods], frozenset(attached), volumes, failed, halted)
        plan, confirmed = rules.plan(scene), set()
        touched = set(plan.fences).union(*(each.volumes for each in plan.replaced))
        require(not (touched and are_many), "many")
        require(not touched & paused, "paused")
        for each in plan.replaced:
            require(not each.why_kept, "kept pod")
            require(each.volumes & {*failed} or each.volumes - self.writable(pods[each]), "sound")
            pods[each].is_terminating = True
        for name, (_, number) in plan.fences.items():
            yield
            require(is_lost or seen[name].node != node, "living node")
            fate = self.dice.random() if self.has_faults else 1
            if fate < 0.2:
                self.late.append((name, Hold(node, number)))
            elif self.fence(name, Hold(node, number)) and fate > 0.3:
                confirmed.add(name)
        removed, detached = rules.removals(scene, plan, confirmed)
        for each in removed:
            yield
            require(not each.why_kept, "kept pod")
            require(not (each.has_started and self.writable(pods[each])), "unfenced pod")
            self.pods = {name: pod for name, pod in self.pods.items() if pod.uid != each.uid}
            self.removed += 1
        for name in sorted(detached):
            yield
            users = [pods[each] for each in pods if each.has_started and name in each.volumes]
            require(not any(pod in self.pods.values() for pod in users), "attachment in use")
            attached[name].is_deleted = True

    # The run.

    def fault(self):
        dice, node = self.dice, self.dice.choice(NODES)
        match dice.randrange(10):
            case 0 | 1 | 2:
                self.unready, self.down = {node}, {node}
            case 3:
                dice.choice((self.unready, self.down)).add(node)
            case 4:
                dice.choice((self.unready, self.down)).clear()
            case 5:
                self.unready, self.down = set(), set()
            case 6:
                self.unserved, self.paused = {dice.choice("abcxyz")}, {dice.choice("abcxyz")}
            case 7:
                self.wardens[dice.randrange(2)] = self.warden()
            case 8 if self.late:
                self.fence(*self.late.pop(0))
            case 9 if (pod := self.pods.get("one")) and pod.devices:
                pod.has_failed = True

    def steps(self, count):
        for _ in range(count):
            if (choice := self.dice.randrange(12)) < 8:
                next(self.wardens[choice == 0])
            elif choice < 10:
                self.kubernetes()
            elif choice == 10:
                self.attacher()
            elif self.has_faults:
                self.fault()

    def play(self):
        """End with one dead node. Each pod that may move must then write elsewhere."""
        for _ in range(5):
            self.kubernetes()
            self.attacher()
        self.has_faults = True
        self.steps(600)
        self.has_faults, self.unserved, self.paused = False, set(), set()
        self.unready = self.down = set(self.dice.sample(NODES, self.dice.randrange(2)))
        self.steps(600)
        for name in ("one", "two", "twin"):
            pod = self.pods.get(name)
            is_well = pod and pod.node not in self.down and not pod.has_failed
            require(is_well and self.writable(pod) == {*pod.volumes}, "convergence", pod)
        return self
