"""Making room for a new size: the checks, and the new space of the backing.

Everything here blocks. The volume may be in use meanwhile, because nothing else touches the
backing beyond the volume's end. `ReplicaFiles.commit` stores the size afterwards.
"""

from __future__ import annotations

import contextlib
import errno
import os
import resource
import time
from collections.abc import Callable
from shlex import quote
from typing import Final

from nbdserver.linux import fallocate
from nbdserver.linux.holes import next_data
from nbdserver.linux.zeroing import FALLOCATE_STEP_BYTES
from repl.config import kinds
from repl.config.backing_content import DRBD_KIND, name_content, read_content
from repl.disk.replica.backing import Backing, is_bad_sector
from repl.disk.replica.metadata.file import RESERVE_BYTES_MAX
from repl.disk.replica.metadata.format import Layout
from repl.disk.replica.open import ReplicaFiles
from repl.disk.replica.stamp import BackingKind
from repl.messages.steps import Advice, Step, Steps

#: The kernel locks the whole backing while it zeroes a piece, so clients wait for that long. The
#: pieces double while each takes less than `PIECE_S`, and halve while each takes twice as long.
PIECE_BYTES_MIN: Final = 4 << 20
PIECE_S: Final = 0.025
_SCAN_BYTES: Final = 1 << 20
#: A scan reports its progress whenever it has read this much. So it cannot be stopped before it has
#: seen the start of the new space, and one refusal names both nodes if both have data there.
REPORT_BYTES: Final = 16 << 20

#: Gets the number of bytes that are left. It may raise to stop the work.
Progress = Callable[[int], None]


class NoRoom(Exception):
    """This node cannot give its replica the size. Both texts are clauses for an operator."""

    def __init__(self, why: str, advice: Steps) -> None:
        super().__init__(why)
        self.why = why
        self.advice = Advice(advice)


class NotBlank(Exception):
    """The new space holds data, or cannot be read. Both texts are clauses for an operator."""

    def __init__(self, backing: Backing, flaw: str, found_bytes: int) -> None:
        path, end = backing.path, backing.size_bytes
        self.why = f"the volume ends at byte {end} of {path}, and the new space {flaw}"
        self.advice = Advice(
            "use another backing, or save what follows the volume:  "
            f"dd if={quote(path)} of=FILE bs=1M iflag=skip_bytes skip={end}"
        )
        self.found_bytes = found_bytes
        super().__init__(self.why)


def check_room(files: ReplicaFiles, size_bytes: int) -> None:
    """Raise NoRoom unless the replica can have this size. Changes nothing. Raises OSError."""
    backing = files.backing
    if not kinds.SIZE_BYTES_MIN <= size_bytes <= kinds.SIZE_BYTES_MAX:
        raise NoRoom(f"a volume has 1 MiB to 64 TiB, not {size_bytes} bytes", "give such a size")
    if size_bytes % kinds.BLOCK_BYTES:
        raise NoRoom(f"{size_bytes} is no multiple of {kinds.BLOCK_BYTES}", "give such a size")
    if backing.kind is BackingKind.BLOCK:
        device_bytes = os.lseek(backing.fileno(), 0, os.SEEK_END)
        if device_bytes < size_bytes:
            raise NoRoom(
                f"the device {backing.path} has {device_bytes} bytes, not {size_bytes}",
                f"enlarge it, as with lvextend --size {size_bytes}B {quote(backing.path)}",
            )
    elif size_bytes > backing.size_bytes:
        _check_file(backing, size_bytes)
    needed_bytes = min(Layout.for_volume(size_bytes).used_bytes(1), RESERVE_BYTES_MAX)
    folder = os.path.dirname(files.metadata_path)
    _check_free(folder, os.statvfs(folder), needed_bytes)


