"""From the bytes of a configuration file, as any editor saves them, to its TOML table.

Encodings and line ends are read as they are meant. Text that is not TOML is never guessed at: the
message shows the line, and names the cause if it is a common one.
"""

# The patterns name typographic characters.

from __future__ import annotations

import json
import re
import tomllib
import unicodedata
from typing import Any

from repl.messages.sanitize import escaped, without_password

#: UTF-32 comes first, because its little-endian mark begins with that of UTF-16.
_WIDE_ENCODINGS = ("utf-32-le", "utf-32-be", "utf-16-le", "utf-16-be")
_MARK = "\ufeff"
_UNDECODED = re.compile("[\udc80-\udcff]")
_KEY = r"\s*[\w.\"'-]+\s*"
#: What a line that is not TOML looks like, and the cause. The first match counts.
_CAUSES = (
    (r".*[‘’‚“”„«»″]", 'it has typographic quotes; use straight ones: "'),
    (r".*[‐‑‒–—−]", "it has a typographic dash; use a hyphen: -"),
    (r"\s*(;|//|/\*)|.*[\"'\]\w]\s+(;|//)", "a comment begins with #"),
    (r".*;\s*$", "a line does not end with a semicolon"),
    (r"\s*(resource\s.*|global|common)\s*\{", "this is DRBD's syntax; see from-drbd in the manual"),
    (_KEY + r"=\s*(?i:true|false|yes|no|on|off)\s*$", "write true or false, in lower case"),
    (_KEY + r"=\s*$", "the value is missing"),
    (_KEY + r"=\s*[^\s\"'\[{]", 'text needs quotes, as in  size = "10G"'),
    (_KEY + r"=\s*\[\s*[A-Za-z/]", 'text needs quotes, as in  peers = ["PEER"]'),
    (_KEY + r"=[^\"']*(\"[^\"]*|'[^']*)$", "a quote is not closed"),
    (r"\s*[\w.-]+(\s*:|\s+[^\s=])[^=]*$", "write a setting as  key = value"),
)
_LINE_CHARACTERS_MAX = 80


def decode(data: bytes) -> str:
    """Return the text with "\\n" as line end. A byte that is not UTF-8 becomes a lone surrogate.

    Raises ValueError with a message for the user.
    """
    # DOS ends a file with Ctrl-Z.
    return re.sub(r"\r\n?", "\n", _characters(data).lstrip(_MARK).removesuffix("\x1a"))


def encode_like(data: bytes, text: str) -> bytes:
    """Reverse `decode`: return `text` with the encoding, mark and first line end of `data`."""
    characters, encoding = _characters(data), _encoding(data)
    if line_end := re.search(r"\r\n?|\n", characters):
        text = text.replace("\n", line_end[0])
    mark = _MARK if characters.startswith(_MARK) else ""
    return (mark + text).encode(encoding, "surrogateescape")


def _encoding(data: bytes) -> str:
    for encoding in _WIDE_ENCODINGS:
        if data.startswith(_MARK.encode(encoding)):
            return encoding
    if len(data) > 1 and data[:2].count(0) == 1:
        return "utf-16-le" if data[0] else "utf-16-be"
    return "utf-8"


def _characters(data: bytes) -> str:
    encoding = _encoding(data)
    try:
        return data.decode(encoding, "surrogateescape" if encoding == "utf-8" else "strict")
    except UnicodeDecodeError as failure:
        name = encoding[: len("utf-16")].upper()
        raise ValueError(f"it begins as {name}, but is cut off or damaged") from failure


def parse(data: bytes) -> dict[str, Any]:
    """Return the table in a file's bytes. Raises ValueError with a message for the user."""
    text = decode(data)
    if "\0" in text:
        raise ValueError("it contains NUL bytes, so it is not text or was not written completely")
    try:
        table = tomllib.loads(text)
    except RecursionError as failure:
        raise ValueError("it is nested too deeply") from failure
    except tomllib.TOMLDecodeError as failure:
        raise ValueError(_explained(str(failure), text.split("\n"))) from failure
    # Another encoding does no harm in a comment, but a path must not be guessed.
    if _UNDECODED.search(text) and (key := _undecoded_key(table)):
        raise ValueError(f"{escaped(key)} is not UTF-8; save the file as UTF-8")
    return table


def _undecoded_key(table: dict[str, Any]) -> str:
    """Return the first key that has a byte that is not UTF-8 in its name or its value."""
    for key, value in table.items():
        if isinstance(value, dict) and (inner := _undecoded_key(value)):
            return f"{key}.{inner}"
        if _UNDECODED.search(json.dumps([key, value], ensure_ascii=False, default=str)):
            return key
    return ""


def _explained(message: str, lines: list[str]) -> str:
    """Return tomllib's message with the line that it is about, and the cause if it is known."""
    if at := re.search(r"\(at line (\d+), column \d+\)$", message):
        line = lines[int(at[1]) - 1]
    else:
        line = next((each for each in reversed(lines) if each.strip()), "")
        message += "; the file may be cut off"
    shown = escaped(without_password(line).replace("\t", " ").strip(" ")[:_LINE_CHARACTERS_MAX])
    cause = _cause(message, line.partition("#")[0][: 4 * _LINE_CHARACTERS_MAX])
    return f"{message}:  {shown}" + (f"  ({cause})" if cause else "")


def _cause(message: str, line: str) -> str:
    if message.startswith(("Cannot overwrite", "Cannot declare")):
        return "it is given twice"
    if _UNDECODED.search(line):
        return "it is not UTF-8; save the file as UTF-8"
    for char in line:
        if not char.isprintable() and char != "\t":
            name = unicodedata.name(char, "a control character").lower()
            return f"it has an invisible character: U+{ord(char):04X}, {name}"
    return next((cause for pattern, cause in _CAUSES if re.match(pattern, line)), "")
