"""Frames that end a connection: damaged ones, unfinished ones, and those that break the rules."""

from __future__ import annotations

import random

from repl.core import wire
from tests.fuzz.lane.pair import Pair, Tap


def encoded(header: wire.Header, payload: bytes = b"") -> bytes:
    """Return a frame with these fields and the right checksum."""
    fields = (header.seq, header.offset, header.length, header.generation, header.flags)
    return wire.encode_header(header.type, payload, *fields) + payload


async def end_with_damage(pair: Pair, tap: Tap, frame: bytes, chance: random.Random) -> None:
    """Send a valid frame so that it does not arrive whole, and close the node's input."""
    way = chance.choice(("header", "bit", "record", "cut"))
    if way == "record" and pair.setup.has_tls:
        tap.end.send(frame, damages_record=True)
    elif way == "cut":
        tap.end.send(frame[: chance.randrange(len(frame))])
    else:
        damaged = bytearray(frame)
        place = chance.randrange(wire.HEADER_BYTES if way == "header" else len(frame))
        damaged[place] ^= 1 << chance.randrange(8)
        tap.end.send(bytes(damaged))
    await shut_down(pair, tap)


async def shut_down(pair: Pair, tap: Tap) -> None:
    """Close the node's input behind what was sent."""
    await pair.until(lambda: tap.end.has_sent_all, "the last frame is sent")
    tap.end.shut_down()


async def end_with_forged_ack(
    pair: Pair, tap: Tap, ack: wire.Header, chance: random.Random
) -> None:
    """Send a primary a variant of its peer's last ACK, and close its input."""
    if chance.random() < 0.5:
        await end_with_damage(pair, tap, encoded(ack), chance)
        return
    payload = b""
    field = chance.choice(("seq", "offset", "length", "generation", "flags", "type", "payload"))
    if field == "payload":
        payload = b"?"
    elif field == "type":
        ack = ack._replace(type=chance.choice((wire.Type.WRITE, wire.Type.SYNC)), length=0)
    else:
        ack = ack._replace(**{field: 1 << 31})  # type: ignore[arg-type]
    tap.end.send(encoded(ack, payload))
    await shut_down(pair, tap)
