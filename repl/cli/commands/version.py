"""`replctl version`: both sides' versions, with or without a daemon."""

from __future__ import annotations

import click

from repl import __version__
from repl.cli.output import Session, pass_session
from repl.messages.errors import ReplError
from repl.messages.sanitize import one_line
from repl.system import build as installed


@click.command()
@pass_session
def version(session: Session) -> None:
    """Print the versions of replctl and repld.

    Also show whether this installation and the running daemon have the C modules (`compiled`).
    """
    daemon: str | None = None
    build = why = ""
    try:
        said = session.client.version()
        daemon, build = str(said.get("version", "unknown")), str(said.get("build", ""))
    except ReplError as failure:
        # An unreachable daemon is not an error here: replctl's own version is still printed.
        why = failure.what
    session.object(
        {
            "replctl": __version__,
            "replctl_build": installed.kind(),
            "repld": daemon,
            "build": build or None,
        }
    )
    session.data(f"replctl {__version__} ({installed.kind()})")
    if daemon is not None:
        session.data(f"repld {one_line(f'{daemon} ({build})' if build else daemon)}")
    else:
        session.say(why)
