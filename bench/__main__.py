"""`python -m bench run SUITE` measures and writes JSON, report and plots; `report` redraws them.

Exit status: 0 measured (whatever the figures say), 1 a contender broke or two copies differ,
2 usage, or nothing can be measured here.
"""

from __future__ import annotations

import dataclasses
import math
import re
import shutil
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import click

from bench import (
    fio,
    machine,
    memory,
    options,
    plot,
    publish,
    report,
    results,
    runner,
    targets,
)
from bench.cells import GIB, MIB, SIZES, SUITES, Row, Stage, Suite
from bench.contenders import CONTENDERS
from bench.contenders.ours import commit_of
from bench.failover import cluster
from bench.failover import plan as failover_plan
from bench.failover import targets as failover_targets
from bench.processes import unwind_on_signals
from bench.results import ContenderFacts, Memory, RowFacts, Run
from bench.scale import measuring, tables
from tests.support.daemon import ROOT, DeadlineMissed


class Commands(click.Group):
    """Says in one line that a file holds no results."""

    def invoke(self, context: click.Context) -> Any:
        try:
            return super().invoke(context)
        except results.NoResults as error:
            raise click.UsageError(str(error)) from error


def say(text: str) -> None:
    """Progress goes to stderr."""
    click.echo(text, err=True)


def chosen(
    suite: Suite, only: str, repetitions: int | None, runtime_s: float | None, retakes: int | None
) -> Suite:
    """Return the suite with what the options change; `only` is searched in rows' keys."""
    return dataclasses.replace(
        suite,
        rows=tuple(row for row in suite.rows if re.search(only, row.key)),
        repetitions=1 if suite.rounds else repetitions or suite.repetitions,
        rounds=(repetitions or suite.rounds) if suite.rounds else 0,
        runtime_s=runtime_s or suite.runtime_s,
        retakes=suite.retakes if retakes is None else retakes,
        # Who asks for so many gets them.
        time_max_s=math.inf if repetitions else suite.time_max_s,
    )


def with_contenders(suite: Suite, keys: tuple[str, ...]) -> Suite:
    """Return the suite with these contenders in every row that fio measures, and no other rows."""
    rows = [row for row in suite.rows if row.stage is not Stage.DATABASE]
    changed = tuple(dataclasses.replace(row, contenders=keys) for row in rows)
    return dataclasses.replace(suite, rows=changed)


def row_facts(row: Row) -> RowFacts:
    return RowFacts(
        key=row.key,
        title=row.title,
        stage=row.stage.value,
        in_megabytes=row.in_megabytes,
        missing=runner.cannot_measure(row),
    )


def measured_memory() -> Memory | None:
    """Measure what a volume of 1 TiB costs; a failure is told and costs nothing else."""
    say("memory with a volume of 1 TiB")
    try:
        return memory.measure()
    except (DeadlineMissed, AssertionError, RuntimeError) as broke:
        say(f"BROKE: {broke}")
        return None


