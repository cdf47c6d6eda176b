"""`replctl metadata dump`: a volume's metadata as text, as the daemon describes it."""

from __future__ import annotations

import json

import click

from repl.api.commands import MetadataDump
from repl.cli import parameters
from repl.cli.output import Session, pass_session


@click.group(no_args_is_help=False)
def metadata() -> None:
    """Inspect a volume's metadata."""


@metadata.command()
@parameters.volume
@pass_session
def dump(session: Session, volume: str) -> None:
    """Print the generations, bitmaps and write intents of VOL, as the daemon reports them."""
    answer = session.client.run(MetadataDump(), volume)
    text = answer.get("text")
    session.object(answer)
    session.data(text.rstrip("\n") if isinstance(text, str) else json.dumps(answer, indent=2))
