"""One volume's backups: its schedule, and the backups that one node runs for the other.

One node leads the schedule, by its own clock. Once in each period, and at least daily, it has a
child take a turn in the store (`repl.backup.taking.schedule`). Of three replicas, only the two
members take part.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import json
import math
import os
import secrets
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass, replace
from typing import Annotated, Final, Self

from repl.api.commands import BackupChecked, BackupExpiring, BackupFound, BackupOnPeer
from repl.api.declaration import PeerCommand
from repl.api.jobs import (
    ForecastExpiry,
    MakeBackup,
)
from repl.api.problems import problem_status
from repl.api.replicas import is_follower
from repl.api.schema import BackupStatus, ProblemStatus, VolumeStatus, conform
from repl.api.status import is_connected, is_in_sync, is_resuming
from repl.cluster.catalogue.requests.group_start import Cause, Hindrance
from repl.config.backups import S3_URL, BackupSettings, StoreSettings
from repl.config.retention import Keep, adds_backups
from repl.config.services import other_mounts
from repl.config.settings import Config
from repl.messages.errors import Refused, ReplError, TimedOut, UsageError
from repl.messages.expiry import ExpiryStatus, describe_expiry
from repl.messages.steps import Advice, Step
from repl.node.clock import volume_now_s
from repl.node.ipc import Message
from repl.node.supervisor.backups import child, reports
from repl.node.supervisor.backups.keep_log import KeepLog
from repl.node.supervisor.backups.memory import WAIT_S, Memory
from repl.node.supervisor.backups.reports import SILENCE, BackupReport, Observations
from repl.node.supervisor.backups.tracker import Tracker
from repl.node.supervisor.remote.peer_calls import PeerHandlers, shortened
from repl.node.supervisor.services.backoff import Backoff
from repl.node.supervisor.services.group import WAITING
from repl.node.supervisor.snapshots.taking import Subject
from repl.node.tasks import Tasks

#: How often the schedule looks at the clock, and how often an unchanged report is repeated.
LOOK_S: Final = 1.0
REPORT_PAUSE_S: Final = 5.0
#: The first and the longest pause after a failure. A new period ends the pause.
RETRY_PAUSES_S: Final = (5.0, 900.0)
#: The most scheduled backups that run on a node at a time.
SCHEDULED_MAX: Final = 4
#: A backup for an operator on the peer ends when the peer has not asked about it for this long.
ORDER_S: Final = 15.0
DAY_S: Final = 86400
#: While backups wait for their deletion, the longest and the shortest pause between two turns. Each
#: turn records how much of the day is left, so a reboot or a failover loses no more than this.
EXPIRY_PAUSE_S_MAX: Final = 3600
EXPIRY_PAUSE_S_MIN: Final = 5
#: How long a command waits for the list of the backups that a weaker `keep` will delete.
FORECAST_S: Final = 15.0
_REPORT_FIELDS: Final = " ".join(BackupReport.__annotations__)


class ExchangeReports(PeerCommand, verb="backup-report", result=_REPORT_FIELDS):
    """Take the caller's report, and return this node's. The report's fields are the arguments."""

    report: BackupReport

    def to_peer(self) -> Message:
        return dict(self.report)

    @classmethod
    def from_peer(cls, args: Message) -> Self:
        return cls(report=conform(BackupReport, args))


class TakeTurn(PeerCommand, verb="backup-scheduled", result=_REPORT_FIELDS):
    """Do this period's scheduled work for the calling leader, and return this node's report."""

    store: Annotated[str, "the name of the store in the leader's schedule"] = ""
    now_s: Annotated[int, "the time on the leader's clock"] = 0
    every_s: Annotated[int, "the leader's period, or 0 for this node's"] = 0


@dataclass(slots=True)
class _Order:
    """A backup for an operator on the peer."""

    asked_s: float
    task: asyncio.Task[None] | None = None
    outcome: Message | ReplError | None = None


