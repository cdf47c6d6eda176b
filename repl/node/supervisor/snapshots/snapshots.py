"""The commands and the schedule that take snapshots, on whichever node is primary."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass
from functools import partial
from shlex import quote
from typing import Annotated, Final

from repl.api.commands import (
    RestoreBegin,
    SnapshotCreate,
    SnapshotList,
    SnapshotPart,
    SnapshotRollback,
)
from repl.api.declaration import PeerCommand
from repl.api.problems import problem_status
from repl.api.schema import ProblemStatus, VolumeStatus
from repl.config.retention import GRACE_S
from repl.config.services import SERVICES_MAX
from repl.config.settings import VolumeSettings
from repl.config.snapshots import surplus
from repl.core.model.snapshot_index import BACKUP, NAME, OPERATOR
from repl.messages.errors import NoSuchThing, Refused, ReplError, UsageError
from repl.messages.steps import Advice
from repl.messages.wording.reasons import reason
from repl.node.ipc import Message
from repl.node.supervisor import file_work, grace
from repl.node.supervisor.attachment_status import attachment_of
from repl.node.supervisor.remote.peer_calls import PeerHandlers, shortened
from repl.node.supervisor.services import local_device
from repl.node.supervisor.snapshots import freezing, joint, schedule, taking
from repl.node.supervisor.snapshots.holder_freezes import RunOn
from repl.node.supervisor.snapshots.taking import Meet, Subject, Taken
from repl.node.supervisor.snapshots.temporaries import TemporarySnapshots
from repl.node.tasks import Tasks

#: The most volumes in one snapshot: a volume, and all that it can mount.
VOLUMES_MAX: Final = SERVICES_MAX + 1
#: How often the schedule looks at the clock, and how long it waits after a failure. It tries again
#: sooner after the first one, which may have been a moment's, as during a switch.
LOOK_S = 2.0
RETRY_S = 60.0
FIRST_RETRY_S = 4.0


class RehearseRollback(PeerCommand, verb="rollback-rehearse"):
    """Refuse if a rollback could not begin.

    A peer ignores the arguments that it does not know, so an older one would take a
    `SnapshotRollback` with `dry_run` for the real request. It refuses an unknown verb.
    """

    name: Annotated[str, "the snapshot's name"] = ""
    abandon: Annotated[bool, "true for the end of a rollback that cannot finish"] = False


@dataclass(slots=True)
class _Failure:
    """The last failure of a volume's schedule, under these settings."""

    settings: VolumeSettings
    retry_at_s: float
    #: None after the first of a series.
    problem: ProblemStatus | None


