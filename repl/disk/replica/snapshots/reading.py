"""Reading snapshots while the volume and its area change. `repl/disk/delta/chain.py` has the rule.

Every function blocks, may run in any thread, and raises OSError.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from functools import partial
from itertools import groupby
from typing import Any, Final

from nbdserver.linux.shortage import is_shortage
from repl.core.model.bitmap import Bitmap
from repl.core.model.differences import Differences, Span, overlapping
from repl.core.model.snapshot_index import BACKUP, IMAGE, Snapshot
from repl.core.model.snapshot_jobs import SnapshotResult
from repl.core.wire import DIGEST_BYTES
from repl.disk.delta import chain
from repl.disk.delta import format as formats
from repl.disk.delta.delta import Delta
from repl.disk.delta.format import ABSENT, BLOCK_BYTES, PAGE_BLOCKS, ZEROES, Damaged, Spoiled
from repl.disk.replica.snapshots import records, transfer
from repl.disk.replica.snapshots.area import Area, AreaView, read_readable
from repl.disk.replica.snapshots.checking import Checker, Contradicted, blocks_of, correct_misreads
from repl.disk.replica.snapshots.patience import describe
from repl.disk.replica.uncached import digest_of

#: One step of a rollback reads about this much, and zeroes at most that much behind the snapshot.
RESTORE_BYTES = 4 << 20
ZERO_BYTES_MAX: Final = 1 << 30
#: One step of a check reads about this much.
CHECK_BYTES = 4 << 20

#: (offset, length, data). The data is None for zeroes.
Write = tuple[int, int, bytes | None]
Gone = formats.Gone


def _held(area: Area, snapshot_id: int) -> tuple[AreaView, Snapshot]:
    view = area.view
    if area.is_void or (snapshot := view.index.find(snapshot_id)) is None:
        raise Gone
    return view, snapshot


def _look_up(area: Area, snapshot_id: int, first: int, count: int) -> list[chain.Found]:
    return _held(area, snapshot_id)[0].look_up(snapshot_id, first, count)


def read(
    area: Area, snapshot_id: int, offset: int, length: int, checker: Checker | None = None
) -> bytearray:
    """Return a range of a snapshot. Beyond its size, that is zeroes.

    Raises Gone, Damaged and Contradicted. Without a checker, only a failed read contradicts.
    """
    size_bytes = _held(area, snapshot_id)[1].size_bytes
    find = partial(_look_up, area, snapshot_id)
    wrong: set[int] = set()
    unread: set[int] = set()

    def read_backing(start: int, size: int) -> bytearray:
        failed: list[Span] = []
        blocks = read_readable(area.backing, start, size, failed)
        unread.update(
            each for each in blocks_of(failed) if not (checker and checker.is_patched(each))
        )
        if checker is not None:
            checker.patch(start, blocks)
            mismatches = blocks_of(checker.damaged(start, blocks)) - unread
            wrong.update(correct_misreads(area.read_again, checker, start, blocks, mismatches))
        return blocks

    while True:
        try:
            data = chain.read(find, read_backing, size_bytes, offset, length)
        except OSError as error:
            if not is_damage(error):
                raise
            # A bad sector under a saved block costs as much as a wrong checksum.
            damage = error if isinstance(error, Damaged) else Damaged(describe(error))
            damage.span = offset, length
            raise damage from None
        if not (bad := wrong | unread):
            return data
        # A block that was saved meanwhile may have changed, so its digest proves nothing.
        if not any(any(find(block, 1)) for block in bad):
            raise Contradicted(_spans_of(bad, size_bytes), is_unreadable=bool(unread))
        wrong.clear()
        unread.clear()


def read_around(
    area: Area, snapshot_id: int, offset: int, length: int, checker: Checker
) -> bytearray:
    """Like `read`, but take each damaged saved block from the checker's patches.

    Raises Contradicted, with the blocks that need a patch. Its `damage` names the first saved one.
    """
    with contextlib.suppress(Damaged):
        return read(area, snapshot_id, offset, length, checker)
    start, size_bytes = offset - offset % BLOCK_BYTES, _held(area, snapshot_id)[1].size_bytes
    data, lacking, damage = bytearray(), set(), ""
    for at in range(start, offset + length, BLOCK_BYTES):
        block = bytearray(BLOCK_BYTES)
        try:
            block = read(area, snapshot_id, at, BLOCK_BYTES, checker)
        except Damaged as error:
            checker.patch(at, block)
            if not checker.is_patched(at // BLOCK_BYTES):
                lacking.add(at // BLOCK_BYTES)
                damage = damage or str(error.strerror)
        except Contradicted:
            lacking.add(at // BLOCK_BYTES)
        data += block
    if lacking:
        raise Contradicted(_spans_of(lacking, size_bytes), is_unreadable=True, damage=damage)
    return data[offset - start : offset - start + length]


def damaged_in(area: Area, offset: int, length: int) -> tuple[tuple[int, str], ...]:
    """Return the id of each snapshot that cannot read its saved blocks in a range, and why.

    Snapshots share saved blocks, so the damage that a read has met in one may be in others too.
    """
    view = area.view
    first = offset // BLOCK_BYTES
    damaged = []
    # Most snapshots have the same runs, and a bad sector may take seconds. So each is read once.
    errors: dict[tuple[object, ...], OSError | None] = {}
    for snapshot in view.index.snapshots:
        count = -(-min(offset + length, snapshot.size_bytes) // BLOCK_BYTES) - first
        try:
            for _index, delta, entries in chain.runs(view.look_up(snapshot.id, first, count)):
                if delta is not None and (run := (delta, *entries)) not in errors:
                    errors[run] = _read_error(delta, entries)
                if failure := errors.get((delta, *entries)):
                    raise failure
        except OSError as error:
            if is_damage(error):
                damaged.append((snapshot.id, str(error.strerror or error)))
    return tuple(damaged)


def _read_error(delta: chain.Blocks, entries: list[int]) -> OSError | None:
    try:
        delta.read(entries)
    except OSError as error:
        return error
    return None


def is_damage(error: OSError) -> bool:
    """Return whether a read's error shows that the snapshot's own files are damaged."""
    return not (isinstance(error, Gone | Contradicted) or is_shortage(error))


def _spans_of(blocks: set[int], size_bytes: int) -> list[Span]:
    spans: list[Span] = []
    for offset in (block * BLOCK_BYTES for block in sorted(blocks)):
        start = spans.pop()[0] if spans and sum(spans[-1]) == offset else offset
        spans.append((start, min(offset + BLOCK_BYTES, size_bytes) - start))
    return spans


def holes(area: Area, snapshot_id: int, offset: int, length: int) -> list[tuple[int, bool]]:
    """Return (length, whether it is a hole) for consecutive parts of a range, from its start on.

    They may end before the range does.
    """
    end = min(offset + length, _held(area, snapshot_id)[1].size_bytes)
    first = offset // BLOCK_BYTES
    data = area.backing.next_data(offset)
    is_hole = data is None or data[0] > offset
    end = min(end, end if data is None else data[0] if is_hole else data[1])
    # After the look at the backing, as for a read.
    view, _snapshot = _held(area, snapshot_id)
    deltas = [view.deltas[number] for number in view.index.chain(snapshot_id)]
    page_no = chain.next_page(deltas, first // PAGE_BLOCKS)
    if page_no is None or page_no * PAGE_BLOCKS > first:
        stop = end if page_no is None else min(end, page_no * PAGE_BLOCKS * BLOCK_BYTES)
        return [(stop - offset, is_hole)]
    count = min(-(-end // BLOCK_BYTES) - first, 16 * PAGE_BLOCKS)
    found = _look_up(area, snapshot_id, first, count)
    parts = []
    for is_zeroes, group in groupby(is_hole if f is None else f[1] == ZEROES for f in found):
        first += len(list(group))
        stop = min(first * BLOCK_BYTES, end)
        parts.append((stop - offset, is_zeroes))
        offset = stop
    return parts


def _differences(area: Area, one_id: int, other_id: int, block: int) -> Iterator[tuple[int, int]]:
    """Return the runs (first, count), from `block` on, where a snapshot may differ from another.

    `other_id` is 0 for the backing. Only the first snapshot's blocks are covered.
    """
    view, snapshot = _held(area, one_id)
    if other_id and view.index.find(other_id) is None:
        raise Gone
    deltas = [view.deltas[n] for n in sorted(view.index.deltas_between(one_id, other_id))]
    return chain.saved_runs(deltas, block, -(-snapshot.size_bytes // BLOCK_BYTES))


def saved_runs(area: Area, snapshot_id: int, block: int = 0) -> Iterator[tuple[int, int]]:
    """Return the runs (first, count), from `block` on, that a snapshot takes from its deltas."""
    return _differences(area, snapshot_id, 0, block)


def send(
    area: Area,
    snapshot_id: int,
    base_id: int,
    cursor: int,
    bytes_max: int,
    checker: Checker | None = None,
) -> tuple[bytes, int | None]:
    """Return the payload and the cursor for a `Send`."""
    payload, total = b"", 0
    for first, count in _differences(area, snapshot_id, base_id, cursor):
        while count:
            fitting = (bytes_max - len(payload)) // transfer.BYTES_PER_BLOCK_MAX
            if not (step := min(count, fitting, transfer.BLOCKS_MAX - total)):
                return payload, first
            data = read(area, snapshot_id, first * BLOCK_BYTES, step * BLOCK_BYTES, checker)
            payload += transfer.encode(first, bytes(data))
            first, count, total = first + step, count - step, total + step
    return payload, None


def sum_up(
    area: Area, snapshot_id: int, base_id: int, cursor: int, listed: Differences
) -> SnapshotResult:
    """Return the result of a `Sum`. It names the snapshot in which it meets damage."""
    size_bytes = _held(area, snapshot_id)[1].size_bytes
    total, left = 0, CHECK_BYTES // BLOCK_BYTES
    for first, count in _differences(area, snapshot_id, base_id, cursor):
        step, offset = min(count, left), first * BLOCK_BYTES
        length, both = min(step * BLOCK_BYTES, size_bytes - offset), []
        for each in (snapshot_id, base_id):
            try:
                both.append(read(area, each, offset, length))
            except Damaged as error:
                why = str(error.strerror)
                damaged = {each: why} | dict(damaged_in(area, offset, length))
                return SnapshotResult(error=why, damaged=tuple(damaged.items()))
        for at in range(0, length, BLOCK_BYTES):
            own, other = (data[at : at + BLOCK_BYTES] for data in both)
            if own != other or overlapping(listed, offset + at, offset + at + 1):
                total ^= int.from_bytes(digest_of((offset + at).to_bytes(8) + own))
        if not (left := left - step):
            return SnapshotResult(payload=total.to_bytes(DIGEST_BYTES), cursor=first + step)
    return SnapshotResult(payload=total.to_bytes(DIGEST_BYTES))


def restore(
    area: Area, snapshot_id: int, cursor: int, spoiled: list[Span]
) -> tuple[list[Write], int | None]:
    """Return the writes and the cursor for a `Restore`. Add what they leave out to `spoiled`."""
    size_bytes, volume_bytes = _held(area, snapshot_id)[1].size_bytes, area.backing.size_bytes
    writes: list[Write] = []
    left = RESTORE_BYTES // BLOCK_BYTES
    for first, count in _differences(area, snapshot_id, 0, cursor):
        step = min(count, left)
        left_out: set[int] = set()
        for block, blocks, own in _runs_to_restore(area, snapshot_id, first, step, left_out):
            length = min(blocks * BLOCK_BYTES, size_bytes - block * BLOCK_BYTES)
            writes.append((block * BLOCK_BYTES, length, own and own[:length]))
        spoiled += _spans_of(left_out, volume_bytes)
        if not (left := left - step):
            return writes, first + step
    # The volume has grown since. It never shrinks, so the space behind the snapshot is zeroed.
    tail = range(size_bytes, volume_bytes, ZERO_BYTES_MAX)
    return writes + [(at, min(ZERO_BYTES_MAX, volume_bytes - at), None) for at in tail], None


def _runs_to_restore(
    area: Area, snapshot_id: int, first: int, count: int, left_out: set[int]
) -> list[tuple[int, int, bytes | None]]:
    """Return `transfer.split` of some blocks, without those that an image has saved as damaged.

    No peer has the image, and one bad block must not cost the last whole replica.
    """
    try:
        data = read(area, snapshot_id, first * BLOCK_BYTES, count * BLOCK_BYTES)
    except Spoiled:
        if _held(area, snapshot_id)[1].kind != IMAGE:
            raise
        if count == 1:
            left_out.add(first)
            return []
        blocks = range(first, first + count)
        return [
            run for at in blocks for run in _runs_to_restore(area, snapshot_id, at, 1, left_out)
        ]
    return list(transfer.split(first, bytes(data)))


def measure(area: Area, snapshot_id: int, checks: bool = False) -> int:
    """Return how many bytes a rollback changes, at most. With `checks`, read them all first."""
    cursor = 0 if checks else None
    while cursor is not None:
        cursor = restore(area, snapshot_id, cursor, [])[1]
    count_bytes = (
        sum(count for _first, count in _differences(area, snapshot_id, 0, 0)) * BLOCK_BYTES
    )
    offset = _held(area, snapshot_id)[1].size_bytes
    while offset < area.backing.size_bytes and (data := area.backing.next_data(offset)) is not None:
        count_bytes, offset = count_bytes + data[1] - data[0], data[1]
    return count_bytes


def check(area: Area, cursor: int) -> tuple[dict[int, str], int, int | None]:
    """Return the damage by snapshot, the bytes that were read, and the cursor for a `Check`.

    The cursor is a page of all deltas, so no merge moves a block behind it.
    """
    if area.is_void:
        raise Gone
    view, read_bytes = area.view, 0
    damaged: dict[int, str] = {}
    for delta in () if cursor else view.deltas.values():
        delta.forget_cached()
    while (page_no := chain.next_page(list(view.deltas.values()), cursor)) is not None:
        if read_bytes >= CHECK_BYTES:
            return damaged, read_bytes, page_no
        for number, delta in view.deltas.items():
            if not delta.has_page(page_no):
                continue
            read_bytes += BLOCK_BYTES
            try:
                blocks = delta.read(sorted(each for each in delta.page(page_no) if each > ZEROES))
                read_bytes += len(blocks) * BLOCK_BYTES
            except OSError:
                for snapshot_id in view.index.readers_of(number) - damaged.keys():
                    if error := _damage_in(view, snapshot_id, delta, page_no):
                        damaged[snapshot_id] = error
        cursor = page_no + 1
    return damaged, read_bytes, None


def _damage_in(view: AreaView, snapshot_id: int, delta: Delta, page_no: int) -> str:
    """Return why a snapshot cannot read the blocks of a page that it takes from a delta, or ""."""
    snapshot, first = view.index.find(snapshot_id), page_no * PAGE_BLOCKS
    assert snapshot is not None
    count = min(PAGE_BLOCKS, -(-snapshot.size_bytes // BLOCK_BYTES) - first)
    try:
        found = view.look_up(snapshot_id, first, count)
        delta.read([each[1] for each in found if each and each[0] is delta])
    except Gone:
        return ""
    except OSError as error:
        return str(error.strerror)
    return ""


def saved_block(area: Area, block: int) -> tuple[Snapshot, bytes] | None:
    """Return the newest named snapshot that has saved a block intact, and that content."""
    view = area.view
    for snapshot in reversed(view.index.snapshots):
        length = min(BLOCK_BYTES, snapshot.size_bytes - block * BLOCK_BYTES)
        if snapshot.name and snapshot.kind != BACKUP and length > 0:
            with contextlib.suppress(OSError):
                if found := _look_up(area, snapshot.id, block, 1)[0]:
                    return snapshot, bytes(found[0].read([found[1]])[0][:length])
    return None


def changes(area: Area, older_id: int, newer_id: int) -> Bitmap | None:
    """Return where two bookmarks may differ, or None if that is not known.

    The map may be shorter than the volume, and says nothing of what lies behind the smaller one.
    """
    while not area.is_void:
        index = area.view.index
        ids = index.bookmarks_between(older_id, newer_id)
        union: Bitmap | None = None if ids is None else Bitmap(1, 0, 1)
        for each in sorted(ids or ()):
            found = area.patience.insist(records.read_changes, area.folder, area.id, each)
            union = None if union is None or found is None else records.joined(union, found)
        # A bookmark that is forgotten meanwhile takes its file along.
        if area.view.index.bookmarks == index.bookmarks:
            return union
    return None


def space(area: Area) -> dict[int, dict[str, Any]]:
    """Return, by id, what each snapshot takes and what deleting it would free."""
    view = area.view
    found = {}
    for link in view.index.links:
        own, children = view.deltas[link.number], view.index.children(link.number)
        freed_bytes = 0 if children else own.used_bytes
        if len(children) == 1:
            freed_bytes = _shared_bytes(own, view.deltas[children[0].number])
        found[link.snapshot_id] = {"used_bytes": own.used_bytes, "freed_bytes": freed_bytes}
    return found


def _shared_bytes(base: Delta, child: Delta) -> int:
    """Return the data of a base that its child does not need, because it has those blocks."""
    count, page_no = 0, base.next_page(0)
    while page_no is not None:
        if child.has_page(page_no):
            pairs = zip(base.page(page_no), child.page(page_no), strict=True)
            count += sum(1 for own, its in pairs if own > ZEROES and its != ABSENT)
        page_no = base.next_page(page_no + 1)
    return count * BLOCK_BYTES
