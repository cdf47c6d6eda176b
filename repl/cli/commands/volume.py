"""`replctl volume`: start or stop one volume; accept or discard a replica of unknown origin."""

from __future__ import annotations

import click

from repl.api.commands import Adopt, Start, Stop
from repl.api.status import read_volume
from repl.cli import lost, parameters
from repl.cli.commands.switch import act_on_services
from repl.cli.confirm import confirm_by_name
from repl.cli.output import Session, pass_session
from repl.vocabulary.errors import UsageError
from repl.vocabulary.sanitize import one_line


@click.group(no_args_is_help=False)
def volume() -> None:
    """Less common operations on a volume."""


@volume.command()
@click.argument("name", metavar="VOL", type=parameters.VOLUME)
@pass_session
def start(session: Session, name: str) -> None:
    """Start VOL on this node as a secondary, unless it runs already.

    The daemon starts its volumes by itself, except under Pacemaker.
    """
    session.done(session.client.run(Start(), name), f"{name} is started on this node.")


@volume.command()
@click.argument("name", metavar="VOL", type=parameters.VOLUME)
@parameters.drop_clients
@pass_session
def stop(session: Session, name: str, drop_clients: bool) -> None:
    """Stop VOL on this node: stop its services, demote it, and close its backing.

    It stays stopped until `volume start` or a restart of the daemon. Other volumes keep running.
    With --drop-clients, a local mount or device is synced first.
    """
    lost.warn_of_only_copy(session.client, name)
    reply = act_on_services(session.client, name, Stop(drop_clients=drop_clients))
    session.done(reply, f"{name} is stopped on this node.")


@volume.command()
@click.argument("name", metavar="VOL", type=parameters.VOLUME)
@click.option("--discard", is_flag=True, help="Mark this replica as fresh, to be overwritten.")
@click.option("--confirm", metavar="VOL", help="With --discard: the volume's name, repeated.")
@pass_session
def adopt(session: Session, name: str, discard: bool, confirm: str | None) -> None:
    """Declare the data in this node's backing of VOL to be the volume's data.

    With --discard, discard this replica instead, so that it is resynced from the peer.
    """
    if confirm is not None and not discard:
        raise UsageError(
            "--confirm goes with --discard.",
            "adopting a replica as it is loses nothing and needs no confirmation",
            f"replctl volume adopt {name}",
        )
    if discard:
        lost.warn_of_only_copy(session.client, name)
        command = f"replctl volume adopt {name} --discard --confirm {name}"
        loss = "everything in this node's backing is overwritten"
        confirm_by_name(name, confirm, command, lambda: _stake(session, name), loss)
    reply = session.client.run(Adopt(discard=discard), name)
    meaning = "fresh; it will be overwritten" if discard else "the data of the volume"
    session.done(reply, f"The replica of {name} on this node is now {meaning}.")


def _stake(session: Session, name: str) -> str:
    found = read_volume(session.client.volume_here(name))
    lines = [f"Everything in the backing of {name} on this node will be overwritten."]
    if found["problem"] is not None:
        lines.append(f"Why   {one_line(found['problem']['what'])}")
    peers = ", ".join(
        f"{p['name']} ({p['connection_state']}, {p['disk_state']})" for p in found["peers"]
    )
    lines.append(f"It is resynced from: {one_line(peers) or 'no node, this volume has no peer'}.")
    return "\n".join(lines)
