"""`GET /v1/events`: the node's events as NDJSON, one object per line, optionally as a live stream.

    ?after=N      only events with a higher number; the default is all retained events
    ?volume=NAME  only that volume's events
    ?follow=1     keep the stream open for new events; empty lines serve as keepalives

A slow reader must never delay the daemon or other readers. If the ring buffer drops events that a
follower has not received yet, the follower gets an `EVENTS_LOST` line and its stream ends. It may
reconnect with `after`. `repl.messages.events` defines the event codes.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
from typing import Final

from aiohttp import web

from repl.api.commands import JsonObject
from repl.messages.errors import Refused, UsageError
from repl.messages.events import EVENTS
from repl.node.http.event_ring import EventRing

#: The most concurrent followers. Further ones are refused.
FOLLOWERS_MAX: Final = 32
#: The most events in one write to a reader.
BATCH_EVENTS: Final = 128
#: An idle follower gets an empty line this often. The write also detects a closed connection.
KEEPALIVE_S: Final = 5.0
#: A reader that blocks a write for this long is disconnected.
STUCK_S: Final = 60.0
NUMBER_MAX: Final = (1 << 63) - 1


class EventStreams:
    """The event streams of all readers of one `EventRing`."""

    def __init__(self, source: EventRing) -> None:
        self._source = source
        self._closing = asyncio.Event()
        self.followers = 0
        #: Followers whose stream ended because they were too slow.
        self.dropped = 0

    def close(self) -> None:
        """End the streams of all followers."""
        self._closing.set()

    async def serve(self, request: web.Request) -> web.StreamResponse:
        """Handle one request. Raises UsageError for a bad `after`, Refused at `FOLLOWERS_MAX`."""
        query = request.query
        after, volume = _number(query.get("after")), query.get("volume") or None
        follow = query.get("follow", "0") not in ("", "0", "false")
        if follow and self.followers >= FOLLOWERS_MAX:
            raise Refused(
                f"{FOLLOWERS_MAX} clients already follow the events.",
                "each of them costs the daemon memory",
                "run it without --follow, or end one of them",
                code="EVENTS_FOLLOWERS",
            )
        response = web.StreamResponse(headers={"Content-Type": "application/x-ndjson"})
        response.enable_chunked_encoding()
        self.followers += follow
        try:
            await response.prepare(request)
            # A reader may disconnect in mid-stream; that is not an error.
            with contextlib.suppress(ConnectionError):
                await self._send(request, response, after, volume, follow)
                await response.write_eof()
        finally:
            self.followers -= follow
        return response

    async def _send(
        self,
        request: web.Request,
        response: web.StreamResponse,
        after: int | None,
        volume: str | None,
        follow: bool,
    ) -> None:
        source = self._source
        cursor = source.dropped_number if after is None else after
        begun = False
        while not self._closing.is_set():
            batch = source.after(cursor, volume, BATCH_EVENTS)
            if batch.lost:
                await self._write(request, response, [_gap(cursor, source)])
                if begun:
                    self.dropped += 1
                    return
                cursor, begun = source.dropped_number, True
                continue
            begun = True
            if batch.events:
                await self._write(request, response, batch.events)
            if batch.cursor != cursor:
                cursor = batch.cursor
            elif not follow:
                return
            else:
                await self._pause(request, response, cursor)

    async def _pause(self, request: web.Request, response: web.StreamResponse, cursor: int) -> None:
        """Wait for a new event or for shutdown. After `KEEPALIVE_S`, send a keepalive."""
        waiting = asyncio.ensure_future(self._source.wait(cursor, KEEPALIVE_S))
        closing = asyncio.ensure_future(self._closing.wait())
        try:
            await asyncio.wait((waiting, closing), return_when=asyncio.FIRST_COMPLETED)
        finally:
            waiting.cancel()
            closing.cancel()
        if self._source.last_number == cursor and not self._closing.is_set():
            await self._write(request, response, [])

    async def _write(
        self, request: web.Request, response: web.StreamResponse, events: list[JsonObject]
    ) -> None:
        text = "".join(json.dumps(event) + "\n" for event in events) or "\n"
        try:
            async with asyncio.timeout(STUCK_S):
                await response.write(text.encode())
        except TimeoutError as stuck:
            self.dropped += 1
            if request.transport is not None:
                request.transport.abort()
            raise ConnectionError("the follower reads nothing") from stuck


def _gap(cursor: int, source: EventRing) -> JsonObject:
    """Return the `EVENTS_LOST` line that replaces the events this reader has missed."""
    severity, _ = EVENTS["EVENTS_LOST"]
    beyond = cursor > source.last_number
    text = (
        f"number {cursor} was never assigned on this node: the numbering has restarted"
        if beyond
        else f"events after number {cursor} up to {source.dropped_number} are no longer kept"
    )
    return {
        "number": source.dropped_number,
        "time_s": None,
        "volume": "",
        "code": "EVENTS_LOST",
        "severity": severity,
        "text": text,
        "fields": {"after": cursor, "up_to": source.dropped_number},
    }


def _number(text: str | None) -> int | None:
    if text is None or text == "":
        return None
    # `int` raises ValueError for a text of more than 4300 digits.
    with contextlib.suppress(ValueError):
        if text.isascii() and text.isdigit() and (number := int(text)) <= NUMBER_MAX:
            return number
    raise UsageError(
        f"after={text!r} is not an event number.",
        "an event number is written in digits, and is below 2**63",
        "replctl events",
    )
