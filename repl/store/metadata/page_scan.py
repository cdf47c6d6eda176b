"""Loading one bitmap's pages after a close or a crash, and detecting damaged pages.

A page reads as zero if it was never written, or if its epoch is older than the superblock's.

A page reads as all ones if it is damaged, or if its epoch is newer. A newer epoch means that a
commit began to empty the bitmap and was interrupted before it wrote the superblock. The page's
previous bits are lost, so only a superset of them is safe.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field

from repl.core.model.bitmap import BlockMap
from repl.store.metadata.format import (
    PAGE_HEADER_BYTES,
    PageKey,
    Region,
    decode_page,
)
from repl.store.metadata.record_json import FormatError

#: Bytes read at once while scanning.
SCAN_BYTES = 1 << 20


@dataclass(slots=True)
class PageScan:
    """The damage found while scanning one bitmap."""

    #: The numbers of the pages that were read as all ones and need repair.
    damaged: set[int] = field(default_factory=set)
    #: The number of damaged pages for each kind of damage.
    problems: Counter[str] = field(default_factory=Counter)


def scan_pages(
    pread: Callable[[int, int], bytes],
    region: Region,
    map_id: int,
    epoch: int,
    node_id: int,
    bitmap: BlockMap | None,
) -> PageScan:
    """Load a bitmap's pages into `bitmap`, which is None for a peer slot that was never used."""
    scan = PageScan()
    for start in range(region.offset, region.end, SCAN_BYTES):
        chunk = pread(start, min(SCAN_BYTES, region.end - start))
        if chunk.count(0) == len(chunk):
            continue
        first_page = (start - region.offset) // region.page_bytes
        for index in range(len(chunk) // region.page_bytes):
            raw = chunk[index * region.page_bytes : (index + 1) * region.page_bytes]
            if raw.count(0) != len(raw):
                _load_page(raw, PageKey(map_id, first_page + index), epoch, node_id, bitmap, scan)
    return scan


def _load_page(
    raw: bytes,
    key: PageKey,
    epoch: int,
    node_id: int,
    bitmap: BlockMap | None,
    scan: PageScan,
) -> None:
    try:
        page_epoch, bits = decode_page(raw, key, node_id)
    except FormatError as error:
        problem = str(error)
    else:
        if page_epoch < epoch:
            return
        if page_epoch == epoch:
            if bitmap is not None:
                bitmap.load_page(key.page_no, bits)
            return
        problem = "of a commit that did not finish (newer epoch)"
    scan.damaged.add(key.page_no)
    scan.problems[problem] += 1
    if bitmap is not None:
        bitmap.load_page(key.page_no, b"\xff" * (len(raw) - PAGE_HEADER_BYTES))
