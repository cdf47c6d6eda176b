"""`replctl config reload`: have the daemon read its configuration again, and show the plan."""

from __future__ import annotations

from collections.abc import Iterator

import click

from repl.api.config_edits import ask_for_reload
from repl.api.schema import ChangeStatus, ReloadResult
from repl.cli.output import Session, pass_session
from repl.messages.sanitize import one_line


@click.command()
@click.option("--dry-run", is_flag=True, help="Show the plan, and change nothing.")
@pass_session
def reload(session: Session, dry_run: bool) -> None:
    """Apply the daemon's configuration files while it runs.

    If anything in them is wrong, nothing changes. Volumes whose settings have not changed are not
    disturbed.
    """
    plan = ask_for_reload(session.client, dry_run=dry_run)
    session.object(dict(plan))
    for word, text in _lines(plan):
        session.data(f"{word:<7} {one_line(text)}")
    if dry_run:
        session.say(f"{plan['file']} can be reloaded. Nothing was changed.")
    else:
        rest = "" if plan["changes"] or plan["pending"] else " No key has changed."
        session.say(f"Reloaded {plan['file']}.{rest}")


def _lines(plan: ReloadResult) -> Iterator[tuple[str, str]]:
    for change in plan["changes"]:
        if change["key"] != f"volumes.{change['volume']}":
            yield "change", _described(change)
    for word, names in (
        ("remove", plan["removed"]),
        ("add", plan["added"]),
        ("reopen", plan["reopened"]),
    ):
        for name in names:
            yield word, f"volume {name}"
    for change in plan["pending"]:
        yield "later", _described(change)
        yield "  next", change["next"]
    for note in plan["notes"]:
        yield "note", note


def _described(change: ChangeStatus) -> str:
    return f"{change['key']}: {change['old'] or 'none'} -> {change['new'] or 'none'}"
