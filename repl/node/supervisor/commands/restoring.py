"""The commands that begin and finish the restore of a lost volume. Their caller writes the data."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from typing import Final

from repl.api import cluster_commands as commands
from repl.api.commands import Adopt, JsonObject, SnapshotList
from repl.api.standby import SALVAGED_STEM, snapshot_name
from repl.cluster.catalogue.model import encoding
from repl.cluster.catalogue.model.entries import VolumeEntry
from repl.cluster.catalogue.model.reports import ClusterView, NodeReport
from repl.cluster.catalogue.recovery import recovery, restoring
from repl.cluster.catalogue.requests import consequences, effects, orders
from repl.cluster.catalogue.requests.consequences import RestoreLost, Seen
from repl.cluster.catalogue.requests.effects import Lag
from repl.config import kinds
from repl.config.constants import NAME_PATTERN
from repl.messages.errors import Refused, ReplError, UsageError
from repl.messages.steps import Advice, Step
from repl.node.supervisor.catalogue.copy import random_id
from repl.node.supervisor.catalogue.participant import Participant
from repl.node.supervisor.commands import ordering, previews
from repl.node.supervisor.commands.call import Call, handles
from repl.node.supervisor.services.group import WAITING

#: A node looks at its disks before it reports, and one of them may hang.
REPORT_TIMEOUT_S: Final = 20.0
_IN_FILES: Final = Advice(
    Step(command="replctl volume adopt VOL", where="one node"), "then restore without --if-lost"
)


@handles(commands.ReportHere)
async def report_here(call: Call, command: commands.ReportHere) -> JsonObject:
    participant = ordering.participant_of(call, "replctl status")
    try:
        return {"report": encoding.encode(await participant.fresh_report(command.name))}
    except OSError as error:
        what = f"{participant.node} cannot read its wastebasket."
        why = f"{error.filename}: {error.strerror}"
        raise Refused(what, why, "check that disk", code="BACKING_UNREADABLE") from None


@handles(commands.ClusterRestoreBegin)
async def begin(call: Call, command: commands.ClusterRestoreBegin) -> JsonObject:
    participant = ordering.participant_of(call, _IN_FILES)
    entry = await _target_of(participant, command)
    if command.dry_run:
        decide = await _beginning(participant, entry, _request_of(command, participant.node))
        view, new = await previews.rehearse(participant, decide)
        return consequences.of(RestoreLost(view, entry, new), Seen()).as_result()
    is_changed = False
    if not command.only_wait:
        request = _request_of(command, participant.node)
        entry, is_changed = await _begin(participant, entry, request)

    def lags_of(view: ClusterView) -> Iterable[Lag]:
        return _until_writable(view, view.catalogue.current(entry))

    view, lags = await ordering.wait(participant, command.wait_s, lags_of)
    return ordering.result(view, entry, lags, is_changed)


async def _target_of(participant: Participant, command: commands.VolumeOrder) -> VolumeEntry:
    try:
        return await ordering.target_of(participant, command)
    except Refused as refusal:
        if refusal.code == "NOT_IN_CATALOGUE":
            refusal.advice = _IN_FILES
        raise


def _request_of(command: commands.ClusterRestoreBegin, node: str) -> restoring.Restore:
    what = f"{command.name} is not restored."
    if not (NAME_PATTERN.fullmatch(command.backup) and command.store.isprintable()):
        raise UsageError(what, "the backup's id or the store's name is not valid")
    try:
        size_bytes, _remark = kinds.volume_size(command.size_bytes)
    except ValueError as problem:
        raise UsageError(what, f"the size {problem}") from None
    return restoring.Restore(node, command.store, command.backup, size_bytes, int(time.time()))


async def _beginning(
    participant: Participant, asked: VolumeEntry, request: restoring.Restore
) -> Callable[[ClusterView], VolumeEntry]:
    """Ask the nodes, and return the function that decides on the entry by their answers."""
    answers = await _fresh_reports(participant, asked)

    def decide(view: ClusterView) -> VolumeEntry:
        entry = orders.find(view, asked.name, asked.id)
        if (entry.placed, entry.creation) != (asked.placed, asked.creation):
            what = f"{entry.name} is not restored."
            why = "it has changed while its nodes were asked"
            raise Refused(what, why, "repeat the command", code="VOLUME_BUSY")
        answered = _with_answers(view, answers)
        recovery.require_lost(answered, entry)
        return restoring.begin(answered, entry, request, random_id)

    return decide


async def _begin(
    participant: Participant, asked: VolumeEntry, request: restoring.Restore
) -> tuple[VolumeEntry, bool]:
    decide = await _beginning(participant, asked, request)
    first = decide(participant.copy.view()).replicas[0]
    if first.id in (each.id for each in asked.placed) and not asked.restored_backup:
        # A blank device is used again. It cannot be adopted with the mark of a first resync.
        await participant.host.run(Adopt(discard=True, is_blank=True), asked.name)
    return await ordering.change(participant, decide)


async def _fresh_reports(
    participant: Participant, entry: VolumeEntry
) -> dict[str, NodeReport | None]:
    """Ask each node that is up for its report. None stands for one that does not answer.

    An older release cannot be asked. `recovery` refuses if that matters.
    """

    async def ask(node: str) -> NodeReport | None:
        question = commands.ReportHere(name=entry.name)
        try:
            reply = await participant.inquiry.run(node, question, "", REPORT_TIMEOUT_S)
            return encoding.decode(NodeReport, reply["report"])
        except (ReplError, encoding.Unreadable):
            return None

    view = participant.copy.view()
    nodes = [n for n in view.reports if view.is_up(n) and not view.older_than_0_5([n])]
    return dict(zip(nodes, await asyncio.gather(*map(ask, nodes)), strict=True))


def _with_answers(view: ClusterView, answers: dict[str, NodeReport | None]) -> ClusterView:
    """Return the view in which a node that can be asked is up only if it has answered."""
    fresh = {node: report for node, report in answers.items() if report is not None}
    silent = [n for n in view.reports if n not in fresh and not view.older_than_0_5([n])]
    reports = {**view.reports, **fresh}
    silent_s = {**view.silent_s, **dict.fromkeys(fresh, 0.0)}
    return replace(view, reports=reports, silent_s=silent_s).with_down(silent)


def _until_writable(view: ClusterView, entry: VolumeEntry) -> Iterator[Lag]:
    """Yield what is left until the first replica is the primary of the new, blank volume."""
    if not entry.restored_backup:
        return
    first = entry.replicas[0]
    report = view.report_of(entry.name, first)
    if report is None or report.counter < entry.counter:
        yield Lag(first.node, "it has not started the new replica yet")
    elif not (report.is_serving and report.volume_id == entry.volume_id):
        why = report.trouble.why if report.trouble else "it prepares the volume"
        yield Lag(first.node, why, report.trouble)


@handles(commands.ClusterRestoreFinish)
async def finish(call: Call, command: commands.ClusterRestoreFinish) -> JsonObject:
    participant = ordering.participant_of(call, _IN_FILES)
    entry = await _target_of(participant, command)
    is_changed = False
    if not command.only_wait:
        volume_id = await _require_restored(participant, entry, command.backup)

        def decide(view: ClusterView) -> VolumeEntry:
            current = orders.find(view, command.name, entry.id)
            return restoring.finish(current, command.backup, volume_id)

        entry, is_changed = await ordering.change(participant, decide)

    def lags_of(view: ClusterView) -> Iterable[Lag]:
        current = view.catalogue.current(entry)
        lags = () if current.is_deleted else effects.of_revival(view, current)
        # The services of a group are meant to wait for an operator now.
        return [each for each in lags if not (each.trouble and each.trouble.code == WAITING)]

    view, lags = await ordering.wait(participant, command.wait_s, lags_of)
    return ordering.result(view, entry, lags, is_changed)


async def _require_restored(participant: Participant, entry: VolumeEntry, backup_id: str) -> int:
    """Return the volume id of this node's replica, if that holds the backup. Raises ReplError."""
    listing = await participant.inquiry.run(participant.node, SnapshotList(), entry.name)
    names = (snapshot_name(backup_id), snapshot_name(SALVAGED_STEM + backup_id))
    # A restore ends with a snapshot, whose bookmark stays when that is deleted.
    marks = [each["name"] for each in listing["snapshots"] if each["kind"] == "restored"]
    marks += [
        name for name, id_ in listing.get("bookmarks", {}).items() if id_ in listing["restored"]
    ]
    is_restored = any(each in marks for each in names)
    if not is_restored or listing["summary"].get("rollback"):
        raise Refused(
            f"{entry.name} admits no client yet.",
            f"its replica on {participant.node} does not show that it holds backup {backup_id}",
            f"make sure that a snapshot has free space, and follow:  replctl list {entry.name}",
            code="RESTORE_INTERRUPTED",
        )
    return int(listing["volume_id"], 16)
