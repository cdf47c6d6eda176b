"""Seeds in which clients and resyncs meet unreadable sectors, and the checker of their repair.

The sectors are the marks of `Damage`, whose checker holds each rewrite against the newest write.
The ledger checks what the client finally reads. This module checks that a replica is given up only
with a reason, and that it is given up when it must be.
"""

from __future__ import annotations

import errno
import random
from collections import Counter
from dataclasses import replace
from typing import TYPE_CHECKING

from repl.core.model.outbox import CopyJob
from repl.core.verify.failed_reads import ATTEMPTS_MAX
from repl.core.verify.sectors import ERRORS_MAX
from tests.sim.client import Client
from tests.sim.disk import SECTOR_BYTES
from tests.sim.ledger import Op, OpKind
from tests.sim.verifying.damage import Mark
from tests.sim.violation import Rule, Violation

if TYPE_CHECKING:
    from tests.sim.node import Node
    from tests.sim.scenario import Scenario

#: How long a read of the drill may take.
READ_S = 30.0
#: The drill reaches the limit on errors without load, from this many before it.
LAST_ERRORS = 16


class BadSectors:
    """Lets client reads and the digests of a resync fail where `Damage` has a bad sector."""

    def __init__(self, scenario: Scenario) -> None:
        self._scenario = scenario
        self._damage = scenario.damage
        self._errors: Counter[Op] = Counter()
        #: How often the core has refused a mend, so that the engine would fail the replica.
        self.given_up = 0
        #: The same for the chunks of a resync.
        self._chunks_given_up = 0
        #: The target of a resync has every flushed write, so its source must not be given up.
        self.must_mend = False
        scenario.world.on_start.append(self._on_start)

    def _bad(self, node: Node, offset: int, length: int) -> list[int]:
        marks = self._damage.marks(node).items()
        return [at for at, mark in marks if mark is Mark.BAD and offset <= at < offset + length]

    def _heal(self, node: Node, places: list[int]) -> None:
        for place in places:
            del self._damage.marks(node)[place]
        self._damage.on_marks_changed()

    def _on_start(self, node: Node) -> None:
        port, backing = node.client_port, node.work.backing
        read, preadv = type(port)._read, backing.preadv

        def client_read(op: Op, before: bytearray) -> None:
            bad = self._bad(node, op.offset, op.length) if op in port._in_flight else []
            if not (bad and self._mend(node, op)):
                # Other seeds fail replicas. Here the sector recovers, and the run goes on.
                self._heal(node, bad)
                read(port, op, before)

        def digest_read(buffers: list[bytearray], offset: int) -> None:
            if self._bad(node, offset, len(buffers[0])):
                raise OSError(errno.EIO, "a bad sector")
            preadv(buffers, offset)

        def is_chunk_readable(job: CopyJob) -> bool:
            number, offset, length, _digest, peer = job
            if not (bad := self._bad(node, offset, length)):
                return True
            node.say(f"a resync cannot read byte {bad[0]}")
            if node.core.mend_chunk(peer, number):
                return False
            if self.must_mend and not node.core.verification.state.sectors.is_exhausted:
                raise Violation(Rule.BAD_SECTOR, f"{node.name} loses its replica for byte {bad[0]}")
            self._chunks_given_up += 1
            self._heal(node, bad)
            node.core.drop_peer(peer, "the sector has recovered, and the resync begins anew")
            return False

        def rewritten(offset: int, length: int) -> None:
            self._heal(node, self._bad(node, offset, length))

        def failed(reason: str) -> None:
            if "a bad sector" in reason and not node.core.verification.state.sectors.is_exhausted:
                raise Violation(Rule.BAD_SECTOR, f"{node.name} loses its replica: {reason}")
            node.disk_failed(reason)

        port.has_bad_sector = lambda op: bool(self._bad(node, op.offset, op.length))
        node.work.applier._failed, node.work.is_chunk_readable = failed, is_chunk_readable
        port._read, backing.preadv, backing.read_back_at_sync = client_read, digest_read, rewritten

    # covers: drbd/io-errors
    def _mend(self, node: Node, op: Op) -> bool:
        core, peer = node.core, node.core.state.peers[node.peer]
        self._errors[op] += 1
        has_peer = any(
            (each.is_established and each.is_named) or each.source is not None
            for each in core.state.others()
        )
        may = core.serving and (has_peer or not peer.is_member)
        may = may and not core.verification.state.sectors.is_exhausted
        must = may and self._errors[op] == 1
        is_mended = core.mend_read(op, op.offset, op.length)
        node.say(f"{op} has error {self._errors[op]}; mended: {is_mended}")
        if is_mended and not (may and self._errors[op] <= ATTEMPTS_MAX):
            raise Violation(Rule.BAD_SECTOR, f"{node.name} keeps its replica although {op} fails")
        if must and not is_mended:
            raise Violation(Rule.BAD_SECTOR, f"{node.name} loses its replica for {op}")
        self.given_up += not is_mended
        return is_mended

    def drill(self) -> None:
        """Under load, a bad sector is read and repaired. One that all nodes lack is given up."""
        scenario, world = self._scenario, self._scenario.world
        node, choice = world.primary(), random.Random(f"bad sectors {scenario.plan.seed}")
        if node is None:
            return
        for each in world.replicas.values():
            self._heal(each, self._bad(each, 0, each.data.size_bytes))
        if world.timeouts.disk_timeout_s:
            self._damage.preparation_s = (0.002, 0.02)  # a slower commit makes the node unfit
        for client in scenario.clients:
            client.start()
        rounds = ERRORS_MAX + 1 if scenario.plan.seed % 10 == 2 else 5
        for number in range(rounds):
            if node.core.verification.state.sectors.status()["recent"] >= ERRORS_MAX - LAST_ERRORS:
                # Another client's error could use up the limit during a mend, which fails the node.
                for client in scenario.clients:
                    client.stop()
            # A slow commit of the last round may have cost the peer, without which nothing mends.
            scenario.run_until(READ_S, world.established)
            if not world.established():
                raise Violation(Rule.BAD_SECTOR, f"{node.name} stays without its peer after a mend")
            place = choice.choice(sorted(node.ledger._open) or [0]) * SECTOR_BYTES
            place = min(place, node.data.size_bytes - SECTOR_BYTES)
            on_all, given_up, earlier = number == 2, self.given_up, self._errors.copy()
            chunks_given_up = self._chunks_given_up
            for each in world.replicas.values() if on_all else [node]:
                self._damage.plant(each, place, Mark.BAD)
            # The core abandons a mend that is too slow, and a simulated disk can be.
            is_slow = self._read(node, place) > world.timeouts.peer_timeout_s
            for each in world.replicas.values():
                if each is not node:
                    self._heal(each, self._bad(each, place, SECTOR_BYTES))
            if self._bad(node, place, SECTOR_BYTES):
                raise Violation(Rule.BAD_SECTOR, f"{node.name} has not repaired byte {place}")
            # A long read may have used up its attempts on the sectors of earlier rounds.
            is_worn = any(n <= ATTEMPTS_MAX < self._errors[op] for op, n in earlier.items())
            has_reason = (
                on_all or is_slow or is_worn or node.core.verification.state.sectors.is_exhausted
            )
            if self.given_up > given_up and not has_reason:
                raise Violation(Rule.BAD_SECTOR, f"{node.name} loses its replica for byte {place}")
            # A resync may meet the sector while the read still waits for its mend.
            is_given_up = self.given_up > given_up or self._chunks_given_up > chunks_given_up
            if on_all and not is_given_up:
                raise Violation(Rule.BAD_SECTOR, f"byte {place} was read, but no node has it")
        if rounds > ERRORS_MAX and self.given_up == given_up:
            raise Violation(Rule.BAD_SECTOR, f"{node.name} survives {rounds} bad sectors")
        for each in world.replicas.values():
            each.core.verification.state.sectors._error_times_s.clear()  # an hour passes

    def _read(self, node: Node, place: int) -> float:
        """Read a sector as a new client, and return the seconds that this took."""
        scenario = self._scenario
        client = Client(scenario.world, replace(scenario.plan.load, rides=0.0))
        op = Op(scenario.world.next_version(), OpKind.READ, place, SECTOR_BYTES, False)
        client.attach_to(node)
        client.submit(op)
        clock = scenario.world.clock
        begun_s = clock.now_s
        while client.holds(op) and clock.now_s < begun_s + READ_S:
            scenario.run(0.01)
        client.leave()
        if not op.acked:
            raise Violation(Rule.BAD_SECTOR, f"{node.name} does not answer {op}")
        return clock.now_s - begun_s
