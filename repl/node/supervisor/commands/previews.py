"""Previews of the requests on the catalogue, for dry runs and for confirmations."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Final, TypeVar

from repl.cluster.catalogue.model.entries import NodeEntry, NodeState, VolumeEntry
from repl.cluster.catalogue.model.reports import ClusterView
from repl.cluster.catalogue.placement import rebuilding
from repl.cluster.catalogue.requests import consequences, leftovers
from repl.cluster.catalogue.requests.consequences import (
    CancelMove,
    ChangeSettings,
    Delete,
    EraseFormer,
    MoveReplica,
    Seen,
    Untouched,
)
from repl.cluster.catalogue.requests.preview import Preview
from repl.messages.errors import Refused
from repl.node.supervisor.catalogue.copy import random_id, require_fitting
from repl.node.supervisor.catalogue.participant import Participant
from repl.node.supervisor.catalogue.survey import survey
from repl.node.supervisor.commands import ordering

#: A drain asks about so many volumes at a time.
SURVEYS_MAX: Final = 16

_Entry = TypeVar("_Entry", NodeEntry, VolumeEntry)


class _NotWritten(Exception):
    """Ends a rehearsal at the point where the real request would write its entry."""


async def rehearse(
    participant: Participant, decide: Callable[[ClusterView], _Entry]
) -> tuple[ClusterView, _Entry]:
    """Return the entry that a request would write, and the view for it. Raises its refusal."""
    decided: list[tuple[ClusterView, _Entry]] = []

    def stop_before_writing(view: ClusterView) -> _Entry:
        entry = decide(view)
        require_fitting(entry)
        decided.append((view, entry))
        raise _NotWritten

    with contextlib.suppress(_NotWritten):
        await ordering.change(participant, stop_before_writing)
    return decided[0]


async def of_settings(
    participant: Participant, view: ClusterView, change: ChangeSettings
) -> Preview:
    """Return what a change of a volume's settings would destroy."""
    may_drop = consequences.may_drop_snapshots(change)
    shrink = consequences.shrink_in(view, change.new)
    seen = await survey(
        participant.inquiry, change.old, with_snapshots=may_drop or shrink is not None
    )
    return consequences.of(replace(change, shrink=shrink), seen)


async def confirm_shrink(
    participant: Participant, new: VolumeEntry, *, is_confirmed: bool
) -> tuple[str, ...]:
    """Like `confirm_move`, for the entry of a request for two replicas."""
    view = participant.copy.view()
    moves = [consequences.shrink_in(view, new)]
    preview = await _only_copies(participant, view, moves, new.name, is_confirmed=is_confirmed)
    return tuple(each.id for each in preview.snapshots)


async def of_deletion(participant: Participant, request: Delete) -> Preview:
    """Return what a deletion or a purge would destroy."""
    view = request.view
    volume = request.volume
    if not volume.is_deleted:
        return consequences.of(
            request, await survey(participant.inquiry, volume, with_snapshots=True)
        )
    keepers = [node for node, kept in view.kept() if kept.entry_id == volume.id]
    return consequences.of(request, _down_among(view, [*volume.named_nodes, *keepers]))


def of_erasure(view: ClusterView, name: str, entry_id: int, node: str, kept_id: int = 0) -> Preview:
    """Return what the erasure of a node's former replicas would destroy, or that of one of them."""
    reports = view.reports[node].wastebasket if node in view.reports else ()
    kept = [
        (node, each)
        for each in reports
        if each.kept.entry_id == entry_id and kept_id in (0, each.kept.id)
    ]
    entry = view.catalogue.volumes.get(entry_id)
    retired = entry.retired if entry is not None and not kept_id else ()
    replicas = [each.replica for each in retired if each.replica.node == node]
    return consequences.of(EraseFormer(name, kept, replicas), _down_among(view, [node]))


def _down_among(view: ClusterView, nodes: Sequence[str]) -> Seen:
    """Return as silent those nodes whose reports on their wastebaskets may be outdated."""
    return Seen(listings={node: None for node in nodes if not view.is_up(node)})


async def _of_volumes(
    participant: Participant,
    view: ClusterView,
    requests: Sequence[tuple[VolumeEntry, consequences.Request]],
) -> Preview:
    down = [node for node in view.catalogue.nodes if not view.is_up(node)]
    slots = asyncio.Semaphore(SURVEYS_MAX)

    async def of_volume(volume: VolumeEntry, request: consequences.Request) -> Preview:
        is_move = isinstance(request, MoveReplica)
        async with slots:
            seen = await survey(participant.inquiry, volume, with_snapshots=is_move, skipped=down)
        return consequences.of(request, seen)

    return sum(await asyncio.gather(*(of_volume(*each) for each in requests)), Preview())


