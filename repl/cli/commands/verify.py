"""`replctl verify`: compare the replicas of a volume in use, and repair what differs.

The daemons do the work. The command starts it, follows it by polling, and prints the result.
"""

from __future__ import annotations

import math
import time
from typing import Any

import click

from repl.api.client import NODES_AWAY
from repl.api.commands import VerifyRepair, VerifyShow, VerifyStart, VerifyStop
from repl.api.progress import percent
from repl.cli import parameters
from repl.cli.commands.undo import undo_outlook
from repl.cli.commands.wait import DURATION, UNREACHABLE_GRACE_S
from repl.cli.confirm import confirm_by_name
from repl.cli.output import Session, pass_session, report, write_words
from repl.cli.progress_line import ProgressLine
from repl.cli.render import verify as render
from repl.config import kinds
from repl.vocabulary import units
from repl.vocabulary.errors import DaemonUnreachable, Refused, ReplError, TimedOut, UsageError

DIFFERENT_EXIT_STATUS = 10
POLL_INTERVAL_S = 0.1
_RESTARTING = frozenset({"WORKER_SILENT", "SHUTTING_DOWN", *NODES_AWAY})
_NEVER: dict[str, Any] = {"ranges": [], "verified_s": None, "run": None}
_RATE = parameters.Parsed("rate", kinds.rate)
_SIZE = parameters.Parsed("size", units.parse_size)
_LIMITS = {"--offset", "--length", "--rate", "--for", "--background"}
#: For each action, the options that go with it besides --progress.
_OPTIONS = {
    "": _LIMITS | {"--all", "--older-than", "--heal", "--alone"},
    "--resume": {"--all", "--rate", "--for", "--older-than", "--background"},
    "--repair": _LIMITS | {"--from", "--confirm"},
    "--stop": {"--all"},
    "--show": {"--all"},
}


@click.command()
@parameters.optional_volume
@click.option("--all", is_flag=True, help="Every volume that has a peer, one after the other.")
@click.option("--rate", type=_RATE, help="Read at most RATE on each node, such as 200M.")
@click.option("--for", metavar="TIME", type=DURATION, help="Stop after TIME, such as 2h.")
@click.option("--offset", type=_SIZE, help="Begin at this byte.")
@click.option("--length", type=_SIZE, help="Cover only so many bytes.")
@click.option("--resume", is_flag=True, help="Continue the last verify, if it was stopped.")
@click.option(
    "--older-than",
    metavar="TIME",
    type=DURATION,
    help="Only if not verified within TIME.",
)
@click.option("--heal", is_flag=True, help="Also overwrite the blocks that are proven damaged.")
@click.option("--alone", is_flag=True, help="Check only this replica, against its digests.")
@click.option("--stop", is_flag=True, help="Stop the verify or repair that is running.")
@click.option("--show", is_flag=True, help="Print the last result, and start nothing.")
@click.option("--repair", is_flag=True, help="Overwrite the blocks that were found to differ.")
@click.option(
    "--from", metavar="NODE", type=parameters.NODE, help="With --repair: the node to keep."
)
@click.option("--confirm", metavar="VOL", help="With --repair: the name, instead of being asked.")
@click.option("--background", is_flag=True, help="Return as soon as it has started.")
@click.option("--progress", "plain", is_flag=True, help="Print progress even without a terminal.")
@pass_session
def verify(session: Session, /, volume: str | None, plain: bool, **options: Any) -> int:
    """Compare the replicas of VOL while it is in use.

    It runs on any node and overwrites nothing but unreadable sectors. It goes on after a restart
    or a lost link, and after Ctrl-C. If a verify is running already, the command follows that one.

    Exit status 0 if the replicas are equal, 10 if they differ, and 6 if it was stopped before its
    end without a difference.
    """
    given = {
        f"--{key.replace('_', '-')}": value
        for key, value in options.items()
        if value is not None and value is not False
    }
    _check_usage(volume, given)
    if volume is not None:
        found = _run(session, volume, given, plain)
        session.object(found)
        session.data(render.result(found))
        return _exit_status(found, given)
    return _run_all(session, given, plain)


def _check_usage(volume: str | None, given: dict[str, Any]) -> None:
    example = f"replctl verify {volume or 'VOL'}"
    if (volume is None) != ("--all" in given):
        raise UsageError("verify needs a volume.", "give either its name or --all", example)
    action = next((option for option in given if option in _OPTIONS), "")
    if ("--repair" in given) != ("--from" in given):
        raise UsageError(
            "--repair and --from NODE must be given together.",
            "a repair needs the name of the node whose replica is right",
            f"{example} --repair --from NODE",
        )
    for option, value in given.items():
        if option != action and option not in _OPTIONS[action]:
            what = f"{option} does not go with {action or 'a plain verify'}."
            why = f"its options are: {', '.join(sorted(_OPTIONS[action]))}"
            raise UsageError(what, why, "replctl verify --help")
        if option in ("--length", "--for") and not value:
            raise UsageError(f"{option} is zero.", "nothing would be compared", example)


def _run_all(session: Session, given: dict[str, Any], plain: bool) -> int:
    """Go through all volumes. A difference outranks any other failure in the exit status."""
    results, statuses = [], [0]
    for volume in session.client.status()["volumes"]:
        if not volume["peers"]:
            continue
        try:
            found = _run(session, volume["name"], given, plain)
        except ReplError as error:
            results.append({"volume": volume["name"], "error": error.to_json()})
            statuses.append(error.exit_status)
            if not session.as_json:
                report(error, as_json=False)
            continue
        results.append(found)
        statuses.append(_exit_status(found, given))
        session.data(render.result(found))
    session.object({"volumes": results})
    return max(statuses)


