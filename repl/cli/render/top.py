"""The table of `replctl top`. Only its last column has spaces, so `awk` and `sort` can read it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from repl.api.load import VolumeLoad
from repl.api.samples import State
from repl.api.schema import ProblemStatus
from repl.messages import units
from repl.messages.sanitize import one_line

HEADS: Final = ("VOLUME", "PRIMARY", "REQ/S", "R_MB/S", "W_MB/S", "AVG_MS", "P99_MS", "STATE")
_NUMBERS: Final = ("REQ/S", "R_MB/S", "W_MB/S", "AVG_MS", "P99_MS")
#: The least width of a column of numbers, so that the table stands still while they change.
_NUMBER_COLUMNS: Final = 6
#: A terminal that is too narrow loses these columns, in this order.
_DISPENSABLE: Final = ("P99_MS", "PRIMARY", "AVG_MS")
#: Columns are dropped or cut to leave this much for the state, if it needs that.
_STATE_COLUMNS: Final = len("resyncing 62.1 %")
_NAME_COLUMNS_MIN: Final = 12
_PROBLEMS_MAX: Final = 3
_GAP: Final = "  "
_UNKNOWN: Final = "?"
_NONE: Final = "-"


def table(loads: Sequence[VolumeLoad], columns: int | None = None) -> list[str]:
    """Return the heads and a line for each volume, within `columns` if that is given."""
    rows = [dict(zip(HEADS, each, strict=True)) for each in (HEADS, *map(_cells, loads))]
    widths = {head: max(len(row[head]) for row in rows) for head in HEADS}
    for head in _NUMBERS:
        widths[head] = max(widths[head], _NUMBER_COLUMNS)
    if columns is not None:
        widths = _narrowed(widths, columns)
    return [_line(row, widths)[:columns].rstrip() for row in rows]


def describe_problem(problem: ProblemStatus) -> str:
    """Return the line on a node that has not answered."""
    return one_line(f"No answer from {problem.get('node')}: {problem['why']}  [{problem['code']}]")


def page(
    loads: Sequence[VolumeLoad],
    problems: Sequence[ProblemStatus],
    footer: str,
    columns: int,
    rows_max: int,
) -> list[str]:
    """Return at most `rows_max` lines for a terminal. The least busy volumes are left out."""
    notes = [describe_problem(each) for each in problems]
    if len(notes) > _PROBLEMS_MAX:
        notes = [one_line(f"No answer from {', '.join(each['node'] for each in problems)}")]
    if not loads:
        notes.append("There is no volume.")
    shown = loads[: max(1, rows_max - len(notes) - 2)]  # the heads and the footer take two
    if len(shown) < len(loads):
        footer = f"{len(loads) - len(shown)} more volumes do not fit.  {footer}"
    lines = [*table(shown, columns), *notes, footer]
    return [line[:columns] for line in lines[:rows_max]]


def _narrowed(widths: dict[str, int], columns: int) -> dict[str, int]:
    widths = dict(widths)

    def excess() -> int:
        before_state = sum(width + len(_GAP) for head, width in widths.items() if head != "STATE")
        return before_state + min(widths["STATE"], _STATE_COLUMNS) - columns

    for head in _DISPENSABLE:
        if excess() > 0:
            del widths[head]
    if excess() > 0 and widths["VOLUME"] > _NAME_COLUMNS_MIN:
        widths["VOLUME"] = max(_NAME_COLUMNS_MIN, widths["VOLUME"] - excess())
    return widths


def _line(row: dict[str, str], widths: dict[str, int]) -> str:
    cells = []
    for head, width in widths.items():
        cell = row[head]
        if len(cell) > width:
            # Generated names often differ only at their ends.
            kept = (width - 1) // 2
            cell = f"{cell[: width - 1 - kept]}~{cell[-kept:]}"
        cells.append(cell.rjust(width) if head in _NUMBERS else cell.ljust(width))
    return _GAP.join(cells)


def _cells(load: VolumeLoad) -> tuple[str, ...]:
    no_latency = _UNKNOWN if load.requests_per_s is None else _NONE
    no_primary = _UNKNOWN if load.state == State.UNKNOWN else _NONE
    return (
        one_line(load.name),
        one_line(load.primary or no_primary),
        _UNKNOWN if load.requests_per_s is None else f"{load.requests_per_s:.0f}",
        _megabytes(load.read_bytes_per_s),
        _megabytes(load.write_bytes_per_s),
        _milliseconds(load.latency_mean_s) or no_latency,
        _milliseconds(load.latency_p99_s) or no_latency,
        one_line(_state(load)),
    )


def _megabytes(rate_bytes_per_s: float | None) -> str:
    return _UNKNOWN if rate_bytes_per_s is None else f"{rate_bytes_per_s / 1e6:.1f}"


def _milliseconds(duration_s: float | None) -> str:
    if duration_s is None:
        return ""
    return f"{duration_s * 1000:.{2 if duration_s < 0.1 else 0}f}"


def _state(load: VolumeLoad) -> str:
    resync = load.resync
    if resync is None:
        return load.state
    text = f"{resync['percent']:.1f} % to {resync['to']}"
    if resync["is_paused"]:
        text += ", paused"
    elif resync["eta_s"] is not None:
        text += f", {units.describe_duration(resync['eta_s'])} left"
    if load.state == State.RESYNCING:
        return f"{load.state} {text}"
    return f"{load.state}, resyncing {text}"
