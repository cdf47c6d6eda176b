"""Fuzz target: clients' requests to a pair, with the lane on both nodes and without it.

The requests are sent in batches, and those of one batch are in flight together.

Claims: both runs give the same replies, WRITE frames, backings, bitmaps and counters, and lose a
connection for the same reason. NBD leaves free the order of replies, and which version a read sees
of the writes in flight beside it. So such a read need only return one of those versions. A client
that loses its connection sends its batch again, which makes the result certain.
"""

from __future__ import annotations

import random
import re
import zlib
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from itertools import islice
from typing import Final

from nbdserver import protocol as nbd
from nbdserver.terms import ReplyStyle
from repl.core import actions, wire
from repl.core.model.io_limits import IoLimits
from tests.fuzz.inputs import Choices, claim, parted
from tests.fuzz.lane import comparison, forgeries
from tests.fuzz.lane.client import FLUSH, Client, Exchange, Request, read, write
from tests.fuzz.lane.comparison import KIB, MIB, Change, Observations, Share
from tests.fuzz.lane.pair import SIZE_BYTES, WARM_UP, Pair

grammar = comparison.grammar

STYLES: Final = tuple(ReplyStyle)
#: The largest is more than a client may have in flight, and more than the lane has small slots.
BURST_REQUESTS: Final = (1, 1, 2, 4, 4, 8, 8, 16, 16, 32, 32, 150)
BURST_BYTES_MAX: Final = 3 * MIB
#: None, one that is never reached, and two that a large burst reaches.
IO_LIMITS: Final = (IoLimits(), IoLimits(1 << 20, 1 << 40), IoLimits(800), IoLimits(0, 20 * MIB))
_CHANGES: Final = (nbd.NBD_CMD_WRITE, nbd.NBD_CMD_WRITE_ZEROES, nbd.NBD_CMD_TRIM)

Step = Callable[[random.Random], Awaitable[None]]


def ordinary_requests(chance: random.Random) -> Iterator[Request]:
    """Yield reads, writes and flushes that the lane can carry."""
    reads = chance.choice((0.0, 0.3, 0.5, 1.0))
    flushes = chance.choice((0.0, 0.0, 0.1))
    for offset, length in comparison.spans(chance, MIB):
        if chance.random() < flushes:
            yield FLUSH
        elif chance.random() < reads:
            yield read(offset, length)
        else:
            flags = nbd.NBD_CMD_FLAG_FUA if chance.random() < flushes else 0
            yield write(offset, comparison.payload(chance, length), flags)


def unusual_request(chance: random.Random, like: Request) -> Request:
    """Return a request that differs from an ordinary one in one field. It may be invalid."""
    command, offset, length, flags = like.command, like.offset, like.length, like.flags
    field = chance.randrange(4)
    if field == 0:
        command = chance.choice((*_CHANGES, nbd.NBD_CMD_FLUSH, nbd.NBD_CMD_CACHE, 7, 9, 256, 257))
    elif field == 1:
        last = SIZE_BYTES - length
        offset = chance.choice((offset + 1, offset + 512, last, last + 4096, (1 << 64) - 4096))
    elif field == 2:
        length = chance.choice((0, 1, 512, length + 1, MIB + 4 * KIB))
    else:
        flags = chance.choice((1, 2, 4, 8, 16, 64, 1 << 8, 1 << 15))
    data = comparison.payload(chance, length) if command == nbd.NBD_CMD_WRITE else b""
    return Request(command, offset, length, flags, data)


def _overlap(one: Request, other: Request) -> bool:
    return one.offset < other.offset + other.length and other.offset < one.offset + one.length


