"""A watch on the etcd voters, which finds the faults that a working read does not show.

etcd answers as long as a majority is up. But a failover follows the loss of a machine, and so of
one more voter. No decision depends on what the watch reports. When a vote has moved, it gives the
client the new voters.
"""

from __future__ import annotations

import asyncio
import enum
import math
import re
import time
from collections import Counter, deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final
from urllib.parse import urlsplit

from repl.api.schema import ProblemStatus, VoterStatus
from repl.cluster.etcd import causes, moved_votes
from repl.cluster.etcd.causes import EtcdError
from repl.cluster.etcd.client import EtcdClient
from repl.cluster.etcd.voter_search import VoterSearch
from repl.cluster.etcd.voter_state import (
    QUOTA_DEFAULT_BYTES,
    NoLeaderError,
    VoterState,
    read_quota_bytes,
    read_state,
)
from repl.config.failover import VOTERS_MIN, FailoverSettings
from repl.core.model.failover import Blocker
from repl.messages.sanitize import escaped
from repl.messages.steps import Advice, Step, Steps

POLL_INTERVAL_S: Final = 2.0
#: The interval for a voter whose last poll failed.
RETRY_INTERVAL_S: Final = 1.0
#: The interval between two searches for the voters, while most known ones cannot be used.
SEARCH_INTERVAL_S: Final = 4.0
#: One failed poll may be an election, or a connection that the voter had closed.
FAILURES_UNTIL_DOWN: Final = 2
#: A voter is behind if it lacks an entry that another had this long before. A claim that needs its
#: vote would time out.
BEHIND_S: Final = 4.0
#: Enough for `BEHIND_S` and the time of a poll.
INDEXES_KEPT: Final = 16
QUOTA_INTERVAL_S: Final = 60.0
#: A member's name goes into a command only if the shell takes it as one plain word.
_PLAIN_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")


class _BehindError(EtcdError):
    """The voter answers and names a leader, but does not store the entries of the log in time."""


class Absence(enum.Enum):
    """For how long a request expects a node's machine to be away."""

    REBOOT = enum.auto()
    #: Its replicas have left, but it may get new ones.
    OPEN = enum.auto()
    FOR_GOOD = enum.auto()


def leaving_notes(voters: Sequence[VoterStatus], node: str, absence: Absence) -> list[str]:
    """Return what an operator must know of the votes before the machine of `node` is shut down."""
    down = [each["name"] or each["endpoint"] for each in voters if not each["usable"]]
    if node not in (each["name"] for each in voters):
        return []
    lost = {*down, node}
    move = "on a node without a vote:  replctl cluster vote --from"
    if 2 * len(lost) < len(voters):
        if absence is Absence.REBOOT:
            return []
        when = "To move its vote" if absence is Absence.FOR_GOOD else "If it leaves for good"
        return [f"{node} is still a voter of etcd. {when}, run {move} {node}"]
    other = next(each for each in down if each != node)
    return [
        f"Warning: keep the voter of {node} running. That of {other} is down, so etcd would lose "
        f"its majority, and no volume could fail over. First start it, or run {move} "
        f"{urlsplit(other).hostname or other}"
    ]


