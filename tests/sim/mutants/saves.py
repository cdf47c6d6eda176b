"""Deliberate bugs in the saves that take no turn, and in the space that saves allocate ahead."""

from __future__ import annotations

from tests.sim.mutants.mutant import Mutant, mutant

_GUARD = "tests/core/snapshots/test_guard.py"
_JOBS = "tests/node/worker/datapath/test_snapshot_jobs.py"
_OLD_BLOCKS = "tests/disk/replica/snapshots/test_old_blocks.py"
_ROOM = "tests/disk/replica/snapshots/test_room.py"

MUTANTS: tuple[Mutant, ...] = (
    # Reading in the area's thread.
    mutant(
        "save-reads-past-a-queued-repair",
        "SnapshotJobs._suits_thread",
        " or self._disk.order.changing",
        "",
        unit_tests=_JOBS,
    ),
    mutant(
        "save-stores-a-read-of-a-closed-backing",
        "SnapshotJobs._save",
        "if area.is_void:",
        "if False:",
        unit_tests=_JOBS,
    ),
    mutant(
        "save-hides-a-hung-backing",
        "SnapshotJobs._save",
        "self._reading = last",
        "pass",
        unit_tests=_JOBS,
    ),
    mutant(
        "save-takes-a-short-read",
        "OldBlocks.read",
        "count == length and ",
        "",
        unit_tests=_OLD_BLOCKS,
    ),
    mutant(
        "save-takes-a-part-of-a-block",
        "OldBlocks.read",
        " and not length % BLOCK_BYTES",
        "",
        unit_tests=_OLD_BLOCKS,
    ),
    mutant(
        "save-reads-a-truncated-backing",
        "OldBlocks.read",
        "self._backing.end_reads()",
        "pass",
        unit_tests=_OLD_BLOCKS,
    ),
    mutant(
        "save-takes-the-results-of-an-earlier-read",
        "OldBlocks.read",
        "if self._is_busy:",
        "if False:",
        unit_tests=_OLD_BLOCKS,
    ),
    mutant(
        "save-skips-the-last-outgoing-digests",
        "Coverage.covers_any_unsaved",
        "bool(self._outgoing.count) or ",
        "",
        unit_tests=_GUARD,
    ),
    # Ending without a turn.
    mutant(
        "save-ends-in-a-run-after-one-step",
        "SnapshotJobs._end_between_turns",
        "batch[-1].zeroings or ",
        "",
        unit_tests=_JOBS,
    ),
    mutant(
        "save-ends-in-a-run-with-a-lost-snapshot",
        "Keeper.end_between_turns",
        " or holdings.index is not self.holdings.index",
        "",
        unit_tests=_JOBS,
    ),
    mutant(
        "save-ends-in-a-run-with-damage",
        "Keeper.end_between_turns",
        " or result.damaged",
        "",
        unit_tests=_JOBS,
    ),
    mutant(
        "save-ends-in-a-run-with-another-job",
        "Keeper.end_between_turns",
        " or not self.is_save(number)",
        "",
        unit_tests=_JOBS,
    ),
    mutant(
        "save-ends-in-a-run-and-starts-pythons-writes",
        "Gate.has_waiters",
        "bool(self._waiters) or ",
        "",
        unit_tests=_JOBS,
    ),
    mutant(
        "save-ends-in-a-run-at-a-closed-gate",
        "Gate.has_waiters",
        " or self.is_closed",
        "",
        unit_tests=_JOBS,
    ),
    mutant(
        "save-counts-for-a-block-that-has-grown",
        "Gate.on_saved",
        "if size_bytes == saved.size_bytes:",
        "if True:",
        unit_tests=_JOBS,
    ),
    mutant(
        "lane-forgets-a-save-that-found-no-taker",
        "journal.c:journal_offer_preparations",
        "verdict == Py_True",
        "verdict",
        unit_tests="tests/lane/test_rules.py",
    ),
    # Space that is allocated ahead.
    mutant(
        "space-ahead-costs-a-snapshot",
        "Area._make_room",
        "if self._release_ahead():",
        "if False:",
        unit_tests=_ROOM,
    ),
    mutant(
        "space-ahead-costs-a-snapshot-for-the-index",
        "Area._store_in_any_case",
        "if self._release_ahead():",
        "if False:",
        unit_tests=_ROOM,
    ),
)
