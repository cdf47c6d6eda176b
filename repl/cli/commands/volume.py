"""`replctl volume`: start or stop one volume; accept or discard a replica of unknown origin."""

from __future__ import annotations

import click

from repl.api.commands import Adopt, Start, Stop
from repl.api.services import act_on_services
from repl.api.status import read_volume
from repl.cli import lost, parameters
from repl.cli.confirm import confirm_by_name
from repl.cli.output import Session, pass_session
from repl.cli.targets import same_redundancy, same_volume
from repl.messages.errors import UsageError
from repl.messages.sanitize import one_line


@click.group(no_args_is_help=False)
def volume() -> None:
    """Grow, stop, start or restart a volume, or manage a volume of the configuration files."""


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
@click.option(
    "--lose-data", is_flag=True, help="Continue even if the only copy of data may be lost."
)
@click.option(
    "--confirm",
    metavar="VOL",
    help="With --discard or --lose-data: the volume's name, to confirm without a prompt.",
)
@pass_session
def adopt(session: Session, name: str, discard: bool, lose_data: bool, confirm: str | None) -> None:
    """Declare the data in this node's backing of VOL to be the volume's data.

    With --discard, discard this replica instead, so that it is resynced from the peer.

    For a volume that `replctl create` made or that was imported, the command first asks its other
    nodes. It refuses to adopt while another replica may have data, and to discard while no other
    node serves the volume.
    """
    if confirm is not None and not (discard or lose_data):
        raise UsageError(
            "--confirm needs --discard or --lose-data.",
            "adopting a replica as it is loses nothing and needs no confirmation",
            f"replctl volume adopt {name}",
        )
    words = " --discard" * discard + " --lose-data" * lose_data
    command = f"replctl volume adopt {name}{words} --confirm {name}"
    if discard:
        session.client.keep_to(name)
        loss = "everything in this node's backing is overwritten, and its snapshots are deleted"
        with (
            same_volume(session.client, name, confirm),
            same_redundancy(session.client, name, confirm),
        ):
            lost.warn_of_only_copy(session.client, name)
            confirm_by_name(name, confirm, command, lambda: _stake(session, name), loss)
    elif lose_data:
        loss = "the writes that only another replica has are lost"
        with same_volume(session.client, name, confirm):
            confirm_by_name(name, confirm, command, lambda: f"{loss.capitalize()}.", loss)
    adoption = Adopt(discard=discard, lose_data=True) if lose_data else Adopt(discard=discard)
    reply = session.client.run(adoption, name)
    meaning = "fresh; it will be overwritten" if discard else "the data of the volume"
    session.done(reply, f"The replica of {name} on this node is now {meaning}.")


def _stake(session: Session, name: str) -> str:
    found = read_volume(session.client.volume_here(name))
    lines = [f"Everything in the backing of {name} on this node will be overwritten."]
    lines.append(
        f"This node's snapshots of {name} will be deleted, also suspect ones. Only those that "
        "another node holds come back."
    )
    if found["problem"] is not None:
        lines.append(f"Why   {one_line(found['problem']['what'])}")
    peers = ", ".join(
        f"{p['name']} ({p['connection_state']}, {p['disk_state']})" for p in found["peers"]
    )
    lines.append(f"It is resynced from: {one_line(peers) or 'no node, this volume has no peer'}.")
    return "\n".join(lines)