def measure(suite: Suite, folder: Path, path: Path, *, with_memory: bool, disk_bytes: int) -> Run:
    """Run a suite on files in a new folder inside `folder`.

    `path` gets the results after each repetition: a run that is stopped loses its last one only.
    `disk_bytes` is the size of the volumes in the rows on the disk.
    """
    taking_part = {
        key: contender
        for key, contender in CONTENDERS.items()
        if any(key in row.contenders for row in suite.rows)
    }
    doubts: tuple[str, ...] = ()
    if disk_bytes != SIZES[Stage.DISK]:
        doubts += (f"the volumes on the disk had {disk_bytes // MIB} MiB, not the usual size",)
    sizes = SIZES | {Stage.DISK: disk_bytes}
    require_room(runner.needed_bytes(suite, taking_part, sizes), folder)
    begun_s = time.monotonic()
    facts, started, commit = machine.facts(folder), runner.now_text(), commit_of(ROOT)
    found_memory = measured_memory() if with_memory else None
    with tempfile.TemporaryDirectory(prefix="repl-bench-", dir=folder) as inner:
        running = runner.Runner(suite, taking_part, Path(inner), say, sizes)
        if running.not_held:
            doubts += (f"the volumes were not locked into the page cache: {running.not_held}",)
        contenders = tuple(
            ContenderFacts(
                key=key,
                title=contender.title,
                kind=contender.kind,
                replicated=contender.replicated,
                version="" if running.missing[key] else contender.version(),
                missing=running.missing[key],
            )
            for key, contender in taking_part.items()
        )
        for repetition in runner.repetitions_in_time(suite):
            running.repeat(repetition)
            run = Run(
                suite=suite.name,
                commit=commit,
                started=started,
                repetitions=suite.rounds or repetition + 1,
                runtime_s=suite.runtime_s,
                took_s=time.monotonic() - begun_s,
                machine=facts,
                contenders=contenders,
                rows=tuple(map(row_facts, suite.rows)),
                cells=running.cells,
                checks=tuple(running.checks),
                breakages=tuple(running.breakages),
                memory=found_memory,
                doubts=doubts,
            )
            results.save(run, path)
    if run.repetitions < suite.repetitions:
        say(f"another repetition would end after {suite.time_max_s / 60:g} minutes")
    return run


def require_room(needed_bytes: int, folder: Path) -> None:
    """Raise UsageError if the disk cannot hold the volumes."""
    if (free_bytes := shutil.disk_usage(folder).free) < needed_bytes:
        raise click.UsageError(
            f"the volumes of this suite have {needed_bytes / GIB:.1f} GiB, "
            f"{folder} has {free_bytes / GIB:.1f} free: choose another --folder"
        )


def write_report(run: Run, path: Path) -> None:
    """Write Markdown and plots beside a results file."""
    path.with_suffix(".md").write_text(report.markdown(run))
    draw(targets.answers(run), path)
    say(f"results: {path}; the report and the plot lie beside it")


def draw(answers: list[targets.Answer], path: Path) -> None:
    try:
        plot.draw(answers, path.with_suffix(".svg"))
    except plot.NoMatplotlib as missing:
        say(f"no plot: {missing}")


def prepare() -> None:
    """Leave no server behind when stopped. Raises UsageError if fio is missing."""
    unwind_on_signals()
    if reason := fio.missing():
        raise click.UsageError(f"fio with its nbd engine is what loads everybody: {reason}")


@click.group(cls=Commands, context_settings={"help_option_names": ["-h", "--help"]})
def main() -> None:
    """Measure this project beside others."""


@main.command("report")
@click.argument("path", metavar="RESULTS", type=click.Path(exists=True, path_type=Path))
def report_command(path: Path) -> None:
    """Make the report and the plots of a results file anew."""
    run = results.load(path)
    write_report(run, path)
    click.echo(report.brief(run))


@main.command("targets")
@options.FULL
@options.SCALE
def targets_command(full: Path, scale: Path) -> None:
    """Show the targets beside what a suite, and `make bench-scale` if it ran, have measured."""
    scale_run = tables.load(scale) if scale.exists() else None
    click.echo("\n".join(targets.shown(results.load(full), scale_run)))


@main.command("publish")
@click.argument("path", metavar="[RESULTS]", type=Path, default=options.results_path("quick"))
def publish_command(path: Path) -> None:
    """Put the results of `make bench-quick` into the manual, the README and bench/targets.md."""
    try:
        publish.publish(results.load(path), ROOT)
    except (publish.Doubtful, plot.NoMatplotlib) as refused:
        raise click.ClickException(f"nothing was changed:\n{refused}") from refused


