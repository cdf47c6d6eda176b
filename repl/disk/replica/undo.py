"""The undo area of a volume: it keeps a discarded version whole by copy-on-write.

The invariant: while a file is named `NUMBER.whole`, each block of that version is either saved in
the file or unchanged in the backing. So before a block changes, one of these is durable: its data
in the file's delta, or the file's new name. docs/internals/undo.md has the reasons.

A lack of room or an error here only makes the version partial. The write goes on. A shortage of
descriptors, memory or a permission does that only after the write has waited for its end in vain.
"""

from __future__ import annotations

import contextlib
import errno
import os
import secrets
import threading
import time
from collections import deque
from collections.abc import Iterator
from dataclasses import replace
from typing import Any, Final

from nbdserver.linux.shortage import is_shortage, retrying
from repl.core.model.bitmap import DIRTY_PAGE_BYTES, Bitmap
from repl.core.model.differences import Difference, Differences, bounded
from repl.disk.delta import chain
from repl.disk.delta.delta import Delta, Piece, bytes_for
from repl.disk.delta.files import DiskFile, File
from repl.disk.delta.format import BLOCK_BYTES, Damaged
from repl.disk.replica import spare_room
from repl.disk.replica.backing import Backing, is_no_space
from repl.disk.replica.metadata.file import sync_dir
from repl.disk.replica.snapshots.area import STEP_BYTES, read_blocks
from repl.disk.replica.snapshots.patience import PatientFile
from repl.disk.replica.space import LOW_PART, space_of
from repl.disk.undo.file import (
    CHECKPOINT_BYTES,
    DAMAGED_RANGES_MAX,
    HEADER_BYTES,
    WHY_PARTIAL,
    Header,
    LaterDamage,
    Mark,
    OldBlocks,
    State,
    damaged_ranges,
    data_runs,
    path_of,
    versions_in,
)
from repl.messages.events import Note, event

#: The undo area leaves at least this much of its filesystem free, for the metadata and the log.
RESERVE_BYTES: Final = 256 << 20
#: The most writes that share the sync of one save.
BATCH_MAX: Final = 256

#: (offset, length, whether the range is about to be zeroed).
_Change = tuple[int, int, bool]


