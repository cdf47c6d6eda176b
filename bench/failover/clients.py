"""Write load on a node's export, with the times at which the writes were acknowledged."""

from __future__ import annotations

import time

from bench.processes import ContenderBroke
from tests.support.daemon import Node
from tests.support.ledger import Ledger
from tests.support.ledger_client import LedgerClient, RestingClient

BLOCK_BYTES = 4096
#: Each writer has a part of the volume to itself.
PART_BLOCKS = 4096
DEPTH = 8
FLUSH_EVERY = 64


class Writer(Ledger):
    """A client that writes to part number `part` of the volume whenever `node` serves it.

    It is its own ledger, so that it sees each acknowledgement. Times are `time.monotonic`.
    Enter `client` to start it. A quiet one sends one write at a time, and rests after each.
    """

    def __init__(self, node: Node, part: int, *, is_quiet: bool = False) -> None:
        region = range(part * PART_BLOCKS, (part + 1) * PART_BLOCKS)
        super().__init__(region.stop, seed=part, block_bytes=BLOCK_BYTES)
        self.first_s = self.last_s = self.longest_pause_s = 0.0
        kind = RestingClient if is_quiet else LedgerClient
        self.client = kind(
            self,
            node.uri(),
            depth=1 if is_quiet else DEPTH,
            run_blocks=1,
            flush_every=FLUSH_EVERY,
            region=region,
            reconnect=True,
        )

    def acknowledge(self, version: int) -> None:
        now_s = time.monotonic()
        self.first_s = self.first_s or now_s
        self.longest_pause_s = max(self.longest_pause_s, now_s - (self.last_s or now_s))
        self.last_s = now_s
        super().acknowledge(version)

    def check_no_errors(self) -> None:
        """Raise ContenderBroke if a request got an error reply."""
        if self.client.error_replies:
            raise ContenderBroke(f"a client got errors: {self.client.error_replies[:3]}")
