"""The comparison of clients' reads with the digests, as `ReadChecks` makes it, and its checkers."""

from __future__ import annotations

import random
from collections import Counter
from typing import TYPE_CHECKING

from repl.core.model.read_check import Answer, Mismatches, ReadCheck
from repl.core.model.verify_jobs import Fetched
from repl.core.verify import checked_reads as rules
from tests.sim.disk import BLOCK_BYTES
from tests.sim.healing.disk import Flaw, block_of
from tests.sim.violation import Rule, Violation

if TYPE_CHECKING:
    from tests.sim.healing.work import DigestWork
    from tests.sim.ledger import Op
    from tests.sim.node import Node

#: The share of reads in which a bit flips on its way from a disk that has no damage there.
MISREAD_SHARE = 0.02


class ReadWork:
    """The checked reads of one node."""

    def __init__(self, node: Node, work: DigestWork, mode: ReadCheck) -> None:
        self._node = node
        self._work = work
        self._checker = work.checker
        self.mode = mode
        self.misread_share = MISREAD_SHARE
        self._choice = random.Random(f"misreads on {node.name}")
        #: No read is misread twice. Otherwise the disk would count as damaged.
        self._misread: set[Op] = set()
        #: The answer to each read that has met a mismatch.
        self.answers: dict[Op, Answer] = {}
        self._mismatched: Counter[Op] = Counter()

    def defers(self, op: Op) -> bool:
        """Return whether a read waits for writes. The core then gets it again."""
        verification = self._node.core.verification
        if not verification.checked_reads.is_beside_writes:
            return False
        is_deferred = verification.defers_read(op, (op.offset, op.length), lambda: self._again(op))
        self._checker.reached["read behind a write"] += is_deferred
        return is_deferred

    def check_passes_no_write(self, op: Op) -> None:
        """No read gets a flaw whose digest is gone only because a write is about to replace it."""
        node, core = self._node, self._node.core
        is_excused = self.mode is ReadCheck.HEAL and core.state.full
        if is_excused or not core.verification.checked_reads.is_on:
            return
        for place, flaw in self._work.disk.in_range(op.offset, op.length).items():
            write = flaw.exposed_by
            if write is not None and core.parts.writes.in_flight.get(write.op) is write:
                text = f"{op} on {node.name} passes a write, and gets damage at {place}"
                raise Violation(Rule.READ_DAMAGE, text)

    def judge(self, op: Op, fetched: Fetched) -> Answer:
        """Compare a read that has its data. After `WAIT`, the core gets it again."""
        self.check_passes_no_write(op)
        node, core = self._node, self._node.core
        checked_reads = core.verification.checked_reads
        cover = checked_reads.cover_of(op.offset, op.length)
        if cover is None:
            self._check_served(op, fetched)
            return Answer.SERVE
        data = self._work.disk.shown(cover.offset, cover.length)
        for offset, patch in fetched.patches:
            for at in range(offset, offset + len(patch), BLOCK_BYTES):
                if cover.offset <= at < cover.offset + cover.length:
                    block = patch[at - offset :][:BLOCK_BYTES]
                    data[at - cover.offset : at - cover.offset + len(block)] = block
        expected = self._work.digests.expected(cover)
        self._check_suspected(op, expected.mismatches(data))

        is_misread = op not in self._misread and self._choice.random() < self.misread_share
        misread_block = None
        if is_misread and not self._work.disk.in_range(cover.offset, cover.length):
            self._misread.add(op)
            place = self._choice.randrange(len(data))
            data[place] ^= 0x10
            misread_block = block_of(cover.offset + place)

        answer = Answer.SERVE
        if mismatches := expected.mismatches(data):
            answer = checked_reads.judge(
                op, mismatches, lambda: node.later(0.0, lambda: self._again(op))
            )
            self.answers[op] = answer
            self._mismatched[op] += 1
            self._checker.reached[f"mismatch: {answer.name.lower()}"] += 1
        if answer is not Answer.WAIT and misread_block in mismatches:
            if not self._checker.may_be_damaged(node, misread_block):
                raise Violation(Rule.ACCUSED, f"{op} is decided by one misread of {node.name}")
        elif answer is Answer.FAIL and not self._may_fail(op):
            raise Violation(Rule.ACCUSED, f"{op} fails for a mismatch that only {node.name} sees")
        elif answer is Answer.SERVE:
            self._check_served(op, fetched)
        return answer

    def excused(self, listed: dict[int, Flaw]) -> list[int]:
        """Return the places of the listed flaws that `heal` serves, as only reads have met them."""
        served = self._node.core.verification.checked_reads._served
        is_heal = self.mode is ReadCheck.HEAL
        return [place for place in listed if is_heal and block_of(place) in served]

    def _may_fail(self, op: Op) -> bool:
        """`heal` fails a mismatch only after its last attempt, and beside a replica in sync."""
        has_supplier = bool(self._node.core.verification.urgent.supplier_ids)
        is_exhausted = self._mismatched[op] > rules.ATTEMPTS_MAX
        return self.mode is ReadCheck.STRICT or (is_exhausted and has_supplier)

    def _again(self, op: Op) -> None:
        if op in self._node.client_port._in_flight:
            self._node.core.client_read(op)

    def _check_suspected(self, op: Op, mismatches: Mismatches) -> None:
        """Without damage, no block differs from its digest."""
        for block in mismatches:
            if not self._checker.may_be_damaged(self._node, block):
                raise Violation(Rule.ACCUSED, f"{op} accuses {self._node.name} at byte {block}")

    def _check_served(self, op: Op, fetched: Fetched) -> None:
        """A client gets a guarded flaw only if all replicas had it, or with a finding."""
        node = self._node
        has_finding = bool(node.core.verification.state.reads.unhealed_blocks)
        if self.mode is ReadCheck.OFF or (self.mode is ReadCheck.HEAL and has_finding):
            return
        for place, flaw in self.guarded_flaws(op).items():
            is_patched = any(at <= place < at + len(data) for at, data in fetched.patches)
            # The replica that differed may have been removed since the check has read the block.
            is_shared = flaw.was_shared or self._checker.is_shared(node, block_of(place))
            if not (is_patched or is_shared):
                raise Violation(Rule.READ_DAMAGE, f"{op} on {node.name} returns damage at {place}")

    def guarded_flaws(self, op: Op) -> dict[int, Flaw]:
        """Return the flaws in the whole blocks of a read that have a digest."""
        start = op.offset + -op.offset % BLOCK_BYTES
        flaws = self._work.disk.in_range(start, block_of(op.offset + op.length) - start)
        return {
            place: flaw
            for place, flaw in flaws.items()
            if not flaw.is_exposed and self._checker.stored(self._node, block_of(place))
        }
