"""Where the engine and a replica sync, as their sources say, and the test that proves each place.

A proof is a test that fails when that one call is taken out. Why a sync is needed stands in the
source and in the test, never here.
"""

from __future__ import annotations

import ast
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from types import CodeType, FrameType

ROOT = Path(__file__).resolve().parents[1]
SOURCES = (
    "repl/disk/replica/**/*.py",
    "repl/disk/delta/*.py",
    "repl/node/**/*.py",
    "nbdserver/linux/zeroing.py",
)
#: The system calls, and what stands for them: methods of both files, a folder's and a range's sync.
NAMES = frozenset(
    {"fsync", "fdatasync", "sync", "syncfs", "sync_dir", "sync_or_fail", "write_range_out"}
)
#: Fields of that name: the number of a sync that the core asks for, and a histogram.
NO_SYNC = frozenset({"box.sync", "found.sync", "replicas.sync"})
#: A file that only measures syncs.
MEASURES = "repl/node/worker/datapath/latency.py"

_MADE = "disk/replica/test_open_power_loss.py::"
_METADATA = "disk/replica/metadata/test_commit_power_loss.py::"
_OPENS = f"{_MADE}test_a_volume_opens_by_itself_after_power_was_lost_while_it_was_made"
_GROWS = "disk/replica/test_growth.py::test_a_power_cut_leaves_the_old_or_the_new_size"
_UNDO = "disk/undo/test_power_loss.py::"
_SAVED_FIRST = f"{_UNDO}test_no_block_is_overwritten_before_it_is_saved"
_UNDO_RESUMED = f"{_UNDO}test_successor_of_a_killed_worker_trusts_only_what_is_durable"
_DELTA = "disk/delta/test_delta.py::"
_SAVES = f"{_DELTA}test_a_power_cut_at_any_step_keeps_each_block_whose_save_has_ended"
_AREA = "disk/replica/snapshots/test_power_cuts.py::"
_SUPPLIED = (
    "disk/replica/snapshots/test_damage.py::"
    "test_a_power_loss_in_the_save_of_supplied_blocks_costs_no_snapshot"
)
_FLEETING = f"{_AREA}test_the_snapshot_of_a_backup_is_dropped_or_whole_after_a_power_cut"
_CUTS = f"{_AREA}test_the_files_of_a_cut_are_durable_before_the_index_names_them"
_AREA_MADE = (
    "disk/replica/snapshots/test_place.py::test_a_new_area_and_its_index_outlive_a_power_loss"
)
_AREA_MOVED = (
    "disk/replica/snapshots/test_moving.py::test_each_step_is_durable_before_the_next_relies_on_it"
)
#: The recorded run of two engines, cut at every step.
RECORDED = (
    "node/worker/datapath/test_power_cuts.py::test_a_power_cut_at_any_step_loses_nothing_promised"
)

