"""Fuzz target: a primary's frames to a secondary, with the lane and without it.

Once the pair runs, the test takes the primary's place. It sends frames in batches, and the last
frame may be one that ends the connection.

Claims: both runs acknowledge the same watermarks after each batch, lose the connection for the same
reason, and leave the same backing and bitmaps. The protocol leaves free how many ACKs there are,
and which of the frames that were not acknowledged at the end are applied.
"""

from __future__ import annotations

import random
import re
from itertools import islice
from typing import Final

from repl.core import wire
from repl.core.wire import Type
from tests.fuzz.inputs import Choices, claim, parted
from tests.fuzz.lane import comparison, forgeries
from tests.fuzz.lane.comparison import BLOCK_BYTES, KIB, MIB, Change, Observations, Share
from tests.fuzz.lane.pair import SIZE_BYTES, WARM_UP, Pair

grammar = comparison.grammar

#: The largest is more than the lane has slots.
BURST_FRAMES: Final = (1, 1, 2, 4, 4, 8, 8, 16, 16, 32, 32, 250)
BURST_BYTES_MAX: Final = 3 * MIB


class Script:
    """One run of an input's steps on the secondary of a pair."""

    def __init__(self, pair: Pair, choices: Choices) -> None:
        self._pair = pair
        self._choices = choices
        self._node = pair.beta
        self._tap = pair.beta_tap
        self._observations: Observations = []
        #: What the volume held when the batch began.
        self._image = bytearray(SIZE_BYTES)
        #: The changes of this batch, by the number of their frame.
        self._batch: dict[int, Change] = {}
        #: The last frame before the test's own. It depends on how long the lane took to wake.
        self._first_seq = 0
        self._seq = 0
        self._generation = 0
        #: The last frames for which a sync and a receipt were asked.
        self._sync_seq = 0
        self._receipt_seq = 0

    async def run(self, steps: list[bytes]) -> Observations:
        await self._take_over()
        kinds = [*[self._send_ordinary] * 4, self._send_unusual, self._settle, self._settle]
        for step in steps:
            await kinds[step[0] % len(kinds)](random.Random(step))
        await self._end(self._choices.random())
        return self._observations

    async def _take_over(self) -> None:
        pair = self._pair
        await pair.warm_up(pair.client())
        pair.alpha_tap.forwards_to = None
        self._tap.forwards_to = None
        pair.alpha.close()
        last = [each for each in pair.alpha_tap.frames if each.type is Type.WRITE][-1]
        self._first_seq = last.seq
        self._seq = last.seq
        self._generation = last.generation
        # The primary may have reported its own write as pinned. This one stays in the log.
        self._send_change(Type.WRITE, Change(WARM_UP.offset, WARM_UP.payload), wire.FLAG_RECEIPT)

    def _header(self, kind: Type, seq: int, offset: int = 0, length: int = 0) -> wire.Header:
        return wire.Header(kind, 0, seq, offset, length, self._generation, 0, 0)

    def _send_change(self, kind: Type, change: Change, flags: int) -> None:
        self._seq += 1
        self._batch[self._seq] = change
        if flags & wire.FLAG_RECEIPT:
            self._receipt_seq = self._seq
        header = self._header(kind, self._seq, change.offset, len(change.data))
        payload = change.data if kind is Type.WRITE else b""
        self._tap.end.send(forgeries.encoded(header._replace(flags=flags), payload))

    def _send_sync(self, header: wire.Header) -> None:
        self._sync_seq = max(self._sync_seq, header.seq)
        self._tap.end.send(forgeries.encoded(header))

    # Steps.

    async def _send_ordinary(self, chance: random.Random) -> None:
        syncs = chance.choice((0.0, 0.0, 0.1))
        flags = chance.choice((0, wire.FLAG_RECEIPT))
        spans = comparison.spans(chance, wire.PAYLOAD_BYTES_MAX)
        size_bytes = 0
        for offset, length in islice(spans, chance.choice(BURST_FRAMES)):
            self._send_change(Type.WRITE, Change(offset, comparison.payload(chance, length)), flags)
            if chance.random() < syncs:
                self._send_sync(self._header(Type.SYNC, self._seq - chance.choice((0, 0, 1))))
            size_bytes += length
            if size_bytes > BURST_BYTES_MAX:
                break

    async def _send_unusual(self, chance: random.Random) -> None:
        """Send a valid frame that is not ordinary, where it overlaps ordinary ones."""
        await self._send_ordinary(chance)
        offset = self._batch[self._seq].offset
        data = comparison.payload(chance, chance.choice((1, 512, 4097)))
        kind = chance.choice(("partial", "last", "flags", "zero", "ping", "sync"))
        if kind == "partial":
            self._send_change(Type.WRITE, Change(offset + chance.choice((0, 1)), data), 0)
        elif kind == "last":
            self._send_change(Type.WRITE, Change(SIZE_BYTES - len(data), data), 0)
        elif kind == "flags":
            change = Change(offset, comparison.payload(chance, BLOCK_BYTES))
            self._send_change(Type.WRITE, change, 1 << chance.randrange(32))
        elif kind == "zero":
            flags = chance.choice((0, wire.FLAG_PUNCH)) | chance.choice((0, wire.FLAG_RECEIPT))
            self._send_change(Type.ZERO, Change(offset, bytes(BLOCK_BYTES)), flags)
        elif kind == "ping":
            self._tap.end.send(forgeries.encoded(self._header(Type.PING, 1)))
        else:
            field = chance.choice(("offset", "length", "generation", "flags"))
            self._send_sync(self._header(Type.SYNC, self._seq)._replace(**{field: 4096}))  # type: ignore[arg-type]
        self._send_change(Type.WRITE, Change(offset, comparison.payload(chance, BLOCK_BYTES)), 0)

    async def _settle(self, _chance: random.Random | None = None) -> None:
        """Wait for the batch's ACK, and begin a new batch."""

        def is_acknowledged() -> bool:
            claim(not self._node.losses, f"valid frames were refused: {self._node.losses}")
            ack = self._tap.last_ack
            has_receipt = ack.length >= self._receipt_seq
            return ack.seq >= self._seq and ack.offset >= self._sync_seq and has_receipt

        await self._pair.until(is_acknowledged, "an ACK of all frames, syncs and receipts")
        ack = self._tap.last_ack
        watermarks = (ack.seq - self._first_seq, ack.length - self._first_seq)
        self._observations.append(("the ACK", (watermarks, ack.generation, ack.flags)))
        self._apply(self._seq)

    def _apply(self, last_seq: int) -> None:
        for seq in [each for each in self._batch if each <= last_seq]:
            change = self._batch.pop(seq)
            self._image[change.offset : change.end] = change.data

    # The end.

    async def _end(self, chance: random.Random) -> None:
        is_certain = chance.random() < 0.5
        if is_certain:
            await self._settle()
        await self._send_last(chance)
        node = self._node
        await self._pair.until(lambda: node.losses, "the connection is lost")
        await self._pair.until(lambda: self._tap.end.has_ended, "its last ACK is read")
        await self._pair.until(lambda: not node.engine.disk.pending, "the disk is idle")
        # Behind frames that wait for a commit, the input's end may be seen before the bad frame.
        if is_certain:
            self._observations.append(("the loss", re.sub(r"\d+", "N", node.losses[0])))
            self._observations.append(("whether it broke", self._tap.connection.broken))

        self._apply(self._tap.last_ack.seq)
        content = node.content()
        unacknowledged = list(self._batch.values())
        comparison.claim_versions(Change(0, content), self._image, unacknowledged, "the backing")
        maps = node.volume.maps
        for offset in comparison.different_blocks(content, bytes(SIZE_BYTES)):
            is_logged = maps.dirty["alpha"].any_in(offset, BLOCK_BYTES)
            claim(is_logged, f"the write at {offset} is not in the dirty bitmap")
        if is_certain:
            self._observations.append(("the dirty bitmap", comparison.runs_of(maps.dirty["alpha"])))

    async def _send_last(self, chance: random.Random) -> None:
        """Send a frame that must not be applied, and close the node's input."""
        data = comparison.payload(chance, chance.choice((BLOCK_BYTES, 128 * KIB)))
        header = self._header(Type.WRITE, self._seq + 1, 5 * MIB, len(data))
        if chance.random() < 0.5:
            frame = forgeries.encoded(header, data)
            await forgeries.end_with_damage(self._pair, self._tap, frame, chance)
            return
        too_long = bytes(wire.PAYLOAD_BYTES_MAX + BLOCK_BYTES)
        broken = (
            (header._replace(seq=self._seq), data),
            (header._replace(seq=self._seq + 2), data),
            (header._replace(generation=self._generation + 1), data),
            (header._replace(offset=SIZE_BYTES), data),
            (header._replace(offset=(1 << 64) - BLOCK_BYTES), data),
            (header._replace(length=0), b""),
            (header._replace(length=len(data) + BLOCK_BYTES), data),
            (header._replace(length=len(too_long)), too_long),
            (self._header(Type.SYNC, self._seq + 1), b""),
            (self._header(Type.SYNC, self._seq), b"?"),
            (self._header(Type.ACK, 1 << 31), b""),
        )
        self._tap.end.send(forgeries.encoded(*chance.choice(broken)))
        await forgeries.shut_down(self._pair, self._tap)


def run(data: bytes) -> Share:
    """One input."""
    choices, stream = parted(data)
    steps = comparison.steps_of(stream)
    setup = comparison.setup_of(choices)
    return comparison.compare(setup, lambda pair: Script(pair, choices).run(steps))


def seeds() -> list[bytes]:
    return comparison.random_inputs(200, steps=12)
