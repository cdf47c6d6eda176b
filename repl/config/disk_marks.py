"""The mark by which a node knows a directory of `[cluster] backings` as one of its disks.

    DIRECTORY/.repl-disk   {"format": 1, "node": NAME, "id": RANDOM}
    STATE_DIR/disks.json   {"format": 1, "ids": {DIRECTORY: RANDOM}}

The second file tells a disk from the directory under its mount point, which may have an older mark.
All functions block.
"""

from __future__ import annotations

import errno
import json
import os
import secrets
import threading
from pathlib import Path
from typing import Any, Final

from repl.system.files import replace_file

MARK_NAME: Final = ".repl-disk"
#: The file that marks a disk as over-committed, and holds its reserve.
RESERVE_NAME: Final = ".repl-reserve"
FORMAT_VERSION: Final = 1
_TEXT_BYTES_MAX: Final = 1 << 20

#: The states of a disk. Only one that is `OK` gets new replicas.
OK: Final = "ok"
UNMARKED: Final = "unmarked"
FOREIGN: Final = "foreign"
READ_ONLY: Final = "read-only"
FAILED: Final = "failed"

#: Each disk is checked in a thread of its own, and all share the node's list.
_LIST_TURN: Final = threading.Lock()


def new_mark(node: str, mark_id: str = "") -> bytes:
    """Return the content of a new mark, by default with a random id."""
    return _encoded(node=node, id=mark_id or secrets.token_hex(8))


def mark(state_dir: str, node: str, folder: str) -> None:
    """Make the filesystem that is now at `folder` this node's disk. Raises OSError."""
    content = new_mark(node)
    replace_file(Path(folder, MARK_NAME), content, 0o644)
    _remember(state_dir, folder, json.loads(content)["id"])


def check(state_dir: str, node: str, folder: str) -> tuple[str, str]:
    """Return a disk's state, and its cause. The first mark of this node that it finds counts."""
    try:
        found = _read(Path(folder, MARK_NAME))
        if found is None:
            why = "it is not registered" if os.path.isdir(folder) else "it does not exist"
            return UNMARKED, why
        if not isinstance(mark_id := found.get("id"), str):
            return FOREIGN, "its file .repl-disk is damaged, or from a later release"
        if found.get("node") != node:
            return FOREIGN, "it is registered for another node"
        if (known := _known(state_dir).get(folder)) is None:
            _remember(state_dir, folder, mark_id)
        elif known != mark_id:
            return FOREIGN, "it is not the disk that was registered there"
        if os.statvfs(folder).f_flag & os.ST_RDONLY or not os.access(folder, os.W_OK | os.X_OK):
            return READ_ONLY, "it cannot be written"
    except OSError as error:
        return FAILED, f"{error.filename or folder}: {error.strerror}"
    return OK, ""


def is_thin(folder: str) -> bool:
    """Return whether the directory is on a disk that may be over-committed."""
    return os.path.exists(os.path.join(folder, RESERVE_NAME))


def _encoded(**fields: Any) -> bytes:
    return json.dumps({"format": FORMAT_VERSION, **fields}).encode() + b"\n"


def _read(path: Path) -> dict[str, Any] | None:
    """Return None without such a file, and no fields if it is damaged or of a later release."""
    try:
        with open(os.open(path, os.O_RDONLY | os.O_NONBLOCK), "rb") as file:
            found = json.loads(file.read(_TEXT_BYTES_MAX) or b"")
    except (ValueError, RecursionError):
        return {}
    except OSError as error:
        if error.errno in (errno.ENOENT, errno.ENOTDIR):
            return None
        raise
    return found if isinstance(found, dict) and found.get("format") == FORMAT_VERSION else {}


def _known(state_dir: str) -> dict[str, str]:
    ids = (_read(Path(state_dir, "disks.json")) or {}).get("ids")
    return ids if isinstance(ids, dict) else {}


def _remember(state_dir: str, folder: str, mark_id: str) -> None:
    with _LIST_TURN:
        ids = _known(state_dir) | {folder: mark_id}
        replace_file(Path(state_dir, "disks.json"), _encoded(ids=ids), 0o600)
