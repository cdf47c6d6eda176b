"""Taking a snapshot of one or more volumes at one instant, on the node where they are primary.

The steps: check each volume, run the programs `snapshot_before`, freeze the filesystems, hold each
volume's requests, cut, thaw, and run the programs `snapshot_after`. No volume is cut before all
are held, so a write that depends on another is never in a snapshot without it.
"""

from __future__ import annotations

import asyncio
import contextlib
import enum
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from repl.api.binding import meaning_part
from repl.api.commands import SnapshotDelete, SnapshotHold, SnapshotRelease
from repl.api.status import holders_of
from repl.config.settings import VolumeSettings
from repl.messages.errors import Refused, ReplError
from repl.messages.fences import fenced_node
from repl.messages.steps import Step
from repl.node.ipc import Message
from repl.node.supervisor.services import programs
from repl.node.supervisor.services.volume_services import VolumeServices
from repl.node.supervisor.snapshots import freezing
from repl.node.supervisor.snapshots.freezing import FREEZE_S, FreezeOutcome
from repl.node.supervisor.snapshots.holder_freezes import RunOn, frozen_on_all
from repl.node.supervisor.workers.worker_process import WorkerProcess

#: How long each of the two programs may run.
PROGRAM_S: Final = 60.0

#: Is told after each run of a volume's `snapshot_after` why it has failed, or "".
OnAfter = Callable[[VolumeSettings, str], None]


class Stage(enum.IntEnum):
    """How far a snapshot has come on one node. Other nodes get these numbers."""

    CHECKED = 1
    PREPARED = 2
    FROZEN = 3
    HELD = 4
    CUT = 5


#: Waits until the other nodes of a snapshot have reached a stage too. Raises ReplError.
Meet = Callable[[Stage], Awaitable[None]]


async def alone(_stage: Stage) -> None:
    """Be the `Meet` of a snapshot whose volumes are all primary on this node."""


@dataclass(frozen=True, slots=True)
class Subject:
    """A volume on this node, with its present settings."""

    settings: VolumeSettings
    worker: WorkerProcess
    services: VolumeServices


@dataclass(frozen=True, slots=True)
class Taken:
    """A snapshot that exists."""

    #: By volume.
    ids: dict[str, str]
    #: Each volume has a filesystem, and all are known to have been frozen at the cut.
    is_frozen: bool
    #: Why a volume may lack unsynced writes. These are among the remarks too.
    doubts: list[str]
    remarks: list[str]


async def take(
    subjects: Sequence[Subject], name: str, kind: str, on_after: OnAfter, run_on: RunOn, meet: Meet
) -> Taken:
    """Take the snapshot of all volumes, or of none. Raises ReplError."""
    remarks: list[str] = []
    await _all(
        each.worker.run(SnapshotHold(name=name, kind=kind, dry_run=True)) for each in subjects
    )
    await meet(Stage.CHECKED)
    async with contextlib.AsyncExitStack() as afterwards:
        for each in subjects:
            if _waits_for_client(each):
                afterwards.enter_context(each.worker.instructions.limits_suspended())
            afterwards.push_async_callback(_run_after, each, name, remarks, on_after)
            if error := await _run(each, each.settings.snapshot_before, name):
                raise _failure(each, f"its program snapshot_before has failed: {error}")
        await meet(Stage.PREPARED)
        async with contextlib.AsyncExitStack() as thaws:
            outcomes = [await _freeze(each, thaws, run_on) for each in subjects]
            await meet(Stage.FROZEN)
            await _hold(subjects, name, kind, meet)
            # The filesystems thaw meanwhile. Their new writes wait behind the cut.
            releases = (each.worker.run(SnapshotRelease(name=name)) for each in subjects)
            cutting = asyncio.gather(*releases, return_exceptions=True)
        results = await cutting
        cuts = [(s, r) for s, r in zip(subjects, results, strict=True) if isinstance(r, dict)]
        if failures := [each for each in results if isinstance(each, BaseException)]:
            deletions = (each.worker.run(deletion_of(name, cut["id"])) for each, cut in cuts)
            await asyncio.gather(*deletions, return_exceptions=True)
            raise failures[0]
    doubts = []
    for each, outcome in zip(subjects, outcomes, strict=True):
        if why := "; ".join(outcome.doubts):
            doubts.append(f"{each.settings.name}@{name} may be as after a crash: {why}")
            each.services.site.emit("SNAPSHOT_NOT_FROZEN", doubts[-1], name=name)
    reasons = [cut["reason"] for _, cut in cuts if cut["reason"]]
    ids = {each.settings.name: cut["id"] for each, cut in cuts}
    is_frozen = all(each.is_proven for each in outcomes)
    return Taken(ids, is_frozen, doubts, reasons + doubts + remarks)


