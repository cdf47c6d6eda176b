"""`replctl mount` and `replctl umount`: a volume as a filesystem of this node, in one command."""

from __future__ import annotations

import dataclasses
import os
from typing import Any

import click

from repl.api.status import failover_blockers, read_volume
from repl.attach import operations
from repl.attach.mount.filesystems import MAKERS
from repl.attach.mount.request import MountRequest
from repl.cli import parameters
from repl.cli.commands.attach import (
    confirm_take_over,
    dead_after_option,
    driver_option,
    keep_hold_option,
    take_over_options,
)
from repl.cli.commands.role import peer_dead_statement
from repl.cli.output import Session, pass_session, write_words
from repl.cli.targets import same_holder, same_volume
from repl.messages.errors import ReplError, UsageError


@click.command()
@parameters.volume
@click.argument("directory", metavar="DIR", type=parameters.DIRECTORY)
@click.option("--promote", is_flag=True, help="Make this node the primary if it is not.")
@click.option(
    "--peer-dead",
    metavar="NODE",
    type=parameters.NODE,
    help="With --promote: confirm that NODE is down and acknowledged no write after contact was "
    "lost.",
)
@click.option(
    "--mkfs",
    type=click.Choice(sorted(MAKERS)),
    help="Create a filesystem first; refused unless VOL is blank.",
)
@click.option("--options", metavar="OPTIONS", default="", help="Options for mount(8).")
@click.option("--if-needed", is_flag=True, help="Do nothing if VOL is mounted at DIR already.")
@click.option("--allow-nonempty", is_flag=True, help="Mount even if that hides files in DIR.")
@dead_after_option
@driver_option
@take_over_options
@keep_hold_option
@pass_session
def mount(
    session: Session,
    /,
    mkfs: str | None,
    driver: str | None,
    take_over: bool,
    confirm: str | None,
    keep_hold: bool,
    **fields: Any,
) -> None:
    """Mount the filesystem on VOL at DIR: promote, attach, check, mount.

    A node of the cluster that is not the primary uses VOL over the network. If a step fails, what
    was done before it is undone.
    """
    request = MountRequest(mkfs=mkfs or "", driver=driver or "", **fields)
    volume, peer_dead = request.volume, request.peer_dead
    if peer_dead is not None and not request.promote:
        raise UsageError(
            "--peer-dead needs --promote.",
            "it only affects a promotion",
            request.command(promote=True),
        )
    if peer_dead is not None:
        write_words(peer_dead_statement(session, volume, peer_dead))
    operations.attachments(session.client).check_allowed()
    if take_over:
        with (
            same_volume(session.client, volume, confirm),
            same_holder(session.client, volume, confirm),
        ):
            confirm_take_over(volume, confirm, request.command())
    # Write to stderr even with --json: an interrupted command prints no JSON for a failed rollback.
    done = operations.mount(
        session.client, request, write_words, take_over=take_over, keep_hold=keep_hold
    )
    session.done(
        dataclasses.asdict(done) | {"warnings": _staying(session, volume)},
        f"{volume} ({done.filesystem}) is mounted on {done.directory}, as {done.device}.",
    )


@click.command()
@click.argument("directory", metavar="DIR", type=parameters.DIRECTORY)
@click.option("--demote", is_flag=True, help="Make this node a secondary of the volume afterwards.")
@click.option("--force", is_flag=True, help="Force-detach it, even if it is in use or frozen.")
@pass_session
def umount(session: Session, directory: str, demote: bool, force: bool) -> None:
    """Unmount the volume at DIR, and detach it if `replctl mount` attached it.

    With --force, unflushed writes are lost.
    """
    done = operations.umount(session.client, directory, demote=demote, force=force)
    sentence = f"{done['volume']} is unmounted from {done['directory']}"
    sentence += ", detached" if done["detached"] else ", still attached"
    sentence += ", and secondary on this node." if done["demoted"] else "."
    if done["lost"]:
        sentence += f" Unflushed writes are lost: {done['lost']}."
    session.done(done, sentence)


def _staying(session: Session, volume: str) -> list[str]:
    """Return a warning if a failover would leave the new mount behind."""
    if os.environ.get("REPL_VOLUME") == volume:
        return []
    try:
        blockers = failover_blockers(read_volume(session.client.volume(volume)))
    except ReplError:
        return []
    return [
        f"{each['why']}. To make it follow: {each['next']}"
        for each in blockers
        if each["code"] == "MOUNT_STAYS"
    ][:1]
