"""What `replctl backup restore --salvage` tells of the data that it could not read."""

from __future__ import annotations

from typing import Final

from repl.cli.output import Session
from repl.messages.units import format_size

#: A restore has ended without some of the data.
SALVAGED_EXIT_STATUS: Final = 10


def show_lost(session: Session, volume: str, ranges: list[dict[str, int]]) -> None:
    if ranges:
        total = format_size(sum(each["length"] for each in ranges))
        session.say(
            f"Warning: {total} of {volume} could not be read, and are zeroes. Check its filesystem "
            "before you use it. The offset and length of each range:"
        )
    for each in ranges:
        session.data(f"{volume} {each['offset']} {each['length']}")
