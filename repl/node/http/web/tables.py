"""The form of the page's tables. `static/table.js` draws, filters and sorts them."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from repl.api.commands import JsonObject

#: A number is a time in seconds since 1970, which the browser shows in its own time zone.
Cell = str | int


def table(heads: Sequence[str], rows: Iterable[JsonObject]) -> JsonObject:
    return {"heads": heads, "rows": list(rows)}


def row(cells: Sequence[Cell], level: str = "ok", why: str = "") -> JsonObject:
    """Describe a row, whose first cell is its name. `why` is the reason for its `level`."""
    return {"cells": cells, "level": level, "why": why}
