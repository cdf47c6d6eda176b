"""The file in which the job that fills a new volume tells its daemon how far it is.

It lies beside the control socket, and holds a percentage. It is only shown to people, so a file
that cannot be written or read is no error.
"""

from __future__ import annotations

import contextlib
from pathlib import Path


class ProgressFile:
    """The progress of the copy into `volume`. `run` is the directory of the control socket."""

    def __init__(self, run: Path, volume: str) -> None:
        self._path = run / f"copy-{volume}"
        self._percent: int | None = None

    def write(self, done_bytes: int, total_bytes: int) -> None:
        """Store the percentage if it has changed. It stays below 100 until the file is removed."""
        percent = min(100 * done_bytes // max(total_bytes, 1), 99)
        if percent == self._percent:
            return
        self._percent = percent
        temporary = self._path.with_name(f".{self._path.name}")
        with contextlib.suppress(OSError):
            temporary.write_text(str(percent))
            temporary.replace(self._path)

    def read(self) -> int | None:
        try:
            return int(self._path.read_text())
        except (OSError, ValueError):
            return None

    def remove(self) -> None:
        with contextlib.suppress(OSError):
            self._path.unlink()
