"""`replctl continue`: let a frozen primary go on without its peer."""

from __future__ import annotations

import click

from repl.cli import names
from repl.cli.output import Session, pass_session


@click.command("continue")
@click.argument("volume", metavar="VOL", type=names.VOLUME)
@pass_session
def continue_(session: Session, volume: str) -> None:
    """Let a frozen VOL continue degraded, when alone = "ask".

    The peer's replica becomes outdated and is resynced when the peer returns. The operator's user
    id is recorded.
    """
    reply = session.client.act(volume, "continue", {})
    session.done(reply, f"{volume} continues without its peer.")
