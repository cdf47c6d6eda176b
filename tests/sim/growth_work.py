"""A simulated node's part of a grow: its jobs, the space beyond its volume, and the checker.

The data disk always has the largest size of its world. Beyond the volume it shows zeroes, but holds
data in `DataDisk.old_sectors` until a job zeroes them. They appear when a size that covers them is
stored.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from repl.core import actions
from repl.core.model.growth import NOT_BLANK, GrowOrder, GrowStep, GrowthJob
from repl.core.model.states import AGREED
from repl.core.model.verdict import Verdict, granted, refused
from tests.sim.disk import BLOCK_BYTES, SECTOR_BYTES, DataDisk
from tests.sim.violation import Rule, Violation

if TYPE_CHECKING:
    from tests.sim.node import Node

#: How long checking or zeroing takes: for holes, and for a device that must be read or written.
WORK_S = (0.0, 0.0, 0.02, 0.3, 2.5)
_OLD_BYTES = b"\xee" * SECTOR_BYTES


def carry_out(node: Node, job: GrowthJob) -> None:
    """Begin a job, which ends in a later turn."""
    world, start = node.world, node.core.size_bytes

    def end() -> None:
        verdict = granted("")
        if job.step is GrowStep.FINISH:
            if job.size_bytes > node.core.served_bytes:
                raise Violation(Rule.SIZE, f"{node.name} grows its device beyond the export")
        elif node.has_no_room or node.data.failing:
            verdict = refused("GROW_NO_ROOM", "no room in the simulated disk")
        elif job.step is GrowStep.PREPARE:
            node.effect()
            _zero(node.data, start, job.size_bytes)
            if job.overwrites:
                _take(node, job.size_bytes)
        elif not node.core.growth.job_moved(0):
            verdict = refused("GROW_INCOMPLETE", "the check was stopped")
        elif not job.overwrites and any(at < job.size_bytes for at in node.data.old_sectors):
            verdict = refused(NOT_BLANK, "data in the simulated disk")
        node.core.growth.job_done(job.number, verdict)

    is_long = job.step is (GrowStep.PREPARE if job.overwrites else GrowStep.CHECK)
    delay_s = world.dice.disks.choice(WORK_S) if is_long else 0.0
    node.later(delay_s + world.disk_delay_s(node), end)


def order(node: Node, wanted: GrowOrder) -> list[Verdict]:
    """Give the command, and return the list that will get its verdict."""
    verdicts: list[Verdict] = []

    def ask(number: int) -> None:
        # The operator gives up what the named nodes hold now, unless such a node is away.
        connected = [each.name for each in node.core.state.others() if each.phase in AGREED]
        for named in (node, *(node.world.every[name] for name in connected)):
            if named.name in wanted.overwrite:
                old = named.data.old_sectors
                old.update({at: True for at in old if at < wanted.size_bytes})
        node.core.command(number, actions.Grow(wanted))

    def answered(verdict: Verdict) -> None:
        if verdict.ok and node.core.served_bytes < wanted.size_bytes:
            raise Violation(Rule.SIZE, f"{node.name} reports a grow that its clients do not get")
        verdicts.append(verdict)

    node.say(f"volume grow {wanted.size_bytes}, overwriting {sorted(wanted.overwrite)}")
    node.admin(ask, answered)
    return verdicts


def confirm_if_asked(node: Node) -> None:
    """Do what the status advises on a node that keeps data instead of following its peer."""
    if node.data.old_sectors and node.running and not node.stopping:
        status = node.core.parts.growth.status()
        if status and status["problem"] and status["problem"]["code"] == NOT_BLANK:
            order(node, GrowOrder(status["size_bytes"], frozenset({node.name})))


def limit_to(data: DataDisk, size_bytes: int) -> None:
    """New metadata gives the replica this size. What lies beyond is blank."""
    _zero(data, size_bytes, data.size_bytes)
    data.old_sectors.clear()


def show_new_space(node: Node, size_bytes: int) -> None:
    """The replica has stored this size."""
    for place in _take(node, size_bytes):
        node.data.image[place : place + SECTOR_BYTES] = _OLD_BYTES
        node.data.allocated[place // BLOCK_BYTES] = 1


def _take(node: Node, size_bytes: int) -> list[int]:
    """A grow takes only such data behind the volume's end as an operator has given up."""
    places = [place for place in node.data.old_sectors if place < size_bytes]
    for place in places:
        if not node.data.old_sectors.pop(place):
            raise Violation(Rule.BLANK, f"{node.name} takes the data at {place} unasked")
    return places


def _zero(data: DataDisk, start: int, end: int) -> None:
    if start < end:
        data.overwrite_durably(start, bytes(end - start))


def check_served(node: Node) -> None:
    """A primary gives clients no size that a replica of its stored generation lacks."""
    world, served_bytes = node.world, node.core.served_bytes
    for member in (node, world.other(node)) if world.trio is None else world.every.values():
        if member.node_id in node.laws.record.generation.named:
            stored_bytes = member.stored_facts().size_bytes
            if stored_bytes < served_bytes:
                text = f"{node.name} serves {served_bytes} bytes; {member.name} has {stored_bytes}"
                raise Violation(Rule.SIZE, text)
