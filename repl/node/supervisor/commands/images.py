"""The steps of an import that follow `create` with an image, and the guard of a clone's source.

The caller of an import writes the data.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Iterable
from typing import Final

from repl.api import cluster_commands as commands
from repl.api.commands import (
    JsonObject,
    RestoreBegin,
    RestoreFinish,
    RestoreWrite,
    SnapshotDelete,
)
from repl.api.standby import COPY_ID
from repl.cluster.catalogue.model.entries import VolumeEntry
from repl.cluster.catalogue.model.reports import ClusterView
from repl.cluster.catalogue.requests import answers as live
from repl.cluster.catalogue.requests import effects, imports, orders
from repl.cluster.catalogue.requests.effects import Lag
from repl.messages.errors import NoSuchThing, Refused, ReplError
from repl.node.supervisor.catalogue import imports as unfinished
from repl.node.supervisor.catalogue.participant import Participant
from repl.node.supervisor.commands import ordering
from repl.node.supervisor.commands.call import Call, handles

#: A replica that joins just then hinders the start of a restore. So long is that outwaited.
OPENING_S: Final = 10.0
OPENING_PAUSE_S: Final = 0.5
#: How long the nodes get to erase an abandoned volume before the request returns.
ERASING_S: Final = 10
_PASSING: Final = ("VOLUME_BUSY", "NOT_PRIMARY", "SNAPSHOT_NOT_HELD")
_IN_FILES: Final = "replctl volume create"


async def _target_of(participant: Participant, command: commands.VolumeOrder) -> VolumeEntry:
    """Return the volume of a step. Its name would not do, because a later import may have it."""
    if not ordering.id_in(command):
        raise _interrupted(command.name, "the request lacks the volume's id")
    return await ordering.target_of(participant, command)


def _require_waiting(entry: VolumeEntry) -> None:
    if not entry.awaited_image:
        raise _interrupted(entry.name, "it waits for no image")


def _interrupted(name: str, why: str) -> Refused:
    what = f"The import of {name} cannot continue."
    return Refused(what, why, f"replctl list {name}", code="IMPORT_INTERRUPTED")


async def _primary_of(participant: Participant, entry: VolumeEntry) -> str:
    """Return the node that answers that it serves this very volume, and admits no client."""
    answers = await participant.inquiry.answers(entry)
    primaries = live.serving(answers)
    answer = answers[primaries[0]] if len(primaries) == 1 else None
    if answer is None or not answer.is_creating:
        what = f"The import of {entry.name} cannot continue."
        why = "no node is its primary"
        raise Refused(what, why, f"replctl list {entry.name}", code="NOT_PRIMARY")
    return primaries[0]


@handles(commands.ImageOpen)
async def open_volume(call: Call, command: commands.ImageOpen) -> JsonObject:
    participant = ordering.participant_of(call, _IN_FILES)
    entry = await _target_of(participant, command)
    _require_waiting(entry)
    until_s = time.monotonic() + OPENING_S
    while True:
        try:
            return await _begin_restore(participant, entry)
        except Refused as refusal:
            if refusal.code not in _PASSING or time.monotonic() > until_s:
                raise
        await asyncio.sleep(OPENING_PAUSE_S)


async def _begin_restore(participant: Participant, entry: VolumeEntry) -> JsonObject:
    node = await _primary_of(participant, entry)
    begun = await participant.inquiry.run(node, RestoreBegin(), entry.name)
    # The worker knows only the name. The restore keeps clients out, but has written nothing yet.
    answer = (await participant.inquiry.answers(entry, [node]))[node]
    if answer is None or not answer.is_creating:
        raise _interrupted(entry.name, f"{node} does not confirm that it still has that volume")
    await participant.inquiry.run(node, RestoreWrite(ticket=begun["ticket"]), entry.name)
    return {"node": node, "ticket": begun["ticket"], "export": begun["export"]}


@handles(commands.ImageFinish)
async def finish(call: Call, command: commands.ImageFinish) -> JsonObject:
    participant = ordering.participant_of(call, _IN_FILES)
    entry = await _target_of(participant, command)
    is_changed = False
    if not command.only_wait:
        _require_waiting(entry)
        # Only the restore that has had the caller's writes knows the ticket. Its reply shows that
        # they are durable on every member.
        ending = RestoreFinish(ticket=command.ticket, backup=COPY_ID)
        await participant.inquiry.run(command.node, ending, entry.name)
        await _delete_snapshots(participant, command.node, entry)
        entry, is_changed = await ordering.change(
            participant,
            lambda view: imports.as_if_finished(orders.find(view, entry.name, entry.id)),
        )

    def lags_of(view: ClusterView) -> Iterable[Lag]:
        current = view.catalogue.current(entry)
        if current.is_deleted:
            return ()
        return effects.of_creation(view, current, allows_degraded=command.allow_degraded)

    view, lags = await ordering.wait(participant, command.wait_s, lags_of)
    return ordering.result(view, entry, lags, is_changed)


async def _delete_snapshots(participant: Participant, node: str, entry: VolumeEntry) -> None:
    """Delete the snapshots that the restore has taken. One that stays only costs space."""
    listing = await participant.inquiry.snapshots(entry, node)
    for each in listing["snapshots"] if listing else ():
        with contextlib.suppress(ReplError):
            await participant.inquiry.run(node, SnapshotDelete(name=each["name"]), entry.name)


@handles(commands.ImageAbandon)
async def abandon(call: Call, command: commands.ImageAbandon) -> JsonObject:
    participant = ordering.participant_of(call, _IN_FILES)
    try:
        entry = await _target_of(participant, command)
    except NoSuchThing:
        return ordering.progress([], False)
    if command.only_wait:
        raise _interrupted(entry.name, "it has not been abandoned")
    await unfinished.remove(participant.copy, participant.inquiry, entry, is_own=True)
    _view, lags = await ordering.wait(
        participant,
        min(command.wait_s, ERASING_S),
        lambda view: effects.of_deletion(view, view.catalogue.current(entry)),
    )
    return ordering.progress(lags, True)


@handles(SnapshotDelete)
async def delete_snapshot(call: Call, command: SnapshotDelete) -> JsonObject:
    """Keep a snapshot for a copy that has yet to open it. The worker knows only of readers."""
    participant = call.participant
    if participant and orders.unfinished_copies(participant.copy.view(), call.name, command.name):
        await participant.copy.try_refresh(with_reports=False)  # the copy may have just finished
        orders.require_uncopied(participant.copy.view(), call.name, command.name)
    return await call.forward(command)
