"""The files of the pending releases, in `RUN/attached/.pending`. They outlive the daemon."""

from __future__ import annotations

import json
from dataclasses import asdict
from pathlib import Path
from typing import Final

from repl.attach.host.processes import ProcessId
from repl.attach.pending.rule import PendingRelease
from repl.attach.registry import FOLDER_MODE, FOLDER_NAME
from repl.messages.errors import ReplError

_FOLDER_NAME: Final = ".pending"


class PendingReleases:
    """At most one release for each volume. `run` is the directory of the control socket."""

    def __init__(self, run: Path) -> None:
        self._folder = run / FOLDER_NAME / _FOLDER_NAME

    def all(self) -> list[PendingRelease]:
        """Return those that can be read, in the order of their volumes' names."""
        try:
            paths = sorted(self._folder.iterdir())
        except OSError:
            return []
        found = [_read(path) for path in paths if not path.name.startswith(".")]
        return [each for each in found if each is not None]

    def find(self, volume: str) -> PendingRelease | None:
        return next((each for each in self.all() if each.volume == volume), None)

    def add(self, pending: PendingRelease) -> None:
        """Store a release in place of the volume's former one. Raises ReplError."""
        new = self._folder / f".{pending.volume}"
        try:
            self._folder.mkdir(FOLDER_MODE, exist_ok=True)
            new.write_text(json.dumps(asdict(pending)))
            new.rename(self._folder / pending.volume)
        except OSError as error:
            raise self._not_written(pending.volume, error) from error

    def remove(self, volume: str) -> None:
        """Forget the volume's release, if it has one. Raises ReplError."""
        # Unlike `find`, this must not take a file that it cannot read for a missing one.
        try:
            (self._folder / volume).unlink(missing_ok=True)
        except OSError as error:
            raise self._not_written(volume, error) from error

    def _not_written(self, volume: str, error: OSError) -> ReplError:
        return ReplError(
            f"The record of {volume}'s pending release cannot be changed.",
            f"{error.filename or self._folder}: {error.strerror}",
            f"check the free space:  df -h {self._folder.parent}",
            code="ATTACH_FAILED",
        )


def _read(path: Path) -> PendingRelease | None:
    try:
        fields = json.loads(path.read_bytes())
        monitor = None if fields["monitor"] is None else ProcessId.from_json(fields["monitor"])
        return PendingRelease(path.name, str(fields["volume_id"]), int(fields["number"]), monitor)
    except (OSError, ValueError, KeyError, TypeError):
        return None
