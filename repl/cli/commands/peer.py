"""`replctl connect` and `replctl disconnect`: the link of a volume to its peer."""

from __future__ import annotations

import click

from repl.api.commands import Connect, Disconnect
from repl.cli import parameters
from repl.cli.output import Session, pass_session


@click.command()
@parameters.volume
@click.argument("peer", metavar="[PEER]", type=parameters.NODE, required=False)
@pass_session
def connect(session: Session, volume: str, peer: str | None) -> None:
    """Let VOL connect to its peers again, or only to PEER.

    This node also forgets how often they have dropped out, which ends REPLICA_UNSTABLE.
    """
    reply = session.client.run(Connect(peer=peer), volume)
    session.done(reply, f"{volume} connects to {peer or 'its peers'}.")


@click.command()
@parameters.volume
@click.argument("peer", metavar="[PEER]", type=parameters.NODE, required=False)
@pass_session
def disconnect(session: Session, volume: str, peer: str | None) -> None:
    """Disconnect VOL from its peer until `connect` or a restart of repld.

    Writes in the meantime are tracked in the dirty bitmap and resynced after reconnecting. With
    three replicas, this node disconnects from both others, and PEER cannot be given.
    """
    reply = session.client.run(Disconnect(peer=peer), volume)
    session.done(reply, f"{volume} is disconnected from {peer or 'its peers'}.")
