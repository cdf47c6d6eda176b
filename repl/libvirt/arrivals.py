"""Tell an incoming migration from any other start of a guest.

libvirt calls the hook with `prepare` in both cases. Before a migration it also calls it with
`migrate`, but that alone proves nothing: after an offline migration, or one that fails early, no
further call follows, and the next `prepare` is an ordinary start. To mistake that for a migration
would run the guest on two nodes. So `migrate` leaves a note, and `prepare` checks all of these:

- The XML has the note's token. libvirt discards the XML of a migration that has failed.
- The guest's stored definition is unchanged. An offline migration stores the XML, with the token.
- The note is recent, and no earlier `prepare` has seen it.
"""

from __future__ import annotations

import json
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from repl.libvirt.domain import Domain
from repl.libvirt.tokens import new_token
from repl.messages.errors import ReplError
from repl.messages.steps import Step

#: Both calls belong to one request to libvirt, which at most probes QEMU between them.
NOTE_LIFETIME_S: Final = 60.0


@dataclass(frozen=True, slots=True)
class Arrival:
    """An incoming migration."""

    #: The token that the guest has on the migration's source, or "".
    source_token: str


class Arrivals:
    """The notes of announced migrations, in `RUN/arriving/UUID`.

    definitions: the folder in which libvirt stores each guest's definition as `NAME.xml`.
    """

    def __init__(self, run: Path, definitions: Path) -> None:
        self._folder = run / "arriving"
        self._definitions = definitions

    def announce(self, domain: Domain) -> str:
        """Note that a migration of the guest begins, and return its new token.

        Raises ReplError.
        """
        token = new_token()
        try:
            note = {
                "facts": self._facts(domain, token),
                "source_token": domain.token,
                "time_s": time.monotonic(),
            }
            self._folder.mkdir(mode=0o700, exist_ok=True)
            (self._folder / domain.uuid).write_text(json.dumps(note))
        except OSError as error:
            raise ReplError(
                f"The migration of the guest {domain.argument} cannot be noted.",
                f"{error.filename or self._folder}: {error.strerror}",
                Step("check that the daemon runs", "replctl status", where="the destination"),
                code="ATTACH_FAILED",
            ) from error
        return token

    def take(self, domain: Domain) -> Arrival | None:
        """Remove the guest's note. Return the announced migration, or None for any other start."""
        path = self._folder / domain.uuid
        try:
            text = path.read_bytes()
            path.unlink()
            note = json.loads(text)
            is_recent = 0 <= time.monotonic() - note["time_s"] <= NOTE_LIFETIME_S
            if is_recent and note["facts"] == self._facts(domain, domain.token):
                return Arrival(note["source_token"])
        except (OSError, ValueError, KeyError, TypeError):
            pass  # a missing or damaged note proves no migration
        return None

    def _facts(self, domain: Domain, token: str) -> dict[str, Any]:
        """Return what must be the same at both calls. Raises OSError."""
        # In a wrong folder, no definition would ever seem to change. The folder itself may not
        # exist before libvirt's first guest.
        self._definitions.parent.stat()
        try:
            stored = (self._definitions / f"{domain.name}.xml").stat()
            definition = [stored.st_ino, stored.st_mtime_ns]
        except FileNotFoundError:
            definition = None
        return {"name": domain.name, "token": token, "definition": definition}
