"""`python -m bench.counts`: what a request of 4 KiB costs on each path, counted by callgrind."""

from __future__ import annotations

from pathlib import Path

import click

from bench import markdown
from bench.counts.counting import count


@click.command(help=__doc__)
@click.option(
    "--profiles",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    help="Keep each row's file for callgrind_annotate in this directory.",
)
def main(profiles: Path | None) -> None:
    """Print one table."""
    rows = [
        [name, f"{each.instructions:,.0f}", *(f"{figure:.2f}" for figure in each[1:])]
        for name, each in count(profiles).items()
    ]
    head = "For each request | Instructions | System calls | Clock readings | Turns"
    click.echo("\n".join(markdown.table(rows, head)))


if __name__ == "__main__":
    main()
