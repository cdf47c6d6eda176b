"""Which snapshots a change of a volume's settings would drop."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from repl.cluster.catalogue import keys
from repl.cluster.catalogue.entries import VolumeEntry
from repl.config.settings import VolumeSettings
from repl.config.snapshots import default_limit_bytes, surplus
from repl.messages.errors import NotConfirmed

#: By node: its result of the command `snapshots`, or None if it has not answered.
Listings = Mapping[str, Mapping[str, Any] | None]
_NAMED_MAX = 12


def _limit_bytes(settings: VolumeSettings, size_bytes: int) -> int:
    configured = settings.snapshot_bytes_max
    return default_limit_bytes(size_bytes) if configured is None else configured


def may_drop_snapshots(old: VolumeEntry, new: VolumeEntry) -> bool:
    """Return whether the change lowers a limit or a count, or changes the snapshots' place."""
    before, after = keys.parsed(old), keys.parsed(new)
    counts = dict(before.snapshots)
    return (
        _limit_bytes(after, new.size_bytes) < _limit_bytes(before, old.size_bytes)
        or any(count < counts.get(period, count + 1) for period, count in after.snapshots)
        or after.snapshot_dir != before.snapshot_dir
    )


def _dropped_on(
    node: str, listing: Mapping[str, Any], old: VolumeEntry, new: VolumeEntry
) -> Iterator[str]:
    before, after = keys.parsed(old), keys.parsed(new)
    listed = listing["snapshots"]
    yield from set(surplus(after.snapshots, listed)) - set(surplus(before.snapshots, listed))
    limit_bytes, used_bytes = _limit_bytes(after, new.size_bytes), listing["summary"]["used_bytes"]
    for each in (each for each in listed if node in each["nodes"]):
        if used_bytes > limit_bytes or after.snapshot_dir != before.snapshot_dir:
            yield each["name"]
        used_bytes -= each["freed_bytes"] or 0


def require_harmless(old: VolumeEntry, new: VolumeEntry, listings: Listings) -> None:
    """Raise NotConfirmed if the change would drop snapshots, or if no answer rules that out."""
    if not may_drop_snapshots(old, new):
        return
    known = {node: each for node in old.nodes if (each := listings.get(node)) is not None}
    dropped = {name for node, each in known.items() for name in _dropped_on(node, each, old, new)}
    names = [each["name"] for listing in known.values() for each in listing["snapshots"]]
    names = [name for name in dict.fromkeys(names) if name in dropped]
    more = f", and {len(names) - _NAMED_MAX} more" if len(names) > _NAMED_MAX else ""
    whys = [f"it would drop: {', '.join(names[:_NAMED_MAX])}{more}"] if names else []
    whys += [f"{node} cannot say what it holds" for node in old.nodes if node not in known]
    if whys and keys.parsed(old).snapshot_dir != keys.parsed(new).snapshot_dir:
        whys.append("a node keeps them only if you move their files before its volume starts again")
    if whys:
        raise NotConfirmed(
            f"Not done: this change of {old.name} can delete snapshots.",
            "\n".join(whys),
            f"check the values and their units:  replctl snapshot list {old.name}   If you mean "
            f"it, repeat the command with  --confirm {old.name}",
            code="SNAPSHOTS_AT_STAKE",
        )
