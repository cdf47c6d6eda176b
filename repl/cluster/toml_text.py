"""Writing TOML, for the kinds of values that a valid configuration holds."""

from __future__ import annotations

import json
import re
from typing import Any


def to_toml(table: dict[str, Any], path: tuple[str, ...] = ()) -> str:
    """Return the text that `tomllib` reads as `table`, which is found under `path`."""
    tables = {key: value for key, value in table.items() if isinstance(value, dict)}
    lines = [
        f"{_key(key)} = {_value(value)}\n" for key, value in table.items() if key not in tables
    ]
    if path and (lines or not tables):
        lines.insert(0, f"[{'.'.join(map(_key, path))}]\n")
    parts = ["".join(lines), *(to_toml(value, (*path, key)) for key, value in tables.items())]
    return "\n".join(filter(None, parts))


def _key(key: str) -> str:
    return key if re.fullmatch(r"[A-Za-z0-9_-]+", key) else _value(key)


def _value(value: object) -> str:
    if isinstance(value, list):
        return f"[{', '.join(map(_value, value))}]"
    if isinstance(value, dict):
        return "{" + ", ".join(f"{_key(key)} = {_value(each)}" for key, each in value.items()) + "}"
    # JSON's form is TOML's too, except that TOML forbids a bare DEL. A date is valid for no key,
    # and becomes text.
    return json.dumps(value, ensure_ascii=False, default=str).replace("\x7f", "\\u007f")
