"""`replctl status --watch`: the status again and again, with what the volumes did in between.

A terminal is redrawn in place. Any other stream gets one reading after the other. A status is never
left standing as if it were current: when the daemon stops answering, that is shown instead.
"""

from __future__ import annotations

import contextlib
import json
import queue
import shutil
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any, NoReturn

from repl.api.activity import Activity, Latency, between
from repl.api.remarks import ago, moment
from repl.api.status import read_node
from repl.api.summaries import Line
from repl.cli.output import check_reader, write_data
from repl.cli.render.page import RED, Page, is_terminal
from repl.cli.render.status import render_status
from repl.messages import units
from repl.messages.errors import DaemonUnreachable, NoSuchThing, PermissionRefused, ReplError

Status = dict[str, Any]

#: A daemon that takes longer than this to answer is shown as lost, while the request goes on.
ANSWER_S = 3.0
_HOME, _CLEAR_LINE, _CLEAR_BELOW = "\x1b[H", "\x1b[2K", "\x1b[J"
#: Use the second screen, hide the cursor, and cut off long lines. Then the reverse.
_ENTER, _LEAVE = "\x1b[?1049h\x1b[?25l\x1b[?7l", "\x1b[?7h\x1b[?25h\x1b[?1049l"


def watch_status(
    read: Callable[[], Status], interval_s: float, *, as_json: bool, verbose: bool
) -> NoReturn:
    """Show what `read` returns until interrupted. Raises if the first reading is refused."""
    before: Status | None = None
    answered_s: float | None = None
    with _screen(as_json) as show:
        while True:
            for found in _attempt(read):
                if isinstance(found, ReplError):
                    if answered_s is None and isinstance(found, NoSuchThing | PermissionRefused):
                        raise found
                    before = None
                    error = {"error": found.to_json()}
                    show(json.dumps(error) if as_json else _lost(found, answered_s))
                else:
                    show(json.dumps(found) if as_json else _text(before, found, verbose))
                    before, answered_s = found, time.time()
            check_reader()
            time.sleep(interval_s)


def _attempt(read: Callable[[], Status]) -> Iterator[Status | ReplError]:
    """Yield the result of one reading, and before it an error each time that it is overdue."""
    results: queue.SimpleQueue[Status | Exception] = queue.SimpleQueue()

    def run() -> None:
        try:
            results.put(read())
        except Exception as failure:  # The main thread shows or raises it.
            results.put(failure)

    threading.Thread(target=run, daemon=True).start()
    while True:
        try:
            result = results.get(timeout=ANSWER_S)
        except queue.Empty:
            yield DaemonUnreachable(
                "repld does not respond.",
                f"it has sent no status for over {ANSWER_S:g} s",
                "check it:  systemctl status repld",
            )
            continue
        if isinstance(result, Exception) and not isinstance(result, ReplError):
            raise result
        yield result
        return


def _lost(error: ReplError, answered_s: float | None) -> str:
    page = Page(sys.stdout)
    page.add(" UNKNOWN  ", f"{error.what}  [{error.code}]", RED)
    if answered_s is not None:
        page.add(
            "   Lost      ", f"the last status came at {moment(answered_s)}, {ago(answered_s)}"
        )
    page.add("   Why       ", error.why)
    page.add("   Next      ", error.next_step)
    return page.text()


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


@contextlib.contextmanager
def _screen(as_json: bool) -> Iterator[Callable[[str], None]]:
    """Yield the function that shows one reading. Restore the terminal at the end."""
    if as_json or not is_terminal(sys.stdout):
        yield write_data if as_json else _append
        return
    # Without a handler, the signal would end the process and leave the cursor hidden.
    handler = signal.signal(signal.SIGTERM, lambda number, _frame: sys.exit(128 + number))
    try:
        _control(_ENTER)
        yield _redraw
    finally:
        signal.signal(signal.SIGTERM, handler)
        _control(_LEAVE)


def _append(text: str) -> None:
    write_data(f"--- {time.strftime('%H:%M:%S')}\n{text}", styled=True)


def _redraw(text: str) -> None:
    # The footer takes one row, and the cursor rests on another.
    lines, room = text.split("\n"), max(1, shutil.get_terminal_size().lines - 2)
    footer = f" {time.strftime('%H:%M:%S')}  Ctrl-C ends this."
    if len(lines) > room:
        footer += f" {len(lines) - room} more lines do not fit; name one volume."
    shown = "\n".join(_CLEAR_LINE + line for line in (*lines[:room], footer))
    write_data(_HOME + shown + _CLEAR_BELOW, styled=True)


def _control(sequence: str) -> None:
    with contextlib.suppress(OSError):
        sys.stdout.write(sequence)
        sys.stdout.flush()
