"""What all groups share: filled contenders, samples without a warm-up, and their ratios."""

from __future__ import annotations

import contextlib
import os
import re
import statistics
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from bench import cells, fio, lane_share, rounds
from bench.contender import Contender, Place, Served
from bench.contenders.ours import VOLUME, Repl, Tls
from bench.copies import require_equal
from bench.operations.figure import Figure
from bench.states.comparison import fill_together
from tests.support.daemon import ROOT

#: In place of the warm-up of `rounds.take`, for which 0 means the usual time.
NO_WARM_UP_S = 0.001

#: Each contender's samples, by round.
Samples = Mapping[str, Sequence[fio.Measured]]


@dataclass(frozen=True)
class Row:
    """A load, by its key in `cells.DISK_LOADS`, and its ratio's targets, if it has any."""

    key: str
    required: float | None = None
    aim: float | None = None

    @property
    def title(self) -> str:
        return cells.DISK_LOADS[self.key][0]

    @property
    def load(self) -> fio.Workload:
        return replace(cells.DISK_LOADS[self.key][1], ramp_ms=0)

    def figure(self, name: str, taken: Samples, ours: str, theirs: str, lane: str) -> Figure:
        """Return `ratio` with this row's title and targets. `lane` is the lane's share in words."""
        plain = ratio(f"{name}: {self.title}", taken, ours, theirs)
        note = f"{plain.note}. The lane carried {lane or 'nothing'}"
        return replace(plain, at_least=self.required, aim=self.aim, note=note)


@dataclass(frozen=True)
class Run:
    """An empty folder, the tree whose daemons run, and how much to measure."""

    folder: Path
    root: Path = ROOT
    #: A regular expression for the keys of the rows.
    only: str = ""
    rounds: int = 5
    #: Whether the C baseline takes part in the first writes.
    has_saves: bool = True
    sample_s: float = 1.0
    size_bytes: int = cells.SIZES[cells.Stage.DISK]

    def selected(self, rows: Sequence[Row]) -> list[Row]:
        return [row for row in rows if re.search(self.only, row.key)]

    def pair(self, *options: str, tls: Tls = Tls.NOWHERE, launcher: tuple[str, ...] = ()) -> Repl:
        """Return a mirrored pair with these lines in its volume's settings."""
        return Repl(
            "", "", replicated=True, root=self.root, options=options, tls=tls, launcher=launcher
        )

    @contextlib.contextmanager
    def serving(self, contenders: Mapping[str, Contender]) -> Iterator[dict[str, Served]]:
        """Yield the contenders with empty volumes, by their keys."""
        with contextlib.ExitStack() as stack:
            up = {}
            for key, contender in contenders.items():
                place = Place(self.folder / key, self.size_bytes, is_cached=False)
                place.folder.mkdir()
                up[key] = stack.enter_context(contender.serve(place))
            yield up

    @contextlib.contextmanager
    def filled(self, contenders: Mapping[str, Contender]) -> Iterator[dict[str, Served]]:
        """Yield the contenders full of data. Raises ContenderBroke if copies differ at the end."""
        with self.serving(contenders) as up:
            fill_together([served.uri for served in up.values()], self.size_bytes, self.folder)
            yield up
            for served in up.values():
                require_equal(served.copies)

    def command(self, load: fio.Workload, served: Served) -> list[str]:
        """Return fio's command for one sample. It ends early rather than repeat a block."""
        return fio.one_pass_arguments(load, served.uri, self.size_bytes, self.sample_s)

    def bursts(
        self,
        commands: Mapping[str, list[str]],
        prepare: Callable[[str], object] = lambda _key: None,
    ) -> Samples:
        """Run each contender's fio once a round, in a shuffled order, each time after `prepare`.

        A sample is one whole run, so it includes what the start of a load costs.
        """
        keys = rounds.order(commands, self.rounds)
        samples = []
        for key in keys:
            os.sync()
            prepare(key)
            samples.append(fio.parse(fio.run(commands[key])))
        return rounds.by_contender(keys, samples)

    def turns(self, load: fio.Workload, uris: Mapping[str, str]) -> Samples:
        """Take samples of many short turns. That has less noise, and suits a steady state."""
        return rounds.take(
            load, uris, self.size_bytes, self.rounds, self.sample_s, warm_up_s=NO_WARM_UP_S
        )


def watch_lane(served: Served) -> lane_share.Watch:
    """Begin to count the requests of a pair's lanes."""
    return lane_share.Watch(served.nodes, VOLUME)


def ratio(name: str, taken: Samples, ours: str, theirs: str) -> Figure:
    """Return one contender's rate ÷ another's, round by round, and note both medians."""
    rates = [statistics.median(each.iops for each in taken[key]) for key in (ours, theirs)]
    note = " ÷ ".join(f"{rate:,.0f}/s" for rate in rates)
    return Figure(name, rounds.ratios(list(taken[ours]), list(taken[theirs])), note=note)
