"""The file STATE_DIR/verify/NODE_ID.json, which keeps a replica's results across restarts.

It is named by the replica's node id, so it follows a renamed volume and does not apply to a new
replica. The peer has a copy, and a verify finds everything again. So no start depends on it.
"""

from __future__ import annotations

import json
import os
from pathlib import Path

from nbdserver.linux.shortage import final_failure, is_shortage, retrying
from repl.core.model import verify_results as stored_form
from repl.core.model.verify_results import Results
from repl.core.wire import PeerError
from repl.disk.replica.metadata.file import sync_dir

VERSION = 1
#: The version of results about three replicas. Release 0.4 would misread them.
VERSION_OF_THREE = 2


class ResultsFile:
    """The file with the results of one replica's verifies. Both methods block."""

    def __init__(self, state_dir: str, node_id: int) -> None:
        self._state_dir = state_dir
        self.path = os.path.join(state_dir, "verify", f"{node_id:016x}.json")

    def load(self) -> tuple[Results, str]:
        """Return the stored results, or empty ones and why the file cannot be used.

        Raises a shortage that lasts. The next `store` would replace a file that is intact.
        """
        try:
            body = json.loads(retrying(Path(self.path).read_bytes, is_brief=True))
            if not isinstance(body, dict) or body.get("version") not in (VERSION, VERSION_OF_THREE):
                return Results(), f"it does not have version {VERSION} or {VERSION_OF_THREE}"
            return stored_form.from_json(body), ""
        except FileNotFoundError:
            return Results(), ""
        except (OSError, ValueError, RecursionError, PeerError) as error:
            if is_shortage(error):
                raise
            return Results(), str(error)

    def store(self, results: Results) -> None:
        """Replace the file atomically and durably. Raises OSError."""
        folder, temporary = os.path.dirname(self.path), f"{self.path}.new"
        if not os.path.isdir(folder):
            os.mkdir(folder, 0o700)
            sync_dir(self._state_dir)
        version = VERSION_OF_THREE if results.is_of_three else VERSION
        with open(temporary, "w", encoding="utf-8") as file:
            json.dump({"version": version} | stored_form.to_json(results), file)
            file.flush()
            with final_failure():
                os.fsync(file.fileno())
        os.rename(temporary, self.path)
        sync_dir(folder)
