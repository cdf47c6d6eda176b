"""The record of the services that may be running, for a daemon that starts after a crash.

It is `RUN/services/VOL.json`, beside the control socket. A service is entered before it is started
and removed after it has stopped. The record counts only until the next boot.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path

from repl.config.services import ServiceSettings, parse_service
from repl.node.logs import logger
from repl.system.boot import boot_id


class Leftovers:
    """The record of one volume's started services, which a daemon reads after a crash."""

    def __init__(self, run: Path, volume: str) -> None:
        self._path = run / "services" / f"{volume}.json"

    def load(self) -> list[ServiceSettings] | None:
        """Return the services in the order of their start; None if the record is damaged."""
        try:
            fields = json.loads(self._path.read_bytes())
            is_current = fields["boot_id"] == boot_id()
            return [parse_service(entry) for entry in fields["started"] if is_current]
        except FileNotFoundError:
            return []
        except (OSError, ValueError, KeyError, TypeError):
            return None

    def save(self, started: Sequence[ServiceSettings]) -> None:
        """Replace the record. A failure is only logged: it is no reason to stop a service."""
        fields = {"boot_id": boot_id(), "started": [each.to_entry() for each in started]}
        new = self._path.with_name(f".{self._path.name}")
        try:
            if not started:
                self._path.unlink(missing_ok=True)
                return
            self._path.parent.mkdir(mode=0o700, exist_ok=True)
            new.write_text(json.dumps(fields))
            new.rename(self._path)
        except OSError as error:
            logger("services").warning(f"{self._path} cannot be written: {error.strerror}.")
