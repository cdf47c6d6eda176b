"""A watch on the etcd voters, which finds the faults that a working read does not show.

etcd answers as long as a majority is up. But a failover follows the loss of a machine, and so of
one more voter. The watch only reports: no decision depends on it.
"""

from __future__ import annotations

import asyncio
import re
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

from repl.api.schema import VoterStatus
from repl.config.failover import VOTERS_MIN, FailoverSettings
from repl.core.model.failover import Blocker
from repl.etcd.client import EtcdClient, EtcdError
from repl.sanitize import escaped

POLL_INTERVAL_S: Final = 2.0
#: The interval for a voter whose last poll failed.
RETRY_INTERVAL_S: Final = 1.0
POLL_TIMEOUT_S: Final = 1.5
#: One failed poll may be an election, or a connection that the voter had closed.
FAILURES_UNTIL_DOWN: Final = 2
_ALARM: Final = re.compile(r"alarm:([A-Z]{1,20})")
#: A member's name goes into a command only if the shell takes it as one plain word.
_PLAIN_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")


class _NoLeaderError(EtcdError):
    """The voter runs, but is not part of a majority."""


@dataclass(frozen=True, slots=True)
class _View:
    """What one voter says about itself and its cluster."""

    cluster_id: str
    member_id: str
    #: The ids of the members that vote. A learner does not.
    voting_ids: frozenset[str]
    alarms: frozenset[str]


