"""Loading the metadata after a close or a crash: the superblock slot, then the bitmap pages.

The marker, one sector that is written atomically, says whether the last close completed. If it did,
both slots must hold the same record, and anything else is damage. If it did not, a crash may have
torn the slot that was being written. The other slot was not touched, and holds the last state that
was reported as durable.

A page reads as zero if it was never written, or if its epoch is older than the superblock's.

A page reads as all ones if it is damaged, or if its epoch is newer. A newer epoch means that a
commit began to empty the bitmap and was interrupted before it wrote the superblock. The page's
previous bits are lost, so only a superset of them is safe.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field

from repl.core.model.bitmap import Bitmap
from repl.disk.replica.metadata.format import (
    PAGE_HEADER_BYTES,
    Marker,
    NotUnderstood,
    OtherVersion,
    PageKey,
    Region,
    Superblock,
    decode_marker,
    decode_page,
    decode_superblock,
)
from repl.disk.replica.metadata.record_json import FormatError


@dataclass(frozen=True, slots=True)
class Choice:
    """The chosen slot and its record, the marker's state, and messages about any damage."""

    slot: int
    superblock: Superblock
    #: Whether the other slot holds no intact record.
    other_torn: bool
    #: Whether the marker must be written as open before the next slot is overwritten.
    marker_closed: bool
    reports: tuple[str, ...]


def choose_superblock(marker_raw: bytes, slots_raw: tuple[bytes, bytes]) -> Choice:
    """Choose the slot to load, given the raw bytes of the marker and of both slots.

    Raises FormatError if no record can be trusted. Raises OtherVersion or NotUnderstood if either
    slot holds an intact record that this program cannot read. No crash tore such a record, so
    falling back to an older one in the other slot would be wrong.
    """
    slots, problems = _decode_slots(slots_raw)
    try:
        marker: Marker | None = decode_marker(marker_raw)
    except FormatError:
        marker = None
    if slots[0] is None and slots[1] is None:
        raise FormatError("; ".join(problems))
    if marker is not None and marker.closed:
        return _after_clean_close(marker, slots, problems)
    return _after_unclean_close(marker, slots, problems)


def _decode_slots(
    slots_raw: tuple[bytes, bytes],
) -> tuple[tuple[Superblock | None, Superblock | None], list[str]]:
    slots: list[Superblock | None] = []
    problems = []
    for number, raw in enumerate(slots_raw):
        try:
            slots.append(decode_superblock(raw))
        except (OtherVersion, NotUnderstood):
            raise
        except FormatError as error:
            slots.append(None)
            problems.append(f"superblock slot {number} holds {error}")
    return (slots[0], slots[1]), problems


def _after_clean_close(
    marker: Marker, slots: tuple[Superblock | None, Superblock | None], problems: list[str]
) -> Choice:
    if problems:
        raise FormatError(f"{problems[0]} although the last close was complete")
    first = slots[0]
    assert first is not None
    if first != slots[1]:
        raise FormatError("the superblock slots differ although the last close was complete")
    if first.serial != marker.serial or not first.body.facts.clean:
        raise FormatError("the superblock slots are not those of the last close")
    return Choice(0, first, other_torn=False, marker_closed=True, reports=())


def _after_unclean_close(
    marker: Marker | None,
    slots: tuple[Superblock | None, Superblock | None],
    problems: list[str],
) -> Choice:
    reports = list(problems)
    if marker is None:
        if problems:
            raise FormatError(f"{problems[0]}, and the open/closed marker is damaged")
        reports.append("the open/closed marker is damaged; both superblock slots are whole")
    slot = max((0, 1), key=lambda number: _serial(slots[number]))
    newest, other = slots[slot], slots[1 - slot]
    assert newest is not None
    if other is not None:
        if other.serial == newest.serial and other != newest:
            raise FormatError("the superblock slots hold different records of one serial number")
        if newest.serial - other.serial > 1:
            reports.append(
                f"superblock slot {1 - slot} missed a write (serial {other.serial}, "
                f"the other has {newest.serial})"
            )
    if marker is not None and newest.serial < marker.serial:
        raise FormatError(
            f"the newest superblock has serial {newest.serial}, "
            f"older than the last opening's {marker.serial}"
        )
    # A damaged marker is rewritten like a closed one.
    return Choice(slot, newest, other is None, marker is None, tuple(reports))


def _serial(superblock: Superblock | None) -> int:
    return -1 if superblock is None else superblock.serial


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
    bitmap: Bitmap | None,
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
    bitmap: Bitmap | None,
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
