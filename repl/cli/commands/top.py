"""`replctl top`: the load of all volumes, again and again."""

from __future__ import annotations

import dataclasses
import json
import shutil
import sys
import time
from collections.abc import Callable, Iterator
from typing import Final

import click

from repl.api import load
from repl.api.commands import Activity
from repl.api.samples import ClusterSample
from repl.api.schema import conform
from repl.cli import screen
from repl.cli.output import Session, check_reader, pass_session, report, write_data, write_words
from repl.cli.render import top as render
from repl.cli.render.page import is_terminal
from repl.messages.errors import Refused, ReplError, UsageError

INTERVAL_S: Final = 1.0
INTERVAL_S_MIN: Final = 0.1
INTERVAL_S_MAX: Final = 3600.0


@dataclasses.dataclass(frozen=True, slots=True)
class Reading:
    """The latest sample, and the volumes' load since the one before."""

    sample: ClusterSample
    loads: list[load.VolumeLoad]


@click.command()
@click.option(
    "--interval",
    "interval_s",
    metavar="S",
    type=float,
    default=INTERVAL_S,
    help=f"The seconds between two readings.  [default: {INTERVAL_S:g}]",
)
@click.option(
    "--count", metavar="N", type=click.IntRange(min=1), help="Print N readings, and then exit."
)
@click.option(
    "--sort",
    "measure",
    type=click.Choice(list(load.MEASURES)),
    default="requests",
    help="What makes a volume the busiest.  [default: requests]",
)
@pass_session
def top(session: Session, interval_s: float, count: int | None, measure: str) -> None:
    """Show all volumes live, the busiest first: requests, throughput, latency and state.

    A terminal is redrawn until you press q. With --count or into a pipe, the readings follow each
    other. With --json, each is one line of JSON. A figure that is not known is "?", or null.
    """
    if not INTERVAL_S_MIN <= interval_s <= INTERVAL_S_MAX:
        raise click.UsageError(
            f"--interval must be {INTERVAL_S_MIN:g} to {INTERVAL_S_MAX:g} seconds."
        )
    first = _first_sample(session)
    if count is None and not session.as_json and is_terminal(sys.stdout):
        _redraw(session, first, interval_s, measure)
    else:
        _print(session, _readings(session, first, interval_s, measure, _sleep), count)


def _first_sample(session: Session) -> ClusterSample:
    try:
        return conform(ClusterSample, session.client.run(Activity()))
    except UsageError:
        raise Refused(
            "The running repld does not know this command.",
            "it is of an older release than this replctl",
            "after an upgrade, restart it:  systemctl restart repld",
            code="DAEMON_TOO_OLD",
        ) from None


def _readings(
    session: Session,
    first: ClusterSample,
    interval_s: float,
    measure: str,
    is_quit_within: Callable[[float], bool],
) -> Iterator[Reading | ReplError]:
    """Yield a reading after each interval, or the reason why there is none."""
    before: ClusterSample | None = first
    pause_s = interval_s
    while not is_quit_within(pause_s):
        began_s = time.monotonic()
        for found in screen.attempt(lambda: session.client.run(Activity())):
            if isinstance(found, ReplError):
                before = None
                yield found
            else:
                sample = conform(ClusterSample, found)
                yield Reading(sample, load.between(before, sample, measure))
                before = sample
        pause_s = max(INTERVAL_S_MIN, interval_s - (time.monotonic() - began_s))


def _sleep(pause_s: float) -> bool:
    check_reader()
    time.sleep(pause_s)
    return False


def _print(session: Session, readings: Iterator[Reading | ReplError], count: int | None) -> None:
    """Print one reading after the other. If the last of `count` has failed, raise its error."""
    for number, found in enumerate(readings, 1):
        if isinstance(found, Reading):
            _print_reading(session, found, is_first=number == 1)
        elif session.as_json:
            write_data(json.dumps({"error": found.to_json()}))
            if number == count:
                raise click.exceptions.Exit(found.exit_status)
        elif number == count:
            raise found
        else:
            report(found, as_json=False)
        if number == count:
            return


def _print_reading(session: Session, reading: Reading, *, is_first: bool) -> None:
    if session.as_json:
        fields = {
            "node": reading.sample["node"],
            "time_s": round(time.time(), 3),
            "volumes": [dataclasses.asdict(each) for each in reading.loads],
            "problems": reading.sample["problems"],
        }
        write_data(json.dumps(fields))
        return
    lines = render.table(reading.loads)
    write_data("\n".join(lines if is_first else ["", *lines]))
    for problem in reading.sample["problems"]:
        write_words(render.describe_problem(problem))


def _redraw(session: Session, first: ClusterSample, interval_s: float, measure: str) -> None:
    with screen.Screen() as terminal:
        # The states are known at once, and the rates after the first interval.
        terminal.draw(_page(Reading(first, load.between(None, first, measure)), measure))
        answered_s = time.time()
        for found in _readings(session, first, interval_s, measure, terminal.is_quit_within):
            if isinstance(found, Reading):
                answered_s = time.time()
                terminal.draw(_page(found, measure))
            else:
                terminal.draw(screen.describe_loss(found, answered_s).split("\n")[: _rows_max()])
                if terminal.is_quit_within(0):  # a daemon that hangs delays the next pause
                    return


def _page(reading: Reading, measure: str) -> list[str]:
    footer = f"{time.strftime('%H:%M:%S')}  Sorted by {measure}.  q ends this."
    columns = shutil.get_terminal_size().columns
    return render.page(reading.loads, reading.sample["problems"], footer, columns, _rows_max())


def _rows_max() -> int:
    return max(1, shutil.get_terminal_size().lines - 1)  # the cursor rests on the last row
