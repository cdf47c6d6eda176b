"""`python -m bench.operations [NAME...]`: measure the figures of daily operations."""

from __future__ import annotations

import contextlib
import importlib
import sys
import tempfile
from pathlib import Path

import click

from bench.operations.figure import Figure, table
from bench.processes import unwind_on_signals

NAMES = ("reload", "grow", "verify", "histograms", "status", "store_requests")
#: These take minutes each, and run only if they are named.
LONG_NAMES = (
    "snapshots",
    "trims",
    "backups",
    "digests",
    "coverage",
    "cluster",
    "clones",
    "deletions",
    "volumes",
    "holders",
    "proxmox",
    "drbd",
    "resync_priority",
    "io_limits",
    "rebuild",
    "three_replicas",
    "deployed",
)


@click.command(help=__doc__)
@click.argument("names", nargs=-1, type=click.Choice(NAMES + LONG_NAMES))
def main(names: tuple[str, ...]) -> None:
    """Print one table. The files are in $TMPDIR, so that folder's disk is the one measured."""
    unwind_on_signals()
    figures: list[Figure] = []
    for name in names or NAMES:
        with (
            tempfile.TemporaryDirectory(prefix="repl-bench-") as folder,
            contextlib.redirect_stdout(sys.stderr),
        ):
            figures += importlib.import_module(f"bench.operations.{name}").measure(Path(folder))
    click.echo(table(figures))


if __name__ == "__main__":
    main()
