"""Advised commands, spelled so that a POSIX shell runs them as they are printed."""

from __future__ import annotations

import os
import shlex


def quoted(word: str) -> str:
    """Return one argument for a shell, in printable characters only."""
    if word.isprintable():
        return shlex.quote(word)
    escaped = "".join(
        char
        if char.isprintable() and char not in "%\\'-"
        else "".join(f"\\{byte:03o}" for byte in os.fsencode(char))
        for char in word
    )
    return f"\"$(printf '{escaped}')\""


def command(*words: str) -> str:
    """Return a command with its arguments."""
    return " ".join(map(quoted, words))


def chain(*commands: str) -> str:
    """Return a line that runs the commands until one fails. Empty ones are left out."""
    return " && ".join(each for each in commands if each)
