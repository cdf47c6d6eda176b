"""`replctl clone` and `replctl export`."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import click

from repl.api import cluster_commands as commands
from repl.api.images import FORMATS
from repl.api.orders import Reply
from repl.api.paths import absolute
from repl.cli import parameters
from repl.cli.commands import catalogue
from repl.cli.output import Session, pass_session
from repl.cli.terminal import Terminal
from repl.images import cloning, exporting
from repl.messages.errors import UsageError
from repl.messages.sanitize import one_line
from repl.messages.units import format_size
from repl.system.lifetime import interruptible


@click.command()
@parameters.volume_or_snapshot
@click.argument("name", metavar="NEW", type=parameters.VOLUME)
@click.argument("settings", metavar="[KEY=VALUE]...", nargs=-1)
@click.option(
    "--nodes",
    metavar="NODE,NODE[,NODE]",
    help="The nodes for the replicas of NEW. One of them must have a replica of VOL.",
)
@catalogue.waiting_options(None)
@pass_session
def clone(
    session: Session,
    /,
    volume: str,
    name: str,
    settings: tuple[str, ...],
    nodes: str | None,
    **waiting: Any,
) -> None:
    """Make NEW an independent copy of VOL as it is now. VOL stays in use.

    NEW gets the size, the number of replicas and the settings of VOL, and then each KEY=VALUE. It
    does not get the services, schedules, snapshot programs or snapshots of VOL, nor its Kubernetes
    claim or Proxmox label. Ctrl-C does not stop the copy.
    """
    own_settings = catalogue.lines(settings)

    def create(source: str, inherited: list[str]) -> Reply:
        return catalogue.order(
            session,
            commands.ClusterCreate,
            name,
            **waiting,
            name=name,
            source=source,
            nodes=nodes or "",
            settings="\n".join([*inherited, *own_settings.splitlines()]),
        )

    reply = cloning.clone(session.client, volume, name, create, Terminal(session))
    entry = reply["entry"]
    size = format_size(entry["size_bytes"])
    sentence = f"{name} ({size}) is a copy of {volume}. It is {catalogue.where(entry)}."
    catalogue.finish(session, reply, sentence)


@click.command()
@parameters.volume_or_snapshot
@click.argument("file", metavar="FILE", type=parameters.PATH)
@click.option(
    "--format",
    "image_format",
    type=click.Choice(FORMATS),
    help="By default the one that the name of FILE ends with, or else raw.",
)
@pass_session
def export(session: Session, volume: str, file: Path, image_format: str | None) -> None:
    """Write VOL as it is now, or a snapshot, to the new, sparse image FILE. VOL stays in use.

    Run it on any node. FILE appears only when it is complete and synced. It needs qemu-img.
    """
    if str(file) == "-":
        why = "an image cannot be written to the standard output"
        raise UsageError(f"{volume} is not exported.", why, "name a file")
    name, _, snapshot = volume.partition("@")
    path = Path(absolute(str(file)))
    image_format = image_format or exporting.format_for(path)
    with interruptible():
        job = exporting.Export(session.client, name, path, image_format, Terminal(session))
        reply = job.run(snapshot)
    session.object(reply)
    size = format_size(reply["size_bytes"])
    used = format_size(reply["used_bytes"])
    sentence = f"{volume} ({size}) is exported to {path} as {image_format}. The file takes {used}."
    session.say(one_line(sentence))
