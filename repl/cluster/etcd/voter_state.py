"""What one voter says about itself. No request here needs a majority or a disk write."""

from __future__ import annotations

import contextlib
import re
from dataclasses import dataclass
from typing import Any, Final

from repl.api.problems import problem_status
from repl.api.schema import ProblemStatus
from repl.cluster.etcd.causes import CORRUPT_REMEDY, EtcdError, space_remedy
from repl.cluster.etcd.client import EtcdClient, number_in
from repl.messages import units

ANSWER_TIMEOUT_S: Final = 1.5
#: etcd's limit for its database, unless `--quota-backend-bytes` sets another.
QUOTA_DEFAULT_BYTES: Final = 2 << 30
FILLING_SHARE: Final = 0.8
_ALARM: Final = re.compile(r"alarm:([A-Z]{1,20})")
_QUOTA: Final = re.compile(r"^etcd_server_quota_backend_bytes (\d[\d.]*(?:e\+\d\d)?)$", re.M)
_CLUSTER_VERSION: Final = re.compile(r'"etcdcluster": *"(\d{1,3})\.(\d{1,3})\.')


class NoLeaderError(EtcdError):
    """The voter runs, but is not part of a majority."""


@dataclass(frozen=True, slots=True)
class VoterState:
    """What one voter says about itself and its cluster. A number that it omits is 0."""

    cluster_id: str
    member_id: str
    #: The ids of the members that vote. A learner does not.
    voting_ids: frozenset[str]
    #: Each member's name, by its client URL.
    names: dict[str, str]
    #: The client URLs of the members that vote. It has "" for one that has never started.
    voting_urls: frozenset[str]
    alarms: frozenset[str]
    #: The number of entries that it knows to be committed. It stands still while its disk hangs.
    raft_index: int
    revision: int
    database_bytes: int

    def alarm(self, client: EtcdClient) -> ProblemStatus | None:
        """Return the problem if etcd has raised an alarm."""
        if not self.alarms:
            return None
        why = f"etcd refuses writes because of its alarm {', '.join(sorted(self.alarms))}"
        remedy = CORRUPT_REMEDY if "CORRUPT" in self.alarms else space_remedy(self.revision)
        return problem_status("VOTER_ALARM", why, client.with_access(remedy))

    def filling(self, client: EtcdClient, endpoint: str, quota_bytes: int) -> ProblemStatus | None:
        """Return the problem if the database is nearly full, and has raised no alarm yet."""
        if self.alarms or self.database_bytes < FILLING_SHARE * quota_bytes:
            return None
        why = (
            f"the database of the voter {endpoint} has {units.format_size(self.database_bytes)}, "
            f"and etcd grants no claim once it has {units.format_size(quota_bytes)}"
        )
        return problem_status("VOTER_FILLING", why, client.with_access(space_remedy(self.revision)))


async def read_state(client: EtcdClient, endpoint: str) -> VoterState:
    """Ask one voter for its state. Raises EtcdError."""
    status = await client.post(endpoint, "/v3/maintenance/status", {}, ANSWER_TIMEOUT_S)
    if status.get("leader", "0") == "0":
        raise NoLeaderError(f"{endpoint}: it runs, but has no leader")
    listed = await client.post(endpoint, "/v3/cluster/member/list", {}, ANSWER_TIMEOUT_S)
    header, members = status["header"], listed.get("members")
    if not isinstance(members, list) or not all(isinstance(each, dict) for each in members):
        raise EtcdError(f"{endpoint}: its answer does not fit the question")
    voting = [each for each in members if not each.get("isLearner")]
    return VoterState(
        cluster_id=header["cluster_id"],
        member_id=str(header.get("member_id")),
        voting_ids=frozenset(str(each.get("ID")) for each in voting),
        names=_names(members),
        voting_urls=frozenset(next(iter(_names([each])), "") for each in voting),
        alarms=frozenset(_ALARM.findall(str(status.get("errors")))),
        raft_index=number_in(status, "raftIndex") or 0,
        revision=number_in(header, "revision") or 0,
        database_bytes=number_in(status, "dbSize") or 0,
    )


def _names(members: list[dict[str, Any]]) -> dict[str, str]:
    names = {}
    for member in members:
        match member:
            case {"name": str(name), "clientURLs": [str(url)]}:
                names[url] = name
    return names


async def read_quota_bytes(client: EtcdClient, endpoint: str) -> int | None:
    """Return the limit of a voter's database, or None. Before etcd 3.6, only a metric gives it."""
    with contextlib.suppress(EtcdError, ValueError, OverflowError):
        if found := _QUOTA.search(await client.get(endpoint, "/metrics", ANSWER_TIMEOUT_S)):
            return int(float(found[1])) or None
    return None


async def read_cluster_version(client: EtcdClient, endpoint: str) -> tuple[int, int] | None:
    """Return the major and minor version that a voter's cluster has agreed on, or None."""
    with contextlib.suppress(EtcdError):
        if found := _CLUSTER_VERSION.search(
            await client.get(endpoint, "/version", ANSWER_TIMEOUT_S)
        ):
            return int(found[1]), int(found[2])
    return None
