"""The outline of all commands, for completion and for the answer to a mistyped command.

Both need to know every command, and importing them all takes twenty times as long as the start of
Python. So `python -m repl.reference` writes what they need into `outline.json`. Nothing else may
read that file: a command is always parsed and run by its own declaration.
"""

from __future__ import annotations

import json
import os
from functools import cache
from typing import Final, NotRequired, TypedDict

FILE: Final = os.path.join(os.path.dirname(__file__), "outline.json")


class Parameter(TypedDict):
    """An option or an argument."""

    name: str
    #: An option's forms, such as "-v" and "--verbose". An argument has none.
    forms: NotRequired[list[str]]
    help: NotRequired[str]
    #: How many words it takes: 0 for a flag, and -1 for any number.
    words: int
    is_repeatable: NotRequired[bool]
    #: What to offer, as keys of `repl.cli.completion.SOURCES`. The first that has a match counts.
    sources: NotRequired[list[str]]
    choices: NotRequired[list[str]]


class Command(TypedDict):
    """A command, or a group of commands."""

    summary: str
    parameters: list[Parameter]


class Outline(TypedDict):
    """The content of `FILE`."""

    #: By their words, such as "snapshot list". The program itself is "".
    commands: dict[str, Command]
    #: The keys that `replctl set` takes, each with its values if those are a few words.
    settings: dict[str, list[str]]
    #: What `replctl explain` takes, each with "code" or "key".
    topics: dict[str, str]


@cache
def read() -> Outline:
    with open(FILE, encoding="utf-8") as file:
        outline: Outline = json.load(file)
    return outline


def commands_in(group: str) -> list[str]:
    """Return the last words of the commands in a group, such as "snapshot". "" is the top."""
    parts = (words.rpartition(" ") for words in read()["commands"] if words)
    return [word for parent, _, word in parts if parent == group]
