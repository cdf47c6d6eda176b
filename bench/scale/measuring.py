"""Takes every sample of `bench.scale` in rotating order.

What breaks, in whatever way, is recorded and left out.
"""

from __future__ import annotations

import re
import tempfile
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import click

from bench import machine, runner
from bench.contenders.ours import commit_of
from bench.processes import ContenderBroke
from bench.scale.curves import CURVES, Figures
from bench.scale.tables import Point, ScaleRun, Table, save
from bench.scale.times import EVENTS, idle, resync
from tests.support.daemon import ROOT

Sampling = Callable[[Path], Figures]


@dataclass(frozen=True)
class Planned:
    """A table to be measured: its lines, by label."""

    key: str
    title: str
    axis: str
    method: str
    lines: dict[str, Sampling]
    #: Whether the first repetition is the only one that samples it.
    is_sampled_once: bool = False


def plan(runtime_s: int) -> list[Planned]:
    """Return all tables; `runtime_s` is the length of a sample under load."""
    tables = []
    for curve in CURVES:
        lines: dict[str, Sampling] = {
            curve.label(line): partial(curve.sample, line=line, runtime_s=runtime_s)
            for line in curve.lines
        }
        tables.append(Planned(curve.key, curve.title, curve.axis, curve.method, lines))
    tables.append(
        Planned(
            "resync",
            "Resync, no application",
            "missed",
            "A client overwrites the volume in order, on both nodes. Then a peer that missed the "
            "same is brought up to date.",
            {"1 GiB": resync},
        )
    )
    tables.append(
        Planned(
            "times",
            "How long it takes",
            "what",
            "Volumes of 256 MiB; `peer_timeout_s` = 5, `reconnect_grace_s` = 1.",
            {event.label: event.sample for event in EVENTS},
        )
    )
    tables.append(
        Planned(
            "idle",
            "Two nodes that do nothing",
            "volumes",
            "All processes of both nodes, in sync, no client, over 20 s; memory is PSS.",
            {str(count): partial(idle, count=count) for count in (1, 16)},
        )
    )
    return tables


class Measuring:
    """One run. `say` is told of each sample."""

    def __init__(self, say: Callable[[str], None]) -> None:
        self._say = say
        self._samples: dict[tuple[str, str], list[Figures]] = {}
        self.breakages: list[str] = []

    def repeat(self, folder: Path, tables: list[Planned], repetition: int) -> tuple[Table, ...]:
        """Take one sample of each line in new folders inside `folder`; return all until now."""
        for planned in tables:
            if repetition and planned.is_sampled_once:
                continue
            for label in runner.rotated(list(planned.lines), repetition):
                self._sample(folder, planned, label)
        return tuple(self._table(planned) for planned in tables)

    def _sample(self, folder: Path, planned: Planned, label: str) -> None:
        try:
            with tempfile.TemporaryDirectory(prefix="repl-scale-", dir=folder) as inner:
                figures = planned.lines[label](Path(inner))
        except Exception as broke:
            # Whatever it was, the samples before it are still worth having.
            text = str(broke) if isinstance(broke, ContenderBroke) else repr(broke)
            self.breakages.append(f"{planned.title}, {label}: {text}")
            self._say(f"{planned.key} {label} BROKE: {text}")
            return
        self._samples.setdefault((planned.key, label), []).append(figures)
        self._say(f"{planned.key:<8} {label:<50} {_line(figures)}")

    def _table(self, planned: Planned) -> Table:
        points = []
        for label in planned.lines:
            samples = self._samples.get((planned.key, label), [])
            names = samples[0] if samples else {}
            figures = {name: tuple(sample[name] for sample in samples) for name in names}
            points.append(Point(label=label, figures=figures))
        return Table(
            key=planned.key,
            title=planned.title,
            axis=planned.axis,
            method=planned.method,
            points=tuple(points),
        )


def _line(figures: Figures) -> str:
    return "  ".join(f"{name} {value:,.2f}" for name, value in figures.items())


def measure(
    planned_tables: list[Planned],
    folder: Path,
    only: str,
    repetitions: int,
    runtime_s: int,
    say: Callable[[str], None],
    path: Path,
) -> ScaleRun:
    """Measure the tables whose keys match `only` on files in `folder`.

    `path` gets the results after each repetition. Raises click.UsageError if no key matches.
    """
    facts, started, commit = machine.facts(folder), runner.now_text(), commit_of(ROOT)
    measuring = Measuring(say)
    tables = [planned for planned in planned_tables if re.search(only, planned.key)]
    if not tables:
        raise click.UsageError(f"no table's key matches {only!r}")
    if all(planned.is_sampled_once for planned in tables):
        repetitions = 1
    for repetition in range(repetitions):
        measured = measuring.repeat(folder, tables, repetition)
        run = ScaleRun(
            commit=commit,
            started=started,
            repetitions=repetition + 1,
            runtime_s=runtime_s,
            machine=facts,
            tables=measured,
            breakages=tuple(measuring.breakages),
        )
        save(run, path)
    return run
