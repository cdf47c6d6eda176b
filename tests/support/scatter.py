"""Scattered writes under the ledger, and their judge on volumes that are too large to read."""

from __future__ import annotations

import contextlib
from collections.abc import Container, Iterator, Mapping
from typing import Any

from tests.support import libnbd
from tests.support.daemon import Node
from tests.support.ledger import INITIAL, Ledger
from tests.support.ledger_client import LedgerClient
from tests.support.sparse import BLOCK_BYTES, ZEROES

#: Intents that may widen cover any volume of the tests after fewer writes.
WRITES_MAX = 6000
WRITES_BETWEEN_LOOKS = 100
READ_DEPTH = 64


class ScatteringClient(LedgerClient):
    """A client that writes single blocks at random, but none of the `spared` ones."""

    def __init__(
        self, ledger: Ledger, node: Node, spared: Container[int] = (), **options: Any
    ) -> None:
        options = {"depth": 4, "seed": ledger.last_version} | options
        super().__init__(ledger, node.uri(), run_blocks=1, **options)
        self._node, self._spared = node, spared

    def wait_all_marked(self, writes_max: int = WRITES_MAX) -> int:
        """Wait until intents cover the volume, or for so many writes; return the marked bytes."""
        while True:
            self.wait_acknowledged(WRITES_BETWEEN_LOOKS)
            volume = self._node.volume()
            if volume["intent_bytes"] >= volume["size_bytes"] or self.acknowledged >= writes_max:
                return int(volume["intent_bytes"])

    def _choose_run(self) -> range | None:
        while (run := super()._choose_run()) is not None and run.start in self._spared:
            pass
        return run


@contextlib.contextmanager
def client_of(node: Node) -> Iterator[Any]:
    """Yield a libnbd handle that is connected to the node's volume."""
    handle = libnbd.load().NBD()
    handle.connect_uri(node.uri())
    yield handle
    handle.shutdown()


def judge_blocks(ledger: Ledger, blocks: Mapping[int, bytes], what: str) -> None:
    """Judge a whole replica, given as the result of `read_blocks`."""
    numbers = sorted({*ledger.blocks_written_since(INITIAL), *blocks})
    wrong = ledger.judge(lambda number: blocks.get(number, ZEROES), blocks=numbers, settle=False)
    assert not wrong, f"{what}: {len(wrong)} blocks are wrong, the first is {wrong[0]}"


def judge_written(ledger: Ledger, node: Node) -> None:
    """Read every block that was ever written through the node's export, and judge it."""
    numbers = sorted(ledger.blocks_written_since(INITIAL))
    buffers = {number: libnbd.load().Buffer(BLOCK_BYTES) for number in numbers}
    with client_of(node) as client:
        for start in range(0, len(numbers), READ_DEPTH):
            batch = numbers[start : start + READ_DEPTH]
            for cookie in [client.aio_pread(buffers[n], n * BLOCK_BYTES) for n in batch]:
                while not client.aio_command_completed(cookie):
                    client.poll(100)
    wrong = ledger.judge(lambda number: bytes(buffers[number].to_bytearray()), blocks=numbers)
    assert not wrong, f"{node.name} serves {len(wrong)} wrong blocks, the first is {wrong[0]}"
