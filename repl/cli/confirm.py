"""Confirm an action that can lose data, by the volume's name: typed, or given as an option.

Without a terminal and without the option, the action is refused.
"""

from __future__ import annotations

import sys
from collections.abc import Callable

from repl.cli.output import write
from repl.messages.errors import NotConfirmed


def has_terminal() -> bool:
    """Return whether an operator can be asked."""
    return sys.stdin.isatty() and sys.stderr.isatty()


def confirm_by_name(
    volume: str,
    given: str | None,
    command: str,
    describe_stake: Callable[[], str],
    loss: str = "",
    kind: str = "volume",
) -> None:
    """Raise NotConfirmed unless `given`, or the typed answer, is exactly `volume`.

    command: the complete command including the name, which scripts must use.
    describe_stake: returns what would be lost. It is called only before a prompt.
    loss: the same for the refusal without a terminal, as one clause or as several lines.
    kind: what `volume` is the name of, if a command concerns a node.
    """
    if given == volume:
        return
    if given:
        raise NotConfirmed(
            f"Not done: the name given is {given!r}, but the {kind} is {volume}.",
            f"this can lose data, so the {kind}'s name must be repeated exactly",
            f"if you mean it:  {command}",
        )
    if not has_terminal():
        separator = "\n" if "\n" in loss else "; "
        raise NotConfirmed(
            "Not done: this can lose data and was not confirmed.",
            "there is no terminal to ask on" + (separator + loss if loss else ""),
            f"if you mean it, name the {kind}:  {command}",
        )
    write(sys.stderr, describe_stake())
    sys.stderr.write(f"Type the {kind}'s name to continue ({volume}): ")
    sys.stderr.flush()
    typed = sys.stdin.readline()
    if typed.rstrip("\n") != volume:
        raise NotConfirmed(
            f"Not done: what was typed is not the {kind}'s name.",
            f"expected {volume}",
            "nothing was changed; run the command again to be asked again",
        )
