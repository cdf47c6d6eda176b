"""The dry run and the confirmation of a command that replaces a volume's data."""

from __future__ import annotations

from typing import Any

from repl.api.client import Client
from repl.api.commands import SnapshotList
from repl.api.declaration import Command
from repl.api.groups import overwrite_warnings
from repl.api.status import read_volume
from repl.api.usage import SNAPSHOT_READ
from repl.cli.output import Session
from repl.cluster.catalogue.requests import consequences
from repl.cluster.catalogue.requests.consequences import Overwrite, Seen
from repl.cluster.catalogue.requests.preview import Preview, describe
from repl.messages.errors import DaemonUnreachable, ReplError


def dry_run(client: Client, request: Overwrite, check: Command) -> dict[str, Any]:
    """Return the result of a dry run. Raises the refusal of `check`, which is the daemon's part."""
    volume = request.data.volume
    client.run(check, volume)
    return _preview(client, request, _seen(client, volume, "")).as_result()


def describe_stake(client: Client, request: Overwrite, check: Command) -> str:
    """Return the preview for a prompt. A refusal is part of it, and is left to the real request."""
    volume = request.data.volume
    use = ""
    try:
        client.run(check, volume)
    except DaemonUnreachable:
        raise
    except ReplError as error:
        if error.code != "ROLLBACK_CLIENTS":
            note = f"It is not known whether {volume} is in use: {error.why or error.what}."
            return describe(_preview(client, request, Seen()) + Preview(notes=(note,)))
        use = error.why
    return describe(_preview(client, request, _seen(client, volume, use)))


def warn_of_group(session: Session, volume: str) -> None:
    """Name the service's other volumes, also to an operator who has confirmed without a prompt."""
    for warning in _group_warnings(session.client, volume):
        session.say(f"Warning: {warning}")


def _preview(client: Client, request: Overwrite, seen: Seen) -> Preview:
    notes = _group_warnings(client, request.data.volume)
    return consequences.of(request, seen) + Preview(notes=notes)


def _group_warnings(client: Client, volume: str) -> tuple[str, ...]:
    return overwrite_warnings(read_volume(client.volume(volume)))


def _seen(client: Client, volume: str, use: str) -> Seen:
    """Return the primary's use, and the snapshots' readers. An overwrite does not disturb those."""
    readers = client.run(SnapshotList(), volume).get("read_on", ())
    uses = dict.fromkeys(readers, SNAPSHOT_READ)
    primary = _primary_of(client, volume)
    return Seen(uses=uses | {primary: use or uses.get(primary, "")})


def _primary_of(client: Client, volume: str) -> str:
    return str(client.volume(volume).get("export", {}).get("primary") or "its primary")
