"""`replctl volume restart`: repeat the daemon's request until all replicas have restarted."""

from __future__ import annotations

import math
import time
from dataclasses import dataclass, field
from typing import Any, Final

import click

from repl.api.client import NODES_AWAY
from repl.api.commands import Restart
from repl.api.services import services_timeout_s
from repl.cli import parameters
from repl.cli.commands.wait import DURATION, POLL_INTERVAL_S
from repl.cli.output import Session, pass_session
from repl.cli.terminal import Terminal
from repl.health.remarks import listed
from repl.messages.errors import DaemonUnreachable, ReplError, TimedOut
from repl.messages.sanitize import one_line
from repl.messages.settings import restart_in_turn
from repl.messages.steps import Advice, Step
from repl.system.lifetime import interruptible

Reply = dict[str, Any]

#: Without --timeout, a replica may be away for this long. A resync may take any time.
STALLED_S: Final = 120.0
#: By action: a row of the dry run, and the line that follows the step.
_WORDS: Final = {
    "restart": ("restart   {name} on {node}", "{node} restarts its replica."),
    "switch": ("switch    {name} to {node}", "{node} is primary."),
    "make-follower": ("exchange  {node} becomes the follower", "{node} is the follower."),
}


@dataclass(slots=True)
class _Run:
    """What the replies have told so far."""

    name: str
    only_pending: bool
    #: The steps that were taken, or in a dry run that would be.
    steps: list[Reply] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    first_primary: str | None = None
    #: Whether the primary may be another node by now.
    may_have_moved: bool = False

    def way_on(self) -> Advice:
        """Return the steps that finish an interrupted restart."""
        again = restart_in_turn(self.name, only_pending=self.only_pending)
        advice = Advice(Step("to go on", again))
        if self.may_have_moved:
            back = f"replctl switch {self.name} --to {self.first_primary}"
            advice += Step("then, if the primary has moved", back)
        return advice


@click.command()
@click.argument("name", metavar="VOL", type=parameters.VOLUME)
@click.option(
    "--pending",
    "only_pending",
    is_flag=True,
    help="Restart only the replicas that have a setting which waits for a restart.",
)
@parameters.drop_clients
@click.option("--dry-run", is_flag=True, help="Show the steps, and change nothing.")
@click.option(
    "--timeout",
    metavar="TIME",
    type=DURATION,
    help=f"Take no step after this time. By default, a replica may be away for {STALLED_S:g} s.",
)
@pass_session
def restart(
    session: Session,
    name: str,
    only_pending: bool,
    drop_clients: bool,
    dry_run: bool,
    timeout: float | None,
) -> None:
    """Restart the replicas of VOL in turn, so that their new settings take effect.

    Run it on any node. All replicas must be in sync, and it waits for that after each step. Before
    the primary's turn, VOL switches to the secondary, and afterwards it switches back. So its
    services restart twice, and a holder's I/O pauses.

    After Ctrl-C, the step that has begun finishes by itself. Repeat the command to go on.
    """
    run = _Run(name, only_pending)
    arguments = {"only_pending": only_pending, "drop_clients": drop_clients, "dry_run": dry_run}
    try:
        with interruptible():
            reply = _follow(session, run, arguments, timeout)
    except KeyboardInterrupt:
        session.say(f"The step that has begun finishes by itself. Next, {run.way_on()}")
        raise
    result = {key: reply[key] for key in ("name", "dry_run", "restarted", "primary")}
    changed = bool(run.steps) and not dry_run
    result |= {"changed": changed, "steps": run.steps, "warnings": run.warnings}
    if dry_run and run.steps:
        session.data("\n".join(["This would:", *(f"  {_row(name, each)}" for each in run.steps)]))
    session.done(result, one_line(_outcome(result)))


def _follow(session: Session, run: _Run, arguments: Reply, timeout: float | None) -> Reply:
    """Return the last reply. Raises ReplError."""
    until_s = time.monotonic() + (math.inf if timeout is None else timeout)
    request_s = services_timeout_s(session.client, run.name)
    progress = ""
    while True:
        moved_s = time.monotonic()
        # A line of progress ends before a step's own line is printed.
        with Terminal(session).waiting(run.name) as show:
            while True:
                reply = _request(session, run, Restart(**arguments, progress=progress), request_s)
                progress = reply["progress"]
                if (waiting := reply["waiting"]) is None:
                    break
                now_s = time.monotonic()
                if not waiting["is_stalled"]:
                    moved_s = now_s
                if now_s >= until_s or (timeout is None and now_s - moved_s >= STALLED_S):
                    raise _unfinished(run, waiting["why"])
                show(waiting["why"], waiting["percent"])
                time.sleep(POLL_INTERVAL_S)
        _note(session, run, reply)
        if reply["done"]:
            return reply
        if time.monotonic() >= until_s:
            raise _unfinished(run, "the time is over; a step that has begun finishes by itself")


def _unfinished(run: _Run, why: str) -> TimedOut:
    advice = Advice(Step("see why", f"replctl status {run.name}", where="each node"), run.way_on())
    return TimedOut(f"The restart of {run.name} has not finished.", one_line(why), advice)


def _request(session: Session, run: _Run, command: Restart, timeout_s: float) -> Reply:
    try:
        return session.client.run(command, run.name, timeout_s)
    except ReplError as error:
        is_away = isinstance(error, DaemonUnreachable) or error.code in NODES_AWAY
        if command.progress and is_away:
            error.advice += run.way_on()
        raise


def _note(session: Session, run: _Run, reply: Reply) -> None:
    """Keep what a reply tells, and print the step that it has taken."""
    run.warnings += [each for each in reply["warnings"] if each not in run.warnings]
    if reply["dry_run"]:
        run.steps = reply["steps"]
    elif reply["steps"]:
        run.first_primary = reply["primary"]
        run.may_have_moved = any(each["action"] == "switch" for each in reply["steps"])
    elif (step := reply["taken"]) is not None:
        run.steps.append(step)
        session.say(one_line(_WORDS[step["action"]][1].format(node=step["node"])))


def _row(name: str, step: Reply) -> str:
    row = _WORDS[step["action"]][0].format(name=name, node=step["node"])
    return one_line(f"{row}, for {listed(step['settings'])}" if step["settings"] else row)


def _outcome(result: Reply) -> str:
    name = result["name"]
    if not (result["steps"] or result["restarted"]):
        return f"Nothing has changed. No setting of {name} waits for a restart."
    if result["dry_run"]:
        return "This was a dry run. Nothing has changed."
    primary = f", and {result['primary']} is primary" if result["primary"] else ""
    return f"{name} has restarted on {listed(result['restarted'])}. It is in sync{primary}."
