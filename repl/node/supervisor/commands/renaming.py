"""The command that renames a volume of the catalogue."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Iterable
from typing import Final

from repl.api.cluster_commands import ClusterRename
from repl.api.commands import JsonObject, caller_gone
from repl.cluster.catalogue.model.entries import VolumeEntry
from repl.cluster.catalogue.model.reports import ClusterView
from repl.cluster.catalogue.requests import answers as live
from repl.cluster.catalogue.requests import effects, orders, renaming
from repl.cluster.catalogue.requests.answers import Answers
from repl.cluster.catalogue.requests.effects import Lag
from repl.cluster.catalogue.requests.renaming import Rename
from repl.messages.errors import NoSuchThing, Refused, TimedOut
from repl.messages.steps import Advice, Step
from repl.node.supervisor.catalogue import removal
from repl.node.supervisor.catalogue.participant import Participant
from repl.node.supervisor.commands import ordering
from repl.node.supervisor.commands.call import Call, handles
from repl.node.supervisor.remote.relay import SERVICES_TIMEOUT_S

#: The refusals that may only come from a client that has just left, or from a late report.
_PASSING: Final = ("VOLUME_IN_USE", "VOLUME_BUSY", "PEER_NOT_IN_SYNC")
_RETRY_PAUSE_S: Final = 0.25


@handles(ClusterRename)
async def rename(call: Call, command: ClusterRename) -> JsonObject:
    participant = ordering.participant_of(
        call, Step("rename the volume's table, then", "replctl config reload")
    )
    request = Rename(command.name, command.new_name, ordering.id_in(command))
    ordering.require_name(request.new_name)
    entry = renaming.target(await participant.copy.settled(), request)
    is_changed = False
    if entry.name != request.new_name:
        if command.only_wait:
            what = f"{entry.name} is not renamed to {request.new_name}."
            raise NoSuchThing(what, "no such request is recorded", "replctl list")
        ordering.require_meant(command, entry)
        answers = await _await_renamable(participant, entry, request.new_name)
        primary = next(iter(live.serving(answers)), "")
        if primary not in ("", participant.node) and not command.here:
            return await _rename_on(primary, call, participant, command, entry)
        entry = await _commit(call, participant, entry, request.new_name, primary)
        is_changed = True

    def lags_of(view: ClusterView) -> Iterable[Lag]:
        current = view.catalogue.current(entry)
        return () if current.is_deleted else effects.of_rename(view, current)

    view, lags = await ordering.wait(participant, command.wait_s, lags_of)
    notes = _notes(view, entry)
    if all(map(ordering.is_stuck, lags)):
        notes += await participant.deletion_marker.notes_on(entry)
    return ordering.result(view, entry, lags, is_changed, notes)


async def _await_renamable(participant: Participant, entry: VolumeEntry, new_name: str) -> Answers:
    """Return answers by which the volume may be renamed. Raises ReplError."""
    until_s = time.monotonic() + ordering.REPORT_AGE_S
    while True:
        view = await participant.copy.refresh(with_reports=True)
        current = orders.find(view, entry.name, entry.id)
        answers = await participant.inquiry.answers(current, filter(view.is_up, current.nodes))
        try:
            renaming.renamed(view, current, new_name, answers, int(time.time()))
        except Refused as refusal:
            if refusal.code not in _PASSING or time.monotonic() > until_s:
                raise
            await asyncio.sleep(_RETRY_PAUSE_S)
        else:
            return answers


async def _rename_on(
    primary: str, call: Call, participant: Participant, command: ClusterRename, entry: VolumeEntry
) -> JsonObject:
    """Have the primary run the request, because only it can keep new clients out."""
    given: JsonObject = {**vars(command), "id": f"{entry.id:016x}", "here": True}
    request = ClusterRename(**given)
    try:
        return await participant.inquiry.run(
            primary, request, "", SERVICES_TIMEOUT_S, call.caller_fd
        )
    except TimedOut as error:
        if error.code != "NODE_SILENT":
            raise
        what = f"{entry.name} may have been renamed."
        advice = Advice("replctl list", "then repeat the command")
        raise TimedOut(what, f"{primary}: {error.why}", advice, code="ORDER_UNCERTAIN") from None


async def _commit(
    call: Call, participant: Participant, entry: VolumeEntry, new_name: str, primary: str
) -> VolumeEntry:
    """Keep new clients out, ask the nodes once more, and write the entry. Raises ReplError."""
    async with contextlib.AsyncExitStack() as stack:
        if primary == participant.node:
            await stack.enter_async_context(removal.vacated(call.volumes, entry.name))
        answers = await participant.inquiry.answers(entry)
        if live.serving(answers) not in ([], [participant.node]):
            why = "its primary has just changed"
            what = f"Cannot rename {entry.name}."
            raise Refused(what, why, "repeat the command", code="VOLUME_BUSY")
        if not call.is_waiting():
            raise caller_gone(ClusterRename.verb)

        def decide(view: ClusterView) -> VolumeEntry:
            current = orders.find(view, entry.name, entry.id)
            return renaming.renamed(view, current, new_name, answers, int(time.time()))

        return await participant.copy.change(decide)


def _notes(view: ClusterView, volume: VolumeEntry) -> list[str]:
    name = volume.name
    reports = filter(None, (view.report_of(name, each) for each in volume.replicas))
    if any(each.takeover.is_failover_paused for each in reports):
        return [f"Its failover is paused, so no node serves it until:  replctl promote {name}"]
    return []
