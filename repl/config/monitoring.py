"""The `[hook]` table, and the reading of the web page's token and certificate."""

from __future__ import annotations

import difflib
import os
import re
import ssl
from dataclasses import dataclass
from typing import Any, Final

from repl.config import kinds
from repl.config.schema import KeyPosition, Kind, setting
from repl.messages.events import EVENTS, SEVERITIES, WARNING

#: The page does not limit attempts, so a token must be too long to guess.
_TOKEN: Final = re.compile(rb"[!-~]{16,256}")


def _command(value: Any, place: KeyPosition) -> tuple[str, ...]:
    if isinstance(value, str) and len(value.split()) != 1:
        # No shell splits it, so it would be taken for one path.
        raise ValueError('must be a list like ["/usr/local/bin/notify", "--to", "ops"]')
    words: tuple[str, ...] = kinds.NAMES.parse(value, place)
    if not words or not os.path.isabs(words[0]) or any("\0" in word for word in words):
        raise ValueError("must begin with the absolute path of a program, and contain no NUL")
    return words


COMMAND = Kind("a list of texts", _command, placeholder=())


def _event_codes(value: Any, place: KeyPosition) -> tuple[str, ...]:
    codes: tuple[str, ...] = kinds.NAMES.parse(value, place)
    for code in codes:
        if code not in EVENTS:
            close = difflib.get_close_matches(code.upper(), EVENTS, n=1)
            hint = f"; did you mean '{close[0]}'?" if close else ""
            place.report(f"{code!r} is not the code of an event{hint}")
    return codes


@dataclass(frozen=True, slots=True)
class HookSettings:
    command: tuple[str, ...] = setting(
        COMMAND,
        "The absolute path of the program, and its arguments. No shell interprets them.",
        example='command = ["PROGRAM"]',
    )
    severity: str = setting(
        kinds.choice(*SEVERITIES, "none"),
        'Run it for events of at least this severity. With `"none"`, only `events` counts.',
        default=WARNING,
    )
    events: tuple[str, ...] = setting(
        Kind("a list of [event codes](events.md)", _event_codes),
        "Run it for these events too, whatever their severity.",
        default=(),
        default_text="none",
    )
    timeout_s: float = setting(
        kinds.seconds(0.1, 3600), "How long it may run before it is killed.", default=30.0
    )

    def selects(self, code: str, severity: str) -> bool:
        """Return whether the hook is to run for such an event."""
        wanted = () if self.severity == "none" else SEVERITIES[SEVERITIES.index(self.severity) :]
        return code in self.events or severity in wanted


def read_token(path: str) -> bytes:
    """Return the token in a file. Raises ValueError with a message for the user."""
    try:
        with open(path, "rb") as file:
            token = file.read(1024).strip()
    except OSError as error:
        raise ValueError(f"{path}: {error.strerror}") from error
    if not _TOKEN.fullmatch(token):
        raise ValueError(
            f"{path} must hold 16 to 256 ASCII characters without spaces; "
            "openssl rand -hex 16 makes such a token"
        )
    return token


def web_context(certificate: str, key: str) -> ssl.SSLContext:
    """Return the page's TLS context. Raises ValueError with a message for the user."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    try:
        # Without a password, OpenSSL would ask for one on the terminal.
        context.load_cert_chain(certificate, key, password="")
    except OSError as error:
        reason = error.strerror or str(error)
        raise ValueError(f"{certificate} and {key} cannot be used together: {reason}") from error
    return context