def _run(session: Session, name: str, given: dict[str, Any], plain: bool) -> dict[str, Any]:
    """Do what the options ask for one volume, and return its result."""
    client = session.client
    if "--show" in given:
        return _result(name, client.run(VerifyShow(), name), given)
    if "--stop" in given:
        return _result(name, client.run(VerifyStop(), name), given)
    arguments = {
        "offset": given.get("--offset", 0),
        "length": given.get("--length", 0),
        "rate_bytes_per_s": given.get("--rate", 0),
        "duration_s": math.ceil(given.get("--for", 0)),
    }
    if "--repair" in given:
        arguments["source"] = given["--from"]
        _confirm_repair(session, name, arguments, given)
        reply = client.run(VerifyRepair(**arguments), name)
    else:
        arguments |= {key: True for key in ("heal", "alone") if f"--{key}" in given}
        arguments["resume"] = "--resume" in given
        arguments["older_than_s"] = math.ceil(given.get("--older-than", 0))
        reply = client.run(VerifyStart(**arguments), name)
    session.say(f"{name}: {reply['reason']}.")
    if "--background" not in given:
        reply = _follow(session, name, reply, plain)
    return _result(name, reply, given)


def _confirm_repair(
    session: Session, name: str, arguments: dict[str, Any], given: dict[str, Any]
) -> None:
    """Raise if the daemon would refuse the repair, or if the operator does not confirm it."""
    source = given["--from"]
    found = _result(name, session.client.run(VerifyRepair(**arguments, dry_run=True), name), given)
    status = session.client.status_with(name)
    volume = next(each for each in status["volumes"] if each["name"] == name)
    nodes = [status["node"], *(peer["name"] for peer in volume["peers"])]
    target = next(node for node in nodes if node != source)
    outlook = undo_outlook(session, name, target, found["differing_bytes"])
    lines = [
        f"Up to {units.format_size(found['differing_bytes'])} of {name} on {target} are "
        f"overwritten with the blocks of {source}."
    ]
    if volume["export"]["primary"] == target:
        lines.append(f"{target} is primary: its clients will read the new content.")
    limits = "".join(f" {key} {given[key]}" for key in ("--offset", "--length") if key in given)
    command = f"replctl verify {name} --repair --from {source}{limits} --confirm {name}"
    loss = f"the blocks that differ are overwritten on {target}"
    confirm_by_name(
        name, given.get("--confirm"), command, lambda: "\n".join([*lines, outlook.text]), loss
    )
    if "--confirm" in given and not outlook.fits:
        write_words(outlook.text)


def _follow(session: Session, name: str, reply: dict[str, Any], plain: bool) -> dict[str, Any]:
    """Wait for the end of the run in `reply`, also across a restart of the daemon."""
    ordered, answered_s = reply["verify"]["run"], time.monotonic()
    try:
        with ProgressLine(plain) as line:
            while (run := reply["verify"]["run"])["state"] == "running":
                text = render.progress(run, reply["verify"]["differing_bytes"])
                line.show(name, text, percent(run))
                time.sleep(POLL_INTERVAL_S)
                try:
                    reply, answered_s = session.client.run(VerifyShow(), name), time.monotonic()
                except ReplError as error:
                    is_restart = isinstance(error, DaemonUnreachable) or error.code in _RESTARTING
                    if not is_restart or time.monotonic() - answered_s > UNREACHABLE_GRACE_S:
                        raise
                if not _covers((reply["verify"] or _NEVER)["run"], ordered):
                    raise Refused(
                        f"The {run['kind']} of {name} did not run to its end.",
                        "another command has taken its place",
                        f"replctl verify {name} --show",
                        code="VERIFY_RUNNING",
                    )
    except KeyboardInterrupt:
        session.say(f"It goes on in the daemon. To stop it:  replctl verify {name} --stop")
        raise
    return reply


def _covers(run: dict[str, Any] | None, ordered: dict[str, Any]) -> bool:
    """Return whether `run` does the work of `ordered`. Its range grows with the volume."""
    if run is None or run["end_bytes"] < ordered["end_bytes"]:
        return False
    return all(run[key] == ordered[key] for key in ("kind", "source", "start_bytes"))


def _result(name: str, reply: dict[str, Any], given: dict[str, Any]) -> dict[str, Any]:
    """Return the command's JSON object. With a range, it has only the differences that touch it."""
    found = reply["verify"] or _NEVER
    start = given.get("--offset", 0)
    end = start + given.get("--length", math.inf)
    ranges = [r for r in found["ranges"] if r["offset"] < end and start < r["offset"] + r["length"]]
    return {
        "volume": name,
        "complete": found["run"] is not None and found["run"]["state"] == "finished",
        "differing_bytes": sum(each["differing_bytes"] for each in ranges),
        "ranges": ranges,
        "verified_s": found["verified_s"],
        "run": found["run"],
    }


def _exit_status(found: dict[str, Any], given: dict[str, Any]) -> int:
    if "--stop" in given or "--background" in given:
        return 0
    if found["differing_bytes"]:
        return DIFFERENT_EXIT_STATUS
    is_recent = time.time() - (found["verified_s"] or 0) < given.get("--older-than", 0)
    return 0 if found["complete"] or is_recent else TimedOut.exit_status
