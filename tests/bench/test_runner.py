"""The runner: who is measured when, and what becomes of one that breaks."""

from __future__ import annotations

import contextlib
import os
import tempfile
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from bench import database, fio, resync, runner
from bench.cells import FULL, QUICK, SIZES, STANDARD, Row, Stage, Suite
from bench.contender import Contender, Kind, Place, Served
from bench.contenders import CONTENDERS
from bench.contenders.limit import COSTS_WITH_CORE, Limit
from bench.contenders.ours import Tls
from bench.copies import first_difference
from bench.fio import Workload
from bench.processes import ContenderBroke, running
from bench.results import Sample
from bench.runner import Runner
from bench.targets import TARGETS, Over
from tests.bench import runs
from tests.support import libnbd
from tests.support.attached import own_mounts

MIB = 1 << 20


class Broken(Contender):
    """Comes up never, or only to fall over."""

    key = "broken"
    title = "broken"
    kind = Kind.PEER
    replicated = True

    def __init__(self, *, starts: bool, absent: str = "") -> None:
        self._starts = starts
        self._absent = absent

    def missing(self) -> str:
        return self._absent

    def version(self) -> str:
        return "0"

    @contextlib.contextmanager
    def serve(self, place: Place) -> Iterator[Served]:
        if not self._starts:
            raise ContenderBroke("it does not start")
        socket = place.folder / "nobody.sock"
        with running(["sleep", "300"], place.folder / "log", lambda: True) as group:
            yield Served(f"nbd+unix:///?socket={socket}", (group,))


def suite_of(*contenders: str) -> Suite:
    row = Row("w", "a write", Workload("randwrite", 4096, 4), contenders)
    return Suite("tiny", (row,), repetitions=1, runtime_s=1)


def ran(suite: Suite, tmp_path: Path, **contenders: Contender) -> Runner:
    by_key = {key.replace("_", "-"): contender for key, contender in contenders.items()}
    one = Runner(suite, by_key, tmp_path, print, dict.fromkeys(Stage, 16 * MIB))
    one.run()
    return one


def test_order_rotates_and_nobody_is_left_out() -> None:
    assert [runner.rotated("abc", by) for by in range(4)] == [
        ["a", "b", "c"],
        ["b", "c", "a"],
        ["c", "a", "b"],
        ["a", "b", "c"],
    ]
    assert runner.rotated([], 3) == []


@pytest.mark.parametrize(
    ("longs_s", "expected"),
    [([20, 20, 20, 20], 4), ([20, 35, 20, 20], 3), ([30, 30, 30, 30], 3), ([500, 1, 1, 1], 1)],
)
def test_no_repetition_begins_that_would_end_too_late(longs_s: list[int], expected: int) -> None:
    suite = replace(suite_of("repl"), repetitions=4, time_max_s=100.0)
    clock_s = [0.0]
    for repetition in runner.repetitions_in_time(suite, lambda: clock_s[-1]):
        clock_s.append(clock_s[-1] + longs_s[repetition])
    assert len(clock_s) - 1 == expected


def test_contender_that_does_not_start_is_recorded(tmp_path: Path) -> None:
    done = ran(suite_of("broken"), tmp_path, broken=Broken(starts=False))
    assert done.cells == ()
    assert [each.reason for each in done.breakages] == ["it does not start"]


def test_contender_that_nobody_can_use_is_recorded(tmp_path: Path) -> None:
    done = ran(suite_of("broken"), tmp_path, broken=Broken(starts=True))
    assert done.cells == ()
    (broke,) = done.breakages
    assert "fio failed" in broke.reason


def test_missing_contender_is_left_out_and_has_its_reason(tmp_path: Path) -> None:
    done = ran(suite_of("broken"), tmp_path, broken=Broken(starts=False, absent="not installed"))
    assert done.breakages == []
    assert done.missing == {"broken": "not installed"}


def test_row_that_waits_for_a_feature_is_not_run(tmp_path: Path) -> None:
    suite = suite_of("broken")
    waiting = replace(suite, rows=(replace(suite.rows[0], missing="not built"),))
    assert ran(waiting, tmp_path, broken=Broken(starts=False)).breakages == []


def test_limit_keeps_two_equal_copies_and_yields_figures(tmp_path: Path) -> None:
    done = ran(suite_of("limit"), tmp_path, limit=Limit("limit", "C baseline", replicated=True))
    assert done.breakages == []
    assert [(check.contender, check.difference_offset) for check in done.checks] == [
        ("limit", None)
    ]
    for cell in done.cells:
        (sample,) = cell.samples
        assert sample.operations > 0
        assert sample.peak_bytes > 0
    assert not list(tmp_path.rglob("*.img")), "backing files are given back"


