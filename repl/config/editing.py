"""Taking a volume out of a configuration file, while every other line stays as it is."""

from __future__ import annotations

import re
from typing import Any

from repl.config.text import parse

_HEADER = re.compile(rb"(\xef\xbb\xbf)?\s*\[")


def without_volume(data: bytes, name: str) -> bytes:
    """Return a file's content without the tables of that volume.

    Raises ValueError if the volume is written in another form than `[volumes.NAME]`.
    """
    expected = _normalised(parse(data), name)
    own = re.compile(rb"\s*volumes\s*\.\s*([\"']?)%b\1\s*[].]" % re.escape(name.encode()))
    kept: list[bytes] = []
    #: The comments and blank lines since the volume's last key. They may be about the next table.
    trailing: list[bytes] = []
    is_inside = False
    for line in data.splitlines(keepends=True):
        if header := _HEADER.match(line):
            kept += trailing if is_inside else []
            is_inside = bool(own.match(line, header.end()))
        if not is_inside:
            kept.append(line)
        elif line.strip()[:1] in (b"", b"#"):
            trailing.append(line)
        else:
            trailing = []
    result = b"".join(kept + (trailing if is_inside else []))
    try:
        is_right = _normalised(parse(result), None) == expected
    except ValueError:
        is_right = False
    if not is_right:
        raise ValueError(f"it does not have {name} as a plain [volumes.{name}] table in UTF-8")
    return result


def _normalised(table: dict[str, Any], dropped: str | None) -> dict[str, Any]:
    volumes = {key: value for key, value in table.get("volumes", {}).items() if key != dropped}
    return table | {"volumes": volumes}