class Script:
    """One run of an input's steps on a pair."""

    def __init__(self, pair: Pair, choices: Choices) -> None:
        self.pair = pair
        self._choices = choices
        self.observations: Observations = []
        #: What the volume held when the batch began.
        self.image = bytearray(SIZE_BYTES)
        self.clients: list[Client] = []
        #: The requests of this batch, with the index of their client.
        self._batch: list[tuple[int, Exchange]] = []
        #: The number of the primary's frames before this batch.
        self._old_frames = 0
        #: In this batch, nothing has happened whose effect on the frames depends on timing.
        self.is_calm = True
        self._has_been_calm = True
        self.is_linked = choices.number(2, 6) != 1
        self.has_lost_link = False
        self._snapshots = 0
        #: A disk has failed, so no further step can run.
        self.is_over = False

    def kinds(self) -> list[Step]:
        """Return the kinds of step, each as often as it is to be chosen."""
        return [
            *[self.send_ordinary] * 12,
            self._send_with_trims,
            self._change_limits,
            *[self._settle] * 12,
            *[self.send_unusual] * 4,
            self._commit_in_lockstep,
            self.end_connection,
            self.end_connection,
            self._switch_lane_off_and_on,
            self._forge_frame,
            self._take_snapshot,
        ]

    async def run(self, steps: list[bytes]) -> Observations:
        await self._begin()
        kinds = self.kinds()
        for step in steps:
            await kinds[step[0] % len(kinds)](random.Random(step))
            if self.is_over:
                return self.observations
        await self.settle()
        await self._observe_end()
        return self.observations

    async def _begin(self) -> None:
        pair = self.pair
        if not self.is_linked:
            pair.alpha.engine.peers.drop("beta", "the test wants a lone primary")
        # These connect first, because a new client may wait for one that has just been heard.
        count = 1 if pair.setup.writers == "one" else 1 + self._choices.number(3, 3)
        first_style = self._choices.number(4, len(STYLES))
        warming = pair.client()
        for index in range(count):
            self.clients.append(pair.client(STYLES[(first_style + index) % len(STYLES)]))
        await pair.warm_up(warming)
        warming.end.close()
        for client in self.clients if self._choices.number(5, 4) else ():
            await pair.ask(client, WARM_UP)  # a client's first write would send its batch to Python
        self.image[: WARM_UP.length] = WARM_UP.payload
        self._old_frames = len(pair.alpha_tap.frames)
        self._warm_counts = self._counts()

    # Steps.

    def _burst(self, chance: random.Random) -> list[Request]:
        requests: list[Request] = []
        size_bytes = 0
        for request in islice(ordinary_requests(chance), chance.choice(BURST_REQUESTS)):
            requests.append(request)
            size_bytes += request.length
            if size_bytes > BURST_BYTES_MAX:
                break
        return requests

    async def send(self, index: int, requests: list[Request]) -> None:
        """Add requests to the batch. Two clients' writes have no order, so they must not meet."""
        others = [each.request for client, each in self._batch if client != index]
        changes = [each for each in others if each.command in _CHANGES]
        own = [each for each in requests if each.command in _CHANGES]
        if any(_overlap(one, other) for one in own for other in changes):
            await self.settle()
        for request in requests:
            self._batch.append((index, self.clients[index].ask(request)))

    async def send_ordinary(self, chance: random.Random) -> None:
        await self.send(chance.randrange(len(self.clients)), self._burst(chance))

    async def send_unusual(self, chance: random.Random) -> None:
        requests = self._burst(chance)
        for _ in range(chance.randint(1, 3)):
            place = chance.randint(0, len(requests))
            requests.insert(place, unusual_request(chance, next(ordinary_requests(chance))))
            # An unusual request must also keep its place among those that it overlaps.
            like = chance.choice(requests)
            if like.offset + like.length < SIZE_BYTES:
                requests.insert(place, unusual_request(chance, like))
        await self.send(chance.randrange(len(self.clients)), requests)

    async def _send_with_trims(self, chance: random.Random) -> None:
        """Send a burst in which some writes are trims or zeroings of their ranges instead."""
        requests = self._burst(chance)
        for place, each in enumerate(requests):
            if each.command == nbd.NBD_CMD_WRITE and chance.random() < 0.2:
                command = chance.choice((nbd.NBD_CMD_TRIM, nbd.NBD_CMD_WRITE_ZEROES))
                requests[place] = Request(command, each.offset, each.length, each.flags)
        await self.send(chance.randrange(len(self.clients)), requests)

    async def _change_limits(self, chance: random.Random) -> None:
        await self.send_ordinary(chance)
        self.pair.alpha.engine.set_io_limits(chance.choice(IO_LIMITS))

    async def _settle(self, _chance: random.Random) -> None:
        await self.settle()

    async def _commit_in_lockstep(self, chance: random.Random) -> None:
        for offset, length in islice(comparison.spans(chance, 16 * KIB), 4):
            for request in (write(offset, comparison.payload(chance, length)), FLUSH):
                await self.send(0, [request])
                await self.settle()

    async def _switch_lane_off_and_on(self, chance: random.Random) -> None:
        await self.send_ordinary(chance)
        lane = chance.choice((self.pair.alpha, self.pair.beta)).engine.lane
        for is_enabled in (False, True):
            await self._await_a_reply()
            lane.is_enabled = is_enabled

    async def _await_a_reply(self) -> None:
        def count_waiting() -> int:
            return sum(len(client.waiting) for client in self.clients)

        before = count_waiting()
        await self.pair.until(lambda: count_waiting() < max(before, 1), "a reply")

    async def _take_snapshot(self, _chance: random.Random) -> None:
        if self._snapshots < 2 and not self.has_lost_link:
            await self.settle()
            self._snapshots += 1
            await self.pair.command(actions.TakeSnapshot(f"s{self._snapshots}"))

    async def end_connection(self, chance: random.Random) -> None:
        """End a client's connection behind a burst, and connect again."""
        index = chance.randrange(len(self.clients))
        await self.send(index, self._burst(chance))
        client = self.clients[index]
        last = write(chance.randrange(16) * 4096, comparison.payload(chance, 64 * KIB))
        message = last.encoded(client.style, 1)
        unfinished = message[: chance.choice((0, chance.randrange(40), chance.randrange(64 * KIB)))]
        way = chance.choice(("shutdown", "disconnect", "close", "wrong magic"))
        if way == "disconnect":
            client.end.send(Request(nbd.NBD_CMD_DISC).encoded(client.style, 1))
        else:
            client.end.send(b"?" + message[1:40] if way == "wrong magic" else unfinished)
        await self.pair.until(lambda: client.end.has_sent_all, "the client has sent all")
        if way == "shutdown":
            client.end.shut_down()
        elif way == "close":
            client.end.close()
        await self.pair.until(lambda: client.end.has_ended, f"the end after a {way}")

        self.clients[index] = self.pair.client(chance.choice(STYLES))
        if way in ("shutdown", "disconnect"):
            claim(not client.waiting, f"no reply before the {way}: {client.waiting}")
            self._observe_counters(client)
        else:
            self._send_again(index)
        await self.settle()
        connection = client.connection
        await self.pair.until(lambda: not connection.may_still_act, "the old connection is idle")
        claim(not connection.bytes_in_flight, "a closed connection has bytes in flight")

    def _send_again(self, index: int) -> None:
        self.is_calm = False
        for place, (client, exchange) in enumerate(self._batch):
            if client == index:
                self._batch[place] = (index, self.clients[index].ask(exchange.request))

    async def _forge_frame(self, chance: random.Random) -> None:
        """Send the primary a frame that its peer did not send, while writes are in flight."""
        pair = self.pair
        if self.has_lost_link or not self.is_linked:
            return
        self.has_lost_link = True
        await self.send_ordinary(chance)
        await self._await_a_reply()
        self.is_calm = False
        pair.beta_tap.forwards_to = None
        await forgeries.end_with_forged_ack(pair, pair.alpha_tap, pair.beta_tap.last_ack, chance)
        await pair.until(lambda: pair.alpha.losses and pair.beta.losses, "the link is lost")
        self.observe("the loss of the link", re.sub(r"\d+", "N", pair.alpha.losses[0]))
        self.observe("whether it broke", pair.alpha_tap.connection.broken)
        self.is_linked = False
        if chance.random() < 0.7:
            await self.send_ordinary(chance)
            await pair.resync()
            self.is_calm = False
            self.is_linked = True
        await self.settle()

    # Observations.

    def observe(self, what: str, value: object) -> None:
        self.observations.append((what, value))

    async def settle(self) -> None:
        """Wait for the batch's replies, check them, and begin a new batch."""
        await self.pair.until(lambda: all(each.is_done for each in self.clients), "all replies")
        exchanges = [exchange for _index, exchange in self._batch]
        self._batch = []
        changes = [each.request for each in exchanges if self._has_changed_data(each)]
        written = [Change(each.offset, each.payload or bytes(each.length)) for each in changes]
        for exchange in exchanges:
            claim(exchange.is_answered, f"no reply to {exchange.request}; {self.pair.alpha}")
            self._observe_reply(exchange, changes, written)
        for change in written:
            self.image[change.offset : change.end] = change.data
        if self.is_calm and self.is_linked:
            self._observe_frames(exchanges)
        self._old_frames = len(self.pair.alpha_tap.frames)
        self._has_been_calm &= self.is_calm
        self.is_calm = True

    def _has_changed_data(self, exchange: Exchange) -> bool:
        request = exchange.request
        backing = self.pair.alpha.engine.files.backing
        if request.command == nbd.NBD_CMD_TRIM and not backing.takes_space_back():
            return False
        return request.command in _CHANGES and request.length > 0 and exchange.has_succeeded

    def _observe_reply(
        self, exchange: Exchange, changes: list[Request], written: list[Change]
    ) -> None:
        request = exchange.request
        if request.command == nbd.NBD_CMD_READ and not exchange.error and request.length:
            claim(len(exchange.data) == request.length, f"a wrong length: {exchange}")
            found = Change(request.offset, bytes(exchange.data))
            comparison.claim_versions(found, self.image, written, f"the reply to {request}")
            if any(_overlap(request, change) for change in changes):
                return
        self.observe(f"{request}", (exchange.error, zlib.crc32(exchange.data), exchange.chunks))

    def _observe_frames(self, exchanges: list[Exchange]) -> None:
        """Observe the ranges of the WRITE frames, however the send window has split them."""
        pair = self.pair
        frames = pair.alpha_tap.frames
        writes = [each for each in frames[self._old_frames :] if each.type is wire.Type.WRITE]
        edges = Counter(each.offset for each in writes)
        edges.subtract(each.offset + each.length for each in writes)
        self.observe("the WRITE frames", sorted(each for each in edges.items() if each[1]))
        ack = pair.beta_tap.last_ack
        claim(all(each.seq <= ack.seq for each in writes), f"a reply before its ACK; {pair.beta}")
        if any(each.request == FLUSH for each in exchanges):
            earlier = [each for each in frames[: self._old_frames] if each.type is wire.Type.WRITE]
            claim(not earlier or earlier[-1].seq <= ack.offset, "a flush came before its ACK")

    def _observe_counters(self, client: Client) -> None:
        connection = client.connection
        names = ("requests", "errors", "bytes_read", "bytes_written", "bytes_received")
        names += ("requests_in_flight", "bytes_in_flight", "unsent_bytes")
        self.observe("the counters", {name: getattr(connection, name) for name in names})

    def _counts(self) -> Counter[str]:
        latency = self.pair.latency
        names = ("read", "write", "flush", "other")
        return Counter({name: sum(getattr(latency, name).counts()) for name in names})

    async def _observe_end(self) -> None:
        alpha, beta = self.pair.alpha, self.pair.beta
        await self.pair.until(lambda: alpha.volume.is_drained, "the primary is drained")
        for client in self.clients:
            self._observe_counters(client)
        if self._has_been_calm:
            self.observe("the histograms", self._counts() - self._warm_counts)
        wrong = comparison.different_blocks(alpha.content(), self.image)
        claim(not wrong, f"the primary has wrong blocks at {wrong}")

        dirty = alpha.volume.maps.dirty["beta"]
        for offset in comparison.different_blocks(beta.content(), self.image):
            is_known = not self.is_linked and dirty.any_in(offset, comparison.BLOCK_BYTES)
            claim(is_known, f"the secondary has a wrong block at {offset}")
        if not self.has_lost_link:
            self.observe("the dirty bitmap", comparison.runs_of(dirty))
            for node in (alpha, beta):
                self.observe("the change map", comparison.runs_of(node.volume.maps.changed))


def run(data: bytes) -> Share:
    """One input."""
    choices, stream = parted(data)
    steps = comparison.steps_of(stream)
    setup = comparison.setup_of(choices)
    return comparison.compare(setup, lambda pair: Script(pair, choices).run(steps))


def seeds() -> list[bytes]:
    return comparison.random_inputs(200, steps=30)
