"""The record that the arbiter's register holds for one volume, and its JSON form.

Both nodes read and write it, possibly with different releases. Keys may be added, and unknown keys
are ignored. `docs/internals/failover.md` specifies the format.
"""

from __future__ import annotations

import json
from dataclasses import dataclass

from repl.core.wire import Fields, PeerError


@dataclass(frozen=True, slots=True)
class ArbiterRecord:
    """A generation that all its members have stored, and the node that may move on from it."""

    counter: int
    generation_id: int
    #: The node id that holds the claim, or 0.
    claimed_by: int
    paused: bool
    #: Grows with every write. A smaller one than before shows that the arbiter lost data.
    serial: int
    #: Random, so that no two writes store the same value.
    nonce: int
    #: Random for each generation and connection of the primary; 0 from a lone survivor.
    writer: int


def encode(record: ArbiterRecord) -> str:
    """Return the register's value for a record."""
    body = {
        "generation": {"counter": record.counter, "id": record.generation_id},
        "claim": {"by": record.claimed_by} if record.claimed_by else None,
        "paused": record.paused,
        "serial": record.serial,
        "nonce": record.nonce,
        "writer": record.writer,
    }
    return json.dumps(body, separators=(",", ":"))


def decode(value: str | None) -> ArbiterRecord | None:
    """Return the record in a register's value, or None if the value is missing or is no record."""
    try:
        body = json.loads(value or "")
        generation, claim = body["generation"], body["claim"]
        fields, named = Fields("record", body), Fields("generation", dict(generation))
        return ArbiterRecord(
            counter=named.number("counter"),
            generation_id=named.number("id"),
            claimed_by=0 if claim is None else Fields("claim", dict(claim)).number("by"),
            paused=fields.flag("paused"),
            serial=fields.number("serial"),
            nonce=fields.number("nonce"),
            writer=fields.number("writer"),
        )
    except (ValueError, TypeError, KeyError, RecursionError, PeerError):
        return None