class NodeSnapshots:
    """The snapshots and rollbacks of all volumes on this node, from `open` to `close`.

    `names` are this node's volumes at any time, and `subject_of` describes one of them.
    """

    def __init__(
        self,
        names: Collection[str],
        subject_of: Callable[[str], Subject],
        run_on: RunOn,
        state_dir: str,
    ) -> None:
        self._state_dir = state_dir
        self._run_on = run_on
        self._names = names
        self._subject_of = subject_of
        #: One snapshot is taken at a time, because two would thaw each other's filesystems.
        self._taking = asyncio.Lock()
        self._tasks = Tasks()
        self.parts = joint.Parts(self._take_part, self._tasks)
        self.temporaries = TemporarySnapshots(names, lambda name: subject_of(name).worker)
        #: By volume: the schedule and the names that it has dealt with.
        self._done: dict[str, tuple[object, ...]] = {}
        self._failures: dict[str, _Failure] = {}
        #: By volume: the `snapshot_after` that has failed at the last snapshot, and how.
        self._failed_after: dict[str, tuple[object, str]] = {}
        #: By name: the id of the entry to which those three belong.
        self._entry_ids: dict[str, int] = {}

    def open(self) -> None:
        self._tasks.start(self._follow_schedules(), "follow the schedules of snapshots")
        self._tasks.start(self.temporaries.follow(), "delete temporary snapshots")

    async def close(self) -> None:
        await self._tasks.close()

    @property
    def is_taking(self) -> bool:
        return self._taking.locked()

    def failure_of(self, volume: str) -> ProblemStatus | None:
        """Return why the schedule keeps failing, or else why `snapshot_after` last has."""
        if (failure := self._failures.get(volume)) and failure.problem:
            return failure.problem
        if volume not in self._failed_after:
            return None
        step = f"check the application, and correct the program; then:  {_trial(volume)}"
        return problem_status("SNAPSHOT_PROGRAM_FAILED", self._failed_after[volume][1], step)

    def peer_handlers(self, volume: str) -> PeerHandlers:
        """Return the handlers of the peer's calls about a volume."""
        return {
            SnapshotCreate: partial(self._on_peer_create, volume),
            SnapshotRollback: partial(self._on_peer_rollback, volume),
            RehearseRollback: partial(self._on_peer_rehearsal, volume),
        }

    # Creating.

    async def create(self, volume: str, command: SnapshotCreate) -> Message:
        """Take the snapshot here, or have the peer take it if that is primary."""
        subjects = self._subjects(volume, command)
        statuses = await asyncio.gather(*(each.worker.await_volume() for each in subjects))
        there = [each["name"] for each in statuses if _is_primary_on_peer(each)]
        if not there:
            taken = await self._take(subjects, command.name, _kind(command.for_backup))
            return _result_of(command.name, taken)
        if here := [each["name"] for each in statuses if each["role"] == "primary"]:
            raise Refused(
                "Cannot take one snapshot of these volumes.",
                f"{here[0]} is primary on this node, and {there[0]} on the other",
                f"replctl switch {there[0]}",
                code="NOT_PRIMARY",
            )
        names = [each.settings.name for each in subjects if each.settings.name != there[0]]
        passed_on = SnapshotCreate(
            name=command.name, together=",".join(names), for_backup=command.for_backup
        )
        result = await self._subject_of(there[0]).services.run_on_peer(passed_on)
        return {
            "name": command.name,
            "id": str(result["id"] or ""),
            "volumes": _names(subjects),
            "frozen": result["frozen"],  # release 0.3 does not tell
            "doubt": str(result["doubt"] or ""),
            "reason": str(result["reason"] or ""),
        }

    async def _on_peer_create(self, volume: str, command: SnapshotCreate) -> Message:
        kind = _kind(command.for_backup)
        taken = await self._take(self._subjects(volume, command), command.name, kind)
        result = _result_of(command.name, taken)
        return shortened({key: result[key] for key in ("id", "frozen", "doubt", "reason")})

    async def create_on(
        self, parts: dict[str, list[str]], command: SnapshotCreate, discard: joint.Discard
    ) -> Message:
        """Take one snapshot on several primaries. `parts` has the volumes of each."""
        results = await joint.coordinate(parts, command, self._run_on, discard)
        return {
            "name": command.name,
            "id": "",
            "frozen": all(each["frozen"] for each in results),
            "doubt": "; ".join(each["doubt"] for each in results if each["doubt"]),
            "reason": "; ".join(each["reason"] for each in results if each["reason"]),
        }

    async def _take_part(self, command: SnapshotPart, meet: Meet) -> Message:
        first, _, others = command.volumes.partition(",")
        subjects = self._subjects(first, SnapshotCreate(name=command.name, together=others))
        taken = await self._take(subjects, command.name, _kind(command.for_backup), meet)
        return _result_of(command.name, taken) | {"ids": taken.ids}

    def _subjects(self, volume: str, command: SnapshotCreate) -> list[Subject]:
        what = f"Cannot take a snapshot of {volume}."
        names = volumes_of(volume, command)
        for name in names:
            if name not in self._names:
                why = f"this node has no volume {name[:64]}"
                raise NoSuchThing(what, why, "replctl status", code="NO_SUCH_VOLUME")
        return [self._subject_of(name) for name in names]

    async def _take(
        self, subjects: list[Subject], name: str, kind: str, meet: Meet = taking.alone
    ) -> Taken:
        """Take a snapshot on this node. Raises ReplError.

        The work goes on if the caller leaves, so that `snapshot_after` still runs.
        """
        for subject in subjects:
            _require_filled(subject.settings)
        outcome: asyncio.Future[Taken | ReplError] = asyncio.get_running_loop().create_future()

        async def work() -> None:
            async with self._taking:
                try:
                    taken = await taking.take(
                        subjects, name, kind, self._on_after, self._run_on, meet
                    )
                    outcome.set_result(taken)
                except ReplError as error:
                    outcome.set_result(error)

        self._tasks.start(work(), "take a snapshot")
        if isinstance(taken := await asyncio.shield(outcome), ReplError):
            raise taken
        for each in _names(subjects) if kind == OPERATOR else ():
            if failure := self._failures.get(each):
                failure.retry_at_s = 0.0
        return taken

    def _on_after(self, settings: VolumeSettings, failure: str) -> None:
        self._failed_after.pop(settings.name, None)
        if failure:
            self._failed_after[settings.name] = settings.snapshot_after, failure

    # Rolling back.

    async def roll_back(self, volume: str, command: SnapshotRollback) -> Message:
        subject = self._subject_of(volume)
        if not _is_primary_on_peer(await subject.worker.await_volume()):
            return await self._roll_back_here(subject, command)
        if command.dry_run:
            rehearsal = RehearseRollback(name=command.name, abandon=command.abandon)
            return await subject.services.run_on_peer(rehearsal)
        return await subject.services.run_on_peer(command)

    async def _on_peer_rehearsal(self, volume: str, command: RehearseRollback) -> Message:
        dry_run = SnapshotRollback(name=command.name, abandon=command.abandon, dry_run=True)
        await self._roll_back_here(self._subject_of(volume), dry_run)
        return {}

    async def _on_peer_rollback(self, volume: str, command: SnapshotRollback) -> Message:
        return shortened(await self._roll_back_here(self._subject_of(volume), command))

    async def _roll_back_here(self, subject: Subject, command: SnapshotRollback) -> Message:
        if command.only_waits:
            return await subject.worker.run(command)
        try:
            await _require_unused(subject, f"Cannot roll {subject.settings.name} back.")
        except Refused:
            if command.dry_run:  # any other obstacle comes first, as in the worker
                with _unless("ROLLBACK_CLIENTS"):
                    await subject.worker.run(command)
            raise
        return await subject.worker.run(command)

    async def begin_restore(self, volume: str, command: RestoreBegin) -> Message:
        subject = self._subject_of(volume)
        await _require_unused(subject, f"Cannot restore onto {volume}.")
        return await subject.worker.run(command)

    # The schedule.

    async def _follow_schedules(self) -> None:
        while True:
            for name in list(self._names):
                if name in self._names:
                    await self._look_at(self._subject_of(name))
            for name in {*self._entry_ids, *self._failed_after} - set(self._names):
                self._forget(name)
            await asyncio.sleep(LOOK_S)

    def _forget(self, name: str) -> None:
        for kept in (self._done, self._failures, self._failed_after, self._entry_ids):
            kept.pop(name, None)

    async def _look_at(self, subject: Subject) -> None:
        volume, wanted = subject.settings.name, subject.settings.snapshots
        entry_id = subject.settings.entry_id
        if self._entry_ids.get(volume, entry_id) != entry_id:  # the name has passed on
            self._forget(volume)
        self._entry_ids[volume] = entry_id
        status = subject.worker.last_volume()
        if not wanted or status["role"] != "primary":
            self._failures.pop(volume, None)
        program, _ = self._failed_after.get(volume, (None, ""))
        if program != subject.settings.snapshot_after or status["role"] != "primary":
            self._failed_after.pop(volume, None)
        if not status["serving"]:
            return
        await freezing.thaw_leftovers(subject.services.site.run, volume, subject.services.site.emit)
        names = schedule.names_at(wanted, time.time())
        state = (wanted, *names.values())
        last = self._failures.get(volume)
        if not wanted or (self._done.get(volume) == state and last is None):
            return
        if subject.settings.is_creating:  # a blank snapshot would stand for the whole period
            return
        if last and last.settings == subject.settings and time.monotonic() < last.retry_at_s:
            return
        try:
            await self._catch_up(subject, names)
        except ReplError as error:
            self._on_failure(subject, error, is_first=last is None)
        else:
            self._done[volume] = state
            self._failures.pop(volume, None)

    def _on_failure(self, subject: Subject, error: ReplError, *, is_first: bool) -> None:
        volume, pause_s = subject.settings.name, FIRST_RETRY_S if is_first else RETRY_S
        # A program's failure has no better advice than to read the event that repeats it.
        is_advised = error.advice and error.advice != Advice(taking.advice_for(volume))
        problem: ProblemStatus = problem_status(
            "SCHEDULE_FAILED",
            f"its schedule of snapshots keeps failing: {error.why or error.what}",
            error.advice if is_advised else f"remove that cause; then:  {_trial(volume)}",
        )
        retry_at_s = time.monotonic() + pause_s
        self._failures[volume] = _Failure(
            subject.settings, retry_at_s, None if is_first else problem
        )
        text = f"the schedule tries again in {pause_s:g} s. {error.what} Why: {error.why}"
        subject.services.site.emit("SCHEDULE_FAILED", text, error=error.code)

    async def _catch_up(self, subject: Subject, names: dict[str, str]) -> None:
        """Take the snapshots that are due, and then delete the surplus, also after a failure."""
        worker, done = subject.worker, self._done.get(subject.settings.name, ())
        try:
            for period, name in names.items():
                with _unless("SNAPSHOT_EXISTS"):
                    if name not in done:  # or it would return after an operator has deleted it
                        await self._take([subject], name, period)
        finally:
            listing = await worker.run(SnapshotList())
            # Of two namesakes, the older one has expired. It is listed first.
            ids = {each["name"]: each["id"] for each in reversed(listing["snapshots"])}
            for name in await self._expired(subject.settings, listing):
                # One that is in use goes with the next.
                with _unless("SNAPSHOT_IN_USE", "NO_SUCH_SNAPSHOT", "NO_SUCH_VOLUME"):
                    await worker.run(taking.deletion_of(name, ids[name]))

    async def _expired(self, volume: VolumeSettings, listing: Message) -> list[str]:
        """Return the surplus snapshots that no grace of a reload covers."""
        listed = listing["snapshots"]
        names = surplus(volume.snapshots, listed)
        if 0 <= time.time() - volume.listed_s < GRACE_S:
            # Only the nodes that had the volume in their files know of a reload before its import.
            # And an undeleted copy may have older settings than snapshots.
            earlier = {each["name"] for each in listed if each["made_at_s"] < volume.listed_s}
            names = [name for name in names if name not in earlier]
        if not names:
            return names
        for subject in map(grace.snapshots_of, (listing["volume_id"], volume.name)):
            try:
                waiting = await file_work.run(grace.load, self._state_dir, subject)
            except OSError:
                return []  # they go with the next
            now = grace.Moment.now()
            covered = {each["name"] for each in listed if waiting.covers(each["made_at_s"], now)}
            names = [name for name in names if name not in covered]
        return names


