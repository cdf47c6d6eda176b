"""`replctl switch` and `replctl services`: move a volume with its services; stop or retry them."""

from __future__ import annotations

import click

from repl.api.commands import ServicesStart, ServicesStop, Switch
from repl.api.services import act_on_services
from repl.api.status import primary_services, read_volume
from repl.cli import parameters
from repl.cli.output import Session, pass_session
from repl.messages.sanitize import one_line


@click.command()
@parameters.volume
@click.option("--to", metavar="NODE", type=parameters.NODE, help="The new primary.")
@parameters.drop_clients
@pass_session
def switch(session: Session, volume: str, to: str | None, drop_clients: bool) -> None:
    """Make another node the primary of VOL, and run its services there.

    Run it on any node. Without --to, the secondary becomes primary; if neither node is primary,
    this one does. If the new primary cannot be promoted or its services fail, VOL moves back.
    With three replicas, --to may name the follower, which first takes the secondary's place.
    """
    reply = act_on_services(session.client, volume, Switch(to=to, drop_clients=drop_clients))
    primary = one_line(str(reply.get("primary")))
    sentence = f"{volume} is primary on {primary}{'' if reply.get('switched') else ' already'}."
    if reply.get("unformatted"):
        sentence += f" Its services wait for a filesystem:  replctl status {volume}"
    elif primary_services(read_volume(reply.get("volume"))) == "waiting":
        sentence += f" Its services wait:  replctl status {volume}"
    session.done(reply, sentence)


@click.group()
def services() -> None:
    """Stop or retry the services in a volume's `start` list."""


@services.command()
@parameters.volume
@pass_session
def start(session: Session, volume: str) -> None:
    """Start the services of VOL on its primary, after a failure or `services stop`.

    Run it on any node. It also clears the services' earlier failures on all nodes. If the
    services mount several volumes, it accepts one that has gone back in time, and names it.
    """
    reply = act_on_services(session.client, volume, ServicesStart())
    found = read_volume(reply.get("volume")).get("services")
    if found is not None and "running" in (found["state"], found["peer_state"]):
        session.done(reply, f"The services of {volume} are running.")
    elif read_volume(reply.get("volume")).get("standby"):
        session.done(reply, f"The services of {volume} will start when the standby is activated.")
    else:
        session.done(reply, f"The services of {volume} will start where it becomes primary.")


@services.command()
@parameters.volume
@pass_session
def stop(session: Session, volume: str) -> None:
    """Stop the services of VOL on this node, which stays primary.

    They stay stopped until `services start`, a change of the primary, or a restart of the daemon.
    """
    reply = act_on_services(session.client, volume, ServicesStop())
    sentence = f"The services of {volume} are stopped on this node."
    if not reply.get("changed", True):
        primary = reply["volume"]["export"]["primary"]
        sentence = f"Nothing has changed. No service of {volume} was running on this node."
        if primary and reply["volume"]["role"] != "primary":
            sentence += f" To stop them, on {one_line(primary)}:  replctl services stop {volume}"
    session.done(reply, sentence)