class UndoArea:
    """The discarded versions of one open volume. Only the newest can be whole.

    Any thread may call any method. The commands wait for the disk.
    """

    def __init__(self, folder: str, backing: Backing, node_id: int, *, trusted: bool) -> None:
        """Go on saving for the whole version, if there is one. Raises OSError.

        trusted: false if the record says that no block of the replica can be trusted.
        """
        self._folder = folder
        self._backing = backing
        self._node_id = node_id
        #: The limit on the space that all versions take together.
        self.bytes_max = 0
        #: Events for the worker to emit.
        self.notes: deque[Note] = deque()
        #: Held while a file is created, renamed or deleted; never while the backing is used.
        self._naming = threading.RLock()
        self._whole: _WholeVersion | None = None
        self._states = versions_in(folder)
        self._used_bytes = {number: self._allocated_bytes(number) for number in self._states}
        if self._states:
            # An earlier process may have died between a rename and its sync.
            sync_dir(folder)
        for number, state in self._states.items():
            if state is State.WHOLE:
                self._resume(number, trusted)

    def _resume(self, number: int, trusted: bool) -> None:
        try:
            file = DiskFile(self._path(number), os.O_RDWR)
            header = Header.read(file)
            if header.node_id != self._node_id or number != max(self._states):
                state, detail = State.REPLACED, ""
            elif not trusted and header.cause != "full-resync":
                state, detail = State.DISK_ERROR, ""
            else:
                self._whole = self._backing.saver = _WholeVersion(self, number, file, self._backing)
                return
        except OSError as error:
            if is_shortage(error):
                raise  # no write waits yet
            state, detail = State.DISK_ERROR, str(error)
        self._end(number, state, detail)

    # Queries.

    @property
    def has_whole_version(self) -> bool:
        """Whether blocks are saved before they change."""
        return self._whole is not None

    def summary(self) -> dict[str, int]:
        """Return the `undo` object of the volume's status."""
        return {
            "versions": len(self._states),
            "whole": int(self.has_whole_version),
            "used_bytes": sum(self._used_bytes.values()),
        }

    def room_bytes(self, claimed_bytes: int = 0) -> int:
        """Return how much more may be saved. The wastebasket yields what is claimed. Blocks."""
        state_dir = os.path.dirname(os.path.dirname(self._folder))
        reserve_bytes = RESERVE_BYTES
        try:
            filesystem, is_shared = retrying(self._measure, state_dir, is_brief=not claimed_bytes)
        except OSError:
            return 0
        if is_shared and (space := space_of(self._backing)) is not None:
            # A sparse backing grows into the same space.
            reserve_bytes += min(space.needed_bytes, int(space.size_bytes * LOW_PART))
        spare, free_bytes = self._backing.spare, filesystem.f_bavail * filesystem.f_frsize
        if not claimed_bytes:
            free_bytes += spare.bytes_at(state_dir)
        elif free_bytes < reserve_bytes + claimed_bytes and spare.bytes_at(state_dir):
            spare.claim(state_dir, reserve_bytes + claimed_bytes)
            free_bytes = spare_room.free_bytes(state_dir)
        free_bytes -= reserve_bytes
        return max(0, min(free_bytes, self.bytes_max - sum(self._used_bytes.values())))

    def _measure(self, state_dir: str) -> tuple[os.statvfs_result, bool]:
        """Return the figures of a filesystem, and whether the backing is on it."""
        is_shared = os.stat(state_dir).st_dev == os.fstat(self._backing.fileno()).st_dev
        return os.statvfs(state_dir), is_shared

    def describe(self) -> list[dict[str, Any]]:
        """Return an object for each version, oldest first. Blocks."""
        with self._naming:
            return [self._describe(number, state) for number, state in self._states.items()]

    def _describe(self, number: int, state: State) -> dict[str, Any]:
        found: dict[str, Any] = {
            "number": number,
            "path": self._path(number),
            "state": state.value,
            "whole": state is State.WHOLE,
            "why_partial": WHY_PARTIAL.get(state, ""),
            "used_bytes": self._used_bytes[number],
        }
        try:
            file = DiskFile(self._path(number), os.O_RDONLY)
            header = Header.read(file)
            blocks = Mark.read(file, header).block_count
            blocks += sum(old.count() for old in OldBlocks.of(file, header))
        except OSError as error:
            why = f"its file cannot be read: {error.strerror}"
            unknown = dict.fromkeys(("cause", "made_at_s", "size_bytes", "saved_bytes"))
            return found | unknown | {"whole": False, "why_partial": why}
        return found | {
            "cause": header.cause,
            "made_at_s": header.made_at_s,
            "size_bytes": header.size_bytes,
            "saved_bytes": min(blocks * BLOCK_BYTES, header.size_bytes),
        }

    # Commands.

    def begin(self, cause: str, damaged: Differences = ()) -> None:
        """Keep the backing's present content as a new version, or emit why that is impossible."""
        if not self.bytes_max:
            return
        try:
            with self._naming:
                number = retrying(self._create, cause, damaged)
            # The blocks that are not saved must survive a power loss as they are now.
            self._backing.sync()
        except OSError as error:
            text = f"the version that is discarded cannot be kept: {error.strerror}"
            self.notes.append(event("UNDO_NOT_KEPT", text, {"cause": cause}))
        else:
            text = f"the version that is discarded is kept as undo version {number}"
            self.notes.append(event("UNDO_KEPT", text, {"number": number, "cause": cause}))

    def _create(self, cause: str, damaged: Differences) -> int:
        number = max(self._states, default=0) + 1
        if (earlier := self._whole) is not None:
            if earlier.has_saved:
                self._end(earlier.number, State.SUPERSEDED)
            else:
                # It equals the new one. A crash has interrupted the command that began it.
                self.delete(earlier.number)
        if not self.room_bytes(BLOCK_BYTES):
            raise OSError(errno.ENOSPC, "the undo area is full")
        joined = bounded(list(damaged), -1, DAMAGED_RANGES_MAX)
        header = Header(cause, int(time.time()), self._backing.size_bytes, self._node_id)
        header = replace(header, damaged=tuple([(each.start, each.end) for each in joined]))
        path = path_of(self._folder, number, State.WHOLE)
        try:
            version = _WholeVersion(self, number, _create_file(path, header), self._backing)
        except OSError:
            with contextlib.suppress(FileNotFoundError, NotADirectoryError):
                os.unlink(path)
            raise
        self._used_bytes = self._used_bytes | {number: 2 * BLOCK_BYTES}
        self._states = self._states | {number: State.WHOLE}
        self._whole = self._backing.saver = version
        return number

    def name_damage(self, damaged: Differences) -> None:
        """Have the whole version name this damage of the backing, where it shares the blocks."""
        if (whole := self._whole) is not None:
            # This raises only if the version cannot be marked as partial either. The next write
            # that has to save a block then fails.
            with contextlib.suppress(OSError):
                whole.name_damage(damaged)

    def give_up(self, state: State, detail: str = "", only: object = None) -> None:
        """Make the whole version partial; with `only`, if it is that one. Raises OSError."""
        with self._naming:
            if self._whole is not None and only in (None, self._whole):
                self._end(self._whole.number, state, detail)

    def _end(self, number: int, state: State, detail: str = "") -> None:
        try:
            retrying(os.rename, self._path(number), path_of(self._folder, number, state))
        except OSError:
            # A filesystem may be too full for a new name. A mixture must not pass for the version.
            self.delete(number)
            text = f"undo version {number} is deleted: {WHY_PARTIAL[state]}"
        else:
            self._states = self._states | {number: state}
            self._stop_saving(number)
            text = f"undo version {number} is no longer whole: {WHY_PARTIAL[state]}"
        text += f" ({detail})" if detail else ""
        self.notes.append(event("UNDO_PARTIAL", text, {"number": number, "state": state.value}))

    def delete(self, number: int) -> bool:
        """Delete a version, and return whether it existed. Raises OSError."""
        with self._naming:
            if number not in self._states:
                return False
            with contextlib.suppress(FileNotFoundError):
                os.unlink(self._path(number))
            self._stop_saving(number)
            self._states = {n: state for n, state in self._states.items() if n != number}
            self._used_bytes = {n: used for n, used in self._used_bytes.items() if n != number}
            return True

    def _stop_saving(self, number: int) -> None:
        """Let blocks change unsaved, once a power loss cannot bring the file's old name back."""
        with contextlib.suppress(FileNotFoundError):
            retrying(sync_dir, self._folder)
        if self._whole is not None and self._whole.number == number:
            self._whole = self._backing.saver = None

    def count_used(self, number: int, used_bytes: int) -> None:
        """Record the space that a version takes."""
        with self._naming:
            if number in self._used_bytes:
                self._used_bytes = self._used_bytes | {number: used_bytes}

    def _path(self, number: int) -> str:
        return path_of(self._folder, number, self._states[number])

    def _allocated_bytes(self, number: int) -> int:
        return os.stat(self._path(number)).st_blocks * 512


