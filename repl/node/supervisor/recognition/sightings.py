"""Where this node has last seen each peer, kept in `STATE_DIR/peers.json` across restarts.

The file matters only while a peer does not answer at its address. Without it, the peer counts as
never seen, as after an upgrade from release 0.4. So a failure to read or write it stops nothing.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from repl.link.recognition import Sighting
from repl.node.supervisor.stored_table import StoredTable

FILE_NAME: Final = "peers.json"


class Sightings(StoredTable[Sighting]):
    """The sightings by the peers' names."""

    def __init__(self, state_dir: str) -> None:
        super().__init__("peers", Sighting, part="peers")
        self._file = Path(state_dir, FILE_NAME)

    async def load(self) -> None:
        try:
            await self._load(self._file)
        except (OSError, ValueError) as error:
            self._log.warning(
                f"Cannot use {self._file}, and learns the peers' places anew: {error}"
            )