def test_samples_on_the_disk_count_the_final_sync(tmp_path, monkeypatch):
    monkeypatch.setattr(runner, "write_out", lambda *_, **__: 1000.0)
    row = Row("w", "a write", Workload("write", MIB, 4, count=16, ramp_ms=0), ("l",), Stage.DISK)
    suite = Suite("tiny", (row,), repetitions=2, runtime_s=1)
    done = ran(suite, tmp_path, l=Limit("l", "C baseline", replicated=True))
    (cell,) = done.cells
    assert [(sample.repetition, sample.operations) for sample in cell.samples] == [(0, 16), (1, 16)]
    assert all(sample.iops < 16 / 1000 for sample in cell.samples)
    assert len(done.checks) == 2


@pytest.mark.slow
@pytest.mark.skipif(bool(database.missing()), reason="needs root and PostgreSQL")
def test_quick_suite_samples_every_cell_in_each_round():
    suite = replace(QUICK, rounds=1, runtime_s=0.1)
    with own_mounts(), tempfile.TemporaryDirectory() as folder:
        done = Runner(suite, CONTENDERS, Path(folder), print, {**SIZES, Stage.DISK: 32 * MIB})
        done.run()
    assert done.breakages == []
    assert [len(cell.samples) for cell in done.cells] == [1] * suite.cells
    assert {check.difference_offset for check in done.checks} == {None}


def test_contender_that_dies_in_the_rounds_costs_one_row(tmp_path):
    class Dead(Broken):
        @contextlib.contextmanager
        def serve(self, place):
            with Limit("l", "C baseline", replicated=False).serve(place) as served:
                pass
            yield served

    rows = (replace(suite_of("dead", "limit").rows[0], key=key) for key in ("first", "second"))
    suite = Suite("tiny", tuple(rows), repetitions=1, runtime_s=0.05, rounds=2)
    done = ran(suite, tmp_path, dead=Dead(starts=True), limit=Limit("l", "", replicated=False))
    assert [each.contender for each in done.breakages] == ["everybody", "dead"]
    (cell,) = done.cells
    assert (cell.row, [sample.repetition for sample in cell.samples]) == ("second", [0, 1])


def test_copy_that_was_not_written_is_found(tmp_path: Path) -> None:
    """A mirror that does not mirror must not win."""

    class Forgetful(Limit):
        @contextlib.contextmanager
        def serve(self, place: Place) -> Iterator[Served]:
            untouched = place.backing("untouched")
            with super().serve(place) as served:
                yield replace(served, copies=(served.copies[0], untouched))

    forgetful = Forgetful("limit", "C baseline", replicated=False)
    done = ran(suite_of("limit"), tmp_path, limit=forgetful)
    (check,) = done.checks
    assert check.difference_offset is not None


@pytest.mark.parametrize(
    ("is_cached", "costs", "tls"),
    [
        (True, (), Tls.NOWHERE),
        (False, (), Tls.NOWHERE),
        (False, COSTS_WITH_CORE, Tls.NOWHERE),
        (False, (*COSTS_WITH_CORE, "saves"), Tls.NOWHERE),
        (False, COSTS_WITH_CORE, Tls.PEERS),
    ],
)
def test_limit_answers_flushes_mixes_and_large_blocks(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    is_cached: bool,
    costs: tuple[str, ...],
    tls: Tls,
) -> None:
    limit = Limit("limit", "C baseline", replicated=True, costs=costs, tls=tls)
    if reason := limit.missing():
        pytest.skip(reason)
    started_in = tmp_path / "here"
    started_in.mkdir()
    monkeypatch.chdir(started_in)
    place = Place(tmp_path, 8 * MIB, is_cached=is_cached)
    loads = [
        Workload("randrw", 4096, 8, connections=2, read_percent=70, flush_every=4),
        Workload("read", MIB, 4),
        Workload("write", MIB, 4),
    ]
    with limit.serve(place) as served:
        for load in loads:
            fio.parse(fio.run(fio.arguments(load, served.uri, place.size_bytes, 1)))
        fio.run(fio.verify_arguments(served.uri, place.size_bytes))
        assert first_difference(*served.copies) is None
        assert runner.alive(served)
        held = [path for pid in served.groups for path in Path(f"/proc/{pid}/fd").iterdir()]
        infos = [p.parents[1] / "fdinfo" / p.name for p in held if p.resolve() in served.copies]
        flags = [int(info.read_text().split()[3], 8) for info in infos]
        written = [each for each in flags if each & os.O_RDWR]
        assert [not each & os.O_DIRECT for each in written] == [is_cached] * 2
    assert not runner.alive(served)
    assert not list(started_in.iterdir()), "fio leaves nothing where it was started"


@pytest.mark.parametrize("costs", [(), ("structured",)])
def test_limit_sends_structured_replies_only_with_that_cost(tmp_path, costs):
    limit = Limit("limit", "C baseline", replicated=False, costs=costs)
    with limit.serve(Place(tmp_path, MIB, is_cached=False)) as served:
        handle = libnbd.load().NBD()
        handle.connect_uri(served.uri)
        handle.pwrite(b"x" * 4096, 8192)
        assert handle.get_structured_replies_negotiated() is bool(costs)
        assert handle.pread(4096, 8192) == b"x" * 4096
        handle.shutdown()


