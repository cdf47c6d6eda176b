"""Change the files of a configuration durably."""

from __future__ import annotations

import fcntl
import os
import stat
from collections.abc import Mapping
from pathlib import Path

from repl.config.editing import edited
from repl.config.files import files_of
from repl.config.text import decode, parse
from repl.messages.errors import (
    Refused,
    ReplError,
)
from repl.messages.steps import Advice, Step
from repl.system.files import opened_folder, replace_file

#: The new content of each file; None deletes it.
Edits = Mapping[Path, bytes | None]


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
                Advice(
                    Step("remove it there yourself, then", f"replctl volume stop {name}"),
                    Step("then", "replctl config reload"),
                ),
                code="CONFIG_NOT_EDITED",
            ) from None
    return edits


def remove_volume(main: Path, name: str) -> list[str]:
    """Remove a volume's table from the files, and return the changed ones. Raises ReplError."""
    try:
        with opened_folder(main.parent) as folder:
            fcntl.flock(folder, fcntl.LOCK_EX)
            edits = without_volume(main, name)
            write_all(edits, main)
    except OSError as error:
        what, why = f"Cannot change {error.filename or main}.", str(error.strerror)
        advice = Step(f"remove [volumes.{name}] from that file, then", "replctl config reload")
        raise ReplError(what, why, advice, code="CONFIG_NOT_EDITED") from None
    return [str(path) for path in edits]


def write_all(edits: Edits, main: Path) -> None:
    """Replace or delete each file that differs from its edit. Raises OSError."""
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