@main.command("run")
@click.argument("suite_name", metavar="SUITE", type=click.Choice(sorted(SUITES)))
@options.ONLY
@click.option(
    "--repetitions",
    type=click.IntRange(1, 50),
    help="Samples of each cell, however long that takes; default: the suite's, within its time.",
)
@click.option(
    "--seconds", "runtime_s", type=click.FloatRange(0.05, 300), help="Length of a sample."
)
@click.option(
    "--retakes",
    type=click.IntRange(0, 10),
    help="How often at most a sample is taken again that the machine's host disturbed.",
)
@options.CONTENDERS
@click.option(
    "--size-mib",
    type=click.IntRange(runner.VERIFY_BYTES // MIB),
    default=SIZES[Stage.DISK] // MIB,
    show_default=True,
    help="Size of the volumes in the rows on the disk. Smaller ones are filled sooner.",
)
@options.FOLDER
@options.RESULTS
def run_command(
    suite_name: str,
    only: str,
    repetitions: int | None,
    runtime_s: float | None,
    retakes: int | None,
    contenders: tuple[str, ...],
    size_mib: int,
    folder: Path,
    output: Path | None,
) -> None:
    """Run a suite, and write JSON, a report and plots."""
    suite = chosen(SUITES[suite_name], only, repetitions, runtime_s, retakes)
    if contenders:
        suite = with_contenders(suite, contenders)
    if not suite.rows:
        raise click.UsageError(f"no row's key matches {only!r}")
    prepare()
    say(
        f"{suite.cells} cells, {suite.rounds or suite.repetitions} samples "
        f"of {suite.runtime_s:g} s: about {runner.estimate_s(suite) / 60:.0f} min"
    )
    is_part = bool(only or contenders)
    path = output or options.results_path(suite.name, is_part)
    run = measure(suite, folder, path, with_memory=not is_part, disk_bytes=size_mib * MIB)
    write_report(run, path)
    click.echo(report.brief_of_part(run) if is_part else report.brief(run))
    sys.exit(0 if run.sound else 1)


@main.command("scale")
@options.ONLY
@options.repetitions(3)
@click.option(
    "--seconds",
    "runtime_s",
    type=click.IntRange(1, 300),
    default=5,
    show_default=True,
    help="Length of a sample under load.",
)
@options.FOLDER
@options.RESULTS
def scale_command(
    only: str, repetitions: int, runtime_s: int, folder: Path, output: Path | None
) -> None:
    """How costs grow with volumes, clients and dirty blocks; how long changes of state take."""
    prepare()
    path = output or options.results_path("scale", bool(only))
    planned = measuring.plan(runtime_s)
    run = measuring.measure(planned, folder, only, repetitions, runtime_s, say, path)
    wanted = [*targets.markdown(targets.answers(scale=run)), "", *targets.unanswered(scale=run)]
    text = "\n".join([tables.markdown(run), "## What is wanted", "", *wanted, ""])
    path.with_suffix(".md").write_text(text)
    draw(targets.answers(scale=run), path)
    click.echo(text)
    sys.exit(1 if run.breakages else 0)


@main.command("failover")
@options.ONLY
@options.repetitions(5)
@click.option(
    "--saturated-seconds",
    "saturated_s",
    type=click.IntRange(1, 86400),
    default=failover_targets.SATURATED_S,
    show_default=True,
    help="How long the machine is saturated, once.",
)
@options.RESULTS
def failover_command(only: str, repetitions: int, saturated_s: int, output: Path | None) -> None:
    """Automatic failover.

    The tables are cut, three, heavy, switch, crash, lease, sick, watching, saturated, pacemaker and
    monitor. It needs root, and keeps its files in $TMPDIR.
    """
    if reason := cluster.missing():
        raise click.UsageError(reason)
    prepare()
    path = output or options.results_path("failover", bool(only))
    planned, folder = failover_plan.plan(saturated_s), Path(tempfile.gettempdir())
    run = measuring.measure(planned, folder, only, repetitions, 0, say, path)
    wanted = ["## Targets", "", *failover_targets.markdown(run), ""]
    text = "\n".join([tables.markdown(run, "Failover"), *wanted])
    path.with_suffix(".md").write_text(text)
    click.echo(text)
    sys.exit(1 if run.breakages else 0)


if __name__ == "__main__":
    main()
