"""The output of `replctl`: data to stdout, messages to stderr, and the global options.

`write` escapes control characters, so that no text can harm a terminal. Characters that the stream
cannot encode become "?".
"""

from __future__ import annotations

import contextlib
import json
import select
import sys
from dataclasses import dataclass
from datetime import datetime
from typing import Any, TextIO

import click

from repl.api.client import Client
from repl.messages.errors import ReplError
from repl.messages.sanitize import one_line, printable


@dataclass(frozen=True, slots=True)
class Session:
    """The global options, passed to every command.

    A command gives its result both as `object` and as text. With --json only the object is printed,
    and otherwise only the text.
    """

    client: Client
    as_json: bool

    def data(self, text: str, *, styled: bool = False) -> None:
        """Print text to stdout, unless --json is set. Raises as `write_data` does."""
        if not self.as_json:
            write_data(text, styled=styled)

    def object(self, value: dict[str, Any]) -> None:
        """Print the one JSON object of this run, if --json is set."""
        if self.as_json:
            write_data(json.dumps(value, indent=2))

    def say(self, sentence: str) -> None:
        """Print a message to stderr, unless --json is set."""
        if not self.as_json:
            write_words(sentence)

    def done(self, reply: dict[str, Any], sentence: str) -> None:
        """Print a command's result: the reply as JSON, or the reply's reason, or `sentence`.

        The reply's warnings follow.
        """
        self.object(reply)
        reason = reply.get("reason")
        self.say(one_line(reason) if isinstance(reason, str) and reason else sentence)
        for warning in reply.get("warnings", ()):
            self.say(f"Warning: {one_line(warning)}")


pass_session = click.make_pass_decorator(Session)


class ReaderGone(Exception):
    """The reader of stdout has gone (`replctl status | head -1`). The command exits silently."""


def write_data(text: str, *, styled: bool = False) -> None:
    """Write `text` to stdout; raises ReaderGone, or ReplError when it cannot be written."""
    try:
        write(sys.stdout, text, styled=styled)
        sys.stdout.flush()
    except BrokenPipeError as failure:
        raise ReaderGone from failure
    except OSError as failure:
        raise ReplError(
            "Cannot write the output.",
            failure.strerror or str(failure),
            "check where stdout goes, and run the command again",
        ) from failure


def check_reader() -> None:
    """Raise ReaderGone if stdout is a pipe without a reader (`... | grep -m 1 CODE`).

    A command that writes rarely would otherwise notice only at its next write.
    """
    poll = select.poll()
    try:
        poll.register(sys.stdout.fileno(), 0)
    except (OSError, ValueError):
        return  # stdout has no file descriptor.
    if any(happened & select.POLLERR for _, happened in poll.poll(0)):
        raise ReaderGone


def write_words(text: str) -> None:
    """Write `text` to stderr. Errors are ignored: they do not change the command's result."""
    with contextlib.suppress(OSError):
        write(sys.stderr, text)


def write(stream: TextIO, text: str, *, styled: bool = False) -> None:
    """Write `text` and a newline, escaping control characters and replacing unencodable ones.

    styled: the caller has escaped the text and then added colours, which must stay.
    """
    text = text if styled else printable(text)
    encoding = getattr(stream, "encoding", None) or "utf-8"
    stream.write(text.encode(encoding, "replace").decode(encoding) + "\n")


def format_time(time_s: object) -> str:
    """Return local time with its zone: "2026-11-22 09:12:41+01:00"; "" if `time_s` is no time."""
    if not isinstance(time_s, int | float) or isinstance(time_s, bool):
        return ""
    try:
        return datetime.fromtimestamp(time_s).astimezone().isoformat(" ", "seconds")
    except (OverflowError, ValueError, OSError):
        return ""


def report(error: ReplError, as_json: bool) -> None:
    """Show a failure: JSON on stdout, or the three lines on stderr."""
    if as_json:
        write_data(json.dumps({"error": error.to_json()}, indent=2))
        return
    shown = ReplError(
        error.what,
        error.why.replace("\n", "\n      "),
        error.advice.mapped(lambda text: text.replace("\n", "\n      ")),
        code=error.code,
    )
    write_words(shown.lines())
