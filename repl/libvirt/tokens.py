"""Tell the copy of a guest that uses a device from an older copy, which has lost its disks.

Both copies have the same name and UUID. So each start of a guest on a node gets a random token.
It is in the guest's live XML, which a migration sends along, and in the folder of each of its
devices, where it lasts only as long as the device.
"""

from __future__ import annotations

import contextlib
import secrets
from pathlib import Path
from typing import Final

from repl.attach.registry import Folder, folders
from repl.messages.errors import ReplError

TOKEN_NAME: Final = "guest-token"


def new_token() -> str:
    return secrets.token_hex(16)


def token_path(folder: Folder) -> Path:
    return folder.path / TOKEN_NAME


def store_token(folder: Folder, token: str) -> None:
    """Record which copy of a guest uses the device. Raises ReplError."""
    path = token_path(folder)
    new = path.with_suffix(".new")
    try:
        new.write_text(token)
        new.rename(path)
    except OSError as error:
        raise ReplError(
            f"The guest's token cannot be stored with the device of {folder.volume}.",
            f"{folder.path}: {error.strerror}",
            f"see {folder.log_path}",
            code="ATTACH_FAILED",
        ) from error


def device_tokens(run: Path) -> dict[str, str]:
    """Return by volume the tokens of this node's devices. A failed device has none."""
    found = {}
    for folder in folders(run):
        if folder.is_linked():
            with contextlib.suppress(OSError, ValueError):
                found[folder.volume] = token_path(folder).read_text()
    return found
