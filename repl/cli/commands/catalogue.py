"""The verbs that change the cluster's catalogue: create, set, move, delete, import and node.

The daemon writes the change. The command then waits for its effect, in short requests.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any, TypeVar

import click

from repl.api import cluster_commands as commands
from repl.api import progress
from repl.attach.mount.filesystems import MAKERS
from repl.cli import config_edits, parameters
from repl.cli.commands.wait import DURATION
from repl.cli.confirm import confirm_by_name
from repl.cli.output import Session, pass_session
from repl.cli.progress_line import ProgressLine
from repl.vocabulary import units
from repl.vocabulary.errors import CODES, Refused, ReplError, TimedOut, UsageError
from repl.vocabulary.sanitize import one_line

#: How long one request waits, and so how often the progress is shown.
REQUEST_S = 1
TIMEOUT_S = 120.0
#: While etcd elects a leader, the wait goes on.
OUTAGE_S = 15.0
#: A volume that has just got in sync may take this long to show so in its nodes' reports.
REPORT_LAG_S = 8.0
_SIZE = parameters.Parsed("size", parameters.volume_size)

Reply = dict[str, Any]
F = TypeVar("F", bound=Callable[..., Any])


def _waiting_options(timeout_s: float | None, default: str = "no limit") -> Callable[[F], F]:
    limit = f"By default, {default}." if timeout_s is None else f"By default {timeout_s:g} s."
    timeout = click.option(
        "--timeout",
        metavar="TIME",
        type=DURATION,
        default=timeout_s and f"{timeout_s:g}",
        help=f"Stop waiting. {limit}",
    )
    background = click.option("--background", is_flag=True, help="Return once it is ordered.")
    return lambda command: timeout(background(command))


def request(session: Session, command: commands.Order | commands.ClusterList) -> Reply:
    """Run a command of the catalogue. A daemon of an older release gets a clear error."""
    try:
        return session.client.run(command)
    except UsageError:
        if "cluster" in session.client.status():
            raise
        what, why = "The running repld has no catalogue.", "it has no [cluster] table, or is older"
        raise Refused(
            what, why, "use  replctl volume create  on each node", code="NO_CATALOGUE"
        ) from None


def _order(
    session: Session,
    kind: type[commands.Order],
    subject: str,
    timeout: float | None,
    background: bool,
    **arguments: Any,
) -> Reply:
    """Give an order and wait for its effect. Raises ReplError that says which node lags."""
    began_s = time.monotonic()
    reply = request(session, kind(**arguments, wait_s=0 if background else REQUEST_S))
    answered_s = time.monotonic()
    with ProgressLine(plain=False) as line:
        while not (reply["done"] or background):
            lags = reply["waiting"]
            is_late = timeout is not None and time.monotonic() - began_s >= timeout
            if is_late or all(each["is_stuck"] for each in lags):
                raise _lagging(subject, lags)
            shown = next(each for each in lags if not each["is_stuck"])
            percent = min(shown["percent"] or 0, progress.PERCENT_MAX)
            line.show(subject, f"{shown['node']}: {shown['why']}", percent)
            try:
                reply = request(session, kind(**arguments, wait_s=REQUEST_S, only_wait=True))
                answered_s = time.monotonic()
            except Refused as error:
                if (
                    error.code != "CATALOGUE_UNAVAILABLE"
                    or time.monotonic() - answered_s > OUTAGE_S
                ):
                    raise
                time.sleep(REQUEST_S)
    return reply


def _lagging(subject: str, lags: list[Reply]) -> ReplError:
    first = next((each for each in lags if each["code"]), lags[0])
    lines = list(dict.fromkeys(one_line(f"{each['node']}: {each['why']}") for each in lags))
    code = first["code"] if first["is_stuck"] and first["code"] in CODES else "NODE_LAGS"
    return (TimedOut if code == "NODE_LAGS" else Refused)(
        f"The change of {subject} is recorded, but is not in effect everywhere.",
        "\n".join(lines[:8]),
        one_line(first["next"]) or "it goes on by itself; watch it:  replctl list",
        code=code,
    )


def _finish(session: Session, reply: Reply, sentence: str) -> None:
    session.object(reply)
    session.say(one_line(sentence) if reply["done"] else "It is ordered. Watch it:  replctl list")
    for note in reply.get("notes", ()):
        session.say(one_line(note))


def _lines(values: tuple[str, ...] | list[str]) -> str:
    if bad := [each for each in values if not each.isprintable()]:
        raise UsageError(f"{bad[0]!r} cannot be used.", "it has a control character")
    return "\n".join(values)


def _where(entry: Reply) -> str:
    primary = f", and {entry['primary']} is primary" if entry["primary"] else ""
    return f"on {' and '.join(entry['nodes'])}{primary}"


@click.command()
@click.argument("name", metavar="VOL", type=parameters.VOLUME)
@click.argument("words", metavar="SIZE [KEY=VALUE]...", nargs=-1)
@click.option(
    "--from",
    "source",
    metavar="VOL@SNAPSHOT",
    help="Begin with a full copy of that snapshot. SIZE is then that of the snapshot by default.",
)
@click.option("--only-copy", hidden=True)
@click.option(
    "--mount",
    metavar="DIR",
    type=parameters.DIRECTORY,
    help="Mount it on DIR wherever it is primary. DIR is created.",
)
@click.option("--mkfs", type=click.Choice(sorted(MAKERS)), help="Make this filesystem on it.")
@click.option("--nodes", metavar="NODE,NODE", help="By default the two with the most room.")
@click.option(
    "--backing",
    metavar="NODE=DEVICE",
    multiple=True,
    help="Keep that node's replica on this blank device, not in a file.",
)
@_waiting_options(None, f"{TIMEOUT_S:g} s, and no limit with --from")
@pass_session
def create(
    session: Session,
    /,
    name: str,
    words: tuple[str, ...],
    source: str | None,
    only_copy: str | None,
    mount: str | None,
    mkfs: str | None,
    nodes: str | None,
    backing: tuple[str, ...],
    **waiting: Any,
) -> None:
    """Create VOL on two nodes of the cluster. It takes the settings of `replctl set`.

    If a node cannot make its replica, nothing is left of the volume.
    """
    if only_copy and source:
        _copy(session, name, source, only_copy)
        return
    has_size = bool(words) and "=" not in words[0]
    if not (has_size or source):
        raise UsageError(f"{name} needs a size.", "", f"replctl create {name} 10GiB")
    size_bytes = _SIZE.convert(words[0], None, click.get_current_context()) if has_size else 0
    waiting["timeout"] = waiting["timeout"] or (None if source else TIMEOUT_S)
    mounts = [f"start+=mount:{mount}"] if mount else []
    reply = _order(
        session,
        commands.ClusterCreate,
        name,
        **waiting,
        name=name,
        size_bytes=size_bytes,
        source=source or "",
        nodes=nodes or "",
        backings=_lines(backing),
        filesystem=mkfs or "",
        settings=_lines([*mounts, *words[has_size:]]),
    )
    entry = reply["entry"]
    sentence = f"{name} ({units.format_size(entry['size_bytes'])}) is {_where(entry)}."
    if mount and (mkfs or source):
        sentence += f" It is mounted there on {mount}."
    _finish(session, reply, sentence)


def _copy(session: Session, name: str, source: str, snapshot_id: str) -> None:
    """Do the daemon's copying for `create --from`. The imports would slow every other command."""
    from repl.backup.apply import Target
    from repl.backup.clone import clone
    from repl.cli.daemon_volumes import DaemonVolumes

    address = DaemonVolumes(session.client).address(name)
    clone(Target(session.client, address, name), source, snapshot_id)
    session.object({"source": source})


