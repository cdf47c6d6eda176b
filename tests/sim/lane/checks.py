"""The checkers of the lane's comparison with the stored digests."""

from __future__ import annotations

from typing import TYPE_CHECKING

from repl.core.model.read_check import ReadCheck
from repl.disk.replica import digests
from repl.disk.replica.digests import TABLE_BYTES, TABLES_OFFSET, stored_digests_of
from tests.sim.disk import BLOCK_BYTES
from tests.sim.violation import Rule, Violation

if TYPE_CHECKING:
    from tests.sim.lane.ring import Read
    from tests.sim.node import Node


def shown(node: Node, read: Read) -> bytes:
    """Return the data of a read with the disk's flaws."""
    if node.digests is None:
        return bytes(read.found)
    return bytes(node.digests.disk.shown(read.op.offset, read.op.length))


def are_intact(node: Node, tables: bytes, offset: int, length: int) -> bool:
    """Return whether a part of the digest file has whole tables with right checksums."""
    digests_id = node.core.coverage.digests_id
    first = (offset - TABLES_OFFSET) // TABLE_BYTES
    return all(
        digests._table_of(tables[at : at + TABLE_BYTES], digests_id, extent)
        for extent, at in enumerate(range(0, length, TABLE_BYTES), first)
    )


def _whole_blocks(node: Node, read: Read) -> range:
    op = read.op
    end = op.offset + op.length
    if end < node.core.coverage.uncovered.size_bytes:
        end -= end % BLOCK_BYTES
    return range(op.offset + -op.offset % BLOCK_BYTES, end, BLOCK_BYTES)


def on_begun(node: Node, read: Read) -> None:
    """Note the digests of the flawed blocks that the lane has not written to."""
    work = node.digests
    if work is None or node.core.verification.state.read_check is ReadCheck.OFF:
        return
    work.reads.check_passes_no_write(read.op)
    for block in _whole_blocks(node, read):
        if not work.disk.in_range(block, BLOCK_BYTES):
            continue
        end = block + BLOCK_BYTES
        if not any(at < end and block < at + length for at, length in node.journaled()):
            read.guards[block] = work.checker.stored(node, block)


def on_served(node: Node, read: Read) -> None:
    """The lane serves no block that contradicts a digest which was valid throughout."""
    for block, digest in read.guards.items():
        data = read.shown[block - read.op.offset :][:BLOCK_BYTES]
        is_valid = digest and digest == node.digests.checker.stored(node, block)
        if is_valid and digest != stored_digests_of(data):
            raise Violation(Rule.READ_DAMAGE, f"the lane of {node.name} serves damage at {block}")


def on_withdrawn(node: Node, read: Read) -> None:
    """Without damage, only a table that has not arrived intact sends a read to Python."""
    checker = node.digests.checker
    if read.lacks_tables:
        return
    if not any(checker.may_be_damaged(node, block) for block in _whole_blocks(node, read)):
        raise Violation(Rule.ACCUSED, f"the lane of {node.name} suspects {read.op}")
