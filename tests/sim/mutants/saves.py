"""Deliberate bugs in open saves, and in the space that saves allocate ahead."""

from __future__ import annotations

from tests.sim.mutants.mutant import Mutant, mutant

_GUARD = "tests/core/snapshots/test_guard.py"
_JOBS = "tests/node/worker/datapath/test_snapshot_jobs.py"
_NATIVE = "tests/node/worker/datapath/test_open_saves.py"
_ROOM = "tests/disk/replica/snapshots/test_room.py"

MUTANTS: tuple[Mutant, ...] = (
    # Reading in the area's thread.
    mutant(
        "save-reads-past-a-queued-repair",
        "SnapshotJobs.serve_lane",
        "if self._disk.order.changing:",
        "if False:",
        unit_tests=_JOBS,
    ),
    mutant(
        "save-stores-a-read-of-a-closed-backing",
        "save_additions",
        "if area.is_void:",
        "if False:",
        unit_tests=_JOBS,
    ),
    mutant(
        "save-hides-a-hung-backing",
        "SnapshotJobs.running",
        "if read else",
        "if False else",
        unit_tests=_JOBS,
    ),
    mutant(
        "save-takes-a-short-read",
        "reader.c:read_all",
        "result != (int32_t)reads[index].span.length",
        "result < 0",
        unit_tests=_NATIVE,
    ),
    mutant(
        "save-takes-a-part-of-a-block",
        "additions.c:take_spans",
        "length % BLOCK_BYTES || ",
        "",
        unit_tests=_NATIVE,
    ),
    mutant(
        "save-begins-within-a-block",
        "additions.c:take_spans",
        "offset % BLOCK_BYTES || ",
        "",
        unit_tests=_NATIVE,
    ),
    mutant(
        "save-reads-a-truncated-backing",
        "reader.c:read_all",
        "checks_pass(checks, false)",
        "true",
        unit_tests=_NATIVE,
    ),
    mutant(
        "save-forgets-the-doubt-of-an-earlier-one",
        "reader.c:read_all",
        "has_doubt |=",
        "has_doubt =",
        unit_tests=_NATIVE,
    ),
    mutant(
        "save-parts-blocks-from-their-covers",
        "additions.c:fill_batch",
        "self->queued[index].is_last",
        "index == 0 || true",
        unit_tests=_NATIVE,
    ),
    mutant(
        "closed-save-takes-more",
        "additions.c:add",
        "!self->is_closed && ",
        "",
        unit_tests=_NATIVE,
    ),
    mutant(
        "save-skips-the-last-outgoing-digests",
        "Coverage.covers_any_unsaved",
        "bool(self._outgoing.count) or ",
        "",
        unit_tests=_GUARD,
    ),
    # Opening, adding and reporting without a turn.
    mutant(
        "save-opens-at-a-closed-gate",
        "Gate.take_open",
        "self.is_closed or ",
        "",
        unit_tests=_JOBS,
    ),
    mutant(
        "open-save-takes-a-promised-number",
        "Gate.take_open",
        "self.is_wanted or ",
        "",
        unit_tests=_JOBS,
    ),
    mutant(
        "open-save-keeps-a-cut-waiting",
        "Keeper.add_to_save",
        "self._gate.is_closed or ",
        "",
        unit_tests=_JOBS,
    ),
    mutant(
        "open-save-never-ends",
        "Keeper.add_to_save",
        " or self._volume.now > self._open_until_s",
        "",
        unit_tests=_JOBS,
    ),
    mutant(
        "open-save-keeps-an-old-limit",
        "Keeper.add_to_save",
        "job.bytes_max != self.bytes_max or ",
        "",
        unit_tests=_JOBS,
    ),
    mutant(
        "open-save-overlooks-a-rollbacks-target",
        "Keeper.add_to_save",
        " or job.pinned_id != self.pinned_id",
        "",
        unit_tests=_JOBS,
    ),
    mutant(
        "open-save-overtakes-another-job",
        "SnapshotJobs.carry_out",
        "self._close_open_save()",
        "pass",
        unit_tests=_JOBS,
    ),
    mutant(
        "open-save-swallows-an-ordinary-one",
        "_share_a_sync",
        "earlier.additions is not None or ",
        "",
        unit_tests=_JOBS,
    ),
    mutant(
        "lane-waits-for-a-save-that-has-dropped-its-blocks",
        "Gate.next_number_for_lane",
        " - is_open",
        "",
        unit_tests=_JOBS,
    ),
    mutant(
        "batch-passes-with-a-lost-snapshot",
        "save_additions",
        "area.view is not view or ",
        "",
        unit_tests=_JOBS,
    ),
    mutant(
        "batch-passes-with-damage",
        "save_additions",
        " or area.has_damage",
        "",
        unit_tests=_JOBS,
    ),
    mutant(
        "batch-counts-for-another-area",
        "Keeper.on_batch_saved",
        "job.area_id == self._area_id",
        "True",
        unit_tests=_JOBS,
    ),
    mutant(
        "save-counts-for-a-block-that-has-grown",
        "Gate.on_batch_saved",
        "if size_bytes == saved.size_bytes:",
        "if True:",
        unit_tests=_JOBS,
    ),
    mutant(
        "quick-save-skips-the-digests",
        "save_additions",
        "if is_suspect or failed",
        "if failed",
        unit_tests=_JOBS,
    ),
    mutant(
        "quick-save-confirms-a-part-of-a-range",
        "DigestFile.confirms",
        "if len(data) != cover.length:",
        "if False:",
        unit_tests="tests/disk/replica/test_digests.py",
    ),
    mutant(
        "quick-save-skips-a-failed-read",
        "save_additions",
        "is_suspect or failed or",
        "is_suspect or",
        unit_tests=_JOBS,
    ),
    mutant(
        "quick-save-is-taken-at-its-refusal",
        "save_additions",
        "not saves_quickly(pieces)",
        "False",
        unit_tests=_JOBS,
    ),
    mutant(
        "quick-save-needs-no-room",
        "Area.quick_save",
        " or not self._has_room(ROOMY_BYTES)",
        "",
        unit_tests=_ROOM,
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
