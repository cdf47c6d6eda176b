"""`replctl status --watch`: the status again and again, with what the volumes did in between.

A terminal is redrawn in place. Any other stream gets one reading after the other. A status is never
left standing as if it were current: when the daemon stops answering, that is shown instead.
"""

from __future__ import annotations

import json
import shutil
import sys
import time
from collections.abc import Callable, Iterator
from typing import Any

from repl.api.activity import Activity, Latency, between
from repl.api.status import read_node
from repl.cli import screen
from repl.cli.output import check_reader, write_data
from repl.cli.render.page import is_terminal
from repl.cli.render.status import render_status
from repl.health.summaries import Line
from repl.messages import units
from repl.messages.errors import NoSuchThing, PermissionRefused, ReplError

Status = dict[str, Any]


def watch_status(
    read: Callable[[], Status], interval_s: float, *, as_json: bool, verbose: bool
) -> None:
    """Show what `read` returns until the user ends it. Raises if the first reading is refused."""
    before: Status | None = None
    answered_s: float | None = None

    def show_reading(show: Callable[[str], None]) -> None:
        nonlocal before, answered_s
        for found in screen.attempt(read):
            if isinstance(found, ReplError):
                if answered_s is None and isinstance(found, NoSuchThing | PermissionRefused):
                    raise found
                before = None
                error = {"error": found.to_json()}
                show(json.dumps(error) if as_json else screen.describe_loss(found, answered_s))
            else:
                show(json.dumps(found) if as_json else _text(before, found, verbose))
                before = found
                answered_s = time.time()

    if as_json or not is_terminal(sys.stdout):
        while True:
            show_reading(write_data if as_json else _append)
            check_reader()
            time.sleep(interval_s)
    with screen.Screen() as terminal:
        while True:
            show_reading(lambda text: terminal.draw(_fitted(text)))
            if terminal.is_quit_within(interval_s):
                return


def _text(before: Status | None, after: Status, verbose: bool) -> str:
    earlier = {each["name"]: each for each in read_node(before)["volumes"]}
    activity = {}
    for volume in read_node(after)["volumes"]:
        name = volume["name"]
        if name in earlier and (found := between(earlier[name], volume)) is not None:
            activity[name] = list(_activity_lines(found))
    # A terminal may have room for only a few volumes.
    return render_status(after, sys.stdout, verbose=verbose, activity=activity, worst_first=True)


def _activity_lines(found: Activity) -> Iterator[Line]:
    yield "Read", _row(units.format_rate(found.read_bytes_per_s), found.read)
    yield "Write", _row(units.format_rate(found.write_bytes_per_s), found.write)
    for label, latency in (("Flush", found.flush), ("Peer", found.peer), ("Sync", found.sync)):
        if latency is not None:
            yield label, _row("", latency)


def _row(rate: str, latency: Latency | None) -> str:
    if latency is None:
        return rate
    median, p99 = _milliseconds(latency.median_s), _milliseconds(latency.p99_s)
    return f"{f'{latency.per_s:.0f}/s':9}  median {median:9}  99 % in {p99:9}  {rate}"


def _milliseconds(duration_s: float) -> str:
    return f"{duration_s * 1000:.{2 if duration_s < 0.01 else 0}f} ms"


def _append(text: str) -> None:
    write_data(f"--- {time.strftime('%H:%M:%S')}\n{text}", styled=True)


def _fitted(text: str) -> list[str]:
    lines = text.split("\n")
    # The footer takes one row, and the cursor rests on another.
    lines_max = max(1, shutil.get_terminal_size().lines - 2)
    footer = f" {time.strftime('%H:%M:%S')}  Ctrl-C ends this."
    if len(lines) > lines_max:
        footer += f" {len(lines) - lines_max} more lines do not fit; name one volume."
    return [*lines[:lines_max], footer]
