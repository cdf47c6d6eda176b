"""The effects that verifying asks of the engine, in `Outbox.verify`.

The engine reports each job that has a `number` with `Verification.job_done`, unless the job fails
the replica. The core passes digests and data along, and looks only at whether digests are equal.
"""

from __future__ import annotations

from dataclasses import dataclass

from repl.core.model.differences import Span
from repl.core.model.findings import Findings
from repl.core.wire import DIGEST_BYTES

#: Stands for the digest of a unit that the disk cannot read.
UNREADABLE = bytes(DIGEST_BYTES)


@dataclass(frozen=True, slots=True)
class Result:
    """The result of a job, or of a request to a replica."""

    #: Digests, or the content of blocks.
    data: bytes = b""
    #: If the range of a `Digest` is a hole: where that hole ends.
    hole_end: int = 0
    #: Why it could not be done, although the replica is healthy.
    error: str = ""
    #: The node was not in a state to do it, and has changed nothing.
    is_declined: bool = False


@dataclass(frozen=True, slots=True)
class Digest:
    """Read a range from the disk, past every cache, and hash each unit of it."""

    number: int
    offset: int
    length: int
    unit_bytes: int


@dataclass(frozen=True, slots=True)
class Read:
    """Read these spans from the disk, past every cache."""

    number: int
    spans: list[Span]


@dataclass(frozen=True, slots=True)
class Write:
    """Write these spans, ordered like any other write. A mend replaces unreadable blocks."""

    number: int
    spans: list[Span]
    data: bytes
    is_mend: bool


@dataclass(frozen=True, slots=True)
class Exempt:
    """From the next commit on, keep no sample of these spans. They change without an intent."""

    spans: list[Span]


@dataclass(frozen=True, slots=True)
class Wake:
    """Report this job after `delay_s`."""

    number: int
    delay_s: float


@dataclass(frozen=True, slots=True)
class Keep:
    """Store the findings for the next process."""

    findings: Findings


@dataclass(frozen=True, slots=True)
class Fail:
    """Report that the local disk has failed."""

    reason: str


VerifyJob = Digest | Read | Write | Exempt | Wake | Keep | Fail