class Backups:
    """The backups of one volume on this node, from `open` to `close`.

    `subject` and `config` return the present ones. All volumes share `turns`.
    `covering_store` returns the store into which another volume's schedule backs this one up.
    """

    def __init__(
        self,
        volume: str,
        entry_id: int,
        subject: Callable[[], Subject],
        config: Callable[[], Config],
        turns: asyncio.Semaphore,
        covering_store: Callable[[], str] = lambda: "",
    ) -> None:
        self._covering_store = covering_store
        self._volume = volume
        self._node = config().node.name
        self._subject = subject
        self._config = config
        self._turns = turns
        self.tracker = Tracker(volume, self._node, self._schedule)
        self._keep_log = KeepLog(self._node, *self._place_and_rule())
        self.memory = Memory(
            config().node.state_dir, volume, entry_id, self.tracker, self._keep_log
        )
        self._saving = Tasks()
        self._tasks = Tasks()
        #: The leader's attempt, and the scheduled work of this node for either leader.
        self._attempt = Tasks()
        self._work = Tasks()
        self._orders: dict[str, _Order] = {}
        #: The period and the settings of this node's last attempt, and whether it succeeded.
        self._tried: object = None
        self._has_succeeded = False
        self._tried_s = -math.inf
        #: The peer's last `keep_token`. It outlasts a lost connection, which is no change.
        self._peers_keep = ""
        self._retry = Backoff(*RETRY_PAUSES_S, lambda: None)
        self._sent: object = _gist(SILENCE)
        self._sent_s = -math.inf
        self._was_overdue = False
        self._is_open = False

    def open(self) -> None:
        self._is_open = True
        self._tasks.start(self._follow(), f"follow the backups of {self._volume}")

    async def close(self) -> None:
        self._is_open = False
        await asyncio.gather(self._tasks.close(), self._attempt.close(), self._work.close())
        self._retry.cancel()
        if self.memory.is_behind and not self._saving:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self.memory.save(), WAIT_S)
        await self._saving.close()

    def peer_handlers(self) -> PeerHandlers:
        return {
            ExchangeReports: self._on_report,
            TakeTurn: self._on_scheduled,
            BackupOnPeer: self._on_order,
        }

    def status(self) -> BackupStatus | None:
        """Return `backup` of the volume's status. A follower hears of no backup, so it has none."""
        return None if self._is_follower() else self.tracker.status()

    def _is_follower(self) -> bool:
        return is_follower(self._subject().worker.last_volume())

    def _schedule(self) -> BackupSettings | None:
        """Return the volume's schedule of backups, or None.

        A standby has none, because its backups would pass for its source's. A volume that is backed
        up in another's sets adds no backups of its own instants to the same store.
        """
        settings = self._config().volumes.get(self._volume)
        if settings is None or self._subject().worker.last_volume().get("standby"):
            return None
        if settings.backup is not None and settings.backup.store == self._covering_store():
            return None
        return settings.backup

    def _place_and_rule(self) -> tuple[str, Keep, int]:
        config = self._config()
        settings = config.volumes.get(self._volume)
        if settings is None or settings.backup is None:
            return "", {}, 0
        schedule = settings.backup
        return _place(config.stores[schedule.store].url), dict(schedule.keep), schedule.every_s

    def on_settings(self) -> None:
        """Take note of the present rule, however briefly it is in effect."""
        self._keep_log.on_settings(*self._place_and_rule())

    def _emit(self, code: str, text: str, **fields: object) -> None:
        self._subject().services.site.emit(code, text, **fields)

    def on_found(self, found: BackupFound) -> None:
        """Take note of a backup. With a schedule, only one in its store counts as the last."""
        if found.is_new:
            text = f"backup {found.id} is published in {found.location}"
            self._emit("BACKUP_PUBLISHED", text, id=found.id, store=found.location)
        if found.healed_chunks:
            text = f"{found.healed_chunks} chunks that {found.location} had lost are stored again"
            self._emit("BACKUP_HEALED", text, chunks=found.healed_chunks, store=found.location)
        if found.missed_chunks:
            text = f"backup {found.id} has found {found.missed_chunks} chunks changed unnoticed"
            self._emit("BACKUP_DIFFERED", text, id=found.id, chunks=found.missed_chunks)
        before = self.tracker.observations()
        if not self._is_scheduled(found.location):
            if found.is_new and found.store_id == before["store_id"] != "":
                self.tracker.want_turn()  # it is that store under another path, or a copy of it
            return
        self.tracker.on_found(found, _place(found.location))
        if found.is_new and not self._work and (before["failure"] or reports.damage_of(before)):
            self.tracker.want_turn()
        if found.is_new and before["failure"] and before["failure"]["code"] != "BACKUP_FOREIGN":
            self.tracker.set_failure(None)

    def on_checked(self, told: BackupChecked) -> None:
        if self._is_scheduled(told.location):
            before = reports.damage_of(self.tracker.observations())
            self.tracker.on_checked(told)
            if (damage := reports.damage_of(self.tracker.observations())) and damage != before:
                self._emit("BACKUP_DAMAGED", damage["why"], store=told.location)

    def on_expiring(self, told: BackupExpiring) -> None:
        if not self._is_scheduled(told.location):
            return
        try:
            groups = [conform(ExpiryStatus, each) for each in json.loads(told.groups)]
        except (ValueError, TypeError, RecursionError):
            raise UsageError(f"{told.verb} was not run.", "`groups` is no JSON list") from None
        known = set(map(_rule_of, self.tracker.observations()["expiring"] or ()))
        self.tracker.on_expiring(groups)
        for each in self.tracker.observations()["expiring"] or ():
            if _rule_of(each) not in known:
                text = describe_expiry(each, time.time())
                self._emit("BACKUPS_EXPIRING", text, count=each["count"], in_s=each["in_s"])

    async def forecast(self, store: StoreSettings, keep: Keep, every_s: int) -> list[ExpiryStatus]:
        """Return the backups that would be deleted sooner with this store and rule.

        With `every_s` 0, the period stays. It changes nothing. Raises ReplError.
        """
        every_s = every_s or self._keep_log.history().every_s
        job = ForecastExpiry(
            self._volume,
            store.url,
            store.key_file,
            store.credentials_file,
            self._known_store_id(store),
            asdict(self._keep_log.history_after(_place(store.url), keep, every_s)),
            self._keep_log.uptime().boot,
        )
        try:
            async with asyncio.timeout(FORECAST_S):
                found = await child.run(self._subject().services.site.control, job)
        except TimeoutError:
            what = f"The store {store.name} has not answered."
            step = f"replctl backup list {store.name}"
            raise TimedOut(what, f"it had {FORECAST_S:g} s", step) from None
        return [conform(ExpiryStatus, each) for each in found["expiring"]]

    def _known_store_id(self, store: StoreSettings) -> str | None:
        known = self.tracker.observations()
        return (known["store_id"] or None) if known["place"] == _place(store.url) else None

    def _is_scheduled(self, location: str) -> bool:
        """Return whether that is the address of the schedule's store, or there is no schedule."""
        name = self.tracker.observations()["store"]
        store = self._config().stores.get(name)
        return not name or (store is not None and _place(store.url) == _place(location))

    async def _follow(self) -> None:
        await self.memory.recall()
        while True:
            if self.memory.is_behind and not self._saving:
                self._saving.start(self.memory.save(), f"remember the backups of {self._volume}")
            # A due backup first asks the peer, which may be making it.
            await self._exchange_reports(at_once=self._is_due())
            if self._is_due() and not self.tracker.theirs["is_busy"]:
                self._attempt.start(self._try(), f"back {self._volume} up")
            self._tell_if_overdue(status := self.status())
            for run, order in list(self._orders.items()):
                if volume_now_s() - order.asked_s > ORDER_S:
                    self._end_order(run)
            is_unused = (
                status is None and not self._orders and self._subject().worker.rest.is_resting
            )
            # All resting volumes look at the same moment, so the process wakes once for them.
            next_s = LOOK_S + -(volume_now_s() + LOOK_S) % REPORT_PAUSE_S
            await asyncio.sleep(next_s if is_unused else LOOK_S)

    def _tell_if_overdue(self, status: BackupStatus | None) -> None:
        overdue = status["overdue"] if status else None
        if overdue and not self._was_overdue:
            self._emit("BACKUP_OVERDUE", overdue["why"])
        self._was_overdue = overdue is not None

    # Reports.

    def _report(self) -> BackupReport:
        is_busy = bool(self._attempt or self._work)
        return self.tracker.report(is_busy, self._keep_log.token())

    async def _exchange_reports(self, at_once: bool) -> None:
        subject, report = self._subject(), self._report()
        has_peer = any(map(is_connected, subject.worker.last_volume()["peers"]))
        if not has_peer or self._is_follower():
            self.tracker.theirs, self._sent_s = SILENCE, -math.inf
            return
        has_topic = _gist(report) != _gist(SILENCE) or _gist(self.tracker.theirs) != _gist(SILENCE)
        is_old = has_topic and volume_now_s() - self._sent_s > REPORT_PAUSE_S
        if at_once or is_old or _gist(report) != self._sent:
            self._sent, self._sent_s = _gist(report), volume_now_s()
            try:
                await self._ask_for_report(ExchangeReports(report=report))
            except ReplError:
                self.tracker.theirs = SILENCE

    async def _ask_for_report(self, command: ExchangeReports | TakeTurn) -> None:
        """Run a command on the peer, and take note of the report that it returns."""
        self._take_report(await self._subject().services.run_on_peer(command))

    def _take_report(self, fields: Message) -> None:
        self.tracker.on_report(fields)
        self._peers_keep = self.tracker.theirs["keep_token"]

    async def _on_report(self, command: ExchangeReports) -> Message:
        self._take_report(dict(command.report))
        return dict(self._report())

    # The schedule.

    def _period(self, schedule: BackupSettings) -> object:
        """Return what changes with each period, and with the settings. It may also go back."""
        times = time.time() // schedule.every_s, time.time() // DAY_S
        line, wanted = (
            self._subject().worker.last_volume().get("line"),
            self.tracker.observations()["wanted"],
        )
        # The secondary prunes by its own rule, so a change there needs a turn too.
        keeps = self._keep_log.token(), self._peers_keep
        group = self._mounted(), self._misfit() is None
        return times, schedule, self._config().stores[schedule.store], line, wanted, keeps, group

    def _mounted(self) -> list[str]:
        return list(other_mounts(self._subject().settings.start))

    def _misfit(self) -> Hindrance | None:
        """Return why one volume of the service may be older than the others, by the last look."""
        found = self._subject().services.group.hindrances() if self._mounted() else []
        return next((each for each in found if each.cause is Cause.FORKED), None)

    async def _require_fit(self) -> None:
        """Refuse a set that would become the latest although its volumes may not fit together."""
        if self._mounted():
            await self._subject().services.group.look()
        if (misfit := self._misfit()) is not None:
            what = f"{self._volume} is not backed up."
            raise Refused(what, misfit.why, misfit.advice, code=WAITING)

    def _has_loose_end(self) -> bool:
        """Return whether a turn that has succeeded is to be repeated after a pause."""
        proof = self.tracker.observations()["proof"]
        return proof is not None and (proof["is_waiting"] or bool(proof["damaged"]))

    def _is_due(self) -> bool:
        if (schedule := self._schedule()) is None or self._attempt or self._work:
            return False
        if self._subject().worker.gate.is_closing:  # its name may be another volume's by now
            return False
        volume = self._subject().worker.last_volume()
        if not leads(self._node, volume, bool(self.tracker.theirs["store"])):
            return False
        if self._tried != self._period(schedule):
            return True
        is_done = self._has_succeeded and self.tracker.observations()["failure"] is None
        if is_done and is_expiry_due(self.tracker.observations(), volume_now_s() - self._tried_s):
            return True
        return (not is_done or self._has_loose_end()) and not self._retry.is_pending

    async def _try(self) -> None:
        if (schedule := self._schedule()) is None:
            return
        self._tried, self._has_succeeded = self._period(schedule), False
        self._tried_s = volume_now_s()
        self._retry.cancel()
        store = self._config().stores[schedule.store]
        try:
            await self._require_fit()
            if not await self._try_on_secondary(schedule):
                await self._start_work(schedule, store, time.time())
        except ReplError as error:
            why = f"the scheduled backup has failed on {self._node}: {_told(error)}"
            again = f"replctl backup create {self._volume} {schedule.store}"
            step = Advice(error.advice, Step("it is tried again later, or now", again))
            if error.code in ("BACKUP_FOREIGN", WAITING):
                step = error.advice
            problem = problem_status(error.code, why, step)
            self.tracker.set_failure(conform(ProblemStatus, shortened(problem)))
            self._emit("BACKUP_FAILED", why, error=error.code, store=schedule.store)
            self._retry.start()
        else:
            self._has_succeeded = True
            self.tracker.set_failure(None)
            if self._has_loose_end():
                self._retry.start()
            else:
                self._retry.reset()

    async def _try_on_secondary(self, schedule: BackupSettings) -> bool:
        """Return whether the secondary has done this period's work."""
        subject = self._subject()
        volume, store = subject.worker.last_volume(), schedule.store
        if volume["role"] != "primary" or not is_in_sync(volume):
            return False
        if self.tracker.theirs["store"] != store or not self.tracker.theirs["knows_lines"]:
            return False
        # Release 0.4 would delete at once what an earlier rule still keeps.
        is_keep_waiting = (
            self._keep_log.history().earlier or self.tracker.observations()["expiring"]
        )
        if is_keep_waiting and not self.tracker.theirs["keep_token"]:
            return False
        if self._is_period_waiting(schedule) and not self.tracker.theirs["knows_periods"]:
            return False
        # Only the replica that has begun a line has the bookmarks that prove its descent.
        line = volume.get("line")
        if line and line["parent"] and self.tracker.observations()["line"] != line["id"]:
            return False
        try:
            turn = TakeTurn(store=store, now_s=int(time.time()), every_s=schedule.every_s)
            await self._ask_for_report(turn)
        except ReplError as error:
            text = f"{self._node} takes the backup over from its secondary: {_told(error)}"
            self._emit("BACKUP_TAKEN_OVER", text, error=error.code, store=store)
            return False
        return True

    def _is_period_waiting(self, schedule: BackupSettings) -> bool:
        """Return whether a former period keeps backups, or the peer has another period."""
        periods = [each.every_s for each in self._keep_log.history().earlier]
        periods += [
            each.get("every_s", 0) for each in self.tracker.observations()["expiring"] or ()
        ]
        periods.append(self.tracker.theirs["every_s"])
        return any(adds_backups(schedule.every_s, each) for each in periods)

    async def _on_scheduled(self, command: TakeTurn) -> Message:
        """Take the turn that the leading peer asks for, and return this node's report.

        Use this node's own store and rules, so that the peer cannot have backups deleted.
        """
        own = self._schedule()
        if own and own.store == command.store and not self._work:
            schedule = replace(own, every_s=command.every_s or own.every_s)
            store = self._config().stores[own.store]
            await self._start_work(schedule, store, command.now_s)
            return dict(self._report())
        why = "it is making another, or its schedule has changed"
        step = f"replctl status {self._volume}"
        raise Refused(f"{self._node} makes no backup now.", why, step, code="VOLUME_BUSY")

    async def _start_work(
        self, schedule: BackupSettings, store: StoreSettings, now_s: float
    ) -> None:
        """Take a turn. That runs to its end even if the caller or the leader leaves."""
        began_s = volume_now_s()
        failure: ReplError | None = self._stopping()

        async def work() -> None:
            nonlocal failure
            try:
                async with self._turns:
                    # The rule may have changed during the wait. If the store has, this turn
                    # deletes nothing, because the present rule is not meant for the former store.
                    place, keep, every_s = self._place_and_rule()
                    is_same_store = place == _place(store.url)
                    history = self._keep_log.history_after(
                        _place(store.url), keep if is_same_store else {}, every_s
                    )
                    job = replace(
                        self._job(secrets.token_hex(8), store),
                        rate_bytes_per_s=schedule.rate_bytes_per_s,
                        known_store_id=self._known_store_id(store),
                        every_s=schedule.every_s,
                        keep=history.keep,
                        read_back_percent=schedule.read_back_percent,
                        now_s=int(now_s + volume_now_s() - began_s),
                        history=asdict(history),
                        boot=self._keep_log.uptime().boot,
                        is_from_0_4=self._keep_log.is_from_0_4,
                        forks=self._subject().services.group.accepted_forks(),
                    )
                    await self._back_up(job)
                    self._keep_log.is_from_0_4 = False
            except ReplError as error:
                failure = error
            else:
                failure = None

        await asyncio.wait([self._work.start(work(), f"run the backup of {self._volume}")])
        if failure is not None:
            raise failure

    # The children.

    def _job(self, run: str, store: StoreSettings) -> MakeBackup:
        return MakeBackup(self._volume, run, store.url, store.key_file, store.credentials_file)

    async def _back_up(self, job: MakeBackup) -> Message:
        if not self._is_open:
            raise self._stopping()
        try:
            return await child.run(self._subject().services.site.control, job)
        finally:
            self.tracker.forget(job.run)

    def _stopping(self) -> Refused:
        what, why = f"{self._node} makes no backup now.", "its daemon is starting or stopping"
        return Refused(what, why, f"replctl status {self._volume}", code="SHUTTING_DOWN")

    # An operator's backup that the peer passes on.

    async def ask_peer(self, command: BackupOnPeer) -> Message:
        """Pass an operator's backup to the peer, or with `here` make it on this node."""
        if command.here:
            return await self._on_order(command)
        await self._require_lines_of_peer(command)
        reply = await self._subject().services.run_on_peer(command)
        if reply.get("backup"):
            # By the peer's last report it still runs, so the next command would find it in use.
            await self._exchange_reports(at_once=True)
        return reply

    async def _require_lines_of_peer(self, command: BackupOnPeer) -> None:
        """Refuse a peer of 0.3, which would put the backup into the volume's first line."""
        subject = self._subject()
        if (
            command.cancels
            or not (line := subject.worker.last_volume().get("line"))
            or not line["parent"]
        ):
            return
        await self._ask_for_report(ExchangeReports(report=self._report()))
        if not self.tracker.theirs["knows_lines"]:
            what, why = (
                "It makes no backup.",
                "its release does not know which fork the volume's backups are on",
            )
            raise Refused(what, why, "upgrade it", code="PEER_TOO_OLD")

    async def _on_order(self, command: BackupOnPeer) -> Message:
        """Begin the backup, or tell how far it is. Raises its error."""
        run = command.run[:32]
        if command.cancels:
            self._end_order(run)
            return {"running": None, "backup": None}
        if (order := self._orders.get(run)) is None:
            store = self._ordered_store(command)
            order = self._orders[run] = _Order(volume_now_s())
            order.task = self._tasks.start(self._obey(run, order, store, command), "back up")
        order.asked_s = volume_now_s()
        if isinstance(order.outcome, ReplError):
            raise order.outcome
        return {"running": self.tracker.runs().get(run), "backup": order.outcome}

    def _ordered_store(self, command: BackupOnPeer) -> StoreSettings:
        """Return this node's store of that name, or else the one at the same paths."""
        if own := self._config().stores.get(command.name):
            return own
        url = command.location
        if not (url.startswith("/") or S3_URL.fullmatch(url)):
            raise UsageError("The store's address is not valid.", "it is not an absolute path")
        return StoreSettings("", url, command.key_file or None, command.credentials_file or None)

    async def _obey(
        self, run: str, order: _Order, store: StoreSettings, command: BackupOnPeer
    ) -> None:
        job = replace(
            self._job(run, store),
            rate_bytes_per_s=max(command.rate_bytes_per_s, 0),
            full=command.full,
            callers_store_id=command.store_id,
        )
        try:
            done = await self._back_up(job)
            warnings = [shortened({"": each})[""] for each in done["warnings"]]
            done.pop("others", None)  # the reply must fit into one notice
            order.outcome = done | {"warnings": warnings}
        except ReplError as error:
            order.outcome = error

    def _end_order(self, run: str) -> None:
        if (order := self._orders.pop(run, None)) and order.task:
            order.task.cancel()


