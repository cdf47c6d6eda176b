"""The blocks that are damaged on every replica, and what this node's snapshots have of them."""

from __future__ import annotations

import asyncio
import contextlib
from functools import partial
from itertools import islice
from typing import Final

from repl.api.commands import JsonObject, LostShow
from repl.core import queries
from repl.core.model.coverage import LOSS_MARK, Cover
from repl.core.model.differences import BLOCK_BYTES
from repl.disk.replica.digests import stored_digests_of
from repl.disk.replica.snapshots import reading
from repl.disk.replica.snapshots.area import Area
from repl.node.worker.commands.call import Call, handles
from repl.node.worker.commands.snapshots import take_result
from repl.node.worker.datapath.loop import DataPath

BLOCKS_MAX: Final = 1024
#: How long the answer waits for the disks.
READ_S: Final = 20.0


@handles(LostShow)
async def show(call: Call, _command: LostShow) -> JsonObject:
    engine, volume = call.data_path, call.volume
    found = volume.query(queries.verify_results) or {"ranges": []}
    lost = [(each["offset"], each["length"]) for each in found["ranges"] if each["lost"]]
    offsets = (at for start, length in lost for at in range(start, start + length, BLOCK_BYTES))
    covers = [
        volume.coverage.cover(at, min(BLOCK_BYTES, volume.size_bytes - at))
        for at in islice(offsets, BLOCKS_MAX)
        if at < volume.size_bytes
    ]
    jobs = engine.snapshot_jobs
    area = None if volume.snapshots.is_area_stuck else jobs.area
    read: asyncio.Future[list[JsonObject] | None] = asyncio.get_running_loop().create_future()
    jobs.read_threads.run(
        lambda: [_describe(engine, area, each) for each in covers], done=partial(take_result, read)
    )
    await asyncio.wait([read], timeout=READ_S)
    blocks = (read.done() and read.result()) or []
    return {"blocks": [each for each in blocks if not _is_intact(each)]}


def _is_intact(block: JsonObject) -> bool:
    """Return whether a block matches its digest, as the good ones in a joined range do."""
    return bool(block["written"]) and block["written"] == block["found"]


def _describe(engine: DataPath, area: Area | None, cover: Cover) -> JsonObject:
    """Describe one block. Blocks."""
    expected, found = engine.verify_host.expected(cover), b""
    with contextlib.suppress(OSError):
        found = stored_digests_of(engine.verify_host.read(cover.offset, cover.length))
    saved = None if area is None else reading.saved_block(area, cover.offset // BLOCK_BYTES)
    has_digest = expected.valid and expected.digests != LOSS_MARK
    return {
        "offset": cover.offset,
        "length": cover.length,
        "written": expected.digests.hex() if has_digest else "",
        "found": found.hex(),
        "snapshot": saved
        and {
            "name": saved[0].name,
            "made_at_s": saved[0].made_at_s,
            "digest": stored_digests_of(saved[1]).hex(),
        },
    }
