"""`replctl events [VOL] [--follow]`: show past events, and optionally follow new ones.

Following survives a restart of the daemon: the command reconnects and asks for the events after the
last number that it saw. A gap is shown as an `EVENTS_LOST` line.
"""

from __future__ import annotations

import json
import sys
import time
from typing import Any

import click

from repl.cli import parameters
from repl.cli.output import Session, check_reader, format_time, pass_session, write_data
from repl.messages.errors import DaemonUnreachable
from repl.messages.sanitize import one_line

#: Shown without --after and --last.
LAST_SHOWN = 100
LAST_SHOWN_FOLLOWING = 10
RETRY_INTERVAL_S = 1.0
_COLOURS = {"warning": "yellow", "error": "red"}


@click.command()
@parameters.optional_volume
@click.option("--follow", is_flag=True, help="Show new events until interrupted.")
@click.option(
    "--after", metavar="N", type=click.IntRange(0), help="Only events with a higher number."
)
@click.option("--last", metavar="N", type=click.IntRange(0), help="Only the newest N past events.")
@pass_session
def events(
    session: Session, volume: str | None, follow: bool, after: int | None, last: int | None
) -> None:
    """Show the events of VOL, or of the node and all its volumes.

    With the global --json, print one object; with --follow too, one object per line.
    """
    if last is None and after is None:
        last = LAST_SHOWN_FOLLOWING if follow else LAST_SHOWN
    found = list(session.client.events(after, volume, follow=False))
    cursor = max([after or 0, *(_number(event) for event in found)])
    if last is not None:
        found = found[-last:] if last else []
    if not follow and session.as_json:
        session.object({"events": found})
        return
    for event in found:
        _show(session, event)
    if follow:
        _follow(session, volume, cursor)


def _follow(session: Session, volume: str | None, cursor: int) -> None:
    """Show events until interrupted. Wait for a daemon that is unreachable."""
    is_unreachable = False
    while True:
        try:
            for event in session.client.events(cursor, volume, follow=True, alive=check_reader):
                is_unreachable = False
                cursor = _number(event)
                _show(session, event)
        except DaemonUnreachable as failure:
            if not is_unreachable:
                is_unreachable = True
                session.say(f"{one_line(failure.what)} Waiting for it.")
        check_reader()
        time.sleep(RETRY_INTERVAL_S)


def _number(event: dict[str, Any]) -> int:
    number = event.get("number")
    return number if isinstance(number, int) else 0


def _show(session: Session, event: dict[str, Any]) -> None:
    text = json.dumps(event) if session.as_json else line(event, sys.stdout.isatty())
    write_data(text, styled=True)


def line(event: dict[str, Any], coloured: bool = False) -> str:
    """Return an event as one line: number, local time, severity, volume, code, sentence."""
    severity = one_line(str(event.get("severity", "")))
    shown = f"{severity:<7}"
    if coloured and severity in _COLOURS:
        shown = click.style(shown, fg=_COLOURS[severity])
    text = one_line(str(event.get("text", "")))
    suppressed = event.get("suppressed")
    if suppressed:
        text += f"  (and {one_line(str(suppressed))} more like it before)"
    volume = one_line(str(event.get("volume") or "-"))
    code = one_line(str(event.get("code", "")))
    when = format_time(event.get("time_s"))[:19]  # without the zone
    return f"{_number(event):>6}  {when:19}  {shown}  {volume}  {code}  {text}"
