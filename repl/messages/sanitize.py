"""Escaping of text from a client or a peer, to make it safe for terminals and logs.

An unprintable character becomes its Python escape, such as `\\n` or `\\x1b`. Backslashes are left
alone, so escaping twice changes nothing. This module has no project imports.
"""

from __future__ import annotations

from typing import Any


def escaped(text: str) -> str:
    """Return `text` on one line, with every character that is not printable escaped."""
    if text.isprintable():
        return text
    return "".join(char if char.isprintable() else ascii(char)[1:-1] for char in text)


def escaped_strings(value: Any) -> Any:
    """Return a copy of a JSON-like value in which every string is `escaped`."""
    if isinstance(value, str):
        return escaped(value)
    if isinstance(value, dict):
        return {escaped_strings(key): escaped_strings(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [escaped_strings(item) for item in value]
    return value


def printable(text: str) -> str:
    """Return text of several lines with each line `escaped`; tabs become spaces."""
    return "\n".join(map(escaped, text.replace("\t", " ").split("\n")))


def one_line(text: str) -> str:
    """Return `text` printable, with its lines joined by spaces."""
    return printable(text).strip().replace("\n", " ")


def without_password(text: str) -> str:
    """Return `text` without the user and the password of an address in it."""
    start, slashes, rest = text.partition("://")
    return f"{start}{slashes}…@{rest.rpartition('@')[2]}" if "@" in rest else text
