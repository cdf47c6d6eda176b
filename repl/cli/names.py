"""Volume and node names on the command line, validated before the daemon is contacted."""

from __future__ import annotations

from typing import Any

import click

from repl.config.constants import NAME_PATTERN, NAME_RULE
from repl.vocabulary.errors import UsageError


class Name(click.ParamType[str]):
    """A click type that accepts what the configuration accepts as a name, and nothing else."""

    def __init__(self, noun: str) -> None:
        self.name = noun

    def convert(self, value: Any, param: Any, ctx: Any) -> str:
        """Return `value` if it is a name; raises UsageError with the rule."""
        text = str(value)
        if not NAME_PATTERN.fullmatch(text):
            raise UsageError(
                f"{text!r} cannot be the name of a {self.name}.",
                f"a name is {NAME_RULE}",
                "see the names in use:  replctl status",
            )
        return text

    def shell_complete(
        self, ctx: click.Context, param: click.Parameter, incomplete: str
    ) -> list[Any]:
        """Offer the names that the daemon has."""
        from repl.cli.completion import live_names

        return live_names(self.name, ctx, incomplete)


VOLUME = Name("volume")
NODE = Name("node")
