"""What a node with a replica of a leader knows of the other volumes that its services mount."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Final, Protocol

from repl.api.commands import GroupMark, JsonObject, Mark, Release
from repl.api.declaration import Command
from repl.api.groups import fork_of
from repl.api.problems import problem_status
from repl.api.schema import ProblemStatus, VolumeStatus
from repl.cluster.catalogue.model import groups, keys
from repl.cluster.catalogue.model.entries import VolumeEntry
from repl.cluster.catalogue.model.reports import DOWN_AFTER_S, ClusterView
from repl.cluster.catalogue.placement import handovers
from repl.cluster.catalogue.requests import group_requests, group_start, list_history
from repl.cluster.catalogue.requests.answers import Answer, Answers
from repl.cluster.catalogue.requests.group_start import Cause, Hindrance, primary_in
from repl.cluster.catalogue.requests.list_history import Lineup
from repl.config.services import ServiceSettings
from repl.messages.errors import Refused, ReplError
from repl.messages.steps import Steps
from repl.node.supervisor.services.lineups import Lineups, Told
from repl.node.tasks import Tasks, set_within

WAITING: Final = "SERVICES_WAITING"
#: A hindrance counts after this long. A failover has ended by then, and a dead node counts as down.
LASTING_S: Final = DOWN_AFTER_S + 2
ASK_PAUSE_S: Final = 0.3


@dataclass(frozen=True, slots=True)
class Cluster:
    """The catalogue, and the ways to the nodes of a volume."""

    view: Callable[[], ClusterView]
    ask: Callable[[VolumeEntry, Iterable[str]], Awaitable[Answers]]
    #: Runs a command on a node, about the volume of that name.
    run: Callable[[str, Command, str], Awaitable[JsonObject]]
    #: Writes the entry that a function returns for etcd's present catalogue.
    change: Callable[[Callable[[ClusterView], VolumeEntry | None]], Awaitable[object]]


class Worker(Protocol):
    """The leader's worker on this node."""

    def last_volume(self) -> VolumeStatus: ...

    async def await_volume(self) -> VolumeStatus: ...

    async def run(self, command: Command, /) -> JsonObject: ...


@dataclass(frozen=True, slots=True)
class _Sight:
    """The answers about one mounted volume."""

    asked_s: float
    answers: Answers
    #: Its primary or else "", the cause of its hindrance, and since when both have been so.
    primary: str
    cause: Cause | None
    since_s: float