#: What replaces an asynchronous sync. It must still report its end, or nothing would be promised.
#: It must also wait for the queued writes, or the peer would refuse an ACK that is ahead of them.
_STAND_INS = {
    "repl/node/worker/datapath/syncs.py::Syncer.start": (
        b"(lambda _done, n, loop=self._disk._loop: "
        b"loop.call_soon(end := lambda: loop.call_later(0.001, end) "
        b"if self._disk.pending else self._turns.run_turn(lambda: self._volume.sync_done(n))))"
    ),
}
_SEED_MADE = (
    "disk/replica/test_seed.py::test_a_power_cut_while_a_seed_is_made_leaves_a_whole_one_or_none"
)
_SEED_USED = (
    "disk/replica/test_seed.py::test_a_power_cut_while_the_replica_is_created_never_costs_the_seed"
)
_SEED_SPENT = (
    "disk/replica/test_seed.py::"
    "test_an_open_replica_never_passes_for_a_seed_again_whenever_its_creation_was_killed"
)
#: Place → the test that fails without it, relative to `tests/`.
PROOFS = {
    "repl/disk/replica/open.py::ReplicaFiles.probe_metadata": (
        "disk/replica/test_probe.py::test_probe_of_the_metadata"
    ),
    "repl/disk/replica/probe.py::probe_backing": (
        "disk/replica/test_probe.py::test_probe_of_the_backing"
    ),
    "repl/disk/replica/uncached.py::UncachedReader.sync": (
        "disk/replica/test_probe.py::test_probe_of_the_backing"
    ),
    "repl/node/worker/datapath/syncs.py::Syncer.start": RECORDED,
    "repl/node/supervisor/process/state_dir.py::_make_durably": (
        "node/supervisor/listeners/test_sockets.py::test_state_dir_and_what_is_made_above_it_outlive_a_loss_of_power"
    ),
    "repl/disk/replica/backing.py::Backing.sync": RECORDED,
    "nbdserver/linux/zeroing.py::Zeroer._fallocate": (
        "disk/replica/test_backing.py::test_what_was_written_is_on_the_disk_before_it_is_zeroed"
    ),
    "repl/disk/replica/backing.py::Backing.set_size": _OPENS,
    "repl/disk/replica/backing.py::Backing.write_tag": _OPENS,
    "repl/disk/replica/metadata/commit.py::Metadata.create": (
        f"{_METADATA}test_a_new_file_is_on_the_disk_when_it_is_made"
    ),
    "repl/disk/replica/metadata/commit.py::Metadata.load": (
        f"{_METADATA}test_what_a_killed_process_wrote_is_on_the_disk_before_it_is_believed"
    ),
    "repl/disk/replica/metadata/commit.py::Metadata.carry_out": RECORDED,
    "repl/disk/replica/metadata/commit.py::Metadata.carry_out 2": RECORDED,
    "repl/disk/replica/metadata/commit.py::Metadata.carry_out 3": (
        f"{_METADATA}test_damage_after_a_clean_close_is_noticed_even_if_power_was_lost"
    ),
    "repl/disk/replica/metadata/commit.py::Metadata.carry_out_in": _GROWS,
    "repl/disk/replica/metadata/file.py::DiskMetadataFile.hand_over": _GROWS,
    "repl/disk/replica/growth.py::prepare": _GROWS,
    "repl/disk/replica/metadata/commit.py::Metadata._condemn": (
        "disk/replica/metadata/test_commit_power_loss.py"
        "::test_no_cut_leaves_a_damaged_page_repaired_before_the_condemnation"
    ),
    "repl/disk/replica/metadata/commit.py::Metadata._repair": (
        "disk/replica/metadata/test_commit.py::test_a_torn_record_cannot_be_completed_by_a_later_torn_one"
    ),
    "repl/disk/replica/metadata/commit.py::Metadata._write_record": RECORDED,
    "repl/disk/replica/metadata/file.py::DiskMetadataFile.sync": RECORDED,
    "repl/disk/replica/metadata/file.py::DiskMetadataFile.retire": (
        f"{_MADE}test_metadata_that_is_discarded_is_kept_whenever_power_is_lost"
    ),
    "repl/disk/replica/metadata/file.py::open_locked": (
        f"{_MADE}test_what_is_cached_of_metadata_is_written_before_it_is_forgotten"
    ),
    "repl/disk/replica/metadata/file.py::open_locked 2": (
        f"{_MADE}test_a_volume_whose_making_was_killed_outlives_a_loss_of_power_once_it_is_open"
    ),
    "repl/disk/replica/metadata/file.py::create_locked": (
        f"{_MADE}test_a_metadata_file_has_its_name_only_when_all_of_it_is_on_the_disk"
    ),
    "repl/disk/replica/metadata/file.py::create_locked 2": _OPENS,
    "repl/disk/replica/metadata/file.py::make_volumes_dir": _OPENS,
    "repl/disk/replica/metadata/file.py::sync_dir": _OPENS,
    "repl/disk/replica/open.py::_finish_creation": _OPENS,
    **dict.fromkeys(
        (f"repl/disk/replica/results_file.py::ResultsFile.store{n}" for n in ("", " 2", " 3")),
        "disk/replica/test_results_file.py::"
        "test_content_is_durable_before_its_name_and_the_name_before_the_end",
    ),
    "repl/disk/replica/renaming.py::_rename": (
        "disk/replica/test_renaming.py::test_undo_versions_keep_the_new_name_in_a_power_loss"
    ),
    **dict.fromkeys(
        (f"repl/node/supervisor/wastebasket/files.py::{scope}" for scope in ("rename", "_store")),
        "node/supervisor/wastebasket/test_files.py::"
        "test_each_new_name_is_durable_before_the_next_step",
    ),
    "repl/disk/delta/files.py::Tail.sync": _SAVED_FIRST,
    "repl/disk/replica/undo.py::UndoArea.__init__": _UNDO_RESUMED,
    "repl/disk/replica/undo.py::UndoArea.begin": f"{_UNDO}test_version_has_the_unsynced_writes",
    "repl/disk/replica/undo.py::UndoArea._stop_saving": _SAVED_FIRST,
    "repl/disk/replica/undo.py::_create_file": _SAVED_FIRST,
    "repl/disk/replica/undo.py::_create_file 2": _SAVED_FIRST,
    "repl/disk/replica/undo.py::_create_file 3": _SAVED_FIRST,
    "repl/disk/replica/undo.py::_WholeVersion.__init__": (
        f"{_UNDO}test_successor_of_a_killed_worker_of_format_1_trusts_only_what_is_durable"
    ),
    "repl/disk/replica/samples.py::Sampler._flush": (
        "disk/replica/test_samples.py::test_an_image_that_was_just_copied_is_synced_before_it_is_sampled"
    ),
    "repl/disk/replica/metadata/file.py::DiskMetadataFile.extend": (
        "disk/replica/test_old_formats.py::test_the_file_is_long_enough_before_a_record_needs_a_map"
    ),
    **dict.fromkeys(
        (
            f"repl/disk/replica/digests.py::{scope}"
            for scope in ("DigestFile.store", "DigestFile.store 2", "in_state_dir.has_room")
        ),
        "disk/replica/test_digests.py::test_stored_digests_outlive_a_power_loss",
    ),
    "repl/disk/replica/digests.py::DigestFile.copy_tables": _SEED_MADE,
    "repl/disk/replica/digests.py::DigestFile.copy_tables 2": _SEED_MADE,
    "repl/disk/replica/seed.py::Seed.finish": _SEED_MADE,
    "repl/disk/replica/seed.py::_publish": _SEED_MADE,
    "repl/disk/replica/seed.py::_publish 2": _SEED_MADE,
    "repl/disk/replica/seed.py::install": _SEED_USED,
    "repl/disk/replica/seed.py::_install_digests": _SEED_USED,
    "repl/disk/replica/seed.py::withdraw": _SEED_SPENT,
    "repl/disk/delta/delta.py::Delta.create": _CUTS,
    "repl/disk/replica/snapshots/seeding.py::_start_writeback": (
        "disk/replica/snapshots/test_seeding.py::"
        "test_a_copy_has_only_one_mib_on_its_way_to_the_disk"
    ),
    "repl/disk/replica/snapshots/seeding.py::share": (
        "disk/replica/snapshots/test_seeding.py::"
        "test_dirty_pages_are_written_before_the_reflink_holds_the_writes"
    ),
    "repl/disk/replica/snapshots/patience.py::PatientFolder.sync": _CUTS,
    "repl/disk/replica/snapshots/patience.py::PatientFile.sync": _CUTS,
    "repl/disk/delta/delta.py::Delta.open": (
        f"{_DELTA}test_what_a_killed_process_appended_is_durable_before_it_is_believed"
    ),
    "repl/disk/delta/delta.py::Delta.append": _SAVES,
    "repl/disk/delta/delta.py::Delta.append_untorn": _SUPPLIED,
    "repl/disk/delta/delta.py::Delta._write_batch": _SUPPLIED,
    "repl/disk/delta/delta.py::Delta._give_notice": (
        f"{_DELTA}test_a_power_cut_in_a_save_beyond_the_notices_costs_no_earlier_block"
    ),
    "repl/disk/delta/delta.py::Delta._confirm": (
        "disk/replica/snapshots/test_damage.py::"
        "test_the_loss_of_a_save_that_a_crash_has_kept_without_its_notice_is_noticed"
    ),
    "repl/disk/delta/delta.py::Delta.sync": _FLEETING,
    "repl/disk/replica/snapshots/area.py::Area._store": _FLEETING,
    "repl/disk/delta/delta.py::Delta._cut_off": (
        f"{_DELTA}test_an_abandoned_batch_never_mixes_with_a_torn_one_in_its_place"
    ),
    "repl/disk/delta/delta.py::Delta.checkpoint": _SAVES,
    "repl/disk/delta/files.py::sync_or_fail": _SAVES,
    "repl/disk/delta/files.py::DiskFile.sync": _AREA_MADE,
    "repl/disk/delta/files.py::DiskFolder.sync": _AREA_MADE,
    "repl/disk/replica/snapshots/place.py::DiskPlace.create": _AREA_MADE,
    "repl/disk/replica/snapshots/place.py::DiskPlace.create 2": _AREA_MADE,
    "repl/disk/replica/snapshots/moving.py::AreaMove._run_in": _AREA_MOVED,
    "repl/disk/replica/snapshots/moving.py::AreaMove._bring": _AREA_MOVED,
    "repl/disk/replica/snapshots/moving.py::AreaMove._copy": _AREA_MOVED,
    "repl/disk/replica/snapshots/moving.py::AreaMove._copy_file": _AREA_MOVED,
    "repl/disk/replica/snapshots/moving.py::AreaMove._remove": _AREA_MOVED,
    "repl/disk/replica/snapshots/records.py::write_index": _CUTS,
    "repl/disk/replica/snapshots/records.py::write_index 2": _AREA_MADE,
    "repl/disk/replica/snapshots/records.py::_write_new": _AREA_MADE,
    "repl/disk/replica/snapshots/area.py::Area.load": (
        f"{_AREA}test_no_file_goes_for_an_index_that_a_killed_process_left_unsynced"
    ),
    "repl/disk/replica/snapshots/area.py::Area._store_in_any_case": (
        f"{_AREA}test_a_delta_that_makes_room_for_the_index_never_returns_shorter"
    ),
}


