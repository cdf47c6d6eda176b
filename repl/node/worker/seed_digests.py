"""Giving the seed of a clone the stored digests of its source."""

from __future__ import annotations

import secrets
from functools import partial

from repl.disk.replica.inherited_digests import DigestCopy, InheritedDigests
from repl.disk.replica.seed import Seed
from repl.node.worker.datapath.loop import DataPath
from repl.system.background import in_thread


async def inherit_digests(
    engine: DataPath, snapshot_id: int, seed: Seed
) -> InheritedDigests | None:
    """Return the digests for `Seed.finish`, or None if the source keeps none. Raises OSError."""
    core = engine.volume
    area = engine.snapshot_jobs.area
    snapshot = core.snapshots.index.find(snapshot_id)
    if area is None or snapshot is None or not core.coverage.is_on:
        return None
    watch = core.verification.watch_changes()
    copy = DigestCopy(core.coverage, watch, snapshot, seed.size_bytes)
    digests_id = 1 + secrets.randbelow((1 << 63) - 1)
    try:
        work = partial(copy.copy, area, engine.verify_host.digests, seed.digest_file, digests_id)
        await in_thread(work, "copy the digests")
    finally:
        copy.end_watch()
    return await in_thread(copy.result, "copy the digests")


def shows_all_damage(engine: DataPath, digests: InheritedDigests | None) -> bool:
    """Return whether a seed's digests would show all the damage that those of its source do."""
    if digests is None:
        return not engine.volume.coverage.is_on
    return not digests.drops_neighbours