def volumes_of(volume: str, command: SnapshotCreate) -> list[str]:
    """Return the volumes that a request names, each once. Raises ReplError for a bad request."""
    what = f"Cannot take a snapshot of {volume}."
    if not NAME.fullmatch(command.name):
        raise Refused(what, *reason("bad-snapshot-name").words, code="SNAPSHOT_NAME")
    names = list(dict.fromkeys(filter(None, (volume, *command.together.split(",")))))
    if len(names) > VOLUMES_MAX:
        raise UsageError(what, f"one snapshot has at most {VOLUMES_MAX} volumes", "name fewer")
    return names


def _result_of(name: str, taken: Taken) -> Message:
    """Return the result of `SnapshotCreate`."""
    first_id, *other_ids = taken.ids.values()
    return {
        "name": name,
        "id": "" if other_ids else first_id,
        "volumes": list(taken.ids),
        "frozen": taken.is_frozen,
        "doubt": "; ".join(taken.doubts),
        "reason": "; ".join(taken.remarks),
    }


def _require_filled(volume: VolumeSettings) -> None:
    """Raise Refused while a restore or a copy fills the volume. A backup needs a snapshot too."""
    if volume.is_copying:
        raise Refused(
            f"Cannot take a snapshot of {volume.name}.",
            "it has not got its data yet, because its restore or copy has not finished",
            f"replctl list {volume.name}",
            code="VOLUME_BUSY",
        )


