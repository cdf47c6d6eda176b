"""`replctl resync`: pause, resume or throttle a resync, or start a full one."""

from __future__ import annotations

import sys

import click

from repl.api.commands import ResyncFull, ResyncLimit, ResyncPause, ResyncResume
from repl.api.declaration import Command
from repl.api.schema import VolumeStatus
from repl.api.status import read_volume
from repl.cli import parameters
from repl.cli.commands.undo import Outlook, undo_outlook
from repl.cli.confirm import confirm_by_name
from repl.cli.output import Session, pass_session
from repl.cli.targets import same_redundancy, same_volume, unchanged
from repl.messages import units
from repl.messages.errors import UsageError
from repl.messages.sanitize import one_line
from repl.messages.steps import Advice, Step

#: The values of RATE that remove the limit.
NO_LIMIT = ("none", "off", "0")
#: The handshake refusals which mean that the replicas have no known common history.
UNRELATED_RULES = frozenset({"no-common-contact", "unrelated", "not-a-member"})


@click.command()
@parameters.volume
@click.argument(
    "action",
    metavar="[pause|resume|limit]",
    type=click.Choice(["pause", "resume", "limit"]),
    required=False,
)
@click.argument("rate", metavar="[RATE]", required=False)
@click.option("--full", is_flag=True, help="Compare this node's whole replica with NODE's.")
@click.option(
    "--from", "source", metavar="NODE", type=parameters.NODE, help="With --full: the node to keep."
)
@click.option(
    "--confirm", metavar="VOL", help="With --full: the volume's name, to confirm without a prompt."
)
@pass_session
def resync(
    session: Session,
    volume: str,
    action: str | None,
    rate: str | None,
    full: bool,
    source: str | None,
    confirm: str | None,
) -> None:
    """Pause, resume or limit the resync of VOL.

    With --full --from NODE, compare this node's whole replica with NODE's and fetch the blocks that
    differ. On a terminal it asks first. To compare without overwriting, use `replctl verify`.

    `resume` also makes this node try again at once to fetch the snapshots that it lacks.

    A pause or a limit lasts until it is changed or repld exits. After a restart the configured
    limit applies again. With three replicas, give it on the primary or on the resync's target.
    """
    if full or source is not None or confirm is not None:
        _compare(session, volume, action, full, source, confirm)
        return
    if action is None:
        raise UsageError(
            "resync needs an action.",
            "it is one of: pause, resume, limit RATE, --full --from NODE",
            f"replctl resync {volume} pause",
        )
    command: Command = ResyncPause() if action == "pause" else ResyncResume()
    if action == "limit":
        command = ResyncLimit(rate_bytes_per_s=_rate(volume, rate))
    elif rate is not None:
        raise UsageError(
            f"{action} takes no rate.", "only limit does", f"replctl resync {volume} {action}"
        )
    reply = session.client.run(command, volume)
    session.done(reply, f"resync of {volume}: {action}.")


def _rate(volume: str, text: str | None) -> int:
    example = Advice(
        f"replctl resync {volume} limit RATE", Step("or", f"replctl resync {volume} limit none")
    )
    if text is None:
        raise UsageError("limit needs a rate.", "bytes per second, or none", example)
    if text in NO_LIMIT:
        return 0
    try:
        rate = units.parse_rate(text)
    except units.UnitInvalid as refusal:
        raise UsageError("The limit cannot be used.", str(refusal), example) from refusal
    if rate == 0:
        raise UsageError("The limit is zero.", "the resync would never finish", example)
    return rate


def _compare(
    session: Session,
    volume: str,
    action: str | None,
    full: bool,
    source: str | None,
    confirm: str | None,
) -> None:
    if action is not None or not full or source is None:
        raise UsageError(
            "--full and --from NODE must be given together, without an action.",
            "a full resync needs the name of the node whose replica is kept",
            Step(
                "to overwrite this replica",
                f"replctl resync {volume} --full --from NODE",
                loses="what only it has",
            ),
        )
    found = read_volume(session.client.volume_here(volume))
    # Scripts have always run this without a confirmation, unless the replicas are unrelated.
    is_asked = sys.stdin.isatty() and sys.stderr.isatty() and _may_be_accepted(found, source)
    if is_asked or _is_unrelated(found, source):
        command = f"replctl resync {volume} --full --from {source} --confirm {volume}"
        loss = f"every block that differs from {source}'s is overwritten here"
        with (
            same_volume(session.client, volume, confirm),
            same_redundancy(session.client, volume, confirm),
            unchanged("the space for an undo", confirm, lambda: _outlook(session, volume).fits),
        ):
            confirm_by_name(volume, confirm, command, lambda: _stake(session, found, source), loss)
    reply = session.client.run(ResyncFull(source=source), volume)
    session.done(reply, f"the replica of {volume} on this node is compared with {source}'s.")
    session.say("At its end, the event FULL_RESYNC_COMPARED tells what differed:  replctl events")


def _may_be_accepted(volume: VolumeStatus, source: str) -> bool:
    """Return False where the daemon is certain to refuse, so that a question would be in vain."""
    return volume["role"] != "primary" and any(peer["name"] == source for peer in volume["peers"])


def _is_unrelated(volume: VolumeStatus, source: str) -> bool:
    """Return whether this replica may hold writes that `source` lacks, which needs confirming."""
    return any(
        (handshake := peer.get("last_handshake")) and handshake["rule"] in UNRELATED_RULES
        for peer in volume["peers"]
        if peer["name"] == source and peer["connection_state"] == "refused"
    )


def _stake(session: Session, volume: VolumeStatus, source: str) -> str:
    name = volume["name"]
    if _is_unrelated(volume, source):
        lines = [
            f"The replica of {name} on this node and {source}'s have no common history:",
            f"every block that differs from {source}'s is overwritten here.",
        ]
        if volume["why"]:
            lines.append(f"Why   {one_line(volume['why'])}")
    else:
        usable = f"only {source} has a usable replica"
        if volume.get("replicas"):
            usable = "this node has no usable replica"
        lines = [
            f"Every block of {name} on this node that differs from {source}'s is overwritten,",
            f"also if {source}'s is the damaged one. Until the end, {usable}.",
            f"To see first what differs, and keep both replicas:  replctl verify {name}",
        ]
    return "\n".join([*lines, _outlook(session, name).text])


def _outlook(session: Session, volume: str) -> Outlook:
    return undo_outlook(session, volume, session.client.status()["node"], None)