def _create_file(path: str, header: Header) -> DiskFile:
    """Create an undo file durably. It gets its name only when it is complete."""
    folder = os.path.dirname(path)
    for directory in (os.path.dirname(folder), folder):
        os.makedirs(directory, mode=0o700, exist_ok=True)
        sync_dir(os.path.dirname(directory))
    temporary = os.path.join(folder, "new")
    file = DiskFile(temporary, os.O_RDWR | os.O_CREAT | os.O_TRUNC)
    _add_delta(file, header, HEADER_BYTES)
    file.sync()
    os.rename(temporary, path)
    sync_dir(folder)
    return file


def _add_delta(file: File, header: Header, offset: int) -> Delta:
    """Put an empty delta at `offset`, and then name it in the header, which is not synced."""
    header = replace(header, mark_offset=offset, salt=secrets.randbits(64))
    delta = Delta.create(header.delta_part(file), header.salt, header.size_bytes, 1)
    file.write([header.encode()], 0)
    return delta


class _WholeVersion:
    """The `Saver` of the version that is whole."""

    def __init__(self, area: UndoArea, number: int, raw: DiskFile, backing: Backing) -> None:
        self._area = area
        self._backing = backing
        self.number = number
        self._stat = raw.stat
        file = self._file = PatientFile(raw, retrying)
        header = self._header = Header.read(file)
        self._old = OldBlocks.of(file, header)
        self._mark = Mark.read(file, header)
        #: None in format 1, until the first save. So opening such a file takes no space.
        self._delta: Delta | None = None
        if header.mark_offset:
            delta = self._delta = Delta.open(
                header.delta_part(file),
                header.salt,
                header.size_bytes,
                self._mark.length,
                lambda block: read_blocks(backing, block * BLOCK_BYTES, BLOCK_BYTES),
            )
            self._move_mark(delta, delta.count_from(self._mark.length))
        elif file.size_bytes() < self._old[0].end:
            raise Damaged("the undo file was cut short")
        else:
            file.sync()  # a killed process may have left bits that are only in the page cache
        covered_bytes = header.size_bytes + -header.size_bytes % BLOCK_BYTES
        #: Blocks that are known to be saved. Any thread may read it without a lock.
        self._saved = Bitmap(covered_bytes, BLOCK_BYTES.bit_length() - 1, DIRTY_PAGE_BYTES)
        self._saving = threading.Lock()
        self._checkpoint_length = 0
        #: Writes that wait for a thread. The next save covers them, so that they share its sync.
        self._expected: deque[_Change] = deque(maxlen=BATCH_MAX)

    @property
    def has_saved(self) -> bool:
        """Whether a block has changed since the version began."""
        return bool(self._mark.length) or chain.next_page(self._old, 0) is not None

    def expect(self, offset: int, length: int) -> bool:
        """Return whether a write needs `save` first. Does not block."""
        if self._is_saved(offset, length):
            return False
        self._expected.append((offset, length, False))
        return True

    def save(self, offset: int, length: int, zeroing: bool) -> None:
        """Return when the range may change. Raises OSError only if `state_dir` has failed."""
        if self._is_saved(offset, length):
            return
        with self._saving:
            if self._backing.saver is not self:
                return
            changes = [(offset, length, zeroing)]
            changes += [self._expected.popleft() for _ in range(len(self._expected))]
            try:
                self._save([each for each in changes if not self._is_saved(*each[:2])])
            except OSError as error:
                self._give_up(error)

    def name_damage(self, damaged: Differences) -> None:
        """Store the ranges that have an unsaved block. Raises OSError as `save` does."""
        with self._saving:
            if self._backing.saver is not self:
                return
            try:
                self._name_damage(damaged)
            except OSError as error:
                self._give_up(error)

    def _give_up(self, error: OSError) -> None:
        state = State.NO_ROOM if is_no_space(error) else State.DISK_ERROR
        self._area.give_up(state, error.strerror or "", only=self)

    def _name_damage(self, damaged: Differences) -> None:
        size_bytes = self._header.size_bytes
        named = damaged_ranges(self._file, self._header)
        inside = [(each.start, min(each.end, size_bytes)) for each in damaged]
        new = [
            Difference(start, end, end - start)
            for start, end in inside
            if not any(first <= start and end <= last for first, last in named)
            and self._has_unsaved(start, end)
        ]
        if not new:
            return
        self._own_delta()
        if not self._header.has_later_damage:
            self._header = replace(self._header, has_later_damage=True)
            self._file.write([self._header.encode()], 0)  # synced with the entries
        later = LaterDamage(self._file, self._header)
        if later.free_count == 1:
            later.add([(0, size_bytes)])
        else:
            joined = bounded(new, -1, later.free_count // 2)
            later.add([(each.start, each.end) for each in joined])

    def _has_unsaved(self, start: int, end: int) -> bool:
        first = start // BLOCK_BYTES
        behind = -(-end // BLOCK_BYTES)
        runs = chain.saved_runs(self._deltas, first, behind)
        return start < end and sum(count for _block, count in runs) < behind - first

    @property
    def _deltas(self) -> list[chain.Blocks]:
        return [*self._old, *filter(None, [self._delta])]

    def _own_delta(self) -> Delta:
        """Return the delta. A file of format 1 gets it now, together with a mark."""
        if self._delta is None:
            end = self._old[0].end
            self._delta = _add_delta(self._file, self._header, end + -end % BLOCK_BYTES)
            self._header = Header.read(self._file)
        return self._delta

    def _is_saved(self, offset: int, length: int) -> bool:
        length = self._inside(offset, length)
        return length <= 0 or self._saved.all_in(offset, length)

    def _inside(self, offset: int, length: int) -> int:
        """Return how much of a range the version's blocks cover. The volume may have grown."""
        return min(length, self._saved.size_bytes - offset)

    def _save(self, changes: list[_Change]) -> None:
        pieces: list[Piece] = []
        piece_bytes = 0
        for offset, length, zeroing in changes:
            for start, data in self._old_data(offset, self._inside(offset, length), zeroing):
                # Zeroing does not change a block of zeroes.
                for first, end in data_runs(data) if zeroing else [(0, len(data))]:
                    pieces.append(((start + first) // BLOCK_BYTES, data[first:end]))
                    piece_bytes += end - first
                if piece_bytes >= STEP_BYTES:
                    self._append(pieces)
                    pieces, piece_bytes = [], 0
        self._append(pieces)
        for offset, length, zeroing in changes:
            if not zeroing:
                self._saved.mark(offset, self._inside(offset, length))

    def _old_data(self, offset: int, length: int, zeroing: bool) -> Iterator[tuple[int, bytearray]]:
        """Yield (offset, data) for the unsaved blocks of a range. Zeroing skips the holes."""
        end = offset + length
        while offset < end:
            if zeroing:
                found = self._backing.next_data(offset)
                if found is None or found[0] >= end:
                    return
                offset = found[0]
            first = offset // BLOCK_BYTES
            count = -(-min(end - first * BLOCK_BYTES, STEP_BYTES) // BLOCK_BYTES)
            for index, holder, entries in chain.runs(chain.look_up(self._deltas, first, count)):
                if holder is None:
                    start = (first + index) * BLOCK_BYTES
                    yield start, read_blocks(self._backing, start, len(entries) * BLOCK_BYTES)
            offset = (first + count) * BLOCK_BYTES

    def _append(self, pieces: list[Piece]) -> None:
        if not pieces:
            return
        delta = self._own_delta()
        blocks = delta.lacking(pieces)
        needed_bytes = bytes_for(blocks) + delta.unwritten_bytes
        if needed_bytes > self._area.room_bytes(needed_bytes):
            raise OSError(errno.ENOSPC, "")
        if delta.length >= self._checkpoint_length + CHECKPOINT_BYTES:
            delta.checkpoint()
            self._checkpoint_length = delta.length
        delta.append(blocks)
        self._move_mark(delta, len(blocks))
        self._area.count_used(self.number, retrying(self._stat).st_blocks * 512)

    def _move_mark(self, delta: Delta, added_count: int) -> None:
        """Show durable blocks to readers. The next save syncs the mark, which may lag safely."""
        if delta.length != self._mark.length:
            self._mark = Mark(delta.length, self._mark.block_count + added_count)
            self._file.write([self._mark.encode()], self._header.mark_offset)
