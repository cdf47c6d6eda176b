"""Removing secrets from the configuration, and from the texts that may repeat them.

A secret is found in two ways. The configuration shows which values may be secret, and those are
removed wherever they occur. Patterns find the rest, such as the arguments of a command that is no
longer configured.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Mapping
from typing import Any, Final

from repl.config.schema import NamedTables, Table
from repl.config.settings import SCHEMA

REMOVED: Final = "[removed]"
#: A shorter word of a command would match too much harmless text.
WORD_LENGTH_MIN: Final = 6
#: A volume's keys whose value is a program and its arguments.
PROGRAM_KEYS: Final = ("snapshot_before", "snapshot_after")

_MOUNT_SECRET: Final = re.compile(r"((?:pass|key|secret)\w*=)[^,]*", re.IGNORECASE)
_SECRET_WORD: Final = r"(?:token|passw(?:or)?d|passphrase|secret|credentials?|api[_-]?key)"
_SECRET_KEY: Final = re.compile(rf"{_SECRET_WORD}$", re.IGNORECASE)
_NOT_YET: Final = rf"(?!{re.escape(REMOVED)})"
#: The first group of each pattern stays, and the rest of the match goes. A text does not show where
#: the arguments of an unknown command end, so the rest of its line goes.
_ARGUMENTS: Final = re.compile(rf"(command: *+/\S*+ ++){_NOT_YET}.+")
_PATTERNS: Final = tuple(
    re.compile(pattern, re.IGNORECASE)
    for pattern in (
        r"()-----BEGIN [A-Z ]*PRIVATE KEY-----(?s:.*?)(?:-----END [A-Z ]*-----|\Z)",
        r"(://)[^/\s@]+(?=@)",
        r"(\bBearer +)\S+",
        rf"""({_SECRET_WORD}=){_NOT_YET}(?:"[^"\n]*"|'[^'\n]*'|[^\s,&"']+)""",
    )
)


class Redactor:
    """Learns secrets from each `configuration`, and removes them from later texts."""

    def __init__(self) -> None:
        self._secrets: set[str] = set()
        #: Each configured command, and the same without its arguments.
        self._commands: dict[str, str] = {}

    def learn(self, secret: str) -> None:
        """Remove `secret` from now on, unless it is a path or too short to be recognised."""
        if len(secret) >= WORD_LENGTH_MIN and not secret.startswith("/"):
            self._secrets.add(secret)

    def configuration(self, value: Any, kind: object = SCHEMA, key: str = "") -> Any:
        """Return a parsed configuration without the values that may be secret, and learn those."""
        if _SECRET_KEY.search(key):
            return self._remove(value)
        if key == "command" and isinstance(value, dict):  # one for each node
            return {node: self._command(inner) for node, inner in value.items()}
        if key == "command":
            return self._command(value)
        if isinstance(value, dict):
            return {name: self._entry(name, inner, kind) for name, inner in value.items()}
        if isinstance(value, list):
            return [self.configuration(each, None) for each in value]
        if isinstance(value, str) and value.startswith("command:"):
            return f"command:{self._command(value.removeprefix('command:'))}"
        is_store = key in ("url", "store") or "s3:" in str(value)
        return self._remove(value) if is_store and re.search(r"[@?]", str(value)) else value

    def _entry(self, name: str, value: Any, parent: object) -> Any:
        if isinstance(parent, NamedTables):
            return self.configuration(value, parent.table)
        if not isinstance(parent, Table):
            return self.configuration(value, None, name)
        for key in parent.keys:
            if key.name == name:
                return self.configuration(value, key.kind, name)
        return self._remove(value)

    def _remove(self, value: Any) -> Any:
        if isinstance(value, dict):
            return {name: self._remove(inner) for name, inner in value.items()}
        if isinstance(value, list):
            return [self._remove(each) for each in value]
        self.learn(str(value))
        return REMOVED

    def _command(self, command: Any) -> str:
        """Return only the program of a command, which is a text or a list of words."""
        line = shlex.join(map(str, command)) if isinstance(command, list) else str(command)
        program, _, arguments = line.strip().partition(" ")
        try:
            words = shlex.split(arguments)
        except ValueError:
            words = arguments.split()
        for word in words:
            if not word.startswith("--"):
                self.learn(word)
            self.learn(word.partition("=")[2])
        self._commands[line] = f"{program} {REMOVED}" if words else program
        return self._commands[line]

    def text(self, text: str) -> str:
        """Return `text` without secrets."""
        for line in sorted(self._commands, key=len, reverse=True):
            text = text.replace(line, self._commands[line])
        text = _ARGUMENTS.sub(rf"\1{REMOVED}", text)
        for secret in sorted(self._secrets, key=len, reverse=True):
            text = text.replace(secret, REMOVED)
        for pattern in _PATTERNS:
            text = pattern.sub(rf"\1{REMOVED}", text)
        return text

    def json(self, value: Any) -> Any:
        """Return a JSON value without secrets in its strings."""
        if isinstance(value, dict):
            return {name: self.json(inner) for name, inner in value.items()}
        if isinstance(value, list):
            return [self.json(each) for each in value]
        return self.text(value) if isinstance(value, str) else value


def without_secrets(table: Mapping[str, Any]) -> dict[str, Any]:
    """Return a volume's keys without the arguments of programs and the passwords of mounts."""
    redactor = Redactor()
    kept = dict(table)
    for key in PROGRAM_KEYS:
        if key in table:
            words = table[key].split() if isinstance(table[key], str) else table[key]
            kept[key] = [words[0], REMOVED] if len(words) > 1 else list(words)
    if "start" in table:
        # The patterns also find a password among the options of a mount.
        kept["start"] = Redactor().json(redactor.configuration(table["start"], None))
        for each in kept["start"] if isinstance(kept["start"], list) else ():
            if isinstance(each, dict) and "options" in each:
                each["options"] = _MOUNT_SECRET.sub(rf"\1{REMOVED}", each["options"])
    return kept


def with_secrets(key: str, value: Any, table: Mapping[str, Any]) -> Any:
    """Reverse `without_secrets` for one key: take what was removed from the volume's `table`.

    An entry of `start` stays as it is unless it stands for exactly one entry of the table.
    """
    if key not in table:
        return value
    present = _as_list(table[key])
    redacted = _as_list(without_secrets(table)[key])
    if value == redacted:
        return present
    if key != "start" or not isinstance(value, list):
        return value

    def restored(entry: Any) -> Any:
        pairs = zip(present, redacted, strict=True)
        meant = [whole for whole, shown in pairs if shown == entry and whole not in value]
        return meant[0] if len(meant) == 1 else entry

    return [restored(entry) for entry in value]


def _as_list(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [value]