def deletion_of(name: str, snapshot_id: str) -> SnapshotDelete:
    """Return a deletion that is refused if the name has passed to another snapshot."""
    return SnapshotDelete(name=name, meant=meaning_part(snapshot_id))


def _waits_for_client(subject: Subject) -> bool:
    """Return whether a program or a freeze may write to the volume before the cut."""
    has_device = subject.services.site.attachment() is not None
    has_holder = bool(holders_of(subject.worker.last_volume()))
    return bool(subject.settings.snapshot_before) or has_device or has_holder


async def _freeze(
    subject: Subject, thaws: contextlib.AsyncExitStack, run_on: RunOn
) -> FreezeOutcome:
    site = subject.services.site
    holders = holders_of(await subject.worker.await_volume())
    if holders and (fenced := fenced_node(holders[0]["node"])):
        outcome = FreezeOutcome(doubts=[f"{fenced} was fenced off it"])
    elif holders:
        outcome = await thaws.enter_async_context(frozen_on_all(holders, site.volume, run_on))
    elif site.attachment() is None:
        outcome = FreezeOutcome()
    else:
        try:
            async with asyncio.timeout(FREEZE_S):
                here = freezing.frozen(site.run, site.volume, site.emit)
                outcome = await thaws.enter_async_context(here)
        except OSError as error:
            why = error.strerror or f"its sync has taken more than {FREEZE_S:g} s"
            raise _failure(subject, f"its filesystem cannot be frozen: {why}") from error

    def check_holder() -> None:
        if holders_of(subject.worker.last_volume()) != holders:
            outcome.doubts.append("its holder has changed meanwhile")

    thaws.callback(check_holder)
    return outcome


async def _hold(subjects: Sequence[Subject], name: str, kind: str, meet: Meet) -> None:
    try:
        await _all(each.worker.run(SnapshotHold(name=name, kind=kind)) for each in subjects)
        await meet(Stage.HELD)
    except ReplError:
        cancels = (each.worker.run(SnapshotRelease(name=name, cancels=True)) for each in subjects)
        await asyncio.gather(*cancels, return_exceptions=True)
        raise


async def _all(calls: Iterable[Awaitable[Message]]) -> None:
    """Wait for all calls, and then raise the first one's error."""
    for result in await asyncio.gather(*calls, return_exceptions=True):
        if isinstance(result, BaseException):
            raise result


async def _run(subject: Subject, command: Sequence[str], name: str) -> str:
    """Run `snapshot_before` or `snapshot_after`, if it is set. Return why it has failed, or ""."""
    if not command:
        return ""
    site = subject.services.site
    try:
        async with asyncio.timeout(PROGRAM_S):
            variables = site.variables | {"REPL_SNAPSHOT": name}
            ran = await programs.run_on_host(command, variables, site.run)
    except TimeoutError:
        return f"it did not end within {PROGRAM_S:g} s"
    return ran.last_line if ran.status else ""


async def _run_after(subject: Subject, name: str, remarks: list[str], on_after: OnAfter) -> None:
    if error := await _run(subject, subject.settings.snapshot_after, name):
        remarks.append(f"the program snapshot_after of {subject.settings.name} has failed: {error}")
        subject.services.site.emit("SNAPSHOT_PROGRAM_FAILED", remarks[-1], name=name)
    on_after(subject.settings, remarks[-1] if error else "")


def advice_for(volume: str) -> Step:
    """Return the next step after a failure of a program or a freeze."""
    return Step("remove that cause, which this shows", f"replctl events {volume}")


def _failure(subject: Subject, why: str) -> Refused:
    volume = subject.settings.name
    what = f"Cannot take a snapshot of {volume}."
    return Refused(what, why, advice_for(volume), code="SNAPSHOT_FAILED")
