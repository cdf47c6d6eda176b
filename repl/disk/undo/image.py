"""Writing a discarded version to a sparse raw image."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Final

from repl.disk.undo.file import data_runs
from repl.disk.undo.version import Version

STEP_BYTES: Final = 4 << 20


def write_image(version: Version, path: str, on_progress: Callable[[int], None]) -> None:
    """Create the file `path` durably. Raises OSError, and FileExistsError if it exists.

    The file has the version's size only when it is complete, and a failure removes it. A partial
    version's unsaved blocks are holes. `on_progress` gets each offset that has been reached.
    """
    with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as image:
        try:
            ranges = [(0, version.size_bytes)] if version.is_whole else version.saved_ranges()
            for start, end in ranges:
                for offset in range(start, end, STEP_BYTES):
                    length = min(STEP_BYTES, end - offset)
                    if not (version.is_whole and version.is_hole(offset, length)):
                        data = version.read(offset, length)
                        for first, last in data_runs(data):
                            image.seek(offset + first)
                            image.write(data[first:last])
                    on_progress(offset + length)
            version.check()
            image.truncate(version.size_bytes)
            os.fsync(image.fileno())
        except BaseException:
            os.unlink(path)
            raise
