"""What verifying and its engine pass each other: orders, blocks, and the jobs in `Outbox.verify`.

The engine reports each job that has a `number` with `Verification.job_done`, unless the job fails
the replica. The core passes digests and data along, and looks only at whether digests are equal.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from repl.core.model.coverage import Cover
from repl.core.model.differences import Span
from repl.core.model.verify_results import Results
from repl.core.wire import DIGEST_BYTES

#: Stands for the digest of a unit that the disk cannot read.
UNREADABLE = bytes(DIGEST_BYTES)
#: The digest of a whole block of zeroes.
BLANK = bytes.fromhex("3ee8dc4f9e7ee49593d76fe148c689ba")
#: The chunks that a sweep reads at once.
READS_MAX = 4


@dataclass(frozen=True, slots=True)
class VerifyOrder:
    """The arguments of a verify or a repair. For each number, 0 means that it was not given."""

    #: For a repair, the name of the node whose replica is kept.
    source: str = ""
    offset: int = 0
    length: int = 0
    rate_bytes_per_s: int = 0
    duration_s: int = 0
    #: Do nothing if a verify of the whole volume has ended within this time.
    older_than_s: int = 0
    #: Continue the last verify if it was stopped.
    resumes: bool = False
    #: Also overwrite the blocks that are proven to be damaged.
    heals: bool = False
    #: Check this replica against its stored digests, without the peer.
    is_alone: bool = False
    #: Without digests, a self-check still finds unreadable blocks and damaged snapshots.
    needs_digests: bool = True
    #: Only decide whether the order would be accepted.
    is_trial: bool = False
    by: str = ""


@dataclass(slots=True)
class Fetched:
    """What a reader needs beside the local replica's content."""

    #: (offset, data) of the blocks that the peer has supplied.
    patches: list[tuple[int, bytes]] = field(default_factory=list)
    #: The blocks that are damaged here, and that no replica could supply.
    lost: list[Span] = field(default_factory=list)
    #: After a heal: the blocks for which a client's read would fail.
    unreadable: list[Span] = field(default_factory=list)
    #: The node has failed or changed its role, so a block may be damaged and in neither list.
    is_interrupted: bool = False


@dataclass(frozen=True, slots=True)
class DigestOffer:
    """The digests of one unit that was read."""

    offset: int
    length: int
    #: Of the whole unit.
    digest: bytes
    #: Of each block, in the stored form. Empty if the unit holds only zeroes.
    digests: bytes


@dataclass(frozen=True, slots=True)
class CheckedBlocks:
    """What the stored digests say of the range of a `Digest`. A mask has a bit for each block."""

    digests: bytes
    #: The covered blocks whose digest was found, and those of them that differ from it.
    valid: int
    contradicted: int
    #: One for each readable unit in which a block has no valid digest.
    offers: list[DigestOffer]


@dataclass(frozen=True, slots=True)
class VerifyResult:
    """The result of a job, or of a request to a replica."""

    #: Digests, or the content of blocks.
    data: bytes = b""
    #: If the range of a `Digest` is a hole: where that hole ends.
    hole_end: int = 0
    #: What a replica adds about its stored digests; see `VerifyStep`. Empty if it has none.
    stored: bytes = b""
    #: The engine's answer to a `Digest` with a `cover`.
    checked: CheckedBlocks | None = None
    #: Why it could not be done, although the replica is healthy.
    error: str = ""
    #: The node was not in a state to do it, and has changed nothing.
    is_declined: bool = False
    #: False in an examination by release 0.5, whose `stored` shows no block as condemned.
    can_condemn: bool = True


@dataclass(frozen=True, slots=True)
class Digest:
    """Read a range from the disk, past every cache, and hash each unit of it."""

    number: int
    offset: int
    length: int
    unit_bytes: int
    #: Also compare the range with its stored digests. A hole then ends at the next table.
    cover: Cover | None = None
    makes_offers: bool = False


@dataclass(frozen=True, slots=True)
class DigestEntry:
    """The blocks of an offer whose digests are to be stored."""

    offer: DigestOffer
    spans: list[Span]


@dataclass(frozen=True, slots=True)
class StoreDigests:
    """Rewrite the tables of these extents with their valid digests and the entries, durably."""

    number: int
    digests_id: int
    serial: int
    extents: dict[int, Cover]
    entries: list[DigestEntry]
    #: An entry is all that tells a lost block from data. So it may use the last free space.
    proves_loss: bool = False


@dataclass(frozen=True, slots=True)
class ReadBlocks:
    """Read these spans from the disk, past every cache."""

    number: int
    spans: list[Span]


@dataclass(frozen=True, slots=True)
class WriteBlocks:
    """Write these spans, ordered like any other write. `is_mend`: they hold bad blocks."""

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
    """Store the results for the next process."""

    results: Results
    #: Unless it is None, the job's end is reported, with its error if it has one.
    number: int | None = None


@dataclass(frozen=True, slots=True)
class Fail:
    """Report that the local disk has failed."""

    reason: str


VerifyJob = Digest | StoreDigests | ReadBlocks | WriteBlocks | Exempt | Wake | Keep | Fail