class Group:
    """The other volumes of one leader. Without any, it asks no node and hinders nothing.

    cluster: called only for a volume of the catalogue. For any other, `entry_id` returns 0.
    """

    def __init__(
        self,
        node: str,
        worker: Worker,
        cluster: Callable[[], Cluster],
        entry_id: Callable[[], int],
        lineups: Lineups | None = None,
    ) -> None:
        #: The `start` list in effect, and its `other_mounts`.
        self.start: Sequence[ServiceSettings] = ()
        self.mounts: dict[str, str] = {}
        self._lineups = Lineups() if lineups is None else lineups
        #: The held entry whose lineup was last needed, and that lineup.
        self._own: tuple[VolumeEntry, Lineup] | None = None
        self._node = node
        self._worker = worker
        self._cluster = cluster
        self._entry_id = entry_id
        self._sights: dict[str, _Sight] = {}
        self._accepted: dict[int, str] = {}
        #: The nodes that have not answered their last question.
        self._silent: set[str] = set()
        self._questions = Tasks()

    @property
    def names(self) -> list[str]:
        """The volumes that the `start` list in effect mounts."""
        return list(self.mounts)

    async def close(self) -> None:
        await self._questions.close()

    # The catalogue.

    def _leader(self) -> VolumeEntry:
        catalogue = self._cluster().view().catalogue
        unknown = VolumeEntry(self._entry_id(), self._worker.last_volume()["name"], 0, ())
        return catalogue.current(unknown)

    def entry_of(self, name: str) -> VolumeEntry | None:
        """Return the very volume that was added under this name, unless it is gone."""
        volumes = self._cluster().view().catalogue.volumes
        found = (volumes.get(each.id) for each in self._leader().mounted if each.name == name)
        entry = next(found, None)
        return None if entry is None or entry.is_deleted or entry.name != name else entry

    def mounted_by(self) -> str:
        """Return the name of the leader whose services mount this volume itself, or ""."""
        if not (entry_id := self._entry_id()):
            return ""
        leaders = groups.claimants(self._cluster().view().catalogue, entry_id)
        return leaders[0].name if leaders else ""

    def would_stay_on(self, node: str) -> bool:
        """Return whether the catalogue would leave this volume's primary role on that node."""
        if not self._entry_id():
            return True
        return handovers.would_stay(self._cluster().view(), self._leader(), node)

    def way_back(self) -> Steps:
        """Return the step that undoes a final change of the services."""
        return group_requests.way_back(self._leader())

    # Lineups.

    def lineup(self) -> Told | None:
        """Return what this node tells each replica of whose data it may be the source."""
        if not self._entry_id():
            return None
        held = self._lineups.as_held(self._leader())
        if self._own is None or self._own[0] is not held:
            self._own = held, list_history.lineup_of(held)
        return Told(self._own[1], self._awaited(), self._worker.last_volume()["role"] == "primary")

    def hear(self, told: Told) -> None:
        """Keep what another replica has told, until this node has caught up with it."""
        if not (entry_id := self._entry_id()):
            return
        awaited = self._lineups.awaited(entry_id)
        if told.is_primary:  # it passes on any earlier list of which it has data
            awaited = tuple(each for each in awaited if not list_history.predates(each, told.own))
        own = () if self._is_superseded(told.own) else (told.own,)
        for lineup in (*own, *told.awaited):
            awaited = list_history.with_lineup(awaited, lineup)
        self._keep_missed(awaited)
        for lineup in (told.own, *told.awaited):
            self._lineups.relieve_worker(entry_id, lineup)

    def _is_superseded(self, theirs: Lineup) -> bool:
        """Return whether etcd has had a node's list before all changes that this node can name."""
        leader = self._leader()
        ours = map(list_history.lineup_of, (leader, self._lineups.as_held(leader)))
        is_earlier = all(list_history.predates(theirs, each) for each in ours)
        return is_earlier and list_history.was_in_etcd(self._cluster().view(), leader, theirs)

    def outdated_list(self) -> Hindrance | None:
        """Return why this node must not start its list, even one that mounts no other volume."""
        if not self._awaited():
            return None
        return self._judge_list(self._lineups.as_held(self._leader()), self.start)

    def outdated_entry(self) -> Hindrance | None:
        """Return why a backup must not carry the catalogue's list. This node may run another."""
        if not self._awaited():
            return None
        leader = self._leader()
        return self._judge_list(leader, keys.parsed(leader).start)

    def _judge_list(self, entry: VolumeEntry, start: Sequence[ServiceSettings]) -> Hindrance | None:
        for last in self._lineups.awaited(entry.id):
            if not list_history.may_run(entry, start, last):
                return group_start.outdated_list(self._node, self._leader(), last.node)
        return None

    def knows_later_list(self) -> bool:
        """Return whether a list other than the one in effect may have written this node's data."""
        return bool(self._awaited())

    def _awaited(self) -> tuple[Lineup, ...]:
        """Drop the lineups that this node has caught up with, and return the others."""
        if not self._lineups:
            return ()
        self._keep_missed(self._lineups.awaited(self._entry_id()))
        return self._lineups.awaited(self._entry_id())

    def _keep_missed(self, lineups: Sequence[Lineup]) -> None:
        missed = [each for each in lineups if not self._has_caught_up(each)]
        self._lineups.replace_awaited(self._entry_id(), missed)

    def _has_caught_up(self, last: Lineup) -> bool:
        # An outdated entry can arrive while the lost one is still held.
        leader = self._leader()
        entries = leader, self._lineups.as_held(leader)
        return all(list_history.has_caught_up(each, self.start, last) for each in entries)

    # Asking.

    async def look(self) -> None:
        """Ask the nodes of each mounted volume."""
        self._sights = {name: each for name, each in self._sights.items() if name in self.names}
        if self.names:
            await asyncio.gather(*map(self._look_at, self.names))

    async def _look_at(self, name: str) -> None:
        asked_s = time.monotonic()
        entry = self.entry_of(name)
        answers = {} if entry is None else await self._ask(entry)
        last = self._sights.get(name)
        if last is not None and last.asked_s > asked_s:
            return
        found = primary_in(answers)
        hindrance = self._judge(name, answers)
        cause = hindrance.cause if hindrance else None
        sight = _Sight(asked_s, answers, found[0] if found else "", cause, time.monotonic())
        if last is not None and (last.primary, last.cause) == (sight.primary, sight.cause):
            sight = replace(sight, since_s=last.since_s)
        self._sights[name] = sight

    async def _ask(self, entry: VolumeEntry) -> Answers:
        """Return as soon as a primary answers, so that a dead node delays no failover."""
        answers: dict[str, Answer | None] = {}
        enough = asyncio.Event()

        async def ask(node: str) -> None:
            while not enough.is_set():
                answers.update(await self._cluster().ask(entry, [node]))
                if answers[node] is None:
                    self._silent.add(node)
                else:
                    self._silent.discard(node)
                if primary_in(answers) or len(answers) == len(entry.placed):
                    enough.set()
                await set_within(enough, ASK_PAUSE_S)

        for replica in entry.placed:
            self._questions.start(ask(replica.node), f"ask {replica.node} about {entry.name}")
        await enough.wait()
        return dict(answers)

    def primary_answer(self, name: str) -> Answer | None:
        """Return what the volume's primary has said at the last look."""
        sight = self._sights.get(name)
        return None if sight is None else sight.answers.get(sight.primary)

    async def flush_leader(self) -> None:
        """Flush the leader on all its members, under this node's lease. Raises ReplError."""
        # The release of a hold that no node has changes nothing, and confirms just that.
        await self._worker.run(Release(node=""))

    # Judging.

    def _judge(self, name: str, answers: Answers) -> Hindrance | None:
        leader = self._leader()
        if (entry := self.entry_of(name)) is None:
            why = f"the volume that was added as {name} is deleted, renamed or taken out"
            return Hindrance(name, Cause.FOREIGN, why, group_requests.removal(leader, name))
        view = self._cluster().view()
        return group_start.judge_mounted(view, leader, entry, answers, self._accepted)

    def hindrances(self) -> list[Hindrance]:
        """Return why the services may not start, by the last look."""
        if not self.names:
            return []
        found = []
        if fork := self._own_fork():
            leader = self._leader()
            found.append(group_start.judge_fork(leader, leader, fork, self._accepted))
        for name in self.names:
            if (sight := self._sights.get(name)) is not None:
                found.append(self._judge(name, sight.answers))
            else:
                why = f"no node has answered for {name} yet"
                found.append(Hindrance(name, Cause.UNSERVED, why, f"replctl list {name}"))
        return list(filter(None, found))

    def is_forked(self) -> bool:
        """Return whether an operator must accept a fork, by the last look."""
        return any(each.cause is Cause.FORKED for each in self.hindrances())

    def lasting_hindrance(self) -> Hindrance | None:
        """Return the first hindrance that is more than a moment of a switch or a failover."""
        if outdated := self.outdated_list():
            return outdated
        for each in self.hindrances():
            sight = self._sights.get(each.volume)
            lasted_s = -math.inf if sight is None else sight.asked_s - sight.since_s
            if each.cause is Cause.FORKED or lasted_s >= LASTING_S:
                return each
        return None

    async def await_clearance(self) -> None:
        """Return when the services may start. Raises Refused if a hindrance lasts."""
        until_s = time.monotonic() + LASTING_S
        while True:
            await self.look()
            if self.hindrances():
                if (hindrance := self.lasting_hindrance()) is not None:
                    raise self.refusal(hindrance)
            elif not self.names or not group_start.is_first_start(self._leader(), self.names):
                return
            else:
                await self._record_first_start(is_last_try=time.monotonic() > until_s)
            await asyncio.sleep(ASK_PAUSE_S)

    async def _record_first_start(self, *, is_last_try: bool) -> None:
        """Give the entry those forks of the last look that it lacks. Raises Refused."""
        known = self._leader()
        present = self._present_forks()

        def recorded(view: ClusterView) -> VolumeEntry | None:
            leader = view.catalogue.current(known)
            # This node may have missed an earlier start, whose forks then decide.
            new = groups.with_forks(leader, {**present, **groups.forks_of(leader)})
            return None if new == leader or leader.is_deleted else new

        try:
            await self._cluster().change(recorded)
        except ReplError as error:
            if is_last_try:
                raise self.refusal(group_start.unrecorded_start(known, error.why)) from None

    def refusal(self, hindrance: Hindrance) -> Refused:
        """Return the error for a hindrance. Only SERVICE_UNAVAILABLE makes this node unfit."""
        if hindrance.cause is Cause.UNREACHABLE:
            what = f"{self._node} cannot mount {hindrance.volume}."
            return Refused(what, hindrance.why, hindrance.advice, code="SERVICE_UNAVAILABLE")
        what = f"The services of {self._leader().name} wait."
        return Refused(what, hindrance.why, hindrance.advice, code=WAITING)

    async def was_disturbed(self, since_s: float) -> bool:
        """Return whether a mounted volume has no primary, or has got another since that time."""
        await self.look()
        return any(
            each.cause is Cause.UNSERVED or each.since_s >= since_s
            for each in self._sights.values()
        )

    def failover_blockers(self) -> list[ProblemStatus]:
        """Return why the mounted volumes would not survive the loss of a node, or not follow."""
        code = "GROUP_NOT_READY"
        found = [problem_status(code, e.why, e.advice, self._node) for e in self.hindrances()]
        for name in self.names:
            answer = self.primary_answer(name)
            if answer is not None and answer.failover_blocker:
                why = f"its services need {name}, which would not fail over: "
                why += answer.failover_blocker
                advice = f"replctl failover status {name}"
                found.append(problem_status(code, why, advice, self._sights[name].primary))
        return found

    def unreached_successor(self) -> str:
        """Return a node that could take a mounted volume over, and does not answer; or ""."""
        found: set[str] = set()
        for name in self.names:
            if (answer := self.primary_answer(name)) is not None:
                found |= group_start.successors(self._sights[name].primary, answer)
        return min(found & self._silent, default="")

    # Forks.

    def _own_fork(self) -> str:
        """Return the leader's fork if this node is its primary. A secondary may be behind."""
        status = self._worker.last_volume()
        return fork_of(status) if status["role"] == "primary" else ""

    async def accept_present_data(self) -> list[str]:
        """Take an operator's word that the volumes fit together. It needs no etcd.

        Return a warning for each new fork. Raises ReplError, with nothing accepted, unless each
        volume has a primary.
        """
        if not self.names:
            return []
        await self._look_at_all()
        if not (self.is_forked() and self._own_fork()):
            return []
        await self._await_primaries()
        warnings = [f"{each.why}. It is accepted as it is now." for each in self.hindrances()]
        # A split-brain can return one volume to its former fork. The former forks of the others
        # must not pass then, even on a node that never learns of this acceptance.
        primaries = {name: self._sights[name].primary for name in self.names}
        await self._worker.run(Mark())
        for name, primary in primaries.items():
            await self._cluster().run(primary, GroupMark(), name)
        await self._look_at_all()
        await self._await_primaries()
        self._accepted = self._present_forks()
        return warnings

    async def _look_at_all(self) -> None:
        await self._worker.await_volume()  # the last status may have an earlier fork
        await self.look()

    async def _await_primaries(self) -> None:
        """Return when nothing but forks hinders a start. Raises Refused."""
        until_s = time.monotonic() + LASTING_S
        while others := [each for each in self.hindrances() if each.cause is not Cause.FORKED]:
            if time.monotonic() > until_s:
                raise self.refusal(others[0])
            await asyncio.sleep(ASK_PAUSE_S)
            await self.look()

    def _present_forks(self) -> dict[int, str]:
        """Return the forks of the last look. A node that is not the leader's primary has none."""
        if not (fork := self._own_fork()):
            return {}
        forks = {self._entry_id(): fork}
        for name in self.names:
            entry = self.entry_of(name)
            answer = self.primary_answer(name)
            if entry is not None and answer is not None:
                forks[entry.id] = answer.fork
        return forks

    def accepted_forks(self) -> dict[str, str]:
        """Return by name the forks on which the services may start, as far as this node knows."""
        if not self.names:
            return {}
        leader = groups.with_forks(self._leader(), self._accepted)
        forks = {leader.name: leader.fork} | {each.name: each.fork for each in leader.mounted}
        return {name: fork for name, fork in forks.items() if fork}

    def forget_forks(self) -> None:
        """Drop what is not recorded yet. The next primary may accept and record later forks."""
        self._accepted = {}

    def unrecorded_forks(self) -> groups.Forks:
        """Return the accepted forks, or drop them once the leader's entry has them."""
        if self._accepted:
            leader = self._leader()
            if groups.with_forks(leader, self._accepted) == leader:
                self.forget_forks()
        return dict(self._accepted)
