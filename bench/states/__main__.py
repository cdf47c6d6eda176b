"""`python -m bench.states OLD [STATE...]`: each state that leaves the lane, ÷ an older version.

OLD is a commit, which is built first, or a folder that is built already. The files are in $TMPDIR.
Exit status: 0 measured (whatever the figures say), 1 a state could not be measured, 2 usage.
"""

from __future__ import annotations

import contextlib
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import click

from bench import fio, trees
from bench.operations.figure import Figure, table
from bench.processes import ContenderBroke, unwind_on_signals
from bench.states import copying, first_writes, many_volumes, settings
from bench.states.comparison import NEW, OLD, Comparison
from repl.messages.errors import ReplError
from tests.support.daemon import ROOT

STATES: dict[str, Callable[[Comparison], list[Figure]]] = {
    "resync": copying.during_a_resync,
    "move": copying.during_a_move,
    "region": first_writes.to_a_region,
    "snapshot": first_writes.after_a_snapshot,
    "writeback": settings.writeback,
    "no-io-uring": settings.without_io_uring,
    "any": settings.export_any,
    "standalone": settings.standalone,
    "volumes": many_volumes.costs,
}


@click.command(help=__doc__, context_settings={"help_option_names": ["-h", "--help"]})
@click.argument("old")
@click.argument("states", nargs=-1, type=click.Choice(list(STATES)))
@click.option(
    "--rounds",
    type=click.IntRange(1, 50),
    default=Comparison.rounds,
    show_default=True,
    help="Samples of each load.",
)
@click.option(
    "--size-mib",
    type=click.IntRange(256),
    default=Comparison.size_bytes // fio.MIB,
    show_default=True,
    help="Scales the volumes. More rounds and faster disks need more, or a copy ends too early.",
)
@click.option(
    "--starts",
    type=click.IntRange(1, 50),
    default=Comparison.starts,
    show_default=True,
    help="Samples of the state `volumes`. Each takes three minutes.",
)
def main(old: str, states: tuple[str, ...], rounds: int, size_mib: int, starts: int) -> None:
    """Print a table for each state as soon as it is measured."""
    unwind_on_signals()
    if reason := fio.missing():
        raise click.UsageError(f"fio with its nbd engine is what loads both: {reason}")
    has_broken = False
    with trees.runnable(old) as old_root:
        for state in states or STATES:
            began_s = time.monotonic()
            with (
                tempfile.TemporaryDirectory(prefix="repl-states-") as folder,
                contextlib.redirect_stdout(sys.stderr),
            ):
                roots = {OLD: old_root, NEW: ROOT}
                comparison = Comparison(roots, Path(folder), rounds, size_mib * fio.MIB, starts)
                try:
                    result = table(STATES[state](comparison))
                except (ContenderBroke, ReplError, AssertionError) as error:
                    result = f"BROKE: {error}"
                    has_broken = True
            took_s = time.monotonic() - began_s
            click.echo(f"## {state}: this tree ÷ {old}, in {took_s:.0f} s\n\n{result}\n")
    sys.exit(1 if has_broken else 0)


if __name__ == "__main__":
    main()
