"""The words for the space that volumes take, which `replctl` and the web page share."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from repl.api.schema import UNKNOWN, ListedVolume, UsageStatus
from repl.messages import units

HEADS: Final = ("VOLUME", "SIZE", "NODE", "USED", "BACKING", "SNAPSHOTS", "UNDO", "METADATA")


def size_cell(size_bytes: int | None) -> str:
    """Return a size, or the word for one that is not known."""
    return UNKNOWN if size_bytes is None else units.format_size(size_bytes)


def by_node(volume: ListedVolume) -> dict[str, UsageStatus | None]:
    """Return the usage of each replica. A daemon of release 0.4 lists none, so all are unknown."""
    return volume.get("usage") or dict.fromkeys(volume["nodes"])


def largest(volume: ListedVolume) -> UsageStatus | None:
    """Return the usage of the replica that takes the most space, of those that are known."""
    known = [each for each in by_node(volume).values() if each is not None]
    return max(known, key=lambda each: each["total_bytes"], default=None)


def summary_cells(volume: ListedVolume) -> tuple[str, str]:
    """Return what the largest replica takes in all, and what its snapshots take of that."""
    usage = largest(volume)
    if usage is None:
        return UNKNOWN, UNKNOWN
    return size_cell(usage["total_bytes"]), size_cell(usage["snapshots_bytes"])


def largest_first(volumes: Iterable[ListedVolume]) -> list[ListedVolume]:
    """Sort volumes by their largest replica. Those of unknown usage come last."""

    def rank(volume: ListedVolume) -> tuple[int, str]:
        usage = largest(volume)
        return (1 if usage is None else -usage["total_bytes"]), volume["name"]

    return sorted(volumes, key=rank)


def rows(volumes: Iterable[ListedVolume]) -> list[tuple[str, ...]]:
    """Return the cells under `HEADS`: one row for each replica, the largest volume first."""
    return [
        (volume["name"], size_cell(volume["size_bytes"] or None), node, *cells(usage))
        for volume in largest_first(volumes)
        for node, usage in by_node(volume).items()
    ]


def cells(usage: UsageStatus | None) -> tuple[str, ...]:
    """Return the cells of one replica, from USED to METADATA."""
    if usage is None:
        return UNKNOWN, "-", "-", "-", "-"
    backing = size_cell(usage["backing_bytes"])
    return (
        size_cell(usage["total_bytes"]),
        f"{backing} (device)" if usage["is_device"] else backing,
        size_cell(usage["snapshots_bytes"]),
        size_cell(usage["undo_bytes"]),
        size_cell(usage["metadata_bytes"]),
    )


def describe(usage: UsageStatus | None) -> str:
    """Return one replica's usage in a line."""
    if usage is None:
        return UNKNOWN
    total, backing, snapshots, undo, metadata = cells(usage)
    return f"{total}: backing {backing}, snapshots {snapshots}, undo {undo}, metadata {metadata}"
