"""Confirm an action that can lose data, by the volume's name: typed, or given as an option.

Without a terminal and without the option, the action is refused.
"""

from __future__ import annotations

import sys
from collections.abc import Callable

from repl.cli.output import write
from repl.messages.errors import NotConfirmed


def confirm_by_name(
    volume: str, given: str | None, command: str, describe_stake: Callable[[], str], loss: str = ""
) -> None:
    """Raise NotConfirmed unless `given`, or the typed answer, is exactly `volume`.

    command: the complete command including the name, which scripts must use.
    describe_stake: returns what would be lost. It is called only before a prompt.
    loss: the same in one clause, for the refusal without a terminal.
    """
    if given == volume:
        return
    if given:
        raise NotConfirmed(
            f"Not done: the name given is {given!r}, but the volume is {volume}.",
            "this can lose data, so the volume's name must be repeated exactly",
            f"if you mean it:  {command}",
        )
    if not (sys.stdin.isatty() and sys.stderr.isatty()):
        raise NotConfirmed(
            "Not done: this can lose data and was not confirmed.",
            "there is no terminal to ask on" + (f"; {loss}" if loss else ""),
            f"if you mean it, name the volume:  {command}",
        )
    write(sys.stderr, describe_stake())
    sys.stderr.write(f"Type the volume's name to continue ({volume}): ")
    sys.stderr.flush()
    typed = sys.stdin.readline()
    if typed.rstrip("\n") != volume:
        raise NotConfirmed(
            "Not done: what was typed is not the volume's name.",
            f"expected {volume}",
            "nothing was changed; run the command again to be asked again",
        )
