"""Small files and descriptors: replacing a file durably, reading sysfs, opening for an ioctl."""

from __future__ import annotations

import contextlib
import os
import tempfile
from collections.abc import Iterator
from pathlib import Path


def replace_file(path: Path, data: bytes, mode: int, owner: tuple[int, int] | None = None) -> None:
    """Write a file with this mode. It gets the user and group `owner`, if that is permitted."""
    descriptor, temporary = tempfile.mkstemp(dir=path.parent, prefix=".")
    try:
        with open(descriptor, "wb") as stream:
            stream.write(data)
            stream.flush()
            if owner is not None:
                with contextlib.suppress(PermissionError):
                    os.fchown(descriptor, *owner)
            os.fchmod(descriptor, mode)
            os.fsync(descriptor)
        os.replace(temporary, path)
    except BaseException:
        os.unlink(temporary)
        raise
    with opened_folder(path.parent) as folder:
        os.fsync(folder)


def opened_folder(folder: str | Path) -> contextlib.AbstractContextManager[int]:
    """Yield a descriptor of the directory, for a sync or a lock."""
    return opened(folder, os.O_RDONLY | os.O_DIRECTORY)


@contextlib.contextmanager
def opened(path: str | Path, flags: int = os.O_RDONLY) -> Iterator[int]:
    """Yield a descriptor, which child processes do not inherit. Raises OSError."""
    descriptor = os.open(path, flags)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def read_attribute(path: str | Path) -> str:
    """Return a file of sysfs or procfs without its last newline; empty if it cannot be read."""
    try:
        with open(path, "rb") as file:
            return os.fsdecode(file.read()).removesuffix("\n")
    except OSError:
        return ""
