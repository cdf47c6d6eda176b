"""What `replctl backup restore --salvage` tells of the data that it could not read."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from repl.cli.output import Session
from repl.messages.units import format_size

if TYPE_CHECKING:
    from repl.backup.manifest import Manifest
    from repl.backup.store import Store

#: A restore has ended without some of the data.
SALVAGED_EXIT_STATUS: Final = 10


def lost_ranges(store: Store, manifest: Manifest) -> list[dict[str, int]]:
    """Return the ranges of a backup that a salvage has replaced with zeroes."""
    from repl.backup.restore import Salvaging

    ranges = store.lost_ranges(manifest) if isinstance(store, Salvaging) else []
    return [{"offset": offset, "length": length} for offset, length in ranges]


def show_lost(session: Session, volume: str, ranges: list[dict[str, int]]) -> None:
    if ranges:
        total = format_size(sum(each["length"] for each in ranges))
        session.say(
            f"Warning: {total} of {volume} could not be read, and are zeroes. Check its filesystem "
            "before you use it. The offset and length of each range:"
        )
    for each in ranges:
        session.data(f"{volume} {each['offset']} {each['length']}")