def test_every_stage_has_a_size_in_whole_blocks() -> None:
    assert set(runner.SIZES) == set(Stage)
    assert all(size % MIB == 0 for size in runner.SIZES.values())
    assert runner.estimate_s(QUICK) > 0


def test_surprise_in_a_contender_costs_no_other_sample(tmp_path: Path) -> None:
    """An hour of samples must outlive a full disk."""

    class Surprising(Broken):
        @contextlib.contextmanager
        def serve(self, place: Place) -> Iterator[Served]:
            raise OSError(28, "No space left on device")
            yield

    limit = Limit("limit", "C baseline", replicated=False)
    done = ran(suite_of("broken", "limit"), tmp_path, broken=Surprising(starts=True), limit=limit)
    assert [cell.contender for cell in done.cells] == ["limit"]
    assert ["No space left" in each.reason for each in done.breakages] == [True]


def test_needed_room_counts_both_copies_of_the_largest_stage() -> None:
    contenders = {
        "limit": Limit("limit", "C baseline", replicated=True),
        "limit-single": Limit("limit-single", "C baseline", replicated=False),
    }
    suite = suite_of("limit", "limit-single")
    assert runner.needed_bytes(suite, contenders) == 3 * runner.SIZES[Stage.LOCAL]


def test_sample_that_lost_least_to_the_host_counts_not_the_fastest(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    taken = iter([(0.3, 100.0), (0.08, 400.0), (0.06, 200.0), (0.0, 50.0)])

    def sample(*_: object) -> Sample:
        stolen_share, iops = next(taken)
        return runs.sample(iops).model_copy(update={"stolen_share": stolen_share})

    monkeypatch.setattr(Runner, "_sample", sample)
    monkeypatch.setattr(runner, "alive", lambda _: True)
    monkeypatch.setattr(Runner, "_check", lambda *_: None)
    done = ran(suite_of("limit"), tmp_path, limit=Limit("limit", "limit", replicated=True))
    ((kept,),) = (cell.samples for cell in done.cells)
    assert (kept.iops, next(taken)) == (200.0, (0.0, 50.0))


@pytest.mark.parametrize(("retakes", "of_first_rows"), [(2, 6), (0, 2)])
def test_retakes_end_with_their_time_and_not_between_those_who_are_compared(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, retakes: int, of_first_rows: int
) -> None:
    """Every sample takes a second and is disturbed; each repetition has one for retakes."""
    taken: list[str] = []

    def sample(_: Runner, row: Row, *__: object) -> Sample:
        taken.append(row.key)
        return runs.sample(100.0).model_copy(update={"stolen_share": 0.3})

    monkeypatch.setattr(Runner, "_sample", sample)
    monkeypatch.setattr(Runner, "start", lambda *_, **__: Served("", ()))
    monkeypatch.setattr(Runner, "_check", lambda *_: None)
    (row,) = suite_of("one", "other").rows
    rows = (
        replace(row, key="first"),
        replace(row, key="tied", tied=True),
        replace(row, key="last"),
    )
    suite = Suite("short", rows, 2, 1, time_max_s=2 / runner.RETAKES_TIME_SHARE, retakes=retakes)
    contenders = dict.fromkeys(row.contenders, Broken(starts=True))
    one = Runner(suite, contenders, tmp_path, print, now_s=lambda: len(taken))
    one.repeat(0)
    one.repeat(1)
    assert taken == (["first"] * of_first_rows + ["tied"] * of_first_rows + ["last"] * 2) * 2


@pytest.mark.parametrize("suite", [STANDARD, FULL], ids=lambda suite: suite.name)
def test_rows_of_one_target_are_tied_together(suite: Suite) -> None:
    keys = [row.key for row in suite.rows]
    across = [
        sorted(map(keys.index, target.asked.rows))
        for target in TARGETS
        if isinstance(target.asked, Over) and len(target.asked.rows) > 1
        if set(target.asked.rows) <= set(keys)
    ]
    assert across
    assert all(row.tied for first, last in across for row in suite.rows[first + 1 : last + 1])


@pytest.mark.parametrize(("resync_s", "tried_s"), [(9, [5]), (3, [5, 2]), (0, [5, 2, 1])])
def test_sample_is_shortened_until_the_resync_outlasts_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, resync_s: int, tried_s: list[int]
) -> None:
    asked_s = []

    def load(*arguments: int) -> Sample:
        asked_s.append(arguments[-1])
        if asked_s[-1] > resync_s:
            raise resync.EndedEarly
        return runs.sample(100.0)

    monkeypatch.setattr(Runner, "_load", load)
    suite = Suite("long", suite_of("limit").rows[:1], repetitions=1, runtime_s=5)
    done = ran(suite, tmp_path, limit=Limit("limit", "limit", replicated=True))
    assert asked_s == tried_s
    assert (len(done.cells), len(done.breakages)) == ((1, 0) if resync_s else (0, 1))
