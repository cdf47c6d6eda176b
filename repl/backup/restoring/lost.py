"""Data that is lost on every replica, and the snapshot or backup that still has it.

A store's libraries are imported on use, because `replctl volume stop` loads this module too.
"""

from __future__ import annotations

import contextlib
import shlex
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import asdict, dataclass
from functools import lru_cache
from itertools import islice
from typing import TYPE_CHECKING, Any, Final

from repl.api.client import Client
from repl.api.commands import BackupAskPrimary, LostShow, StoreList
from repl.api.replicas import are_all_in_sync, other_replicas
from repl.api.status import read_volume
from repl.messages.errors import ReplError

if TYPE_CHECKING:
    from repl.api.schema import VolumeStatus
    from repl.backup.store.store import Store

BLOCK_BYTES: Final = 4096
#: So many of a store's newest backups of the volume are tried.
BACKUPS_MAX: Final = 8
#: How long the stores may take.
SEARCH_S: Final = 30.0

#: One of the `blocks` of `LostShow`.
Block = dict[str, Any]


@dataclass(frozen=True, slots=True)
class Copy:
    """A place that has content for a block. The field names are those of the JSON."""

    made_at_s: int
    #: Whether it is what was last written. None if the block has no stored digest any more.
    is_current: bool | None
    snapshot: str | None = None
    store: str | None = None
    backup: str | None = None


def find_copies(client: Client, volume: str, warn: Callable[[str], None]) -> list[dict[str, Any]]:
    """Return the lost ranges that a snapshot or a configured store has, each with its best copy.

    That is one with the current content, or else the newest.
    """
    from repl.backup.access import resolve

    try:
        blocks, known = client.run(LostShow(), volume)["blocks"], client.run(StoreList())["stores"]
    except ReplError as error:
        warn(f"no copy of the lost data was looked for: {error.why}")
        return []
    copies: dict[int, list[Copy]] = {block["offset"]: [] for block in blocks}
    for block in blocks:
        if saved := block["snapshot"]:
            copy = Copy(saved["made_at_s"], _is_current(block, saved["digest"]), saved["name"])
            copies[block["offset"]].append(copy)
    problems = {each["name"]: f"it has taken over {SEARCH_S:g} s" for each in known if blocks}

    def search(name: str) -> None:
        try:
            store = resolve(client, name).open()
            for offset, copy in _in_store(client, volume, name, store, blocks):
                copies[offset].append(copy)
        except ReplError as error:
            problems[name] = error.why
        else:
            del problems[name]

    # A store that is away is retried for minutes, and a mount may hang.
    threads = [threading.Thread(target=search, args=[name], daemon=True) for name in problems]
    ends_s = time.monotonic() + SEARCH_S
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(max(0, ends_s - time.monotonic()))
    for name, why in dict(problems).items():
        warn(f"the store {name} may have the lost data, and could not be searched: {why}")
    return _ranges(volume, blocks, copies)


def _is_current(block: Block, digest: str) -> bool | None:
    return digest.startswith(block["written"]) if block["written"] else None


def _in_store(
    client: Client, volume: str, name: str, store: Store, blocks: list[Block]
) -> Iterator[tuple[int, Copy]]:
    """Yield the offset of each block that a backup has, with the newest such backup."""
    from xxhash import xxh3_128_hexdigest

    from repl.backup.store.store import Damaged
    from repl.backup.taking.snapshot import is_foreign

    page_of, chunk_of = lru_cache(1)(store.page), lru_cache(1)(store.chunk)
    named = store.manifests(lambda _: None, volume)
    left = {block["offset"]: block for block in blocks}
    for backup in islice(named, BACKUPS_MAX):
        for offset, block in [] if is_foreign(client, volume, backup) else list(left.items()):
            if offset + block["length"] > backup.size_bytes:
                continue
            number, start = divmod(offset, store.chunk_bytes)
            page, index = divmod(number, store.page_names)
            with contextlib.suppress(Damaged):
                chunk = chunk_of(page_of(backup.page(page))[index])
                digest = xxh3_128_hexdigest(chunk[start : start + block["length"]])
                is_current = _is_current(block, digest)
                # A backup from before the block had a digest may have the damage.
                if is_current or not (block["found"] and digest.startswith(block["found"])):
                    del left[offset]
                    yield offset, Copy(backup.made_at_s, is_current, None, name, backup.id)
        if not left:
            return


def _ranges(
    volume: str, blocks: list[Block], copies: dict[int, list[Copy]]
) -> list[dict[str, Any]]:
    """Join the neighbours that have the same best copy."""
    joined: list[tuple[int, int, Copy]] = []
    for block in blocks:
        start, end = block["offset"], block["offset"] + block["length"]
        if found := copies[start]:
            best = max(found, key=lambda each: (bool(each.is_current), each.made_at_s))
            if joined and joined[-1][1:] == (start, best):
                start = joined.pop()[0]
            joined.append((start, end, best))
    return [
        {"offset": start, "length": end - start}
        | asdict(copy)
        | {"command": _command(volume, start, end, copy)}
        for start, end, copy in joined
    ]


def _command(volume: str, start: int, end: int, copy: Copy) -> str:
    """Return how to get the data. Older blocks must not go under a newer filesystem."""
    if copy.snapshot is not None:
        return shlex.join(["replctl", "snapshot", "mount", volume, copy.snapshot, "DIR"])
    if not copy.is_current:
        return f"replctl backup mount {copy.store} {copy.backup} DIR"
    first, count = start // BLOCK_BYTES, -(-(end - start) // BLOCK_BYTES)
    return (
        f"replctl backup restore {copy.store} {copy.backup} FILE && dd if=FILE of=DEVICE "
        f"bs={BLOCK_BYTES} skip={first} seek={first} count={count} conv=notrunc,fsync"
        "  # overwrites that range of DEVICE"
    )


def has_lost_data(client: Client, volume: str) -> bool:
    """Return whether the volume has lost blocks, which a new snapshot would lack too."""
    found = read_volume(client.volume(volume)).get("verify")
    return bool(found and found["lost_bytes"])


def lacks_intact_replica(client: Client, volume: str) -> bool:
    """Return whether known damage may leave a new snapshot without an intact copy."""
    status = _status_on_primary(client, volume)
    listed = found["damage"] if (found := status.get("verify")) else {}
    damaged = {node for node, damage in listed.items() if damage["damaged_bytes"]}
    others = {each["name"] for each in other_replicas(status)}
    # A mismatch that a read has served is not listed.
    reads = status.get("read_check")
    if reads and reads["agreed_blocks"]:
        return True
    is_damaged_here = bool(damaged - others or (reads and reads["unhealed_blocks"]))
    return is_damaged_here and (others <= damaged or not are_all_in_sync(status))


def _status_on_primary(client: Client, volume: str) -> VolumeStatus:
    """Return the status on the node that knows what reads have found, or else the nearest one."""
    status = read_volume(client.volume(volume))
    if status["role"] != "primary":
        with contextlib.suppress(ReplError):
            return read_volume(client.run(BackupAskPrimary(), volume)["reply"])
    return status


def dependent_peers(client: Client, volume: str) -> list[str]:
    """Return the nodes with damage that only this replica can heal. Raises ReplError."""
    status = read_volume(client.volume(volume))
    if not (found := status.get("verify")):
        return []
    peers = [each["name"] for each in other_replicas(status)]
    return [
        node
        for node, damage in found["damage"].items()
        if node in peers and damage["damaged_bytes"] > found["lost_bytes"]
    ]
