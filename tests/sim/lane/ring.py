"""The lane's disk operations, in place of ring.c and the kernel.

Each takes effect at one random moment and is reported at a later one, also while the process is
stopped. They are held against the same laws as those of the Python path.
"""

from __future__ import annotations

import errno
import random
from collections.abc import Callable
from typing import TYPE_CHECKING, NamedTuple

from repl.disk.delta.files import File
from tests.sim.disk import SECTOR_BYTES, Operation
from tests.sim.lane import checks
from tests.sim.ledger import Op
from tests.sim.violation import Violation

if TYPE_CHECKING:
    from tests.sim.node import Node

#: In place of a slot: the result is that of a sync.
SYNC = -1
#: The chance that a table's read meets a write, while a batch of digests is being stored.
TORN = 0.2


class Result(NamedTuple):
    """The end of an operation: a byte count or a negative errno, and what it has read."""

    slot: int
    count: int
    found: bytes = b""
    is_of_tables: bool = False


class Read:
    """What a read has found. A broken promise counts only if the lane sends that to the client."""

    def __init__(self, op: Op, before: bytearray) -> None:
        self.op = op
        self.before = before
        #: The right content, and what the disk has shown in its place.
        self.found = b""
        self.shown = b""
        self.violation: Violation | None = None
        #: By offset: the digests of its flawed blocks when it began, which the lane must apply.
        self.guards: dict[int, bytes] = {}
        #: It has read tables, and one of them has not arrived intact.
        self.lacks_tables = False


class Ring:
    """The operations of one process. `odd` is the chance of a short count or a refusal."""

    def __init__(
        self, node: Node, choice: random.Random, odd: float, on_result: Callable[[], None]
    ) -> None:
        self._node = node
        self._incarnation = node.incarnation
        self._choice = choice
        self._odd = odd
        self._on_result = on_result
        #: What has ended, until the lane takes it.
        self.results: list[Result] = []

    def write(self, slot: int, offset: int, payload: Callable[[], bytes]) -> None:
        """Begin a write. Like a kernel, this looks at the slot's memory only later."""

        def land() -> int:
            data = payload()
            if self._choice.random() < self._odd:
                data = data[: self._choice.randrange(len(data) // SECTOR_BYTES) * SECTOR_BYTES]
            if not data:
                return -errno.EAGAIN
            self._node.work.backing.pwrite(data, offset)
            return len(data)

        self._begin(slot, "transfers", land)

    def punch(self, slot: int, offset: int, length: int) -> None:
        def land() -> int:
            if self._choice.random() < self._odd:
                return -errno.EOPNOTSUPP
            self._node.work.backing.punch(offset, length)
            return length

        self._begin(slot, "transfers", land)

    def read(self, slot: int, read: Read) -> None:
        port, op = self._node.client_port, read.op

        def land() -> int:
            if self._choice.random() < self._odd:
                return 0
            if port.has_bad_sector(op):
                return -errno.EIO
            read.found = self._node.data.pread(op.offset, op.length)
            read.shown = checks.shown(self._node, read)
            try:
                port.check_read(op, read.before, read.found)
            except Violation as violation:
                read.violation = violation
            return op.length

        self._begin(slot, "transfers", land, lambda count: Result(slot, count, read.shown))

    def read_tables(self, slot: int, read: Read, file: File, offset: int, length: int) -> None:
        found = bytearray()

        def land() -> int:
            read.lacks_tables = True
            if self._choice.random() < self._odd:
                return -errno.EAGAIN
            found[:] = file.read(offset, length)
            is_storing = self._node.core.verification.digests.is_storing
            if found and is_storing and self._choice.random() < TORN:
                found[self._choice.randrange(len(found))] ^= 1
            read.lacks_tables = not checks.are_intact(self._node, bytes(found), offset, length)
            return len(found)

        self._begin(slot, "transfers", land, lambda count: Result(slot, count, bytes(found), True))

    def sync(self) -> None:
        """Begin a sync, which covers only what has landed by now."""
        data = self._node.data
        mark = data.begin_sync()

        def land() -> int:
            if self._choice.random() < self._odd:
                return -errno.EINVAL
            data.check(Operation.SYNC)
            data.end_sync(mark)
            self._node.effect()
            return 0

        self._begin(SYNC, "syncs", land)

    def _begin(
        self,
        slot: int,
        kind: str,
        land: Callable[[], int],
        result_of: Callable[[int], Result] | None = None,
    ) -> None:
        node = self._node

        def carry_out() -> None:
            try:
                result = land()
            except OSError as error:
                result = -error.errno
            self._after(self._delay_s(), lambda: report(result))

        def report(result: int) -> None:
            self.results.append(Result(slot, result) if result_of is None else result_of(result))
            self._on_result()

        delay_s = self._delay_s() + node.health.delay_s
        if slot == SYNC:
            delay_s += self._choice.uniform(0.0006, 0.006) * node.world.slowness(node)
        self._after(
            delay_s, lambda: node.unless_held(kind, lambda: node.unless_held("ring", carry_out))
        )

    def _delay_s(self) -> float:
        """Usually next to nothing, and now and then longer than a sync takes."""
        return 0.008 * self._choice.random() ** 4 * self._node.world.slowness(self._node)

    def _after(self, delay_s: float, action: Callable[[], None]) -> None:
        node = self._node

        def event() -> None:
            if node.incarnation == self._incarnation:
                node.until_death(action)

        node.world.clock.after(delay_s, event)
