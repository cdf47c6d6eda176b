"""Editing the running daemon's configuration files, for `volume create` and `volume remove`.

`replctl` writes the files, because the daemon's unit may not. An edit is taken back if the daemon
refuses it.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import stat
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, cast

from repl.api.client import Client
from repl.api.cluster_commands import ClusterList
from repl.api.commands import Reload
from repl.api.schema import ReloadResult
from repl.config.editing import edited
from repl.config.files import files_of
from repl.config.text import decode, parse
from repl.messages.errors import (
    DaemonUnreachable,
    PermissionRefused,
    Refused,
    ReplError,
    UsageError,
)
from repl.system.files import opened_folder, replace_file

#: The new content of each file; None deletes it.
Edits = Mapping[Path, bytes | None]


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
                    "replctl config reload --dry-run;  then apply or undo them",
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
        _write_all(edits, main)
        # A refused dry run leaves no failure in the status.
        ask_for_reload(client, **arguments, dry_run=True)
        is_sent = True
        return ask_for_reload(client, **arguments)
    except BaseException as error:
        is_refusal = isinstance(error, ReplError) and error.code != "TIMED_OUT"
        if not is_sent or (is_refusal and not isinstance(error, DaemonUnreachable)):
            _write_all(before, main)
        raise


def without_volume(main: Path, name: str) -> Edits:
    """Return the files without the volume. One of `conf.d` goes if no key or comment is left."""
    edits: dict[Path, bytes | None] = {}
    for path in map(Path, files_of(str(main))):
        data = path.read_bytes()
        try:
            table = parse(data)
            if name not in table.get("volumes", {}):
                continue
            del table["volumes"][name]
            rest = edited(data, table)
            is_empty = table == {"volumes": {}} and "#" not in decode(rest)
            edits[path] = None if is_empty and path != main else rest
        except ValueError as problem:
            raise Refused(
                f"Cannot remove {name} from {path}.",
                str(problem),
                f"remove it there yourself, then:  replctl volume stop {name}; "
                "replctl config reload",
                code="CONFIG_NOT_EDITED",
            ) from None
    return edits


def remove_table(client: Client, name: str) -> list[str]:
    """Remove a volume that runs by the catalogue from the files, and return those. No reload."""
    if not any(each["id"] for each in client.run(ClusterList())["volumes"] if each["name"] == name):
        raise Refused(f"{name} is not in the catalogue.", code="NOT_IN_CATALOGUE")
    main = Path(client.status()["config"]["file"])
    try:
        with opened_folder(main.parent) as folder:
            fcntl.flock(folder, fcntl.LOCK_EX)
            edits = without_volume(main, name)
            _write_all(edits, main)
    except OSError as error:
        what, why = f"Cannot change {error.filename or main}.", str(error.strerror)
        advice = f"remove [volumes.{name}] there, then:  replctl config reload"
        raise ReplError(what, why, advice, code="CONFIG_NOT_EDITED") from None
    return [str(path) for path in edits]


def _write_all(edits: Edits, main: Path) -> None:
    for path, data in edits.items():
        if data == (path.read_bytes() if path.exists() else None):
            continue
        if data is None:
            path.unlink()
            with opened_folder(path.resolve().parent) as folder:
                os.fsync(folder)
        else:
            _replace(path.resolve(), data, main)


def _replace(path: Path, data: bytes, main: Path) -> None:
    """Replace a file atomically. A new one gets the owner and mode of the main file."""
    like = os.stat(path if path.exists() else main)
    if not path.parent.exists():
        path.parent.mkdir()
        path.parent.chmod(0o755)
    replace_file(path, data, stat.S_IMODE(like.st_mode), (like.st_uid, like.st_gid))
