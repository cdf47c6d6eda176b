"""A simulated node's part of a grow: its jobs, the space beyond its volume, and the checker.

The data disk always has the largest size of its world. Beyond the volume it shows zeroes, but holds
old bytes unless a job has zeroed them. Those appear when a size that covers them is stored.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from repl.core.model.growth import GrowthJob, Step
from repl.core.model.verdict import granted, refused
from tests.sim.disk import BLOCK_BYTES, SECTOR_BYTES, DataDisk
from tests.sim.violation import Rule, Violation

if TYPE_CHECKING:
    from tests.sim.node import Node

#: How long zeroing takes: for holes, and for a device that must be written.
PREPARE_S = (0.0, 0.0, 0.02, 0.3, 2.5)
_OLD_BYTES = b"\xee" * SECTOR_BYTES


def carry_out(node: Node, job: GrowthJob) -> None:
    """Begin a job, which ends in a later turn."""
    world, start = node.world, node.core.size_bytes

    def end() -> None:
        verdict = granted("")
        if job.step is Step.FINISH:
            if job.size_bytes > node.core.served_bytes:
                raise Violation(Rule.SIZE, f"{node.name} grows its device beyond the export")
        elif node.has_no_room or node.data.failing:
            verdict = refused("GROW_NO_ROOM", "no room in the simulated disk")
        elif job.step is Step.PREPARE and job.needs_zeroes:
            node.effect()
            _zero(node.data, start, job.size_bytes)
            node.data.zeroed_bytes = max(node.data.zeroed_bytes, job.size_bytes)
        node.core.growth_done(job.number, verdict)

    delay_s = world.dice.disks.choice(PREPARE_S) if job.step is Step.PREPARE else 0.0
    node.later(delay_s + world.disk_delay_s(node), end)


def limit_to(data: DataDisk, size_bytes: int) -> None:
    """New metadata gives the replica this size. What lies beyond is old bytes from now on."""
    _zero(data, size_bytes, data.size_bytes)
    data.zeroed_bytes = size_bytes


def show_new_space(data: DataDisk, size_bytes: int) -> None:
    """The replica has stored this size."""
    for place in range(data.zeroed_bytes, size_bytes, 37 * SECTOR_BYTES):
        data.image[place : place + SECTOR_BYTES] = _OLD_BYTES
        data.allocated[place // BLOCK_BYTES] = 1
    data.zeroed_bytes = max(data.zeroed_bytes, size_bytes)


def _zero(data: DataDisk, start: int, end: int) -> None:
    if start < end:
        data.overwrite_durably(start, bytes(end - start))


def check_served(node: Node) -> None:
    """A primary gives clients no size that a member of its stored generation lacks."""
    other, served_bytes = node.world.other(node), node.core.served_bytes
    for member in (node, other):
        if member.node_id in node.laws.record.generation.members:
            stored_bytes = member.stored_facts().size_bytes
            if stored_bytes < served_bytes:
                text = f"{node.name} serves {served_bytes} bytes; {member.name} has {stored_bytes}"
                raise Violation(Rule.SIZE, text)
