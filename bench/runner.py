"""Runs a suite: brings contenders up, takes samples, compares copies.

All contenders of a stage are up at the same time and idle but for the one that is measured; the
samples of one row follow each other at once, in an order that rotates or is shuffled, so that what
else happens on the machine hits all of them alike. Each repetition starts new processes on new
files.

What breaks, in whatever way, is recorded and left out; it never ends the run and never counts as a
figure.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import TypeVar

from bench import accounting, database, fio, first_writes, lane_share, machine, resync, rounds
from bench.cells import (
    LINK_DELAY_MS,
    SIZES,
    Row,
    Stage,
    Suite,
)
from bench.contender import Contender, Place, Served
from bench.contenders.ours import VOLUME
from bench.copies import first_difference
from bench.pages import cannot_hold, held, populate, write_out
from bench.polling import Poller
from bench.processes import ContenderBroke
from bench.results import Breakage, Cell, CopyCheck, Sample
from tests.support.daemon import process_group_members

CLIENT_CPU, PRIMARY_CPU = 0, 1
VERIFY_BYTES = 16 << 20
#: For a load that ends after a number of requests, on a disk that may be slow.
DISK_DEADLINE_S = 600.0
#: Our write intents adapt to scattered writes within this time.
WARM_UP_S = 2
#: A sample that lost more than this to other guests of its host is taken again, if there is time.
#: (It loses several times as much speed: what runs again meets cold caches, and others that wait.)
STOLEN_SHARE_MAX = 0.02
#: Retakes may have so much of a repetition's part of the suite's time. A host that disturbs every
#: sample would else make the run three times as long.
RETAKES_TIME_SHARE = 1 / 3

_T = TypeVar("_T")


def rotated(sequence: Sequence[_T], by: int) -> list[_T]:
    """Return the sequence begun at another place."""
    start = by % len(sequence) if sequence else 0
    return [*sequence[start:], *sequence[:start]]


def needed_bytes(
    suite: Suite,
    contenders: Mapping[str, Contender],
    sizes: Mapping[Stage, int] = SIZES,
    *,
    in_cache: bool = False,
) -> int:
    """Return the most room that the volumes of one stage take on the disk, or `in_cache`.

    Those of the cold stage are sparse and stay nearly empty.
    """

    def of_stage(stage: Stage) -> int:
        keys = {key for row in suite.rows if row.stage is stage for key in row.contenders}
        return sum(sizes[stage] * (2 if contenders[key].replicated else 1) for key in keys)

    stages = [each for each in Stage if (each.is_cached if in_cache else each is not Stage.COLD)]
    return max(map(of_stage, stages))


def cannot_measure(row: Row) -> str:
    """Return why nobody can be measured in this row here, or nothing."""
    if row.pinned and (os.cpu_count() or 1) < 2:
        return "one processor only: client and server cannot be apart"
    return row.missing or (database.missing() if row.stage is Stage.DATABASE else "")


class Runner:
    """One run of a suite in `folder`, which must be empty and on the disk to be used."""

    def __init__(
        self,
        suite: Suite,
        contenders: Mapping[str, Contender],
        folder: Path,
        say: Callable[[str], None],
        sizes: Mapping[Stage, int] = SIZES,
        now_s: Callable[[], float] = time.monotonic,
    ) -> None:
        self._sizes = sizes
        self._now_s = now_s
        self._retakes, self._retakes_left_s = 0, 0.0
        self._suite = suite
        self._contenders = contenders
        self._folder = folder
        self._say = say
        self._samples: dict[tuple[str, str], list[Sample]] = {}
        self.checks: list[CopyCheck] = []
        self.breakages: list[Breakage] = []
        self.missing = {key: contender.missing() for key, contender in contenders.items()}
        #: Why no volume is locked into the page cache; empty if all are.
        self.not_held = cannot_hold(needed_bytes(suite, contenders, sizes, in_cache=True))
        self._rows = [row for row in suite.rows if not cannot_measure(row)]

    @property
    def cells(self) -> tuple[Cell, ...]:
        """What was measured until now, in the suite's order."""
        return tuple(
            Cell(row=row.key, contender=key, samples=tuple(samples))
            for row in self._suite.rows
            for key in row.contenders
            if (samples := self._samples.get((row.key, key)))
        )

    def run(self) -> None:
        """Measure everything; results are in `cells`, `checks` and `breakages`."""
        for repetition in repetitions_in_time(self._suite, self._now_s):
            self.repeat(repetition)

    def repeat(self, repetition: int) -> None:
        """Start each stage anew, and take its samples."""
        self._retakes = self._suite.retakes
        self._retakes_left_s = RETAKES_TIME_SHARE * self._suite.time_max_s / self._suite.repetitions
        for stage in Stage:
            rows = [row for row in self._rows if row.stage is stage]
            if rows:
                with self._noting("everybody", f"stopping, {stage.value}", repetition):
                    self._stage(stage, rows, repetition)

    def _stage(self, stage: Stage, rows: Sequence[Row], repetition: int) -> None:
        present = [
            key
            for key in self._contenders
            if not self.missing[key] and any(key in row.contenders for row in rows)
        ]
        with contextlib.ExitStack() as stack:
            up: dict[str, Served] = {}
            is_together = bool(self._suite.rounds) and stage is Stage.DISK
            for key in rotated(present, repetition):
                with self._noting(key, f"starting, {stage.value}", repetition):
                    up[key] = self.start(stack, key, rows, repetition, fills=not is_together)
            if is_together:
                self._fill_together(up, repetition)
            if self._suite.rounds:
                machine.await_idle_disk(self._folder)
            if is_together and any(row.workload.pattern == "randwrite" for row in rows):
                self._scatter_writes(up, repetition)
            for number, row in enumerate(rows):
                if self._suite.rounds:
                    self._take_rounds(row, up, repetition)
                else:
                    self.take_row(row, up, repetition, number)
            for key, served in up.items() if stage is not Stage.DATABASE else ():
                with self._noting(key, f"comparing copies, {stage.value}", repetition):
                    self._check(key, served, stage, repetition)

    def _fill_together(self, up: dict[str, Served], repetition: int) -> None:
        """Fill all volumes at once, so that no contender's data is older than another one's."""

        def fill(key: str) -> None:
            served = up.pop(key)
            with self._noting(key, "filling", repetition):
                fio.run(fio.fill_arguments(served.uri, self._sizes[Stage.DISK]), DISK_DEADLINE_S)
                up[key] = served

        with ThreadPoolExecutor(len(up) or 1) as pool:
            list(pool.map(fill, list(up)))

    def _scatter_writes(self, up: dict[str, Served], repetition: int) -> None:
        """Let each of our volumes take random writes alone, until its write intents are wide.

        Under a steady load no intent cools, whatever its width. But a contender is idle between
        its turns. Single extents would cool then, and each turn would pay for marking them again.
        """
        load = fio.Workload("randwrite", block_bytes=4096, depth=1, ramp_ms=0)
        for key, served in up.items():
            if served.nodes:
                with self._noting(key, "warming up", repetition):
                    fio.run(fio.arguments(load, served.uri, self._sizes[Stage.DISK], WARM_UP_S))

    def start(
        self,
        stack: contextlib.ExitStack,
        key: str,
        rows: Sequence[Row],
        repetition: int = 0,
        *,
        fills: bool = True,
    ) -> Served:
        """Bring a contender up for these rows of one stage, until `stack` is closed."""
        first = next(row for row in rows if key in row.contenders)
        stage = first.stage
        folder = self._folder / f"{stage.value}-{repetition}-{key}"
        folder.mkdir()
        delay_ms = LINK_DELAY_MS if stage is Stage.DISTANT else 0.0
        place = Place(folder, self._sizes[stage], delay_ms, stage.is_cached)
        stack.callback(_empty, folder)
        served = stack.enter_context(self._contenders[key].serve(place))
        if stage is Stage.DATABASE:
            return stack.enter_context(database.running_on(served, folder))
        if fills and stage in (Stage.POURED, Stage.DISK):
            fio.run(fio.fill_arguments(served.uri, place.size_bytes), DISK_DEADLINE_S)
        for copy in served.copies if stage.is_cached else ():
            if stage is not Stage.POURED:
                populate(copy)
            if not self.not_held:
                stack.enter_context(held(copy))
        return served

    def take_row(self, row: Row, up: dict[str, Served], repetition: int, number: int) -> None:
        """Take one sample of each contender that is up, one after the other."""
        # Those who are compared get the same: the time does not run out between them.
        if self._retakes_left_s <= 0 and not row.tied:
            self._retakes = 0
        for key in rotated(row.contenders, repetition + number):
            if key not in up:
                continue
            sound = False
            with self._noting(key, row.key, repetition):
                sample = self._least_disturbed(row, up[key], repetition)
                if not alive(up[key]):
                    raise ContenderBroke("a server process is gone")
                self._samples.setdefault((row.key, key), []).append(sample)
                self._say(
                    f"{repetition + 1}/{self._suite.repetitions}  {progress_line(row, key, sample)}"
                )
                sound = True
            if not sound:
                # The other rows of this repetition would only wait for it.
                del up[key]

    def _take_rounds(self, row: Row, up: dict[str, Served], repetition: int) -> None:
        """Take all rounds of a row. Processor time, memory and steal time are the whole row's."""
        present = {key: up[key] for key in row.contenders if key in up}
        runtime_s = max(self._suite.runtime_s, row.runtime_s_min)
        if row.after_snapshot:
            self._scatter_writes(present, repetition)  # the intents have cooled during the reads
        os.sync()
        for served in present.values():
            accounting.reset_peaks(served.groups)
        before_s: dict[str, float] = {}
        lanes = {key: lane_share.Watch(served.nodes, VOLUME) for key, served in present.items()}

        def on_warm() -> None:
            for lane in lanes.values():
                lane.begin()
            before_s.update({key: accounting.cpu_s(each.groups) for key, each in present.items()})

        ticks, taken = machine.processor_ticks(), {}
        with self._noting("everybody", row.key, repetition):
            taken = self._rounds(row, present, runtime_s, on_warm) if present else {}
        stolen_share = machine.processor_ticks().since(ticks).stolen_share
        for key, served in present.items():
            if not alive(served):
                self._note(key, row.key, repetition, "a server process is gone")
                del up[key]
            elif its := taken.get(key):
                used_s = accounting.cpu_s(served.groups) - before_s[key]
                cpu_us = used_s / sum(each.operations for each in its) * 1e6
                peak_bytes = accounting.peak_bytes(served.groups)
                shares = lanes[key].in_words()
                note = f"the lane of {key} carried {shares}" if shares else ""
                self._samples[row.key, key] = samples = [
                    _sample_of(each, number, cpu_us, peak_bytes, stolen_share, note)
                    for number, each in enumerate(its)
                ]
                middle = sorted(samples, key=lambda sample: sample.iops)[len(samples) // 2]
                self._say(progress_line(row, key, middle))

    def _rounds(
        self, row: Row, present: Mapping[str, Served], runtime_s: float, on_warm: Callable[[], None]
    ) -> dict[str, list[fio.Measured]]:
        count = self._suite.rounds
        if row.stage is Stage.DATABASE:
            on_warm()
            keys = rounds.order(present, count)
            samples = [database.measure(present[key], runtime_s) for key in keys]
            return rounds.by_contender(keys, samples)
        if row.after_snapshot:
            on_warm()
            size_bytes = self._sizes[row.stage]
            return first_writes.take(row.workload, present, size_bytes, count, runtime_s)
        uris = {key: served.device or served.uri for key, served in present.items()}
        return rounds.take(row.workload, uris, self._sizes[row.stage], count, runtime_s, on_warm)

    def _least_disturbed(self, row: Row, served: Served, repetition: int) -> Sample:
        """Take a sample again where the host kept processor time back, whoever is measured.

        The one that lost least counts, not the fastest.
        """
        samples = [self._sample(row, served, repetition)]
        begun_s = self._now_s()
        while samples[-1].stolen_share > STOLEN_SHARE_MAX and len(samples) <= self._retakes:
            samples.append(self._sample(row, served, repetition))
        self._retakes_left_s -= self._now_s() - begun_s
        return min(samples, key=lambda sample: sample.stolen_share)

    def _sample(self, row: Row, served: Served, repetition: int) -> Sample:
        """Take one of the suite's length; a shorter one, which says so, where a machine is through
        with the resync sooner."""
        runtime_s = max(self._suite.runtime_s, row.runtime_s_min)
        while runtime_s > 1:
            with contextlib.suppress(resync.EndedEarly):
                return self._load(row, served, repetition, runtime_s)
            runtime_s = max(runtime_s // 2, 1)
        return self._load(row, served, repetition, runtime_s)

    def _load(self, row: Row, served: Served, repetition: int, runtime_s: float) -> Sample:
        self.prepare(row, served)
        accounting.reset_peaks(served.groups)
        peaks = [0]

        def watch() -> None:
            peaks.append(accounting.peak_bytes(served.groups))

        before_s, ticks = accounting.cpu_s(served.groups), machine.processor_ticks()
        with contextlib.ExitStack() as stack:
            poller = stack.enter_context(Poller(served)) if row.polled else None
            measured = self.measure(row, served, runtime_s, watch)
        stolen_share = machine.processor_ticks().since(ticks).stolen_share
        watch()
        used_s = accounting.cpu_s(served.groups) - before_s
        note = poller.summary() if poller is not None else ""
        if row.resyncing:
            left_bytes, took_s = resync.end(served)
            note = f"{left_bytes >> 20} MiB left to copy after {runtime_s:g} s, in {took_s:.1f} s"
        active_s = measured.runtime_s + row.workload.ramp_ms / 1000
        cpu_us = used_s / active_s / measured.iops * 1e6
        return _sample_of(measured, repetition, cpu_us, max(peaks), stolen_share, note)

    def prepare(self, row: Row, served: Served) -> None:
        """Put a contender into the state in which a sample of the row begins."""
        size_bytes = self._sizes[row.stage]
        if row.resyncing:
            resync.begin(served, size_bytes)
            return
        if row.stage is Stage.COLD and served.nodes:
            warm_up = replace(row.workload, count=0)
            fio.run(fio.arguments(warm_up, served.uri, size_bytes, WARM_UP_S))
        os.sync()
        if row.stage in (Stage.COLD, Stage.DISK):
            write_out(served.copies, then_forget=True)
            machine.await_idle_disk(self._folder)

    def measure(
        self, row: Row, served: Served, runtime_s: float, watch: Callable[[], object] = lambda: None
    ) -> fio.Measured:
        """Run the row's load once. On the disk, the time includes a sync of every replica."""
        if row.stage is Stage.DATABASE:
            return database.measure(served, runtime_s)
        uri = served.device or served.uri
        command = fio.arguments(row.workload, uri, self._sizes[row.stage], runtime_s)
        deadline_s = DISK_DEADLINE_S if row.workload.count else runtime_s + fio.DEADLINE_EXTRA_S
        with placed(row, served) as client_cpu:
            printed = fio.run(command, deadline_s, client_cpu, watch)
        try:
            measured = fio.parse(printed)
        except ValueError as error:
            raise ContenderBroke(str(error)) from error
        return measured if row.stage.is_cached else measured.delayed_by(write_out(served.copies))

    def _check(self, key: str, served: Served, stage: Stage, repetition: int) -> None:
        """Write and verify through the export, then compare the copies."""
        fio.run(fio.verify_arguments(served.uri, VERIFY_BYTES))
        if len(served.copies) < 2:
            return
        difference = first_difference(*served.copies)
        self.checks.append(
            CopyCheck(
                contender=key,
                stage=stage.value,
                repetition=repetition,
                difference_offset=difference,
            )
        )
        if difference is not None:
            self._say(f"{key}: THE COPIES DIFFER at {difference}")

    @contextlib.contextmanager
    def _noting(self, key: str, where: str, repetition: int) -> Iterator[None]:
        try:
            yield
        except ContenderBroke as broke:
            self._note(key, where, repetition, str(broke))
        except Exception as surprise:
            # A bug of the harness, a full disk: the hour before it is still worth having.
            self._note(key, where, repetition, repr(surprise))

    def _note(self, key: str, where: str, repetition: int, reason: str) -> None:
        self.breakages.append(
            Breakage(contender=key, where=where, repetition=repetition, reason=reason)
        )
        self._say(f"{key} BROKE ({where}): {reason}")


def _sample_of(
    measured: fio.Measured,
    repetition: int,
    cpu_us_per_op: float,
    peak_bytes: int,
    stolen_share: float,
    note: str = "",
) -> Sample:
    return Sample(
        repetition=repetition,
        operations=measured.operations,
        iops=measured.iops,
        bytes_per_s=measured.bytes_per_s,
        p50_us=measured.p50_us,
        p99_us=measured.p99_us,
        p999_us=measured.p999_us,
        cpu_us_per_op=cpu_us_per_op,
        fio_cpu_share=measured.fio_cpu_share,
        peak_bytes=peak_bytes,
        stolen_share=stolen_share,
        note=note,
    )


@contextlib.contextmanager
def placed(row: Row, served: Served) -> Iterator[int | None]:
    """Put the servers on the processors that the row asks for; yield the client's, None for any."""
    with contextlib.ExitStack() as stack:
        if row.pinned:
            stack.enter_context(accounting.pinned(served.primary, PRIMARY_CPU))
            stack.enter_context(accounting.pinned(served.secondary, CLIENT_CPU))
        yield CLIENT_CPU if row.pinned else None


def repetitions_in_time(suite: Suite, now_s: Callable[[], float] = time.monotonic) -> Iterator[int]:
    """Yield the number of each repetition when its turn comes.

    None begins that would end after the suite's time if it took as long as the longest before it.
    """
    started_s, longest_s = now_s(), 0.0
    for repetition in range(suite.repetitions):
        begun_s = now_s()
        if repetition and begun_s - started_s + longest_s > suite.time_max_s:
            return
        yield repetition
        longest_s = max(longest_s, now_s() - begun_s)


def progress_line(row: Row, key: str, sample: Sample) -> str:
    """Return what is said of a sample when it is taken."""
    return (
        f"{row.title:<46} {key:<12} "
        f"{sample.iops:>9,.0f} IOPS {sample.bytes_per_s / 1e6:>7,.0f} MB/s "
        f"{f'{sample.stolen_share:.0%} stolen' if sample.stolen_share >= 0.01 else '':>10}  "
        f"{sample.note}"
    )


def alive(served: Served) -> bool:
    """Whether no server process group has died out."""
    return all(process_group_members(group) for group in served.groups)


def _empty(folder: Path) -> None:
    """Give back the space of a contender that is down; its logs stay until the run ends."""
    for image in folder.rglob("*.img"):
        image.unlink()


def estimate_s(suite: Suite) -> float:
    """Return roughly how long a suite takes: samples, and bringing everything up."""
    stages = {row.stage for row in suite.rows}
    starts = sum(
        len({key for row in suite.rows if row.stage is stage for key in row.contenders})
        for stage in stages
    )
    if suite.rounds:
        round_s = sum(
            len(row.contenders) * max(suite.runtime_s, row.runtime_s_min) for row in suite.rows
        )
        warm_up_s = len(suite.rows) * rounds.WARM_UP_SAMPLES * suite.runtime_s
        # A start includes a fill and a comparison.
        return suite.rounds * round_s + warm_up_s + starts * 12
    sample_s = suite.runtime_s + fio.RAMP_MS / 1000 + 0.8
    counted = sum(len(row.contenders) for row in suite.rows if row.workload.count)
    return suite.repetitions * (suite.cells * sample_s + counted * 3 + starts * 2.5)


def now_text() -> str:
    """Return the time of day in ISO form, for a results file."""
    return time.strftime("%Y-%m-%dT%H:%M:%S%z")