@click.command("set")
@click.argument("name", metavar="VOL", type=parameters.VOLUME)
@click.argument("settings", metavar="KEY=VALUE...", nargs=-1, required=True)
@_waiting_options(TIMEOUT_S)
@pass_session
def set_(session: Session, /, name: str, settings: tuple[str, ...], **waiting: Any) -> None:
    """Change the settings of VOL on all its nodes, while it runs.

    The keys are those of a [volumes.VOL] table. KEY+=VALUE and KEY-=VALUE change a list, and KEY=
    removes a key. For example: start+=unit:postgresql snapshots.hourly=24 resync_rate_limit=100M
    """
    reply = _order(
        session, commands.ClusterSet, name, **waiting, name=name, settings=_lines(settings)
    )
    _finish(session, reply, f"{name} has its new settings {_where(reply['entry'])}.")


@click.command()
@click.argument("name", metavar="VOL", type=parameters.VOLUME)
@click.option("--from", "leaving", metavar="NODE", type=parameters.NODE, help="The node to leave.")
@click.option(
    "--to", metavar="NODE", type=parameters.NODE, help="By default the one with most room."
)
@click.option("--backing", metavar="DEVICE", help="A blank device on the new node, not a file.")
@click.option("--cancel", is_flag=True, help="End the running move, and keep the old replica.")
@_waiting_options(None)
@pass_session
def move(
    session: Session,
    /,
    name: str,
    leaving: str | None,
    to: str | None,
    backing: str | None,
    cancel: bool,
    **waiting: Any,
) -> None:
    """Move a replica of VOL to another node, with its snapshots, while VOL is in use.

    The old replica stays in sync until the new one has joined, and is then deleted. If its node is
    primary, the volume first switches to the other one. The move goes on after Ctrl-C.
    """
    if cancel == bool(leaving) or (cancel and (to or backing)):
        why = "it needs either --from NODE, or --cancel alone"
        raise UsageError(f"Cannot move {name}.", why, f"replctl move {name} --from NODE --to NODE")
    arguments: dict[str, Any] = {
        "leaving": leaving or "",
        "to": to or "",
        "backing": backing or "",
        "cancel": cancel,
    }
    reply = _order(session, commands.ClusterMove, name, **waiting, name=name, **arguments)
    _finish(session, reply, f"{name} is {_where(reply['entry'])}.")


