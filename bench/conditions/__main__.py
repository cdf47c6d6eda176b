"""`python -m bench.conditions [GROUP...]`: a volume's speed in everyday conditions, as ratios.

Without a name it measures all groups. The files are in $TMPDIR.
Exit status: 0 measured (whatever the figures say), 1 a group could not be measured, 2 usage.
"""

from __future__ import annotations

import contextlib
import sys
import tempfile
import time
from pathlib import Path

import click

from bench import fio, trees
from bench.conditions.groups import GROUPS
from bench.conditions.sampling import Run
from bench.operations.figure import table
from bench.processes import ContenderBroke, unwind_on_signals
from repl.messages.errors import ReplError
from tests.support.daemon import ROOT


@click.command(help=__doc__, context_settings={"help_option_names": ["-h", "--help"]})
@click.argument("groups", nargs=-1, type=click.Choice(list(GROUPS)))
@click.option("--only", default="", help="A regular expression for the loads, as in 'write-4k-1'.")
@click.option(
    "--rounds",
    type=click.IntRange(1, 50),
    default=Run.rounds,
    show_default=True,
    help="Samples of each load.",
)
@click.option("--no-saves", is_flag=True, help="Leave the C baseline out of `first-writes`.")
@click.option(
    "--tree", default=str(ROOT), help="Measure this commit or built folder, and not this tree."
)
def main(groups: tuple[str, ...], only: str, rounds: int, no_saves: bool, tree: str) -> None:
    """Print a table for each group as soon as it is measured."""
    unwind_on_signals()
    if reason := fio.missing():
        raise click.UsageError(f"fio with its nbd engine is the load: {reason}")
    has_broken = False
    with trees.runnable(tree) as root:
        for name in groups or GROUPS:
            began_s = time.monotonic()
            with (
                tempfile.TemporaryDirectory(prefix="repl-bench-") as folder,
                contextlib.redirect_stdout(sys.stderr),
            ):
                run = Run(Path(folder), root, only, rounds, has_saves=not no_saves)
                rows = run.selected(GROUPS[name].rows)
                try:
                    result = table(GROUPS[name].measure(run, rows)) if rows else "No load matches."
                except (ContenderBroke, ReplError, AssertionError, click.UsageError) as error:
                    result = f"BROKE: {error}"
                    has_broken = True
            click.echo(f"## {name}, in {time.monotonic() - began_s:.0f} s\n\n{result}\n")
    sys.exit(1 if has_broken else 0)


if __name__ == "__main__":
    main()
