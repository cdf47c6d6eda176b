"""A run as Markdown: what was measured where, one table a row, and what it comes to.

Pure: a `Run` in, text out. What is missing, what broke and what differs comes before any figure.
"""

from __future__ import annotations

import statistics

from bench import targets
from bench.markdown import table
from bench.results import Cell, Machine, RowFacts, Run, Sample
from bench.summary import (
    Comparison,
    Spread,
    measures_fio,
    median_of,
    row_comparisons,
    speed,
    verdict,
)

MIB = 1 << 20
#: Other work before the first sample, in processors, from which on no figure is to be quoted.
BUSY_CPUS_MAX = 0.2
#: PSS of one supervisor and one worker, with a clean map.
MEMORY_BYTES_MAX = 150 * MIB

HEAD = (
    "contender | {unit}, median | lowest – highest | {other} | p50 µs | p99 µs | p99.9 µs "
    "| CPU µs/op | fio CPU | peak MiB"
)


def megabytes(sample: Sample) -> float:
    """Return MB per second."""
    return sample.bytes_per_s / 1e6


def cell_line(cell: Cell, title: str, *, in_megabytes: bool) -> list[str]:
    """Return one contender's line of a row's table."""
    shown, other = (megabytes, speed) if in_megabytes else (speed, megabytes)
    speeds = Spread.of([shown(sample) for sample in cell.samples])
    fio_share = median_of(cell, lambda s: s.fio_cpu_share)
    return [
        title,
        f"{speeds.median:,.0f}",
        f"{speeds.low:,.0f} – {speeds.high:,.0f}",
        f"{median_of(cell, other):,.0f}",
        f"{median_of(cell, lambda s: s.p50_us):,.0f}",
        f"{median_of(cell, lambda s: s.p99_us):,.0f}",
        f"{median_of(cell, lambda s: s.p999_us):,.0f}",
        f"{median_of(cell, lambda s: s.cpu_us_per_op):,.1f}",
        f"{fio_share:.0%}{' (!)' if measures_fio(cell) else ''}",
        f"{median_of(cell, lambda s: s.peak_bytes) / MIB:,.0f}",
    ]


def row_section(run: Run, row: RowFacts) -> list[str]:
    """Return a row's heading, table and verdict."""
    lines = ["", f"### {row.title}", ""]
    if row.missing:
        return [*lines, f"Missing: {row.missing}."]
    cells = [cell for cell in run.cells if cell.row == row.key]
    if not cells:
        return [*lines, "Nobody was measured."]
    titles = {contender.key: contender.title for contender in run.contenders}
    units = ("MB/s", "IOPS") if row.in_megabytes else ("IOPS", "MB/s")
    lines += table(
        (cell_line(cell, titles[cell.contender], in_megabytes=row.in_megabytes) for cell in cells),
        HEAD.format(unit=units[0], other=units[1]),
    )
    notes = sorted({s.note for cell in cells for s in cell.samples if s.note})
    lines += ["", f"Noted: {'; '.join(notes)}."] if notes else []
    for sentence in filter(None, map(in_words, row_comparisons(run, row))):
        lines += ["", sentence]
    return lines


def in_words(found: Comparison) -> str:
    """Return what a row comes to."""
    parts = []
    if found.limit is not None:
        parts.append(f"{found.limit} of the C baseline")
    if found.peer is not None:
        word = verdict(found.peer).value
        parts.append(f"{found.peer} × the fastest other one, {found.peer_key} ({word})")
    return f"{found.contender}: {'; '.join(parts)}." if parts else ""


def memory_sentence(run: Run) -> str:
    """Return what our processes need, or that it was not measured."""
    memory = run.memory
    if memory is None:
        return "Memory: not measured"
    word = "reached" if memory.total_bytes < MEMORY_BYTES_MAX else "NOT REACHED"
    return (
        f"Memory (PSS) with a clean map of {memory.volume_bytes >> 30} GiB: supervisor "
        f"{memory.supervisor_bytes / MIB:.1f} MiB + worker {memory.worker_bytes / MIB:.1f} MiB = "
        f"{memory.total_bytes / MIB:.1f} MiB, wanted under {MEMORY_BYTES_MAX // MIB} MiB: {word}"
    )