def check_blank(
    backing: Backing, size_bytes: int, progress: Progress, suspect_bytes: int = 0
) -> None:
    """Raise NotBlank unless all between the volume's end and `size_bytes` reads as zeroes.

    `suspect_bytes` is the `found_bytes` of an earlier refusal. That place is read first, so that a
    repeated check need not scan up to it. Changes nothing. Raises OSError.
    """
    start, end = backing.size_bytes, min(size_bytes, os.lseek(backing.fileno(), 0, os.SEEK_END))
    if end <= start:
        return
    drbd = None
    with contextlib.suppress(OSError):  # a bad sector elsewhere says nothing about the new space
        drbd = read_content(backing.path).drbd
    # DRBD's metadata begins with its bitmap, which is all zeroes if the replicas were in sync.
    if drbd is not None and drbd.start_bytes < end:
        raise NotBlank(backing, f"holds {DRBD_KIND} at byte {drbd.start_bytes}", start)
    found = None
    if start <= suspect_bytes < end:
        block = suspect_bytes - suspect_bytes % kinds.BLOCK_BYTES
        found = _first_data(backing, block, min(end, block + kinds.BLOCK_BYTES), progress)
    if found is None and (found := _first_data(backing, start, end, progress)) is None:
        return
    found_bytes, error = found
    if error is not None:
        flaw = f"cannot be read at byte {found_bytes} ({error.strerror}), so it may hold data"
        raise NotBlank(backing, flaw, found_bytes)
    kind, origin = "data", found_bytes
    with contextlib.suppress(OSError):  # the name is only a help
        kind, origin = name_content(backing.path, start, found_bytes)
    raise NotBlank(backing, f"holds {kind} at byte {origin}", found_bytes)


def check_no_data_is_cut(
    files: ReplicaFiles, name: str, size_bytes: int, progress: Progress
) -> None:
    """Raise NoRoom if a replica whose size is still open may have data beyond `size_bytes`.

    Content that does not state its length counts as reaching the end. Raises OSError.
    """
    path, end = files.backing.path, files.backing.size_bytes
    if size_bytes >= end or files.metadata.record.fresh:
        return
    advice = Step(
        f"to keep this data, give the peer a backing of {end} bytes, and overwrite that",
        f"replctl volume adopt {name} --discard",
        where="the peer",
        loses="what the peer's backing holds",
    )
    content = read_content(path)
    if (objection := content.objection(name, size_bytes)) is not None:
        raise NoRoom(objection.cause, advice)
    if content.end_bytes:
        return
    for start, stop in ((0, _SCAN_BYTES), (size_bytes, end)):
        if _first_data(files.backing, start, stop, progress) is not None:
            raise NoRoom(
                f"{path} holds data that may reach beyond the peer's {size_bytes} bytes",
                Advice(
                    advice,
                    Step(
                        "or overwrite this backing instead",
                        f"replctl volume adopt {name} --discard",
                        loses="this data",
                    ),
                ),
            )


def _first_data(
    backing: Backing, start: int, end: int, progress: Progress, piece_bytes: int = _SCAN_BYTES
) -> tuple[int, OSError | None] | None:
    """Return the offset of the first byte that is not zero, or of a bad block with its error."""
    fd, buffer, read_bytes = backing.fileno(), bytearray(piece_bytes), 0
    zeroes = bytes(piece_bytes)
    while start < end and (data := next_data(fd, end, start)) is not None:
        stop = min(data[1], end)
        for at in range(data[0], stop, piece_bytes):
            view = memoryview(buffer)[: stop - at]
            try:
                _read_from_disk(backing, view, at)
            except OSError as error:
                if not is_bad_sector(error):
                    raise
                if len(view) <= kinds.BLOCK_BYTES:
                    return at, error
                if found := _first_data(backing, at, at + len(view), progress, kinds.BLOCK_BYTES):
                    return found
                buffer[:] = zeroes
            if buffer != zeroes:
                return at + piece_bytes - len(buffer.lstrip(b"\0")), None
            if (read_bytes := read_bytes + len(view)) >= REPORT_BYTES:
                progress(end - at - len(view))
                read_bytes = 0
        start = data[1]
    return None


