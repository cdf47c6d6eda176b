"""The commands on a node's disks."""

from __future__ import annotations

import os
from functools import partial
from typing import Final

from repl.api import cluster_commands as commands
from repl.api.commands import JsonObject
from repl.cluster.catalogue.model.entries import DrainedDisk
from repl.cluster.catalogue.placement import placement
from repl.cluster.catalogue.requests import effects, orders
from repl.node.supervisor.commands import ordering, previews
from repl.node.supervisor.commands.call import Call, handles

_INSTEAD: Final = "replctl status"
MARK_TIMEOUT_S: Final = 30.0


@handles(commands.DiskDrain)
@handles(commands.DiskResume)
async def set_disk(call: Call, command: commands.DiskOrder) -> JsonObject:
    participant, node, path = (
        ordering.participant_of(call, _INSTEAD),
        command.node,
        _path_in(command),
    )
    is_drain, is_changed = isinstance(command, commands.DiskDrain), False
    drain = DrainedDisk(path, command.in_place) if isinstance(command, commands.DiskDrain) else None
    decide = partial(orders.set_disk, node=node, path=path, drain=drain)
    if is_drain and not command.only_wait:
        await previews.require_place(participant, decide, path)
    if isinstance(command, commands.DiskDrain) and command.dry_run:
        return (await previews.of_drain(participant, decide, path)).as_result()
    if command.only_wait:
        placement.require_node(await participant.copy.refresh(with_reports=True), node)
    else:
        if isinstance(command, commands.DiskDrain):
            await previews.confirm_drain(participant, decide, path, is_confirmed=command.confirm)
        _entry, is_changed = await ordering.change(participant, decide)
        await ordering.try_again_on(participant, node)
    _view, lags = await ordering.wait(
        participant,
        command.wait_s,
        lambda view: effects.of_disk(view, node, path) if is_drain else (),
    )
    if not is_drain:
        return ordering.progress(lags, is_changed)
    notes = [] if lags else await ordering.notes_on_kept(participant, command.wait_s, node, path)
    return ordering.progress(lags, is_changed) | {"notes": notes}


@handles(commands.DiskMark)
async def mark(call: Call, command: commands.DiskMark) -> JsonObject:
    participant, node, path = (
        ordering.participant_of(call, _INSTEAD),
        command.node,
        _path_in(command),
    )
    is_changed = False
    if not command.only_wait:
        placement.require_disk(await participant.copy.refresh(with_reports=True), node, path)
        order = commands.MarkHere(path=path, by=command.operator)
        is_changed = (await participant.inquiry.run(node, order, "", MARK_TIMEOUT_S))["changed"]
        if is_changed:  # a drain was for the disk that this one replaces
            await ordering.change(
                participant, partial(orders.set_disk, node=node, path=path, drain=None)
            )
    _view, lags = await ordering.wait(
        participant, command.wait_s, lambda v: effects.of_mark(v, node, path)
    )
    return ordering.progress(lags, is_changed)


@handles(commands.MarkHere)
async def mark_here(call: Call, command: commands.MarkHere) -> JsonObject:
    participant = ordering.participant_of(call, _INSTEAD)
    return {"changed": await participant.storage.mark_disk(command.path, command.operator)}


@handles(commands.DiskRelease)
async def release(call: Call, command: commands.DiskRelease) -> JsonObject:
    participant = ordering.participant_of(call, _INSTEAD)
    if command.node != participant.node:
        placement.require_node(participant.copy.view(), command.node)
        relayed = commands.DiskRelease(node=command.node, path=command.path, by=command.operator)
        return await participant.inquiry.run(command.node, relayed, "", MARK_TIMEOUT_S)
    return {
        "released_bytes": await participant.storage.release_reserve(
            _path_in(command), command.operator
        )
    }


def _path_in(command: commands.DiskOrder | commands.DiskRelease) -> str:
    return os.path.normpath(command.path)
