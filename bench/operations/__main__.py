"""`python -m bench.operations [NAME...]`: measure the figures of daily operations."""

from __future__ import annotations

import importlib
import statistics
import tempfile
from pathlib import Path

import click

from bench import markdown
from bench.operations.figure import Figure
from bench.processes import unwind_on_signals

NAMES = ("reload", "grow", "verify", "histograms", "status", "store_requests")
#: These take minutes each, and run only if they are named.
LONG_NAMES = (
    "snapshots",
    "trims",
    "backups",
    "digests",
    "cluster",
    "deletions",
    "volumes",
    "holders",
    "drbd",
    "resync_priority",
    "rebuild",
    "three_replicas",
)


def row(figure: Figure) -> list[str]:
    """Return a figure's name, target, median, range, and whether the median reaches the target."""
    median, unit = statistics.median(figure.samples), f" {figure.unit}".rstrip()
    target, reached = "", None
    if figure.at_least is not None:
        target, reached = f"≥ {figure.at_least:g}{unit}", median >= figure.at_least
    if figure.at_most is not None:
        target, reached = f"≤ {figure.at_most:g}{unit}", median <= figure.at_most
    if figure.aim is not None:
        target += f", aim {figure.aim:g}{unit}"
    spread = f"{min(figure.samples):.3g} – {max(figure.samples):.3g}{unit}"
    word = {True: "yes", False: "**no**", None: ""}[reached]
    return [figure.name, target, f"{median:.3g}{unit}", spread, word]


@click.command(help=__doc__)
@click.argument("names", nargs=-1, type=click.Choice(NAMES + LONG_NAMES))
def main(names: tuple[str, ...]) -> None:
    """Print one table. The files are in $TMPDIR, so that folder's disk is the one measured."""
    unwind_on_signals()
    figures: list[Figure] = []
    for name in names or NAMES:
        with tempfile.TemporaryDirectory(prefix="repl-bench-") as folder:
            figures += importlib.import_module(f"bench.operations.{name}").measure(Path(folder))
    head = "Figure | Target | Median | Range | Reached"
    click.echo("\n".join(markdown.table(map(row, figures), head)))


if __name__ == "__main__":
    main()
