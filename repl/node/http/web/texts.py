"""What the page may show of a text: one printable line, without secrets.

As in `replctl report`, the arguments of a program count as secret, because nothing tells a password
from another word.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import lru_cache
from typing import Any, Final

from repl.api.commands import JsonObject
from repl.api.schema import VolumeStatus
from repl.config.redaction import REMOVED, Redactor
from repl.messages.sanitize import one_line

_COMMAND: Final = "command:"


def services_of(volumes: Iterable[VolumeStatus]) -> list[str]:
    """Return the entries of the volumes' `start` lists."""
    found = []
    for volume in volumes:
        if services := volume.get("services"):
            found += [entry["service"] for entry in services["entries"]]
    return found


def presentable(content: JsonObject, services: Iterable[str] = ()) -> JsonObject:
    """Return a copy of `content` in which each text is one printable line without secrets.

    services: entries of `start` lists that the texts may name. A text does not show where the
    arguments of any other command end, so it loses all that follows the program.
    """
    commands = {each for each in services if each.startswith(_COMMAND)}
    longest_first = tuple(sorted(commands, key=len, reverse=True))
    return {key: _value(value, longest_first) for key, value in content.items()}


def _value(value: Any, commands: tuple[str, ...]) -> Any:
    if isinstance(value, str):
        return _text(value, commands if _COMMAND in value else ())
    if isinstance(value, dict):
        return {key: _value(inner, commands) for key, inner in value.items()}
    if isinstance(value, list | tuple):
        return [_value(inner, commands) for inner in value]
    return value


# Most texts recur every second, and the search for secrets takes several patterns.
@lru_cache(maxsize=8192)
def _text(text: str, commands: tuple[str, ...]) -> str:
    return one_line(_without_secrets(text, commands))


def _without_secrets(text: str, commands: tuple[str, ...]) -> str:
    before, marker, after = text.partition(_COMMAND)
    rest = marker + after
    command = next((each for each in commands if rest.startswith(each)), None)
    if command is None:
        return Redactor().text(text)
    program, *arguments = command.removeprefix(_COMMAND).split()
    shown = f"{_COMMAND}{program} {REMOVED}" if arguments else f"{_COMMAND}{program}"
    return Redactor().text(before) + shown + _without_secrets(rest.removeprefix(command), commands)
