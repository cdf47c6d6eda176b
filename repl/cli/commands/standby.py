"""The commands of `replctl backup` for a standby.

They import `repl.backup` on use, so that help and completion do not load its libraries.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any, Final

import click

from repl.api.standby import EVERY_S
from repl.cli import parameters, stores
from repl.cli.confirm import confirm_by_name
from repl.cli.output import Session, format_time, pass_session
from repl.cli.targets import same_history, same_volume
from repl.cli.terminal import Terminal
from repl.messages.units import format_size, parse_duration

if TYPE_CHECKING:
    from repl.backup.store.manifest import Manifest

EVERY_S_MAX: Final = 86400
CONFIRM: Final = click.option(
    "--confirm", metavar="VOL", help="The volume's name, to confirm without a prompt."
)
_VOLUME: Final = click.argument("volume", metavar="VOL", type=parameters.VOLUME)


def amounts(manifest: Manifest, written_bytes: int) -> str:
    taken, written = format_time(manifest.made_at_s), format_size(written_bytes)
    return f"backup {manifest.id}, taken {taken} on {manifest.node}: {written} written"


def confirm_loss(session: Session, volume: str, given: str | None, loss: str) -> None:
    command = f"repeat the command with  --confirm {volume}"
    with same_volume(session.client, volume, given), same_history(session.client, volume, given):
        confirm_by_name(volume, given, command, lambda: f"If you continue, {loss}.", loss)


def _interval(text: str) -> int:
    if not 1 <= (seconds := round(parse_duration(text))) <= EVERY_S_MAX:
        raise ValueError("must be from 1s to 24h")
    return seconds


@click.command()
@stores.options
@click.argument("source", metavar="SOURCE", type=parameters.VOLUME)
@_VOLUME
@click.option(
    "--every",
    metavar="TIME",
    type=parameters.Parsed("time", _interval),
    default=f"{EVERY_S}s",
    show_default=True,
    help="How often the daemon looks for a new backup.",
)
@click.option(
    "--line",
    metavar="FORK",
    default="",
    help="The fork to follow, as `backup list` shows it. By default that of the latest backup.",
)
@CONFIRM
@pass_session
def follow(
    session: Session,
    /,
    source: str,
    volume: str,
    every: int,
    line: str,
    confirm: str | None,
    **where: Any,
) -> None:
    """Make VOL a read-only standby, which applies each new backup of the volume SOURCE.

    Run it on the primary of VOL. It returns once VOL holds the newest backup, and the daemon
    applies later backups by itself. VOL grows with SOURCE. The command asks before it replaces data
    or deletes a snapshot, and a new snapshot keeps the data. If the backups of SOURCE have forked,
    as after a forced promotion, the standby follows one fork. Repeat the command to change what it
    follows.
    """
    from repl.backup.restoring import following

    session.client.keep_to(volume)
    manifest, reply = following.follow(
        session.client,
        volume,
        where,
        Terminal(session),
        source=source,
        line=line,
        every_s=every,
        confirm=partial(confirm_loss, session, volume, confirm),
    )
    session.done(
        reply,
        f"{volume} is a standby of {source}. It holds {amounts(manifest, reply['written_bytes'])}.",
    )
    if reply["undo"]:
        session.say(f"Its former data is kept as snapshot {reply['undo']}.")


@click.command()
@_VOLUME
@pass_session
def update(session: Session, volume: str) -> None:
    """Apply the newest backup to the standby VOL now. The daemon also does that by itself."""
    from repl.backup.restoring import following

    reply = following.update(session.client, volume, Terminal(session))
    written = format_size(reply["written_bytes"])
    session.done(reply, f"{volume} holds backup {reply['id']}: {written} written.")


@click.command()
@_VOLUME
@click.option("--as-is", is_flag=True, help="Do not ask the store for a newer backup.")
@pass_session
def activate(session: Session, volume: str, as_is: bool) -> None:
    """Make the standby VOL an ordinary volume, after it has applied the newest backup.

    Run it on the primary of VOL. Make sure that the source's site has stopped, because this command
    does not fence it. The volume's further backups begin a new fork. The activation is recorded in
    the store, which stops the source's backup schedule if that site returns.
    """
    from repl.backup.restoring import following

    is_sure, reply = following.activate(session.client, volume, Terminal(session), as_is=as_is)
    session.done(
        reply,
        f"{volume} is an ordinary volume. It {'holds' if is_sure else 'last applied'} backup "
        f"{reply['id']}, taken {format_time(reply['made_at_s'])}.",
    )


@click.command()
@_VOLUME
@click.option("--give-up", is_flag=True, help="Stop trying, because the store is lost for good.")
@pass_session
def mark(session: Session, volume: str, give_up: bool) -> None:
    """Record in the store that the standby VOL was activated.

    That record stops the backup schedule of the original site. You need this command only if
    `backup activate` could not reach the store. The daemon also keeps trying by itself.
    """
    from repl.backup.restoring import following

    sentence = f"{volume} has no activation that still has to be recorded."
    if changed := following.mark(session.client, volume, gives_up=give_up):
        sentence = (
            "The activation will not be recorded in the store."
            if give_up
            else "The activation is recorded in the store."
        )
    session.done({"volume": volume, "changed": changed}, sentence)