class VoterWatch:
    """The last known state of each voter. `emit` takes an event's code, text and fields."""

    def __init__(
        self, client: EtcdClient, settings: FailoverSettings, emit: Callable[..., None]
    ) -> None:
        self._client = client
        self._emit = emit
        self._endpoints = [str(each) for each in settings.endpoints]
        self._hosts = {str(each): each.address.host for each in settings.endpoints}
        hosts = Counter(self._hosts.values())
        #: How many voters the loss of one machine can take. Voters on loopback stand for machines.
        self._lost_with_a_machine = 1 if settings.is_on_loopback else max(hosts.values())
        #: Each endpoint is in exactly one of `_views` and `_why_down`.
        self._views: dict[str, _View] = {}
        self._why_down = {each: EtcdError(f"{each}: no answer yet") for each in self._endpoints}
        #: The name that etcd last listed for an endpoint. `replctl cluster` uses the machine's.
        self._names: dict[str, str] = {}
        self._failures: Counter[str] = Counter()

    async def run(self) -> None:
        """Poll the voters until cancelled."""
        await asyncio.gather(*map(self._follow, self._endpoints))

    async def _follow(self, endpoint: str) -> None:
        while True:
            await self.poll(endpoint)
            await asyncio.sleep(RETRY_INTERVAL_S if self._failures[endpoint] else POLL_INTERVAL_S)

    async def poll(self, endpoint: str) -> None:
        """Ask one voter for its state. Neither request needs a majority or a disk write."""
        try:
            status = await self._client.post(endpoint, "/v3/maintenance/status", {}, POLL_TIMEOUT_S)
            listed = await self._client.post(
                endpoint, "/v3/cluster/member/list", {}, POLL_TIMEOUT_S
            )
            view = _view(endpoint, status, listed)
        except EtcdError as error:
            self._on_failure(endpoint, error)
            return
        if self._failures.pop(endpoint, 0) >= FAILURES_UNTIL_DOWN:
            self._emit("VOTER_BACK", f"The voter {endpoint} is back.", endpoint=endpoint)
        self._why_down.pop(endpoint, None)
        self._views[endpoint] = view
        for member in listed["members"]:
            match member:
                case {"name": str(name), "clientURLs": [str(url)]} if url in self._hosts:
                    if _PLAIN_NAME.fullmatch(name):
                        self._names[url] = name

    def _on_failure(self, endpoint: str, why: EtcdError) -> None:
        self._failures[endpoint] += 1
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
                "why": escaped(str(self._why_down.get(each, ""))),
            }
            for each in self._endpoints
        ]

    def blockers(self) -> list[Blocker]:
        """Return the reasons why etcd could not grant a claim after the loss of a machine."""
        found = []
        if 2 * (len(self._views) - self._lost_with_a_machine) <= len(self._endpoints):
            found += [self._down_blocker()] if self._why_down else []
        if alarms := sorted({name for view in self._views.values() for name in view.alarms}):
            why = f"etcd refuses writes because of its alarm {', '.join(alarms)}"
            fix = "remove the cause, then:  etcdctl alarm disarm"
            found.append(Blocker("VOTER_ALARM", why, fix))
        if (membership := self._membership_blocker()) is not None:
            found.append(membership)
        return found

    def _down_blocker(self) -> Blocker:
        """Return one blocker for all the voters that cannot be used."""
        down = sorted(self._why_down)
        has_majority = 2 * len(self._views) > len(self._endpoints)
        if has_majority:
            effect = "the loss of a machine would take etcd's majority"
        else:
            effect = "this node cannot use a majority of the voters"
        silent = [each for each in down if not isinstance(self._why_down[each], _NoLeaderError)]
        hosts = " and ".join(dict.fromkeys(self._hosts[each] for each in silent or down))
        if not silent:
            fix = f"on {hosts}, find what cuts the voter off:  journalctl --unit repl-voter"
        else:
            fix = f"on {hosts}, check the network and start the voter:  systemctl start repl-voter"
            if has_majority and (name := self._names.get(silent[0])):
                fix += (
                    f"   (if {name} is lost:  replctl cluster replace {name} --dir DIR,  "
                    "where DIR is the directory that `cluster init` wrote)"
                )
        reasons = "; ".join(str(self._why_down[each]) for each in down)
        return Blocker("VOTER_DOWN", f"{effect}: {reasons}", fix)

    def _membership_blocker(self) -> Blocker | None:
        views, wanted = self._views, len(self._endpoints)
        fix = "make [failover] endpoints list each voter of one cluster:  etcdctl member list"
        clusters: dict[str, list[str]] = {}
        for endpoint, view in sorted(views.items()):
            clusters.setdefault(view.cluster_id, []).append(endpoint)
        if len(clusters) > 1:
            groups = " and ".join(f"({', '.join(group)})" for group in clusters.values())
            return Blocker("VOTERS_SPLIT", f"{groups} are different etcd clusters", fix)
        for endpoint, view in sorted(views.items()):
            count = len(view.voting_ids)
            if count < VOTERS_MIN:
                why = f"etcd needs {VOTERS_MIN} voters to survive a failure, and has {count}"
                return Blocker("VOTERS_TOO_FEW", why, "add a voter:  etcdctl member add")
            if count != wanted:
                why = f"etcd has {count} voters, but [failover] endpoints lists {wanted}"
                return Blocker("VOTERS_DIFFER", why, fix)
            if view.member_id not in view.voting_ids:
                return Blocker("VOTERS_DIFFER", f"{endpoint} is not a voting member", fix)
            same = sorted(each for each in views if views[each].member_id == view.member_id)
            if len(same) > 1:
                return Blocker("VOTERS_DIFFER", f"{' and '.join(same)} are the same voter", fix)
        return None


def _view(endpoint: str, status: dict[str, Any], listed: dict[str, Any]) -> _View:
    """Read a voter's two answers. Raises EtcdError."""
    if status.get("leader", "0") == "0":
        raise _NoLeaderError(f"{endpoint}: it runs, but has no leader")
    header, members = status["header"], listed.get("members")
    if not isinstance(members, list) or not all(isinstance(each, dict) for each in members):
        raise EtcdError(f"{endpoint}: its answer does not fit the question")
    return _View(
        cluster_id=header["cluster_id"],
        member_id=str(header.get("member_id")),
        voting_ids=frozenset(str(each.get("ID")) for each in members if not each.get("isLearner")),
        alarms=frozenset(_ALARM.findall(str(status.get("errors")))),
    )