def leads(node: str, volume: VolumeStatus, peer_has_schedule: bool) -> bool:
    """Return whether this node, which has a schedule, decides when a backup is due.

    That is the primary. Of two secondaries in sync, it is the one whose name sorts lower.
    """
    if volume["role"] == "primary":
        return volume["serving"]
    is_fresh = volume["generation"]["counter"] == 0
    if is_fresh or is_follower(volume) or not is_in_sync(volume) or is_resuming(volume):
        return False
    is_first = all(peer["role"] != "primary" and node < peer["name"] for peer in volume["peers"])
    return is_first or not peer_has_schedule


def is_expiry_due(observations: Observations, since_turn_s: float) -> bool:
    """Return whether a turn is needed to delete waiting backups, or to count their day down."""
    if not observations["expiring"]:
        return False
    has_ended = observations["expiring"][0]["in_s"] == 0
    return since_turn_s >= (EXPIRY_PAUSE_S_MIN if has_ended else EXPIRY_PAUSE_S_MAX)


def _rule_of(group: ExpiryStatus) -> tuple[str, int]:
    return group["kept_by"], group.get("every_s", 0)


def _gist(report: BackupReport) -> object:
    """Return a report without the ages, which always change."""
    token = report["findings"] and report["findings"]["token"]
    return {**report, "findings": token, "knows_lines": None, "knows_periods": None}


def _place(location: str) -> str:
    return hashlib.sha256(os.fsencode(os.path.normpath(location))).hexdigest()[:16]


def _told(error: ReplError) -> str:
    return f"{error.what.rstrip('.')}: {error.why}"