def differences(run: Run) -> list[str]:
    """Return where a contender's two copies were not equal."""
    return [
        f"COPIES DIFFER: {c.contender} ({c.stage}, repetition {c.repetition + 1}) "
        f"at offset {c.difference_offset}"
        for c in run.checks
        if c.difference_offset is not None
    ]


def busy_sentence(machine: Machine) -> str:
    """Return what other work means for the figures."""
    return (
        f"other work ran on this machine ({machine.busy_cpus} processors busy): "
        "these figures are not to be quoted"
    )


def trouble(run: Run) -> list[str]:
    """Return what makes figures doubtful or absent, one sentence each."""
    found = [f"missing: {c.title}: {c.missing}" for c in run.contenders if c.missing]
    found += [f"missing: {row.title}: {row.missing}" for row in run.rows if row.missing]
    found += [
        f"BROKE: {b.contender} ({b.where}, repetition {b.repetition + 1}): {b.reason}"
        for b in run.breakages
    ]
    found += differences(run)
    found += targets.unanswered(run)
    found += run.doubts
    if run.machine.busy_cpus > BUSY_CPUS_MAX:
        found.append(busy_sentence(run.machine))
    return found


def checks_sentence(run: Run) -> str:
    """Return how often copies were compared."""
    equal = sum(check.difference_offset is None for check in run.checks)
    return f"Both copies were compared {len(run.checks)} times and equal {equal} times."


def stolen_sentence(run: Run) -> str:
    """Return what the host of a virtual machine kept back while samples were taken."""
    shares = [
        (sample.stolen_share, f"{cell.contender} in {cell.row}")
        for cell in run.cells
        for sample in cell.samples
    ]
    if not shares:
        return ""
    most, where = max(shares)
    median = statistics.median(share for share, _ in shares)
    return (
        f"Of the processor time that a sample had work for, the host kept back {median:.1%} in the "
        f"median and {most:.0%} at most ({where})."
    )


def _in_minutes(run: Run) -> str:
    return f", in {run.took_s / 60:.0f} minutes" if run.took_s else ""


def markdown(run: Run) -> str:
    """Return the whole report."""
    machine = run.machine
    lines = [
        f"# Benchmark `{run.suite}` of commit {run.commit}",
        "",
        f"{run.started}. {run.repetitions} repetitions of {run.runtime_s:g} s{_in_minutes(run)}. "
        f"{machine.cpus} × {machine.cpu_model}, {machine.memory_bytes / (1 << 30):.0f} GiB, "
        f"Linux {machine.kernel}, {machine.filesystem}, Python {machine.python}, {machine.fio}.",
        "",
        f"{checks_sentence(run)} {memory_sentence(run)}. {stolen_sentence(run)}",
        "",
        *(f"- {' '.join(sentence.split())}" for sentence in trouble(run)),
        "",
        "## What is wanted",
        "",
        *targets.shown(run),
        "",
        "## Rows",
    ]
    for row in run.rows:
        lines += row_section(run, row)
    lines += ["", "## Who took part", ""]
    lines += [f"- `{c.key}`: {c.title}, {c.version or c.missing}" for c in run.contenders]
    return "\n".join(lines) + "\n"


def brief_of_part(run: Run) -> str:
    """Return what a terminal shows after a part of a suite: every figure of its rows."""
    sections = [line for row in run.rows for line in row_section(run, row)]
    return "\n".join([*sections, "", *targets.shown(run), "", checks_sentence(run), *trouble(run)])


def brief(run: Run) -> str:
    """Return what a terminal shows after a suite."""
    wanted = targets.shown(run)
    return "\n".join([*wanted, "", checks_sentence(run), memory_sentence(run), *trouble(run)])
