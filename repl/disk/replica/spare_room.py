"""The room that the node's wastebasket would yield, and a worker's claim on it. All of it blocks.

The supervisor publishes that room in `RUN/spare.json`. So a worker asks only if that can help.
The file also tells how much each backing shares, and so may take although it is allocated.
"""

from __future__ import annotations

import contextlib
import json
import math
import os
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from repl.messages.errors import ReplError

FILE_NAME: Final = "spare.json"
FORMAT_VERSION: Final = 1
#: How long the published figures are trusted, and the pause after a claim that has freed nothing.
TRUSTED_S: Final = 0.5
#: Below the time after which a volume gives up snapshots whose disk does not answer.
CLAIM_TIMEOUT_S: Final = 6.0


def free_bytes(path: str) -> int:
    """Return the free space of a path's filesystem. Raises OSError."""
    found = os.statvfs(path)
    return found.f_bavail * found.f_frsize


def publish(control: str, spare_bytes: Mapping[int, int], shared_bytes: Mapping[str, int]) -> None:
    """Publish the spare bytes by device number, and the shared ones by path. Raises OSError."""
    path, control = Path(control).with_name(FILE_NAME), os.path.abspath(control)
    fields = {"format": FORMAT_VERSION, "control": control, "bytes": spare_bytes}
    fields["shared"] = shared_bytes
    path.with_suffix(".new").write_text(json.dumps(fields))
    path.with_suffix(".new").rename(path)


class SpareRoom:
    """The room that the wastebasket would yield, as one volume's worker sees it.

    Without `run_dir` there is no such room. Any thread may use this object.
    """

    def __init__(self, run_dir: str = "", volume: str = "") -> None:
        self._run_dir, self._volume = run_dir, volume
        self._control = ""
        self._bytes: dict[str, int] = {}
        self._shared_bytes: dict[str, int] = {}
        self._read_s = -math.inf

    def _read(self) -> None:
        if self._run_dir and time.monotonic() - self._read_s > TRUSTED_S:
            self._read_s, found = time.monotonic(), {}
            with contextlib.suppress(OSError, ValueError):
                found = json.loads(Path(self._run_dir, FILE_NAME).read_bytes())
            is_known = found.get("format") == FORMAT_VERSION
            self._control, self._bytes = (
                (found["control"], found["bytes"]) if is_known else ("", {})
            )
            self._shared_bytes = found.get("shared", {}) if is_known else {}

    def shared_bytes_of(self, path: str) -> int:
        """Return how much of a backing other files have too."""
        self._read()
        return self._shared_bytes.get(path, 0)

    def bytes_at(self, path: str) -> int:
        """Return how much would yield on the filesystem of `path`."""
        self._read()
        with contextlib.suppress(OSError):
            return self._bytes.get(str(os.stat(path).st_dev), 0) if self._bytes else 0
        return 0

    def claim(self, path: str, wanted_bytes: int) -> None:
        """Have the wastebasket yield until that filesystem has this much free, if it can."""
        with contextlib.suppress(OSError, ReplError):  # the caller then meets the lack of space
            if self.bytes_at(path) and (before := free_bytes(path)) < wanted_bytes:
                # Imported here, so that a worker does not pay for it at its start.
                from repl.api.client import Client
                from repl.api.cluster_commands import MakeRoom

                self._bytes, self._read_s = {}, time.monotonic()
                order = MakeRoom(
                    path=os.path.abspath(path), free_bytes=wanted_bytes, volume=self._volume
                )
                Client(self._control).run(order, timeout_s=CLAIM_TIMEOUT_S)
                if free_bytes(path) > before:
                    self._read_s = -math.inf
