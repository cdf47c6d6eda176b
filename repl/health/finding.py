"""A finding is one thing that is wrong: its level, its cause and the next step.

`ranked` orders the findings for `status`, `list`, the web page and the metrics.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from enum import Enum
from typing import Final

from repl.api.schema import FindingStatus, HealthStatus, ProblemStatus, VolumeStatus
from repl.api.status import is_connected, problem_code, worker_transition
from repl.messages.steps import Advice, Steps

#: Every cause, with its meaning. Within a level, a cause precedes those that may follow from it.
CAUSES: Final = {
    "former": "This node keeps a deleted or renamed volume whose name another one has by now.",
    "stopped": "The volume is stopped on this node.",
    "not-open": "The volume cannot be opened.",
    "split-brain": "The replicas have diverged.",
    "no-replica": "No usable replica is available.",
    "no-worker": "The volume's worker starts, stops or does not respond.",
    "new": "The peer has not created the volume yet.",
    "disk-full": "No space is left for this node's replica.",
    "unfit": "A node's disk or daemon does not work properly.",
    "no-permit": "The primary is frozen until it may continue without its peer.",
    "rollback": "Clients wait for a rollback or a restore.",
    "not-serving": "The primary does not serve.",
    "stranded": "No primary is known, and this node cannot take over.",
    "growth": "This node cannot grow its replica to the volume's new size.",
    "one-copy": "Only one of three replicas is in sync.",
    "peer-away": "The peer is not connected.",
    "peer-behind": "The peer is connected, and not in sync.",
    "replica-slow": "A replica is in sync, but it or its link keeps clients waiting for seconds.",
    "peer-slow": "The peer is slow to answer.",
    "local-replica": "This node's replica is not up-to-date.",
    "clients-wait": "Clients on this node wait for the volume.",
    "frozen": "The volume's requests wait.",
    "unhealed": "A read has found blocks that fail their checksums, and no peer could heal them.",
    "disk-corrupts": "A node's disk keeps corrupting data.",
    "damaged": "A replica has damage that can be healed.",
    "replicas-differ": "A verify has found differences.",
    "checksum-mismatch": "A read has found blocks that fail their checksums, and are the same on "
    "all replicas.",
    "space-low": "A sparse backing may run out of space.",
    "services": "The services have failed, were stopped by an operator, or would not start on a "
    "node.",
    "data-lost": "Data is damaged on every replica.",
    "two-of-three": "Two of three replicas are in sync, so the volume is still redundant.",
    "two-holders": "Two nodes have had the volume attached for longer than a live migration "
    "should take.",
    "handover": "A client or a device keeps a move or a drain from switching the primary.",
    "no-failover": "An automatic failover would not work now.",
    "replica-unstable": "A replica keeps dropping out, although it may be in sync now.",
    "no-forwarding": "The peer takes no forwarded requests.",
    "standby": "A standby gets no new backups.",
    "snapshots": "Snapshots are damaged, were deleted to free space, are short of space, or are "
    "still missing on a node.",
    "schedule": "The schedule of snapshots keeps failing, or `snapshot_after` has failed.",
    "backup": "The scheduled backup has failed, is overdue or is damaged.",
    "link": "The link has had a problem, although the peer is in sync.",
    "bad-sectors": "Unreadable sectors were rewritten from the peer.",
    "verify-stopped": "A verify was stopped before its end.",
    "damage-repeated": "A disk has damaged data more than once.",
    "digests": "New checksums (digests) cannot be stored.",
    "stale": "Of the cluster: etcd cannot be read.",
    "overcommit": "An over-committed disk fills up, or a disk cannot be over-committed.",
    "volume": "Of the cluster: a volume needs attention.",
    "node-down": "Of the cluster: a node is down.",
    "node-unknown": "Of the cluster: a node has no current report, and does not count as down yet.",
    "disk": "Of the cluster: a node's disk cannot be used for new replicas.",
    "voter-down": "Of the cluster: a voter cannot be used.",
    "stray": "Of the cluster: an old copy of the catalogue names a forgotten volume.",
    "stranger": "A machine has the identity of a node, and is not at that node's address.",
    "node": "Something is wrong with the node apart from its volumes. `code` says what.",
    "path": "A network path to another node is down or keeps failing, and another one works.",
    "none": "Nothing is wrong.",
}
_RANKS: Final = {cause: rank for rank, cause in enumerate(CAUSES)}


class Level(Enum):
    """A level of health. The value is the exit status of `--check`."""

    OK = 0
    DEGRADED = 10
    CRITICAL = 11


NOTE, DEGRADED, CRITICAL = Level.OK, Level.DEGRADED, Level.CRITICAL


@dataclass(frozen=True, slots=True)
class Finding:
    """One of level OK is a note: it deserves a look, and does not change the verdict."""

    level: Level
    #: A key of `CAUSES`.
    cause: str
    #: What is wrong, in one clause.
    sentence: str
    steps: Steps = field(default="", compare=False)
    #: The whole explanation, if there is more to say than `sentence`.
    why: str = field(default="", compare=False)
    #: The code for `replctl explain`, if there is one.
    code: str = field(default="", compare=False)
    #: If an error is the cause: what has failed.
    what: str = field(default="", compare=False)
    #: In a finding of the cluster: the name of its volume or machine.
    subject: str = field(default="", compare=False)
    #: If it says that a node, a voter or a disk is lost: a key for that part of the cluster.
    part: str = field(default="", compare=False)
    #: The keys of the parts whose loss is all that causes it.
    follows: tuple[str, ...] = field(default=(), compare=False)

    @property
    def advice(self) -> Advice:
        return Advice(self.steps)

    def to_json(self) -> HealthStatus:
        """Return the `health` object of the status."""
        return {"level": self.level.name.lower(), "cause": self.cause, "sentence": self.sentence}

    def to_entry(self) -> FindingStatus:
        """Return an element of `findings` in the status."""
        return {
            "level": self.level.name.lower(),
            "cause": self.cause,
            "code": self.code,
            "sentence": self.sentence,
            **self.advice.to_json(),
        }


Findings = Iterator[Finding]


def from_worker(volume: VolumeStatus, level: Level, cause: str, sentence: str) -> Finding:
    """Return a finding that the worker explains, or else the error for which it cannot."""
    name, problem = volume["name"], volume["problem"]
    wait = Advice(f"wait, and if it lasts:  replctl events {name}")
    # The `problem` of an absent worker is the error that a command would get. Its advice would
    # lead back to the status.
    if worker_transition(volume):
        why = problem["what"].removeprefix(f"{name}: ") if problem else ""
        return Finding(level, cause, sentence, wait, why)
    if problem is not None:
        is_absent = problem_code(volume) in ("WORKER_SILENT", "SHUTTING_DOWN")
        own = Advice.from_json(problem)
        leads_back = is_absent and all(each.command == f"replctl status {name}" for each in own)
        step = wait if leads_back else own or Advice.from_json(volume)
        return Finding(
            level, cause, sentence, step, problem["why"], problem["code"], problem["what"]
        )
    step = Advice.from_json(volume)
    if volume["role"] == "secondary" and not all(map(is_connected, volume["peers"])):
        step = step or Advice.from_json(volume["promotable"])
    return Finding(level, cause, sentence, step, volume["why"])


def from_problem(level: Level, cause: str, problem: ProblemStatus) -> Finding:
    """Return the finding for a problem that the status has worded already."""
    return Finding(level, cause, problem["why"], Advice.from_json(problem), code=problem["code"])


def ranked(findings: Iterable[Finding]) -> list[Finding]:
    """Return the findings, the worst first: by their levels, then in the order of `CAUSES`."""
    return sorted(findings, key=lambda each: (-each.level.value, _RANKS[each.cause]))