async def _require_unused(subject: Subject, what: str) -> None:
    """Raise Refused if services or a local device use the volume."""
    site, why, advice = subject.services.site, "", ""
    if subject.services.has_started:
        why = f"its services are running on {site.node}"
        advice = f"replctl services stop {site.volume}"
    elif (attachment := attachment_of(site.run, site.volume)) is not None:
        points = await local_device.mount_points(site)
        why = f"it is attached on {site.node} as {attachment['device']}"
        advice = f"replctl umount {quote(points[0])}" if points else f"replctl detach {site.volume}"
    # A device that has outlived a primary waits for the end of that one's rollback.
    if why and (await subject.worker.await_volume())["serving"]:
        raise Refused(what, why, Advice(advice).on(site.node), code="ROLLBACK_CLIENTS")


@contextlib.contextmanager
def _unless(*codes: str) -> Iterator[None]:
    try:
        yield
    except ReplError as error:
        if error.code not in codes:
            raise


def _is_primary_on_peer(volume: VolumeStatus) -> bool:
    roles = (each["role"] for each in volume["peers"] if each["connection_state"] == "connected")
    return volume["role"] != "primary" and "primary" in roles


def _trial(volume: str) -> str:
    """Return the commands that try a volume's programs, and make its schedule try again."""
    return f"replctl snapshot create {volume} trial && replctl snapshot delete {volume} trial"


def _kind(is_for_backup: bool) -> str:
    return BACKUP if is_for_backup else OPERATOR


def _names(subjects: list[Subject]) -> list[str]:
    return [each.settings.name for each in subjects]
