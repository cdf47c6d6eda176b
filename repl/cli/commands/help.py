"""`replctl help [COMMAND]...`: the same as `replctl [COMMAND]... --help`."""

from __future__ import annotations

import click


@click.command("help")
@click.argument("words", metavar="[COMMAND]...", nargs=-1)
@click.pass_context
def help_(context: click.Context, words: tuple[str, ...]) -> None:
    """Show the overview of the commands, or the help of COMMAND."""
    root = context.find_root()
    root.command.main([*words, "--help"], root.info_name, standalone_mode=False)
