"""`replctl wait VOL --for STATE`: return once the volume is in that state, or say why it is not.

The command polls the daemon. With a timeout, it waits that long for the daemon too, as a script
needs right after a boot. Without one, it tolerates `UNREACHABLE_GRACE_S` without a response, so
that it survives a restart of the daemon, and at the start `STARTING_GRACE_S`.
"""

from __future__ import annotations

import time
from dataclasses import dataclass

import click

from repl.api import copies, progress
from repl.api.client import NODES_AWAY, READ_TIMEOUT_S, require_here
from repl.api.replicas import are_all_in_sync
from repl.api.schema import VolumeStatus
from repl.api.status import is_connected, is_resuming, read_volume
from repl.cli import parameters
from repl.cli.output import Session, pass_session
from repl.cli.progress_line import ProgressLine
from repl.cli.witness import witness_at
from repl.health import health
from repl.health.features.services import trouble
from repl.messages import units
from repl.messages.errors import DaemonUnreachable, NoSuchThing, Refused, ReplError, TimedOut
from repl.messages.steps import Advice, Steps

POLL_INTERVAL_S = 0.25
UNREACHABLE_GRACE_S = 15.0
STARTING_GRACE_S = 3.0
REQUEST_TIMEOUT_MIN_S = 0.5
#: The other states are those of this node's replica.
OF_BOTH_NODES = ("connected", "in-sync")

DURATION = parameters.Parsed("duration", units.parse_duration)


@dataclass(frozen=True, slots=True)
class Outcome:
    """Whether the awaited state is reached; if not, the reason and the next step."""

    reached: bool
    why: str = ""
    advice: Steps = ""


@click.command()
@click.argument("name", metavar="VOL", type=parameters.VOLUME)
@click.option(
    "--for",
    "state",
    type=click.Choice(["connected", "in-sync", "promotable", "primary", "services"]),
    required=True,
    help="The state to wait for.",
)
@click.option(
    "--timeout", "timeout_s", metavar="S", type=DURATION, help="Stop waiting after S seconds."
)
@click.option("--progress", "plain", is_flag=True, help="Print progress even without a terminal.")
@pass_session
def wait(session: Session, name: str, state: str, timeout_s: float | None, plain: bool) -> None:
    """Wait until VOL is in a state.

    "services" means that all its services run on this node. Exit status 6 if that takes longer
    than --timeout. Within that time it also waits for repld to start. A node without a replica can
    wait for "connected" and "in-sync". With three replicas, "in-sync" means all three.
    """
    started_s = time.monotonic()
    with ProgressLine(plain) as line:
        volume = _wait(session, name, state, timeout_s, line)
    waited_s = round(time.monotonic() - started_s, 3)
    reached = {"volume": volume["name"], "reached": state, "waited_s": waited_s}
    session.done(reached, f"{name} is {_in_words(state)}.")


def _in_words(state: str) -> str:
    return "running its services" if state == "services" else state


def _wait(
    session: Session, name: str, state: str, timeout_s: float | None, line: ProgressLine
) -> VolumeStatus:
    now_s = last_contact_s = time.monotonic()
    deadline_s = None if timeout_s is None else now_s + timeout_s
    outcome: Outcome | None = None
    while True:
        left_s = READ_TIMEOUT_S if deadline_s is None else deadline_s - now_s
        request_timeout_s = max(min(left_s, READ_TIMEOUT_S), REQUEST_TIMEOUT_MIN_S)
        try:
            fields = session.client.volume(name, request_timeout_s)
        except ReplError as failure:
            # The clock is read once for each request. With two readings, the deadline could pass
            # between them, and a daemon that is unreachable would be reported as a timeout.
            now_s = time.monotonic()
            # Such a daemon answers, and opens the volume when its address has come.
            awaits_address = failure.code == "ADDRESS_WAITING"
            is_away = isinstance(failure, DaemonUnreachable) or failure.code in NODES_AWAY
            if not (is_away or awaits_address):
                raise
            grace_s = STARTING_GRACE_S if outcome is None else UNREACHABLE_GRACE_S
            give_up_s = last_contact_s + grace_s if deadline_s is None else deadline_s
            if awaits_address:
                last_contact_s = now_s
            elif now_s >= give_up_s or witness_at(session.client.socket_path):
                raise
            line.show(name, f"waiting: {failure.what}", None)
            if outcome is not None or awaits_address:
                outcome = Outcome(False, failure.what, failure.advice)
        else:
            now_s = last_contact_s = time.monotonic()
            volume = read_volume(fields if state in OF_BOTH_NODES else require_here(fields))
            outcome = judge(volume, state)
            if outcome.reached:
                return volume
            _show_progress(line, volume, state, outcome)
        if deadline_s is not None and now_s >= deadline_s:
            waited = units.format_duration(timeout_s or 0.0)
            raise TimedOut(
                f"{name} is not {_in_words(state)} after {waited}.",
                outcome.why if outcome else "",
                (outcome.advice if outcome else "") or f"replctl status {name}",
            )
        time.sleep(
            POLL_INTERVAL_S if deadline_s is None else min(POLL_INTERVAL_S, deadline_s - now_s)
        )


def judge(volume: VolumeStatus, state: str) -> Outcome:
    """Return whether `volume` is in `state`. Raises ReplError if it never can be."""
    finding = health.judge_volume(volume)
    why = volume["why"] or f"{volume['name']}: {finding.sentence}"
    next_step: Steps = Advice.from_json(volume)
    if volume["problem"] is not None:
        return Outcome(False, volume["problem"]["what"], Advice.from_json(volume["problem"]))
    if state == "services":
        return _judge_services(volume)
    promotable = volume["promotable"]
    if state == "primary":
        if not is_resuming(volume):
            next_step = Advice.from_json(promotable) or f"replctl promote {volume['name']}"
        return Outcome(volume["role"] == "primary", f"its role is {volume['role']}", next_step)
    if state == "promotable":
        why = promotable["reason"] or "the daemon does not say whether it can be promoted"
        return Outcome(promotable["ok"], why, Advice.from_json(promotable))
    if not volume["peers"]:
        raise NoSuchThing(
            f"{volume['name']} has no peer, so it can never be {state}.",
            "its configuration names no peer",
            f"replctl status {volume['name']}",
            code="NO_SUCH_PEER",
        )
    if state == "connected":
        return Outcome(all(map(is_connected, copies.links(volume))), why, next_step)
    return Outcome(are_all_in_sync(volume), why, next_step)


def _judge_services(volume: VolumeStatus) -> Outcome:
    if (services := volume.get("services")) is None or not services["entries"]:
        raise Refused(
            f"{volume['name']} has no services on this node, so they can never run.",
            "its configuration has no `start` list",
            f"replctl wait {volume['name']} --for primary",
            code="NO_SERVICES",
        )
    if services["state"] == "running" and volume["serving"]:
        return Outcome(True)
    if finding := trouble(volume):
        return Outcome(False, finding.sentence, finding.advice)
    return Outcome(False, f"they are {services['state']}, and its role is {volume['role']}")


def _show_progress(line: ProgressLine, volume: VolumeStatus, state: str, outcome: Outcome) -> None:
    for peer in copies.links(volume):
        if resync := peer["resync"]:
            text = progress.line(resync, progress.of_resync(peer, resync))
            line.show(volume["name"], text, progress.percent(resync))
            return
    line.show(volume["name"], f"waiting until it is {_in_words(state)}: {outcome.why}", None)
