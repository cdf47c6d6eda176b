"""Editing the running daemon's configuration files, for `volume create` and `volume remove`.

A client writes the files, because the daemon's unit may not. An edit is taken back if the daemon
refuses it.
"""

from __future__ import annotations

import contextlib
import fcntl
from collections.abc import Iterator
from pathlib import Path
from typing import Any, cast

from repl.api.client import Client
from repl.api.cluster_commands import ClusterList
from repl.api.commands import Reload
from repl.api.schema import ReloadResult
from repl.config.editing import to_toml
from repl.config.file_edits import Edits, remove_volume, write_all
from repl.messages.errors import (
    DaemonUnreachable,
    PermissionRefused,
    Refused,
    ReplError,
    UsageError,
    from_json,
)
from repl.messages.steps import Advice
from repl.system.files import opened_folder

#: The problems of a new volume that are no reason to take it back.
_EXPECTED_CODES = ("BACKING_UNKNOWN", "VOLUME_STOPPED", "WORKER_SILENT")


def ask_for_reload(client: Client, **arguments: Any) -> ReloadResult:
    """Return the daemon's plan. Raises ReplError."""
    try:
        return cast(ReloadResult, client.run(Reload(**arguments)))
    except UsageError:
        if "config" in client.status():
            raise
        raise _daemon_too_old() from None


def _daemon_too_old() -> Refused:
    """Return the error for a daemon that has not been restarted since an upgrade."""
    return Refused(
        "The running repld cannot reload its configuration.",
        "it is of an older release than this replctl",
        "systemctl restart repld",
        code="DAEMON_TOO_OLD",
    )


@contextlib.contextmanager
def editing(client: Client, volume: str, *, removing: bool = False) -> Iterator[tuple[Path, str]]:
    """Keep other such commands out, and yield the main file and the node's name.

    Raises Refused if the files have other changes, which the reload would apply unasked.
    An OSError becomes a ReplError.
    """
    status = client.status()
    if "config" not in status:
        raise _daemon_too_old()
    file = Path(status["config"]["file"])
    try:
        with opened_folder(file.parent) as folder:
            fcntl.flock(folder, fcntl.LOCK_EX)
            plan = ask_for_reload(client, dry_run=True, remove=volume if removing else "")
            # An operator may have deleted the volume's table already.
            own = f"volumes.{volume}" if removing else ""
            changes = [each for each in plan["changes"] if each["key"] != own]
            if changes:
                raise Refused(
                    f"Nothing was done with {volume}: the files have changes that are not applied.",
                    f"a reload would also change {', '.join(each['key'] for each in changes)}",
                    Advice("replctl config reload --dry-run", "then apply or undo them"),
                    code="RELOAD_PENDING",
                )
            yield file, status["node"]
    except OSError as error:
        what, why = f"Cannot change {error.filename or file}.", str(error.strerror)
        if isinstance(error, PermissionError):
            raise PermissionRefused(what, why, "run the command as root") from None
        advice = "correct that, then repeat the command"
        raise ReplError(what, why, advice, code="CONFIG_NOT_EDITED") from None


def apply(client: Client, main: Path, edits: Edits, **arguments: Any) -> ReloadResult:
    """Write the files and reload. Raises ReplError and OSError.

    The files are restored, unless it is unknown whether the daemon has applied them.
    """
    before = {path: path.read_bytes() if path.exists() else None for path in edits}
    is_sent = False
    try:
        write_all(edits, main)
        # A refused dry run leaves no failure in the status.
        ask_for_reload(client, **arguments, dry_run=True)
        is_sent = True
        return ask_for_reload(client, **arguments)
    except BaseException as error:
        is_refusal = isinstance(error, ReplError) and error.code != "TIMED_OUT"
        if not is_sent or (is_refusal and not isinstance(error, DaemonUnreachable)):
            write_all(before, main)
        raise


def remove_table(client: Client, name: str) -> list[str]:
    """Remove a volume that runs by the catalogue from the files, and return those. No reload."""
    if not any(each["id"] for each in client.run(ClusterList())["volumes"] if each["name"] == name):
        raise Refused(f"{name} is not in the catalogue.", code="NOT_IN_CATALOGUE")
    main = Path(client.status()["config"]["file"])
    return remove_volume(main, name)


def add_volume(
    client: Client, main: Path, file: Path, name: str, table: dict[str, Any]
) -> tuple[ReloadResult, dict[str, Any]]:
    """Write a volume's `file` and reload, within `editing`. Return the plan and its status.

    If the daemon cannot open the volume, remove it again and raise ReplError.
    """
    edits = {file: to_toml({"volumes": {name: table}}).encode()}
    plan = apply(client, main, edits, create=name)
    volume = client.volume(name)
    if (problem := volume["problem"]) and problem["code"] not in _EXPECTED_CODES:
        apply(client, main, {file: None}, remove=name)
        cause = from_json(problem)
        advice = "correct that, or choose another --backing or --size, and repeat the command"
        why = f"{cause.what} {cause.why}"
        raise type(cause)(f"{name} was not created.", why, advice, code=cause.code)
    return plan, volume