def _read_from_disk(backing: Backing, view: memoryview, offset: int) -> None:
    """Fill `view`, up to the end of the backing. Trust no cached page, and leave none."""
    if backing.direct is not None:
        backing.direct.read(view, offset)
        return
    fd, done = backing.fileno(), 0
    os.posix_fadvise(fd, offset, len(view), os.POSIX_FADV_DONTNEED)
    while done < len(view) and (count := os.preadv(fd, [view[done:]], offset + done)):
        done += count
    os.posix_fadvise(fd, offset, len(view), os.POSIX_FADV_DONTNEED)


def _check_file(backing: Backing, size_bytes: int) -> None:
    fd = backing.fileno()
    limit_bytes = resource.getrlimit(resource.RLIMIT_FSIZE)[0]
    if limit_bytes != resource.RLIM_INFINITY and size_bytes > limit_bytes:
        raise NoRoom(
            f"repld may not make a file larger than {limit_bytes} bytes",
            "raise its limit (LimitFSIZE, or ulimit -f) and restart it",
        )
    try:
        # The kernel refuses a position beyond the largest file of the filesystem.
        os.lseek(fd, size_bytes, os.SEEK_SET)
    except OSError as error:
        if error.errno != errno.EINVAL:
            raise
        raise NoRoom(
            f"the filesystem of {backing.path} cannot hold a file of {size_bytes} bytes",
            "give a smaller size, or move the backing to another filesystem",
        ) from None
    if backing.keeps_space:
        needed_bytes = size_bytes - os.fstat(fd).st_blocks * 512
        needed_bytes -= backing.spare.bytes_at(backing.path)  # it yields once both nodes agree
        _check_free(backing.path, os.fstatvfs(fd), needed_bytes)


def _check_free(path: str, filesystem: os.statvfs_result, needed_bytes: int) -> None:
    blocks = filesystem.f_bavail if os.geteuid() else filesystem.f_bfree
    free_bytes = blocks * filesystem.f_frsize
    if filesystem.f_blocks and free_bytes < needed_bytes:
        raise NoRoom(
            f"the filesystem of {path} has {free_bytes} bytes free, and {needed_bytes} are needed",
            f"free some space: df -h {quote(path)}",
        )


def prepare(
    files: ReplicaFiles, size_bytes: int, progress: Progress, *, needs_zeroes: bool
) -> None:
    """Make the space up to `size_bytes` exist and read as zeroes, durably. Raises OSError.

    Without `needs_zeroes`, `check_blank` must have passed, and nothing is overwritten.
    After a failure, a file has its former length again.
    """
    backing = files.backing
    files.prepare_metadata(size_bytes)
    if size_bytes <= backing.size_bytes:
        return
    # Extending a file that was cut short would hide the loss.
    backing.refuse_if_cut_short()
    fd, start = backing.fileno(), backing.size_bytes
    old_end = os.lseek(fd, 0, os.SEEK_END)
    with contextlib.ExitStack() as undo:
        if old_end < size_bytes:
            os.ftruncate(fd, size_bytes)
            undo.callback(os.ftruncate, fd, old_end)
        if backing.keeps_space:
            backing.spare.claim(backing.path, size_bytes - start)
            _in_pieces(start, size_bytes, lambda at, n: fallocate.reserve(fd, at, n), progress)
        if needs_zeroes:
            end = min(old_end, size_bytes)
            _in_pieces(start, end, backing.zero_new_space, progress)
        backing.sync()
        undo.pop_all()


def _in_pieces(
    start: int, end: int, work: Callable[[int, int], object], progress: Progress
) -> None:
    piece_bytes = PIECE_BYTES_MIN
    while start < end:
        progress(end - start)
        length, began_s = min(piece_bytes, end - start), time.monotonic()
        work(start, length)
        start += length
        took_s = time.monotonic() - began_s
        if took_s < PIECE_S:
            piece_bytes = min(2 * piece_bytes, FALLOCATE_STEP_BYTES)
        elif took_s > 2 * PIECE_S:
            piece_bytes = max(piece_bytes // 2, PIECE_BYTES_MIN)
