"""The checker of exact recovery: while only one node has crashed, a resync touches nothing cold.

A resync that compares a block overwrites it if the replicas differ there, whichever is right. So a
good block is safe from a rotten one exactly if no frame of a resync covers it without a reason.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from repl.core.handshake.decision import Action
from repl.core.model.lineage import Origin
from repl.core.model.outbox import ApplyJob
from repl.core.model.pins import Trust
from repl.core.wire import Type
from tests.sim.jobs import apply_fields
from tests.sim.violation import Rule, Violation

if TYPE_CHECKING:
    from tests.sim.node import Node
    from tests.sim.world import World

_RESYNC = frozenset({Type.RESYNC_WRITE, Type.RESYNC_ZERO, Type.DIGEST})
_SHIFT = 12


class Exactness:
    """What has happened since the replicas were last in sync, and what a resync may touch."""

    def __init__(self, world: World) -> None:
        self._world = world
        #: The 4 KiB blocks that a client has ever asked to change.
        self.written: set[int] = set()
        self._crashed: set[str] = set()
        #: The blocks under the intents of a primary that crashed while it wrote eagerly.
        self._eager: set[int] = set()
        #: Why write intents may have to be compared; empty if they must not be.
        self._excuse = "the replicas were never in sync"
        self._has_unlogged_write = False
        #: How many frames of resyncs were held against the rule.
        self.checked = 0

    def on_requested(self, offset: int, length: int) -> None:
        self.written.update(range(offset >> _SHIFT, ((offset + length - 1) >> _SHIFT) + 1))

    def on_in_sync(self) -> None:
        nodes = self._world.nodes.values()
        self._has_unlogged_write = not all(
            n.core.parts.sessions[n.peer]._is_log_complete for n in nodes
        )
        self._crashed.clear()
        self._eager.clear()
        self._excuse = ""
        for node in self._world.nodes.values():
            if node.is_tampered:
                node.is_tampered = False
                try:
                    node.ledger.check(node.data.image, f"{node.name} counts as in sync")
                except Violation as error:
                    raise Violation(Rule.IDENTITY, str(error)) from error

    def on_started(self, node: Node, *, has_crashed: bool, trust: Trust) -> None:
        other = self._world.other(node)
        if has_crashed:
            self._crashed.add(node.name)
            theirs = other.stored_facts() if other.started else None
            if theirs is None or theirs.inconsistent or theirs.fresh:
                self._excuse = f"{node.name} crashed beside an inconsistent replica"
            elif node.laws.record.crashed or node.stored().maps.remaining.count:
                self._excuse = f"{node.name} had not stored the end of its last recovery"
            elif other.running and self._has_unlogged_write:
                self._excuse = f"a write of {node.name} outlasted a resync"
        if node.laws.record.is_eager:
            intents = node.stored().maps.intents
            shift = intents.block_shift - _SHIFT
            for first, end in intents.runs():
                self._eager.update(range(first << shift, end << shift))
        if trust is not Trust.PROVEN:
            self._excuse = f"the backing of {node.name} is {trust.value}"
        self.on_stored(node)

    def on_swap(self) -> None:
        self._excuse = "the new pair was never in sync"

    def on_set_back(self, node: Node) -> None:
        if node.name in self._crashed:
            self._excuse = f"only its intents tell what {node.name} wrote beside its newcomer"

    def on_fork_discarded(self, node: Node) -> None:
        if node.name in self._crashed:
            self._excuse = f"only its intents tell what {node.name} wrote in its own generation"

    def on_stored(self, node: Node) -> None:
        """Only its intents tell what a crashed node has changed without its peer."""
        record = node.laws.record
        if node.name in self._crashed and record.alone:
            self._excuse = f"{node.name} crashed, and is alone"
        if record.lineage and record.generation.origin is Origin.DATA_LOST:
            self._excuse = f"{node.name} was promoted as it was"

    def check(self, target: Node, jobs: list[ApplyJob]) -> None:
        """Hold the frames that a node is about to apply against the rule."""
        source = self._world.other(target)
        if self._world.is_spare(target) or self._world.trio is not None:
            return
        if not source.running or source.core.state.peers[target.name].source is None:
            return  # no resync runs, or these frames have outlived their sender
        if source.is_tampered and any(job.kind in _RESYNC for job in jobs):
            raise Violation(Rule.IDENTITY, f"the backing of {target.peer} is a source")
        decision = target.core.state.peers[target.peer].decision
        if self._excuse or len(self._crashed) > 1 or decision is None:
            return
        if decision.action is Action.FULL_TARGET or decision.rule == "copy-resumes":
            self._excuse = "a full resync"
            return
        hello = target.core.state.peers[target.peer].my_hello
        if target.peer in self._crashed and hello is not None and hello.inconsistent:
            self._excuse = f"an interrupted resync has left {target.name} inconsistent"
            return
        shift = target.core.maps.remaining.block_shift
        for _peer, kind, _seq, offset, length, _flags, _payload in map(apply_fields, jobs):
            if kind not in _RESYNC:
                continue
            self.checked += 1
            if target.peer in self._crashed and decision.rule.startswith("equal"):
                text = f"{target.peer} has crashed, and overwrites {target.name}, which has not"
                raise Violation(Rule.EXACT, text)
            for block in range(offset >> shift, ((offset + length - 1) >> shift) + 1):
                first, end = block << shift >> _SHIFT, (block + 1) << shift >> _SHIFT
                if all(each.isdisjoint(range(first, end)) for each in (self.written, self._eager)):
                    text = f"{kind.name} covers byte {block << shift} of {target.name}, which no "
                    text += f"client has written; crashed: {sorted(self._crashed)}"
                    raise Violation(Rule.EXACT, text)