@dataclass(frozen=True, slots=True)
class Place:
    """One mention of a sync: a call, or a function that is handed over to be called."""

    #: File and function; from the second one in a function on, with its number.
    name: str
    path: str
    #: From the beginning of its statement to its own end.
    first_line: int
    last_line: int
    #: Of the function's name with what stands before it, in bytes of the last line.
    start: int
    end: int

    def is_in(self, code: CodeType) -> bool:
        """Whether this function is the one around it."""
        scope = self.name.partition("::")[2].partition(" ")[0]
        return code.co_qualname == scope and code.co_filename == str(ROOT / self.path)

    def taken_out(self) -> str:
        """Return the file's text without this sync and with all lines where they were."""
        lines = (ROOT / self.path).read_bytes().splitlines(keepends=True)
        line = lines[self.last_line - 1]
        stand_in = _STAND_INS.get(self.name, b"(lambda *_: None)")
        lines[self.last_line - 1] = line[: self.start] + stand_in + line[self.end :]
        return b"".join(lines).decode()


@cache
def places() -> tuple[Place, ...]:
    """Return all places in the sources."""
    found: list[Place] = []
    for pattern in SOURCES:
        for file in sorted(ROOT.glob(pattern)):
            path = str(file.relative_to(ROOT))
            text = file.read_text()
            if path == MEASURES or not any(name in text for name in NAMES):
                continue
            counts: dict[str, int] = {}
            for scope, first_line, node in _mentions(ast.parse(text), "", 0):
                number = counts[scope] = counts.get(scope, 0) + 1
                name = f"{path}::{scope}" + (f" {number}" if number > 1 else "")
                assert node.end_lineno is not None and node.end_col_offset is not None
                assert node.lineno == node.end_lineno, f"{name}: it goes over several lines"
                found.append(
                    Place(
                        *(name, path, first_line, node.end_lineno),
                        *(node.col_offset, node.end_col_offset),
                    )
                )
    return tuple(found)


def _mentions(node: ast.AST, scope: str, first_line: int) -> Iterator[tuple[str, int, ast.expr]]:
    """Yield the function around each mention, the first line of its statement, and itself."""
    for child in ast.iter_child_nodes(node):
        inside, line = scope, first_line
        if isinstance(child, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            inside = f"{scope}.{child.name}" if scope else child.name
        if isinstance(child, ast.stmt):
            line = child.lineno
        name = getattr(child, "attr", getattr(child, "id", ""))
        if isinstance(child, ast.Attribute | ast.Name) and name in NAMES:
            if ast.unparse(child) not in NO_SYNC:
                yield inside, line, child
        else:
            yield from _mentions(child, inside, line)


def places_on_the_way(frame: FrameType | None) -> frozenset[str]:
    """Return the names of the places that these calls came through."""
    found = set()
    while frame is not None:
        code, line = frame.f_code, frame.f_lineno
        for place in places():
            if place.first_line <= line <= place.last_line and place.is_in(code):
                found.add(place.name)
        frame = frame.f_back
    return frozenset(found)
