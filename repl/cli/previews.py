"""Showing a preview: for `--dry-run`, and in a confirmation."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import click

from repl.cli.confirm import confirm_by_name
from repl.cli.output import Session

DRY_RUN: Final = click.option(
    "--dry-run", is_flag=True, help="Show what this would remove, and change nothing."
)


def show(session: Session, reply: dict[str, Any]) -> None:
    """Print the result of a dry run."""
    # `replctl snapshot list` loads this module, and has no time for the catalogue's.
    from repl.cluster.catalogue.requests.preview import Preview, describe

    session.object(reply)
    session.data(describe(Preview.from_json(reply["preview"]), rows_max=None))
    session.say("This was a dry run. Nothing has changed.")


def confirm(
    name: str,
    given: str | None,
    command: str,
    describe_stake: Callable[[], str],
    kind: str = "volume",
) -> None:
    """Like `confirm_by_name`, with one preview for the prompt and for the refusal without one."""
    stake = "" if given else describe_stake()
    confirm_by_name(name, given, command, lambda: stake, stake, kind)