async def of_move(
    participant: Participant, decide: Callable[[ClusterView], VolumeEntry]
) -> Preview:
    """Return what a move, or its cancellation, would destroy. Raises the request's refusal."""
    view, volume = await rehearse(participant, decide)
    request = consequences.move_in(view, volume) or Untouched(volume.name)
    return await _of_volumes(participant, view, [(volume, request)])


async def _drained(
    participant: Participant, decide: Callable[[ClusterView], NodeEntry]
) -> tuple[ClusterView, NodeEntry]:
    """Return the cluster as it would be after a drain's entry is written, and that entry."""
    view, entry = await rehearse(participant, decide)
    catalogue = replace(view.catalogue, nodes={**view.catalogue.nodes, entry.name: entry})
    return replace(view, catalogue=catalogue), entry


async def require_place(
    participant: Participant, decide: Callable[[ClusterView], NodeEntry], path: str
) -> None:
    """Refuse the drain of a disk that could move nothing, and would only degrade its volumes."""
    view, node = await _drained(participant, decide)
    if participant.copy.view().drain_of(node.name, path) is not None:
        return
    if trouble := rebuilding.why_nothing_leaves(view, node.name, path, random_id):
        what = f"Cannot drain {path} on {node.name}."
        raise Refused(what, trouble.why, trouble.advice, code=trouble.code)


async def of_drain(
    participant: Participant, decide: Callable[[ClusterView], NodeEntry], path: str = ""
) -> Preview:
    """Return what a drain or a removal would destroy. Raises the request's refusal.

    path: the disk, if only that is drained.
    """
    view, node = await _drained(participant, decide)
    if node.state is NodeState.DRAINED and not path:
        served = [each for each in view.catalogue.live if node.name in view.primaries_of(each)]
        return await _of_volumes(
            participant, view, [(each, Untouched(each.name)) for each in served]
        )
    moves = consequences.moves_from(view, node.name, path)
    moved = await _of_volumes(participant, view, [(each.volume, each) for each in moves])
    return moved + Preview(notes=tuple(leftovers.kept_notes(view, node.name, path)))


async def _only_copies(
    participant: Participant,
    view: ClusterView,
    moves: Sequence[MoveReplica | CancelMove | None],
    subject: str,
    *,
    is_confirmed: bool = False,
) -> Preview:
    """Return the preview of those moves that can remove the only copy of a snapshot.

    Raises NotConfirmed if one would, or may. subject: the name that confirms the command.
    """
    risky = [
        each
        for each in moves
        if isinstance(each, MoveReplica)
        and view.is_up(each.leaving)
        and not consequences.waits_for_snapshots(each)
    ]
    preview = await _of_volumes(participant, view, [(each.volume, each) for each in risky])
    if not is_confirmed:
        consequences.require_second_copies(preview, subject)
        unlisted = consequences.unlisted(risky, preview)
        asked = (participant.inquiry.answers(each.volume, [each.leaving]) for each in unlisted)
        for move, answers in zip(unlisted, await asyncio.gather(*asked), strict=True):
            consequences.require_not_running(move, answers, preview, subject)
    return preview


async def confirm_move(
    participant: Participant, decide: Callable[[ClusterView], VolumeEntry], *, is_confirmed: bool
) -> tuple[str, ...]:
    """Return the ids of the snapshots whose only copy a move may remove. Raises ReplError."""
    view, volume = await rehearse(participant, decide)
    moves = [consequences.move_in(view, volume)]
    preview = await _only_copies(participant, view, moves, volume.name, is_confirmed=is_confirmed)
    return tuple(each.id for each in preview.snapshots)


async def confirm_drain(
    participant: Participant,
    decide: Callable[[ClusterView], NodeEntry],
    path: str = "",
    *,
    is_confirmed: bool,
) -> None:
    """Record for each volume which snapshots a drain may remove for good. Raises ReplError."""
    view, node = await _drained(participant, decide)
    moves = consequences.moves_from(view, node.name, path)
    preview = await _only_copies(participant, view, moves, node.name, is_confirmed=is_confirmed)
    for move in moves:
        volume = move.volume
        ids = tuple(each.id for each in preview.snapshots if each.volume == volume.name)
        if (
            isinstance(move, MoveReplica)
            and (move.is_in_place or volume.has_three)
            and ids != volume.expendable_snapshots
        ):
            await participant.copy.change(partial(_with_expendable, volume=volume, ids=ids))


def _with_expendable(
    view: ClusterView, volume: VolumeEntry, ids: tuple[str, ...]
) -> VolumeEntry | None:
    current = view.catalogue.current(volume)
    return None if current.is_deleted else replace(current, expendable_snapshots=ids)
