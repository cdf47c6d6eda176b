"""Where this node has last seen each peer, kept in `STATE_DIR/peers.json` across restarts.

The file matters only while a peer does not answer at its address. Without it, the peer counts as
never seen, as after an upgrade from release 0.4. So a failure to read or write it stops nothing.
"""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final

from repl.link.recognition import Sighting
from repl.node.logs import logger
from repl.node.supervisor import file_work
from repl.node.tasks import Tasks
from repl.system.files import replace_file
from repl.system.typed_json import JsonReader

FILE_NAME: Final = "peers.json"
FORMAT: Final = 1
#: How long `close` waits for a hung disk.
CLOSE_TIMEOUT_S: Final = 1.0


@dataclass(frozen=True, slots=True)
class _Stored:
    format: int
    peers: dict[str, Sighting]


class Sightings:
    """The sightings by the peers' names."""

    def __init__(self, state_dir: str) -> None:
        self._path = Path(state_dir) / FILE_NAME
        self._peers: dict[str, Sighting] = {}
        self._is_stored = True
        self._storing = Tasks()
        self._log = logger("peers")

    async def load(self) -> None:
        try:
            content = json.loads(await file_work.read_bytes(self._path))
            stored = JsonReader().read(_Stored, content, FILE_NAME)
            if stored.format != FORMAT:
                raise ValueError(f"it has the format {stored.format}")
        except FileNotFoundError:
            return
        except (OSError, ValueError, RecursionError) as error:
            self._log.warning(
                f"Cannot use {self._path}, and learns the peers' places anew: {error}"
            )
            return
        self._peers = dict(stored.peers)

    async def close(self) -> None:
        await self._storing.wait(CLOSE_TIMEOUT_S)
        self._storing.cancel()

    def get(self, peer: str) -> Sighting | None:
        return self._peers.get(peer)

    def put(self, peer: str, sighting: Sighting) -> None:
        """Take a sighting at once, and store it in the background."""
        if self._peers.get(peer) != sighting:
            self._peers[peer] = sighting
            self._is_stored = False
        if not self._is_stored and not self._storing:
            self._storing.start(self._store(), f"store {FILE_NAME}")

    async def _store(self) -> None:
        while not self._is_stored:
            self._is_stored = True
            content = json.dumps(asdict(_Stored(FORMAT, self._peers))).encode()
            try:
                await file_work.run(replace_file, self._path, content, 0o600)
            except OSError as error:
                self._is_stored = False  # the next sighting tries again
                self._log.warning(f"Cannot store {self._path}: {error.strerror}.")
                return
