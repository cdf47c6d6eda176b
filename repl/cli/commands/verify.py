"""`replctl verify`: check the replicas of a volume in use, and heal or repair what is wrong.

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
from repl.api.replicas import other_replicas, third_of
from repl.api.schema import DifferenceStatus, VerifyRunStatus, VerifyStatus, conform
from repl.api.status import is_connected, read_volume
from repl.backup.restoring import lost
from repl.cli import parameters
from repl.cli.commands.undo import Outlook, undo_outlook
from repl.cli.commands.wait import DURATION, UNREACHABLE_GRACE_S
from repl.cli.confirm import confirm_by_name
from repl.cli.lost import warn_of_former_replicas
from repl.cli.output import Session, pass_session, report, write_words
from repl.cli.progress_line import ProgressLine
from repl.cli.render import verify as render
from repl.cli.targets import same_volume, unchanged
from repl.config import kinds
from repl.messages import units
from repl.messages.errors import DaemonUnreachable, Refused, ReplError, TimedOut, UsageError

DIFFERENT_EXIT_STATUS = 10
POLL_INTERVAL_S = 0.1
_RESTARTING = frozenset({"WORKER_SILENT", "SHUTTING_DOWN", *NODES_AWAY})
_RATE = parameters.Parsed("rate", kinds.rate)
_SIZE = parameters.Parsed("size", units.parse_size)
_LIMITS = {"--offset", "--length", "--rate", "--for", "--background"}
#: For each action, the options that go with it besides --progress.
_OPTIONS = {
    "": _LIMITS | {"--all", "--older-than", "--heal", "--alone"},
    "--resume": {"--all", "--rate", "--for", "--older-than", "--background", "--heal", "--alone"},
    "--repair": _LIMITS | {"--from", "--confirm", "--alone"},
    "--stop": {"--all"},
    "--show": {"--all"},
}


@click.command()
@parameters.optional_volume
@click.option("--all", is_flag=True, help="Verify every volume of this node, one after the other.")
@click.option("--rate", type=_RATE, help="Read at most RATE on each node, such as 200M.")
@click.option("--for", metavar="TIME", type=DURATION, help="Stop after TIME, such as 2h.")
@click.option("--offset", type=_SIZE, help="Begin at this byte.")
@click.option("--length", type=_SIZE, help="Verify only this many bytes.")
@click.option("--resume", is_flag=True, help="Continue the last verify, if it was stopped.")
@click.option(
    "--older-than",
    metavar="TIME",
    type=DURATION,
    help="Skip a volume that was verified within the last TIME.",
)
@click.option(
    "--heal",
    is_flag=True,
    help="Also repair the blocks that fail their stored checksums, from a good replica.",
)
@click.option(
    "--alone", is_flag=True, help="Check only this replica, against its stored checksums."
)
@click.option("--stop", is_flag=True, help="Stop the verify or repair that is running.")
@click.option("--show", is_flag=True, help="Print the last result, and start nothing.")
@click.option("--repair", is_flag=True, help="Overwrite the blocks that were found to differ.")
@click.option(
    "--from", metavar="NODE", type=parameters.NODE, help="With --repair: the node to keep."
)
@click.option(
    "--confirm",
    metavar="VOL",
    help="With --repair: the volume's name, to confirm without a prompt.",
)
@click.option("--background", is_flag=True, help="Return as soon as it has started.")
@click.option("--progress", "plain", is_flag=True, help="Print progress even without a terminal.")
@pass_session
def verify(session: Session, /, volume: str | None, plain: bool, **options: Any) -> int:
    """Compare the replicas of VOL while it is in use, and name the damaged one.

    It runs on any node. Without --heal it overwrites nothing but unreadable sectors. It continues
    after a restart or a lost link, and after Ctrl-C. If a verify is running already, the command
    follows that one. Without a peer in sync, this node checks its replica against its stored
    checksums (digests).

    The exit status is 0 if the replicas are equal. With --alone, or if the volume has only one
    replica, it is 0 if that replica is undamaged. It is 10 if a difference or damage remains.
    Otherwise it is 5 if the peer or a third replica is not in sync, and 6 if the verify was stopped
    before its end.
    """
    given = {
        f"--{key.replace('_', '-')}": value
        for key, value in options.items()
        if value is not None and value is not False
    }
    _check_usage(volume, given)
    if volume is not None:
        found = _with_copies(session, _run(session, volume, given, plain), given)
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
    if "--heal" in given and "--alone" in given:
        why = "a heal takes the good blocks from the peer"
        raise UsageError("--heal cannot be combined with --alone.", why, f"{example} --heal")
    for option, value in given.items():
        if option != action and option not in _OPTIONS[action]:
            what = f"{option} cannot be combined with {action or 'a plain verify'}."
            why = f"its options are: {', '.join(sorted(_OPTIONS[action]))}"
            raise UsageError(what, why, "replctl verify --help")
        if option in ("--length", "--for") and not value:
            raise UsageError(f"{option} is zero.", "nothing would be compared", example)


def _run_all(session: Session, given: dict[str, Any], plain: bool) -> int:
    """Go through all volumes. A difference outranks any other failure in the exit status."""
    results, statuses = [], [0]
    for volume in session.client.status()["volumes"]:
        if not _can_be_checked(volume, given):
            continue
        try:
            found = _with_copies(session, _run(session, volume["name"], given, plain), given)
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


def _can_be_checked(volume: dict[str, Any], given: dict[str, Any]) -> bool:
    """Return whether --all includes a volume. A closed one is included, and gives its error."""
    if volume["peers"] and "--alone" not in given:
        return True
    # A volume that is not open does not say whether it has digests.
    return volume.get("digests", True) is not None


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
    # A daemon of an earlier release refuses an argument that it does not know.
    arguments |= {key: True for key in ("heal", "alone") if f"--{key}" in given}
    if "--repair" in given:
        arguments["source"] = given["--from"]
        confirm = given.get("--confirm")

        def list_ranges() -> object:
            return _result(name, client.run(VerifyShow(), name), given)["ranges"]

        with (
            same_volume(client, name, confirm),
            unchanged("the list of differences", confirm, list_ranges),
        ):
            _confirm_repair(session, name, arguments, given)
        reply = client.run(VerifyRepair(**arguments), name)
    else:
        arguments["resume"] = "--resume" in given
        arguments["older_than_s"] = math.ceil(given.get("--older-than", 0))
        try:
            reply = _start(session, name, arguments)
        except Refused as refusal:
            # An unattended self-check would hold up the next comparison, and any self-check takes
            # the place of the stopped one that --resume is meant for.
            if refusal.code != "PEER_NOT_IN_SYNC" or given.keys() & {"--background", "--resume"}:
                raise
            return _check_alone(session, name, arguments, given, plain, refusal)
    session.say(f"{name}: {reply['reason']}.")
    if "--background" not in given:
        reply = _follow(session, name, reply, plain)
    return _result(name, reply, given)


def _with_copies(session: Session, found: dict[str, Any], given: dict[str, Any]) -> dict[str, Any]:
    """Add the snapshots and backups that have the lost ranges of a result."""
    if not found["lost_bytes"] or given.keys() & {"--stop", "--background"}:
        return found
    copies = lost.find_copies(
        session.client, found["volume"], lambda text: write_words(f"Warning: {text}.")
    )
    warn_of_former_replicas(session.client, found["volume"])
    spans = [(each["offset"], each["offset"] + each["length"]) for each in found["ranges"]]
    return found | {
        "copies": [
            each for each in copies if any(start <= each["offset"] < end for start, end in spans)
        ]
    }


def _start(session: Session, name: str, arguments: dict[str, Any]) -> dict[str, Any]:
    """Start a verify. After an upgrade, the timer may meet a daemon that cannot heal yet."""
    try:
        return session.client.run(VerifyStart(**arguments), name)
    except UsageError:
        if "heal" not in arguments:
            raise
    plain = {key: value for key, value in arguments.items() if key != "heal"}
    reply = session.client.run(VerifyStart(**plain), name)
    write_words(f"{name} is only compared: the daemon must be restarted before it can heal.")
    return reply


def _check_alone(
    session: Session,
    name: str,
    arguments: dict[str, Any],
    given: dict[str, Any],
    plain: bool,
    refusal: Refused,
) -> dict[str, Any]:
    """Check this replica in place of a comparison. Raises `refusal` unless it is damaged.

    Exit status 0 would tell a script that the replicas are equal.
    """
    try:
        reply = session.client.run(VerifyStart(**arguments, alone=True), name)
    except (Refused, UsageError):
        raise refusal from None
    if (run := _results(reply)["run"]) is None or not run["alone_on"]:
        raise refusal  # --older-than has spared it
    if is_read := run["state"] == "running":
        session.say(f"{name}: {refusal.why}, so {run['alone_on']} checks only its own replica.")
        reply = _follow(session, name, reply, plain)
    found = _result(name, reply, given | {"--alone": True})
    if found["ranges"] or found["damaged_snapshots"]:
        return found
    if is_read or "--older-than" not in given:
        extent = "" if found["complete"] else " before it was stopped"
        refusal.why += f"; a self-check has found no damage on {run['alone_on']}{extent}"
    raise refusal


def _confirm_repair(
    session: Session, name: str, arguments: dict[str, Any], given: dict[str, Any]
) -> None:
    """Raise if the daemon would refuse the repair, or if the operator does not confirm it."""
    source = given["--from"]
    found = _result(name, session.client.run(VerifyRepair(**arguments, dry_run=True), name), given)
    status = session.client.status_with(name)
    volume = next(each for each in status["volumes"] if each["name"] == name)
    others = [] if "--alone" in given else other_replicas(read_volume(volume))
    nodes = [status["node"], *(each["name"] for each in others)]
    targets = [node for node in nodes if node != source]
    limits = "".join(f" {key} {given[key]}" for key in ("--offset", "--length") if key in given)
    limits += " --alone" * ("--alone" in given)
    command = f"replctl verify {name} --repair --from {source}{limits} --confirm {name}"
    for warning in render.repair_warnings(found, source):
        write_words(warning)
    if not targets:
        stake = f"The present content of {name} on {source} counts as right from now on."
        loss = (
            "the damaged blocks count as right from then on, and a verify can no longer detect "
            "the damage"
        )
        confirm_by_name(name, given.get("--confirm"), command, lambda: stake, loss)
        return
    outlooks = [_outlook(session, volume, node, found["differing_bytes"]) for node in targets]
    target = " and ".join(targets)
    lines = [
        f"Up to {units.format_size(found['differing_bytes'])} of {name} on {target} are "
        f"overwritten with the blocks of {source}."
    ]
    if (primary := volume["export"]["primary"]) in targets:
        lines.append(f"{primary} is primary: its clients will read the new content.")
    lines += [outlook.text for outlook in outlooks]
    loss = f"the blocks that differ are overwritten on {target}"

    def undo_fits() -> object:
        return [_outlook(session, volume, node, found["differing_bytes"]).fits for node in targets]

    with unchanged("the space for an undo", given.get("--confirm"), undo_fits):
        confirm_by_name(name, given.get("--confirm"), command, lambda: "\n".join(lines), loss)
    for outlook in outlooks:
        if "--confirm" in given and not outlook.fits:
            write_words(outlook.text)


def _outlook(session: Session, volume: dict[str, Any], node: str, needed_bytes: int) -> Outlook:
    """Tell whether a node can keep what a repair overwrites. Only a connected one says so."""
    third = third_of(read_volume(volume))
    if third is None or third["name"] != node or is_connected(third):
        return undo_outlook(session, volume["name"], node, needed_bytes)
    return Outlook(
        False,
        f"UNDO UNKNOWN: {node} is not connected to this node. To see whether it has free space "
        f"for one, run there:  replctl undo list {volume['name']}",
    )


def _follow(session: Session, name: str, reply: dict[str, Any], plain: bool) -> dict[str, Any]:
    """Wait for the end of the run in `reply`, also across a restart of the daemon."""
    ordered, answered_s = reply["verify"]["run"], time.monotonic()
    try:
        with ProgressLine(plain) as line:
            while (run := reply["verify"]["run"])["state"] == "running":
                text = render.progress(
                    conform(VerifyRunStatus, run), reply["verify"]["differing_bytes"]
                )
                line.show(name, text, percent(run))
                time.sleep(POLL_INTERVAL_S)
                try:
                    reply, answered_s = session.client.run(VerifyShow(), name), time.monotonic()
                except ReplError as error:
                    is_restart = isinstance(error, DaemonUnreachable) or error.code in _RESTARTING
                    if not is_restart or time.monotonic() - answered_s > UNREACHABLE_GRACE_S:
                        raise
                if not _covers(reply["verify"] and reply["verify"]["run"], ordered):
                    raise Refused(
                        f"The {run['kind']} of {name} did not run to its end.",
                        "another command has taken its place",
                        f"replctl verify {name} --show",
                        code="VERIFY_RUNNING",
                    )
    except KeyboardInterrupt:
        session.say(f"It continues in the daemon. To stop it:  replctl verify {name} --stop")
        raise
    return reply


def _covers(run: dict[str, Any] | None, ordered: dict[str, Any]) -> bool:
    """Return whether `run` does the work of `ordered`. Its range grows with the volume."""
    if run is None or run["end_bytes"] < ordered["end_bytes"]:
        return False
    keys = ("kind", "source", "alone_on", "start_bytes")
    return all(run.get(key) == ordered.get(key) for key in keys)


def _results(reply: dict[str, Any]) -> VerifyStatus:
    """Return the `verify` object of a reply, with the fields that an earlier release lacks."""
    return conform(VerifyStatus, reply["verify"])


def _result(name: str, reply: dict[str, Any], given: dict[str, Any]) -> dict[str, Any]:
    """Return the command's JSON object.

    With a range, it has only the differences that touch it. With --alone, it has only this node's.
    """
    found = _results(reply)
    run, ranges = found["run"], found["ranges"]
    is_partial = bool(given.keys() & {"--offset", "--length", "--repair"})
    snapshots = [] if is_partial else found["damaged_snapshots"]
    if "--alone" in given and run is not None and run["alone_on"]:
        ranges = _damaged_ranges(found, run["alone_on"])
        snapshots = [each for each in snapshots if each["damaged_on"] == run["alone_on"]]
    start = given.get("--offset", 0)
    end = start + given.get("--length", math.inf)
    ranges = [r for r in ranges if r["offset"] < end and start < r["offset"] + r["length"]]
    return {
        "volume": name,
        "complete": run is not None and run["state"] == "finished" and not render.left_out(run),
        "differing_bytes": sum(each["differing_bytes"] for each in ranges),
        "lost_bytes": sum(each["differing_bytes"] for each in ranges if each["lost"]),
        "ranges": ranges,
        "copies": [],
        "damaged_snapshots": snapshots,
        "damage": found["damage"],
        "verified_s": found["verified_s"],
        "run": run,
    }


def _damaged_ranges(found: VerifyStatus, node: str) -> list[DifferenceStatus]:
    """Return the ranges with damage on a node. A joined range may hold some and name no node."""
    named = [each for each in found["ranges"] if each["lost"] or node in render.damaged_nodes(each)]
    damaged_bytes = found["damage"][node]["damaged_bytes"] if node in found["damage"] else 0
    if sum(each["differing_bytes"] for each in named) >= damaged_bytes:
        return named
    return [each for each in found["ranges"] if each["damaged_on"] in (node, None)]


def _exit_status(found: dict[str, Any], given: dict[str, Any]) -> int:
    if "--stop" in given or "--background" in given:
        return 0
    if found["differing_bytes"] or found["damaged_snapshots"]:
        return DIFFERENT_EXIT_STATUS
    is_recent = time.time() - (found["verified_s"] or 0) < given.get("--older-than", 0)
    if found["complete"] or is_recent:
        return 0
    is_finished = found["run"] is not None and found["run"]["state"] == "finished"
    return Refused.exit_status if is_finished else TimedOut.exit_status
