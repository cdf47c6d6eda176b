"""`replctl status [VOL] [--check]`: the volumes' state, their health, and what to do next."""

from __future__ import annotations

import difflib
import sys
from typing import Any

import click

from repl.api import health
from repl.api.status import Node, read_node
from repl.cli import names
from repl.cli.output import Session, pass_session
from repl.cli.render.status import render_status
from repl.errors import NoSuchThing
from repl.sanitize import one_line


@click.command()
@click.argument("volume", metavar="[VOL]", type=names.VOLUME, required=False)
@click.option("--check", is_flag=True, help="Print one line; exit 0 ok, 10 degraded, 11 critical.")
@pass_session
def status(session: Session, volume: str | None, check: bool) -> int:
    """Show the volumes, and what to do next.

    The verdict comes first: OK, DEGRADED or CRITICAL.
    """
    reply = session.client.status()
    if volume is not None:
        reply = _only(reply, volume)
    node = read_node(reply)
    if check:
        return _check(session, node)
    if session.as_json:
        session.object(reply)
    else:
        session.data(render_status(node, sys.stdout), styled=True)
    return 0


def _check(session: Session, node: Node) -> int:
    level, line = health.check_line(node)
    if session.as_json:
        findings = {volume.name: health.judge_volume(volume) for volume in node.volumes}
        session.object(
            {
                "node": node.name,
                "level": level.name.lower(),
                "exit_status": level.value,
                "sentence": line,
                "volumes": [{"name": name, **found.to_json()} for name, found in findings.items()],
            }
        )
    else:
        session.data(one_line(line))
    return level.value


def _only(reply: dict[str, Any], name: str) -> dict[str, Any]:
    """Return the status as if `name` were the node's only volume. Raises NoSuchThing."""
    volumes = [item for item in reply.get("volumes", []) if isinstance(item, dict)]
    found = [item for item in volumes if item.get("name") == name]
    if found:
        narrowed = {**reply, "volumes": found}
        if "health" in reply:
            narrowed["health"] = health.judge_node(read_node(narrowed)).to_json()
        return narrowed
    existing = sorted(str(item.get("name")) for item in volumes)
    close = difflib.get_close_matches(name, existing, n=1)
    raise NoSuchThing(
        f"There is no volume {name} on this node.",
        f"it has {', '.join(existing)}" if existing else "it has no volumes at all",
        f"replctl status {close[0]}" if close else "see them all:  replctl status",
    )
