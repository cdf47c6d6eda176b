"""What is measured: rows (a workload in a setting), the contenders of each, and three suites.

A cell is one row on one contender. Rows of one `Stage` share running contenders.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Iterator
from dataclasses import dataclass, replace

from bench.fio import Workload

KIB = 1 << 10
MIB = 1 << 20
GIB = 1 << 30
MINUTE_S = 60.0


class Stage(enum.Enum):
    """What the contenders of a row run on, set up once for all rows of the stage."""

    #: A volume that is wholly in the page cache, in pages of 4 KiB; both nodes on loopback.
    LOCAL = "local"
    #: The same, but written through the export in pieces of 1 MiB (see `pages`).
    POURED = "poured"
    #: The same with 5 ms each way between the nodes.
    DISTANT = "distant"
    #: A sparse volume on the disk, so large that nearly every write meets a new extent.
    COLD = "cold"
    #: A volume full of data that lies on the disk and not in the page cache.
    DISK = "disk"
    #: PostgreSQL on a filesystem.
    DATABASE = "database"
    #: Local, while the second copy is being brought up to date.
    RESYNC = "resync"

    @property
    def is_cached(self) -> bool:
        return self not in (Stage.COLD, Stage.DISK, Stage.DATABASE)


#: Each way.
LINK_DELAY_MS = 5.0
LOCAL_BYTES = 256 * MIB
SIZES = {
    Stage.LOCAL: LOCAL_BYTES,
    Stage.POURED: 512 * MIB,
    Stage.DISTANT: LOCAL_BYTES,
    Stage.COLD: 256 * GIB,
    Stage.DISK: GIB,
    Stage.DATABASE: 2 * GIB,
    Stage.RESYNC: 3 * GIB,
}


@dataclass(frozen=True)
class Row:
    """One line of a comparison: `key` in results, `title` for people."""

    key: str
    title: str
    workload: Workload
    contenders: tuple[str, ...]
    stage: Stage = Stage.LOCAL
    #: Client and second node on one processor, first node on another one.
    pinned: bool = False
    #: Status and metrics are asked for 100 times a second meanwhile.
    polled: bool = False
    #: The whole volume is being copied to the second node meanwhile.
    resyncing: bool = False
    #: Each sample of ours follows a new snapshot, and writes no block twice. It needs rounds.
    after_snapshot: bool = False
    #: A sample lasts at least this long, whatever the suite says.
    runtime_s_min: int = 0
    #: Has the retakes of the row before it: a ratio is taken across this row and an earlier one,
    #: or this row stands between two such.
    tied: bool = False
    #: Why nobody can be measured here, for a row that waits for a feature.
    missing: str = ""

    @property
    def in_megabytes(self) -> bool:
        """Whether people compare MB/s here and not operations."""
        return self.workload.block_bytes > 16 * KIB


@dataclass(frozen=True)
class Suite:
    """Rows, how often, how long each sample is, and how long all of it may take.

    On a slow machine, or one whose host disturbs, there are fewer repetitions, but at least one.
    """

    name: str
    rows: tuple[Row, ...]
    repetitions: int
    runtime_s: float
    time_max_s: float = math.inf
    #: How often at most a sample that the host disturbed is taken again.
    retakes: int = 2
    #: If not 0, a repetition takes so many shuffled rounds of each row (see `rounds`), and not one
    #: sample of each cell. The rows must lie on the disk.
    rounds: int = 0

    @property
    def cells(self) -> int:
        return sum(len(row.contenders) for row in self.rows)


PAIRS = ("repl", "repl-python", "limit", "mirror-tcp", "mirror-unix")
SINGLES = ("repl-single", "nbdserver", "limit-single", "nbdkit", "qemu-nbd")
#: What nearly every row of the full suite is measured against.
NEAR_PAIRS = ("repl", "limit", "mirror-tcp", "mirror-unix")
SHORT_PAIRS = ("repl", "limit", "mirror-unix")
SHORT_SINGLES = ("repl-single", "nbdserver", "limit-single", "nbdkit")

_NAMES = {"randwrite": "random write", "randread": "random read", "write": "sequential write"}
_NAMES |= {"read": "sequential read", "randrw": "random 70/30 mix"}


def _title(workload: Workload) -> str:
    size = workload.block_bytes
    shown = f"{size // MIB} MiB" if size >= MIB else f"{size // KIB} KiB"
    return f"{shown} {_NAMES[workload.pattern]}, depth {workload.depth}"


def _row(key: str, workload: Workload, contenders: tuple[str, ...], *more: str) -> Row:
    return Row(key, ", ".join((_title(workload), *more)), workload, contenders)


WRITE = Workload("randwrite", 4 * KIB, 32)
READ = Workload("randread", 4 * KIB, 32)
WRITE_1, WRITE_4 = replace(WRITE, depth=1), replace(WRITE, depth=4)
READ_1, READ_4 = replace(READ, depth=1), replace(READ, depth=4)
MIX = Workload("randrw", 4 * KIB, 32, read_percent=70)
WRITE_128K, READ_128K = Workload("write", 128 * KIB, 8), Workload("read", 128 * KIB, 8)
WRITE_1M, READ_1M = Workload("write", MIB, 4), Workload("read", MIB, 4)
READ_1M_MALLOC = replace(READ_1M, buffers="malloc")
COMMIT = replace(WRITE_1, flush_every=1)

#: The loads of the published table, with their titles, by the key of their row. Writes come first,
#: and the fastest of them widens our write intents for the others.
DISK_LOADS = {
    "disk-write-4k-32": (_title(WRITE), WRITE),
    "disk-write-4k-1": (_title(WRITE_1), WRITE_1),
    "disk-flush": ("4 KiB write and flush", COMMIT),
    "disk-write-1m": (_title(WRITE_1M), WRITE_1M),
    "disk-read-4k-32": (_title(READ), READ),
    "disk-read-4k-1": (_title(READ_1), READ_1),
    "disk-read-1m": (_title(READ_1M), READ_1M),
}
#: The row with the first writes after a snapshot, by the published row that has the same load.
SNAPSHOT_ROWS = {
    "disk-write-4k-32": "snapshot-4k-32",
    "disk-write-4k-1": "snapshot-4k-1",
    "disk-flush": "snapshot-commit",
    "disk-write-1m": "snapshot-1m",
}
PGBENCH = Row("pgbench", "pgbench, 4 clients", WRITE_4, (), Stage.DATABASE, runtime_s_min=1)


def disk_rows(*ours: str) -> Iterator[Row]:
    """Yield the rows of the published table, for these contenders of ours and the others."""
    for key, (title, load) in DISK_LOADS.items():
        contenders = (*ours, "limit", "mirror-unix")
        yield Row(key, f"{title}, on the disk", replace(load, ramp_ms=0), contenders, Stage.DISK)
    yield replace(PGBENCH, contenders=(*ours, "bare"))


def headline_rows() -> Iterator[Row]:
    """Yield the published table's rows with all its contenders. No read crosses the nodes' TLS."""
    for row in disk_rows("repl", "repl-twin"):
        more = []
        if row.stage is Stage.DISK:
            more.append("limit-rules")
        if row.stage is Stage.DISK and "write" in row.workload.pattern:
            more.append("repl-tls")
        if row.workload.pattern == "randread":
            more += ["repl-fuse", "limit-fuse"]
        # The disk stalls in some turns of a stream, so such a sample needs more of them.
        least_s = 1 if row.key == "disk-write-1m" else row.runtime_s_min
        yield replace(row, contenders=(*row.contenders, *more), runtime_s_min=least_s)


def snapshot_rows() -> Iterator[Row]:
    """Yield the published writes as first writes after a snapshot.

    They leave snapshots behind, so they must follow all other rows on the disk.
    """
    for row in headline_rows():
        if row.key in SNAPSHOT_ROWS:
            yield replace(
                row,
                key=SNAPSHOT_ROWS[row.key],
                title=f"{DISK_LOADS[row.key][0]}, after a snapshot",
                contenders=("repl-tls", "limit"),
                after_snapshot=True,
            )


def storage_rows(*ours: str) -> tuple[Row, ...]:
    """Return the rows whose data passes the disk: the published ones, and those that take long."""

    def row(stage: Stage, key: str, load: Workload, words: str, *contenders: str) -> Row:
        # On the disk, the final sync is counted, so it must have only counted writes to finish.
        load = load if stage.is_cached else replace(load, ramp_ms=0)
        return replace(_row(key, load, contenders, words), stage=stage)

    cold, poured, mirror = Stage.COLD, Stage.POURED, "mirror-unix"
    beside = row(Stage.DISK, "disk-flush-resync", COMMIT, "flushed, during a resync", "repl")
    return (
        *disk_rows(*ours),
        # One sample covers a whole cycle of the budget, from one of its gaps to the next.
        replace(beside, resyncing=True, runtime_s_min=5),
        # Beyond about 20,000 extents in all, ext4 can fail a writeback with ENOSPC.
        row(cold, "cold", replace(WRITE, count=4096), "over 256 GiB", *ours, mirror),
        row(cold, "cold-1", replace(WRITE_1, count=2048), "over 256 GiB", *ours, mirror),
        row(poured, "poured-write-128k", WRITE_128K, "in the cache", "repl", "limit"),
        row(poured, "poured-write-1m", WRITE_1M, "in the cache", "repl", "limit"),
        row(poured, "poured-write-4k-32", WRITE, "in the cache", "repl", mirror),
    )


def pair_rows(
    wide: tuple[str, ...], short: tuple[str, ...], pinned: tuple[str, ...]
) -> tuple[Row, ...]:
    """Return the rows in which two copies are kept; `wide`, `short` and `pinned` take part."""
    return (
        _row("write-4k-1", WRITE_1, tuple(dict.fromkeys((*wide, *pinned)))),
        replace(_row("write-4k-1-pinned", WRITE_1, pinned, "pinned"), pinned=True),
        _row("write-4k-4", WRITE_4, short),
        _row("write-4k-32", WRITE, wide),
        _row("read-4k-1", READ_1, short),
        replace(_row("read-4k-1-pinned", READ_1, short, "pinned"), pinned=True),
        _row("read-4k-4", READ_4, short),
        _row("read-4k-32", READ, short),
        _row("write-128k", WRITE_128K, wide),
        _row("read-128k", READ_128K, short),
        _row("write-1m", WRITE_1M, wide),
        _row("read-1m", READ_1M, short),
        _row("mix-4k-32", MIX, short),
        _row("write-4k-2x32", replace(WRITE, connections=2), short, "two connections"),
        _row("write-4k-4x32", replace(WRITE, connections=4), short, "four connections"),
        _row("flush-each", COMMIT, short, "a flush after each"),
        _row("flush-32", replace(WRITE, flush_every=32), short, "flushes after every 32"),
        *setting_rows(),
    )


def setting_rows() -> tuple[Row, ...]:
    """Return the rows in which something else is going on, or the link is a long one."""
    return (
        replace(_row("busy", WRITE, ("repl",), "busy control plane"), polled=True),
        replace(_row("busy-1", WRITE_1, ("repl",), "busy control plane"), polled=True, tied=True),
        replace(_row("tls-peer", WRITE, ("repl-tls", "repl"), "peers over TLS"), tied=True),
        _row("tls-peer-128k", WRITE_128K, ("repl-tls", "repl"), "peers over TLS"),
        _row("tls-client", WRITE, ("repl-nbds", "repl-tls"), "client over TLS"),
        _row("tls-client-128k", WRITE_128K, ("repl-nbds", "repl-tls"), "client over TLS"),
        replace(_row("far-write-4k-1", WRITE_1, DISTANT_PAIRS, "10 ms away"), stage=Stage.DISTANT),
        replace(_row("far-write-4k-32", WRITE, DISTANT_PAIRS, "10 ms away"), stage=Stage.DISTANT),
        replace(
            _row("far-write-128k", WRITE_128K, DISTANT_PAIRS, "10 ms away"), stage=Stage.DISTANT
        ),
        *resync_rows(),
    )


def resync_rows() -> Iterator[Row]:
    """Yield rows during a resync, each followed by the same load on the same volume after it."""
    for key, load in (("", WRITE), ("-1", WRITE_1)):
        during = _row(f"resync{key}", load, ("repl",), "during a resync")
        yield replace(during, stage=Stage.RESYNC, resyncing=True)
        after = _row(f"resynced{key}", load, ("repl",), "after that resync")
        yield replace(after, stage=Stage.RESYNC, tied=True)


#: A Unix socket reaches no other machine.
DISTANT_PAIRS = ("repl", "limit", "mirror-tcp")


def single_rows(wide: tuple[str, ...], short: tuple[str, ...]) -> tuple[Row, ...]:
    """Return the rows with one copy: what the network part costs beside plain NBD servers."""
    return (
        _row("one-write-4k-1", WRITE_1, wide, "one copy"),
        replace(_row("one-write-4k-1-pinned", WRITE_1, short, "one copy", "pinned"), pinned=True),
        _row("one-write-4k-4", WRITE_4, SHORT_SINGLES, "one copy"),
        _row("one-write-4k-32", WRITE, wide, "one copy"),
        _row("one-read-4k-1", READ_1, wide, "one copy"),
        replace(_row("one-read-4k-1-pinned", READ_1, short, "one copy", "pinned"), pinned=True),
        _row("one-read-4k-4", READ_4, SHORT_SINGLES, "one copy"),
        _row("one-read-4k-32", READ, wide, "one copy"),
        _row("one-mix-4k-32", MIX, SHORT_SINGLES, "one copy"),
        _row("one-write-128k", WRITE_128K, short, "one copy"),
        _row("one-read-128k", READ_128K, short, "one copy"),
        _row("one-write-1m", WRITE_1M, wide, "one copy"),
        _row("one-read-1m", READ_1M, wide, "one copy"),
        _row("one-read-1m-malloc", READ_1M_MALLOC, SHORT_SINGLES, "one copy", "buffers of malloc"),
    )


def _only(rows: tuple[Row, ...], keys: str) -> tuple[Row, ...]:
    by_key = {row.key: row for row in rows}
    return tuple(by_key[key] for key in keys.split())


QUICK = Suite("quick", (*headline_rows(), *snapshot_rows()), repetitions=1, runtime_s=0.4, rounds=9)
STANDARD = Suite(
    "standard",
    (
        _row("write-4k-32", WRITE, PAIRS),
        *_only(
            pair_rows(PAIRS, SHORT_PAIRS, (*SHORT_PAIRS, "repl-no-spin")),
            "write-4k-1 write-4k-1-pinned read-4k-32 write-128k write-1m mix-4k-32 write-4k-4x32 "
            "flush-32 busy tls-peer tls-client far-write-4k-32 resync resynced",
        ),
        *_only(
            single_rows(SINGLES, SHORT_SINGLES), "one-write-4k-1 one-write-4k-32 one-read-4k-32"
        ),
    ),
    repetitions=3,
    runtime_s=2,
    time_max_s=14.5 * MINUTE_S,
)
FULL = Suite(
    "full",
    (
        *storage_rows("repl", "repl-writeback"),
        *pair_rows(PAIRS, NEAR_PAIRS, (*PAIRS, "repl-no-spin")),
        *single_rows(SINGLES, SHORT_SINGLES),
    ),
    repetitions=5,
    runtime_s=5,
    time_max_s=115 * MINUTE_S,
)
SUITES = {suite.name: suite for suite in (QUICK, STANDARD, FULL)}
