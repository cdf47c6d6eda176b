"""Removing a volume whose import has ended before its image was written."""

from __future__ import annotations

import time

from repl.api.schema import VolumeStatus
from repl.cluster.catalogue.model.entries import Deletion, VolumeEntry
from repl.cluster.catalogue.model.reports import ClusterView
from repl.cluster.catalogue.requests import answers as live
from repl.cluster.catalogue.requests import orders
from repl.messages.errors import Refused
from repl.messages.steps import Advice, Step, Steps
from repl.node.supervisor.catalogue.copy import Copy
from repl.node.supervisor.catalogue.inquiry import Inquiry

#: The primary removes an unfinished volume to which no command has written for this long.
ABANDONED_S = 60.0


class IdleImports:
    """For how long this node has served each volume that waits for an image, without a writer."""

    def __init__(self) -> None:
        #: By name: the entry's id, and the time since when it is idle.
        self._idle: dict[str, tuple[int, float]] = {}

    def is_abandoned(self, entry: VolumeEntry, status: VolumeStatus) -> bool:
        """Note a volume's state. A volume is not served while a restore writes to it."""
        if not (entry.awaited_image and status["serving"]):
            self._idle.pop(entry.name, None)
            return False
        entry_id, since_s = self._idle.get(entry.name, (0, 0.0))
        if entry_id != entry.id:
            self._idle[entry.name] = entry.id, time.monotonic()
            return False
        return time.monotonic() - since_s >= ABANDONED_S


async def remove(copy: Copy, inquiry: Inquiry, entry: VolumeEntry, *, is_own: bool) -> None:
    """Undo the creation of a volume that waits for an image.

    is_own: the command that has begun the import asks. For any other caller, the replicas
    must answer that nothing writes to them. Raises ReplError.
    """
    answers = await inquiry.answers(entry)
    if silent := [node for node, each in answers.items() if each is None]:
        why = f"{silent[0]} does not answer, so it is not certain that its import has failed"
        command = f"replctl delete {entry.name} --purge --confirm {entry.name}"
        raise _busy(
            entry,
            why,
            Advice(
                Step(f"bring back {silent[0]}", node=silent[0]),
                Step("or erase the volume", command, loses="its data"),
            ),
        )
    if not is_own and await _may_have_writer(inquiry, entry, answers):
        why = f"the import of {entry.awaited_image} is still running"
        raise _busy(entry, why, "wait for that command, or end it")

    def undone(view: ClusterView) -> VolumeEntry | None:
        current = view.catalogue.current(entry)
        if current.is_deleted:
            return None
        if not (current.awaited_image and live.is_unwritten(current, answers)):
            raise _busy(entry, "its import has finished meanwhile", f"replctl list {entry.name}")
        return orders.tombstone(current, Deletion(int(time.time()), is_undo=True))

    await copy.change(undone)


async def _may_have_writer(inquiry: Inquiry, entry: VolumeEntry, answers: live.Answers) -> bool:
    """Return False only if the volume has been made, and no replica is being restored."""
    made_on = [node for node, each in answers.items() if each and each.generations]
    for node in made_on:
        if (listing := await inquiry.snapshots(entry, node)) is None:
            return True
        if (rollback := listing["summary"].get("rollback")) and rollback["restoring"]:
            return True
    return not made_on


def _busy(entry: VolumeEntry, why: str, advice: Steps) -> Refused:
    return Refused(f"A volume named {entry.name} exists.", why, advice, code="VOLUME_BUSY")
