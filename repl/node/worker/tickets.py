"""A holder's ticket as a text. Its device keeps the text and shows it, but never reads it."""

from __future__ import annotations

import re
from typing import Final

from repl.core.model.holder import Hold, Ticket
from repl.core.model.verdict import Verdict
from repl.core.volume import Volume

_TICKET: Final = re.compile(r"([0-9a-f]{1,16})-([0-9]{1,19})-([0-9]{1,19})")


def issue(volume: Volume, node: str) -> str:
    """Return the ticket of a node whose hold is stored."""
    record = volume.stored_record
    hold = record.holds.of(node)
    assert hold is not None, "a ticket for a node without a hold"
    return f"{record.volume_id:x}-{hold.number}-{record.generation.counter}"


def judge(volume: Volume, node: str, text: str) -> Verdict:
    """Return whether a device of this node, which shows this text, may be served."""
    found = _TICKET.fullmatch(text)
    volume_id, number, counter = found.groups() if found else "000"
    return volume.holding.judge_client(
        Ticket(Hold(node, int(number)), int(volume_id, 16), int(counter))
    )