class VoterWatch:
    """The last known state of each voter. `emit` takes an event's code, text and fields.

    `endpoints` are the voters if they are no longer those of `settings`. `keep` stores the voters
    after a vote has moved. `search` finds them after moves that the node has missed.
    """

    def __init__(
        self,
        client: EtcdClient,
        settings: FailoverSettings,
        emit: Callable[..., None],
        endpoints: Sequence[str] = (),
        keep: Callable[[Sequence[str]], object] | None = None,
        search: VoterSearch | None = None,
    ) -> None:
        self._search = search
        #: The voters that the search has found, until `run` has stopped polling the former ones.
        self._found: list[str] = []
        self._client, self._settings, self._emit, self._keep = client, settings, emit, keep
        self._configured = [str(each) for each in settings.endpoints]
        #: Each endpoint is in exactly one of `_views` and `_why_down`.
        self._views: dict[str, VoterState] = {}
        self._why_down: dict[str, EtcdError] = {}
        #: The last list of members for which etcd had no mark.
        self._unmarked: frozenset[str] = frozenset()
        self._has_moved = asyncio.Event()
        #: The name that etcd last listed for an endpoint. `replctl cluster` uses the machine's.
        self._names: dict[str, str] = {}
        self._failures: Counter[str] = Counter()
        #: Each voter's last raft indexes, with the times at which they were known.
        self._indexes: dict[str, deque[tuple[float, int]]] = {}
        self._quotas: dict[str, int] = {}
        self._quota_due_s: dict[str, float] = {}
        self._warnings: dict[str, ProblemStatus | None] = {}
        self._use(endpoints or self._configured)

    def _use(self, endpoints: Sequence[str]) -> None:
        self._endpoints = list(endpoints)
        self._client.use_endpoints(endpoints)
        self._hosts = {each: urlsplit(each).hostname or "" for each in endpoints}
        most = max(Counter(self._hosts.values()).values())
        #: How many voters the loss of one machine can take. Voters on loopback stand for machines.
        self._lost_with_a_machine = 1 if self._settings.is_on_loopback else most
        self._views = {each: view for each, view in self._views.items() if each in endpoints}
        self._why_down = {
            each: self._why_down.get(each) or EtcdError(f"{each}: no answer yet")
            for each in endpoints
            if each not in self._views
        }
        self._indexes = {each: deque(maxlen=INDEXES_KEPT) for each in endpoints}

    async def run(self) -> None:
        """Poll the voters, and follow a vote that moves, until cancelled."""
        async with asyncio.TaskGroup() as group:
            if self._search is not None:
                group.create_task(self._search_while_lost(self._search))
            while True:
                await self._poll_until_moved()
                if self._found:
                    self._change_to(self._found)
                    self._found = []
                else:
                    await self._follow_members()

    async def _poll_until_moved(self) -> None:
        async with asyncio.TaskGroup() as group:
            polls = [group.create_task(self._follow(each)) for each in self._endpoints]
            await self._has_moved.wait()
            for task in polls:
                task.cancel()
        self._has_moved.clear()

    async def _search_while_lost(self, search: VoterSearch) -> None:
        while True:
            await asyncio.sleep(SEARCH_INTERVAL_S)
            if self._has_majority:
                search.unverified = []
            elif found := await search.find(self._endpoints):
                self._found = found
                self._has_moved.set()

    def _change_to(self, endpoints: list[str]) -> None:
        self._use(endpoints)
        text = f"The voters are now {', '.join(endpoints)}."
        self._emit("VOTERS_CHANGED", text, endpoints=endpoints)
        if self._keep is not None:
            self._keep(endpoints)

    def _lists_other_voters(self, view: VoterState) -> bool:
        urls = view.voting_urls
        is_new = urls not in (frozenset(self._endpoints), self._unmarked)
        # The voters of `replctl cluster` ask for no login.
        return is_new and self._settings.user is None and moved_votes.are_usable(urls)

    async def _follow_members(self) -> None:
        """Use the voters that etcd lists, if a vote has moved or they are the configured ones.

        The key `moved_votes.MARK_KEY` in etcd shows that a vote has moved.
        """
        for endpoint in [e for e, view in self._views.items() if self._lists_other_voters(view)]:
            try:
                # After a linearizable read, the voter's list of members is current.
                mark = await self._client.read_at(endpoint, moved_votes.MARK_KEY)
                view = await read_state(self._client, endpoint)
            except EtcdError:
                continue
            if not (self._lists_other_voters(view) and self._client.has_majority(view.cluster_id)):
                continue
            if mark is None and view.voting_urls != frozenset(self._configured):
                self._unmarked = view.voting_urls
                return
            self._change_to(sorted(view.voting_urls))
            return

    async def _follow(self, endpoint: str) -> None:
        while True:
            await self.poll(endpoint)
            await asyncio.sleep(RETRY_INTERVAL_S if self._failures[endpoint] else POLL_INTERVAL_S)
            if endpoint in self._views and self._lists_other_voters(self._views[endpoint]):
                self._has_moved.set()

    async def poll(self, endpoint: str) -> None:
        """Ask one voter for its state."""
        asked_s = time.monotonic()
        try:
            view = await read_state(self._client, endpoint)
            self._check_progress(endpoint, view, asked_s)
        except EtcdError as error:
            self._on_failure(endpoint, error)
            return
        if self._failures.pop(endpoint, 0) >= FAILURES_UNTIL_DOWN:
            self._emit("VOTER_BACK", f"The voter {endpoint} is back.", endpoint=endpoint)
        self._why_down.pop(endpoint, None)
        self._views[endpoint] = view
        if self._search is not None and self._client.has_majority(view.cluster_id):
            self._search.on_majority(view.cluster_id)
        for url, name in view.names.items():
            if url in self._hosts and _PLAIN_NAME.fullmatch(name):
                self._names[url] = name
        await self._check_space(endpoint, view)

    def _check_progress(self, endpoint: str, view: VoterState, asked_s: float) -> None:
        """Raise _BehindError if the voter lacks an entry that another had `BEHIND_S` earlier.

        So neither a busy log nor an idle one makes a healthy voter count as behind.
        """
        own = self._indexes[endpoint]
        if own and view.raft_index < own[-1][1]:
            for indexes in self._indexes.values():
                indexes.clear()  # etcd was restored or rebuilt, or the voter has just restarted
        own.append((time.monotonic(), view.raft_index))
        due = max(
            (
                index
                for other, state in self._views.items()
                if state.cluster_id == view.cluster_id
                for seen_s, index in self._indexes[other]
                if seen_s <= asked_s - BEHIND_S
            ),
            default=0,
        )
        if view.raft_index < due:
            raise _BehindError(
                f"{endpoint}: it answers, but its log is more than {BEHIND_S:g} s behind"
            )

    async def _check_space(self, endpoint: str, view: VoterState) -> None:
        if time.monotonic() >= self._quota_due_s.get(endpoint, -math.inf):
            self._quota_due_s[endpoint] = time.monotonic() + QUOTA_INTERVAL_S
            if quota_bytes := await read_quota_bytes(self._client, endpoint):
                self._quotas[endpoint] = quota_bytes
        quota_bytes = self._quotas.get(endpoint, QUOTA_DEFAULT_BYTES)
        warning = view.filling(self._client, endpoint, quota_bytes)
        if warning is not None and self._warnings.get(endpoint) is None:
            text = f"etcd is nearly full: {warning['why']}; {warning['next']}"
            self._emit("VOTER_FILLING", text, endpoint=endpoint)
        self._warnings[endpoint] = warning

    def _on_failure(self, endpoint: str, why: EtcdError) -> None:
        self._failures[endpoint] += 1
        self._quota_due_s.pop(endpoint, None)  # it may come back with another quota
        if self._failures[endpoint] == FAILURES_UNTIL_DOWN:
            self._views.pop(endpoint, None)
            self._emit("VOTER_LOST", f"A voter cannot be used: {why}.", endpoint=endpoint)
        if endpoint not in self._views:
            self._why_down[endpoint] = why

    def voters(self) -> list[VoterStatus]:
        """Return the last known state of each voter."""
        return [
            {
                "endpoint": each,
                "name": self._names.get(each, ""),
                "usable": each in self._views,
                "is_running": each in self._views
                or isinstance(self._why_down[each], NoLeaderError | _BehindError),
                "why": escaped(str(self._why_down.get(each, ""))),
                "warning": self._warnings.get(each) if each in self._views else None,
            }
            for each in self._endpoints
        ]

    def blockers(self) -> list[Blocker]:
        """Return the reasons why etcd could not grant a claim after the loss of a machine."""
        found = []
        if 2 * (len(self._views) - self._lost_with_a_machine) <= len(self._endpoints):
            down = dict(sorted(self._why_down.items()))
            behind = {each: why for each, why in down.items() if isinstance(why, _BehindError)}
            down = {each: why for each, why in down.items() if each not in behind}
            found += [self._down_blocker(down)] if down else []
            found += [self._behind_blocker(behind)] if behind else []
        alarms = (view.alarm(self._client) for view in self._views.values())
        if alarm := next(filter(None, alarms), None):
            found.append(Blocker("VOTER_ALARM", alarm["why"], Advice.from_json(alarm)))
        if (membership := self._membership_blocker()) is not None:
            found.append(membership)
        return found

    @property
    def _has_majority(self) -> bool:
        return 2 * len(self._views) > len(self._endpoints)

    def _why(self, errors: Mapping[str, EtcdError]) -> str:
        if self._has_majority:
            effect = "the loss of a machine would take etcd's majority"
        else:
            effect = "this node cannot use a majority of the voters"
        return f"voter {causes.joined(errors)}; {effect}"

    def _hosts_of(self, endpoints: Iterable[str]) -> str:
        return " and ".join(dict.fromkeys(self._hosts[each] for each in endpoints))

    def _down_blocker(self, down: dict[str, EtcdError]) -> Blocker:
        """Return one blocker for all the voters that do not answer as they should."""
        lost_search = None if self._has_majority else self._search
        if lost_search is not None and lost_search.unverified:
            why = (
                f"the votes have moved to {', '.join(lost_search.unverified)}, and this node "
                "cannot verify that those voters are its own"
            )
            return Blocker("VOTER_DOWN", why, Advice(lost_search.join_advice))
        silent = [each for each, why in down.items() if not isinstance(why, NoLeaderError)]
        hosts = self._hosts_of(silent or down)
        if remedy := causes.joined(down).remedy:
            fix: Steps = remedy
        elif not silent:
            fix = Step("find what cuts the voter off", "journalctl --unit repl-voter", where=hosts)
        else:
            fix = Step(
                "check the network and start the voter", "systemctl start repl-voter", where=hosts
            )
            if self._has_majority and (name := self._names.get(silent[0])):
                fix = Advice(
                    fix,
                    Step(
                        f"if {name} is lost",
                        f"replctl cluster vote --from {name}",
                        where="a node without a vote",
                    ),
                    Step(
                        "or, with the directory DIR that `cluster init` wrote",
                        f"replctl cluster replace {name} --dir DIR",
                    ),
                )
            elif lost_search is not None:
                fix = Advice(
                    fix,
                    Advice(lost_search.join_advice).after("if the voters have changed meanwhile"),
                )
        return Blocker("VOTER_DOWN", self._why(down), Advice(fix))

    def _behind_blocker(self, behind: Mapping[str, EtcdError]) -> Blocker:
        fix = Step(
            "check the disk under the voter's data, and its link to the other voters",
            "journalctl --unit repl-voter",
            where=self._hosts_of(behind),
        )
        return Blocker("VOTER_BEHIND", self._why(behind), Advice(fix))

    def _membership_blocker(self) -> Blocker | None:
        views, wanted = self._views, len(self._endpoints)
        fix = self._client.with_access(
            "make [failover] endpoints list each voter of one cluster:  etcdctl member list"
        )
        clusters: dict[str, list[str]] = {}
        for endpoint, view in sorted(views.items()):
            clusters.setdefault(view.cluster_id, []).append(endpoint)
        if len(clusters) > 1:
            groups = " and ".join(f"({', '.join(group)})" for group in clusters.values())
            return Blocker("VOTERS_SPLIT", f"{groups} are different etcd clusters", Advice(fix))
        for endpoint, view in sorted(views.items()):
            count = len(view.voting_ids)
            if count < VOTERS_MIN:
                why = f"etcd needs {VOTERS_MIN} voters to survive a failure, and has {count}"
                fix = Advice(
                    "repeat an interrupted `replctl cluster vote`", Step("or", "etcdctl member add")
                )
                return Blocker("VOTERS_TOO_FEW", why, self._client.with_access(fix))
            if count != wanted:
                why = f"etcd has {count} voters, but [failover] endpoints lists {wanted}"
                return Blocker("VOTERS_DIFFER", why, Advice(fix))
            if view.member_id not in view.voting_ids:
                return Blocker("VOTERS_DIFFER", f"{endpoint} is not a voting member", Advice(fix))
            same = sorted(each for each in views if views[each].member_id == view.member_id)
            if len(same) > 1:
                return Blocker(
                    "VOTERS_DIFFER", f"{' and '.join(same)} are the same voter", Advice(fix)
                )
        return None