@click.command()
@click.argument("name", metavar="VOL", type=parameters.VOLUME)
@click.option("--confirm", metavar="VOL", help="The volume's name, repeated.")
@click.option(
    "--former-on",
    metavar="NODE",
    type=parameters.NODE,
    help="Delete only the former replica that NODE has kept.",
)
@_waiting_options(TIMEOUT_S)
@pass_session
def delete(
    session: Session, /, name: str, confirm: str | None, former_on: str | None, **waiting: Any
) -> None:
    """Delete VOL from the cluster, with its data and its snapshots. Its backups stay.

    Its services are stopped. It is refused while anything else uses the volume.
    """
    request(session, commands.ClusterList())  # a node without a catalogue refuses before it asks
    what = f"the former replica of {name} on {former_on}" if former_on else name
    command = f"replctl delete {name}{f' --former-on {former_on}' if former_on else ''}"
    stake = f"All data and snapshots of {what} will be DELETED."
    stake += f" {name} itself stays." if former_on else ""
    confirm_by_name(
        name, confirm, f"{command} --confirm {name}", lambda: stake, "its data is deleted"
    )
    reply = _order(
        session, commands.ClusterDelete, name, **waiting, name=name, former_on=former_on or ""
    )
    _finish(session, reply, f"Deleted {what}.")


@click.command("import")
@click.argument("name", metavar="VOL", type=parameters.VOLUME)
@click.option("--only-edit-files", is_flag=True, hidden=True)
@_waiting_options(TIMEOUT_S)
@pass_session
def import_(session: Session, /, name: str, only_edit_files: bool, **waiting: Any) -> None:
    """Take VOL from the files of its two nodes into the catalogue, while it is in use.

    Each node then removes the volume's table from its files.
    """
    if only_edit_files:
        session.object({"files": config_edits.remove_table(session.client, name)})
        return
    until_s = time.monotonic() + REPORT_LAG_S
    while True:
        try:
            reply = _order(session, commands.ClusterImport, name, **waiting, name=name)
            break
        except Refused as error:
            if error.code != "PEER_NOT_IN_SYNC" or time.monotonic() >= until_s:
                raise
            time.sleep(REQUEST_S)
    _finish(session, reply, f"{name} is in the catalogue, {_where(reply['entry'])}.")


@click.group()
def node() -> None:
    """Drain, resume or remove a node of the cluster."""


_node_argument = click.argument("name", metavar="NODE", type=parameters.NODE)


@node.command()
@_node_argument
@click.option("--replicas", is_flag=True, help="Also move its replicas to other nodes.")
@_waiting_options(None)
@pass_session
def drain(session: Session, /, name: str, replicas: bool, **waiting: Any) -> None:
    """Move the primaries of NODE away, as for a reboot. It gets no new replica until `resume`."""
    waiting["timeout"] = waiting["timeout"] or (None if replicas else TIMEOUT_S)
    reply = _order(session, commands.NodeDrain, name, **waiting, node=name, replicas=replicas)
    has = "no replica of the catalogue's volumes" if replicas else "no primary"
    _finish(session, reply, f"{name} has {has}. To use it again:  replctl node resume {name}")


@node.command()
@_node_argument
@pass_session
def resume(session: Session, name: str) -> None:
    """Use NODE again. No volume moves back by itself."""
    reply = _order(session, commands.NodeResume, name, TIMEOUT_S, False, node=name)
    _finish(session, reply, f"{name} takes primaries and replicas again.")


@node.command()
@_node_argument
@_waiting_options(None)
@pass_session
def remove(session: Session, /, name: str, **waiting: Any) -> None:
    """Remove NODE, which must be empty or down. The replicas of one that is down are rebuilt now.

    It does not remove the machine's voter. `replctl node resume` takes the removal back.
    """
    reply = _order(session, commands.NodeRemove, name, **waiting, node=name)
    _finish(session, reply, f"{name} is removed from the cluster.")
