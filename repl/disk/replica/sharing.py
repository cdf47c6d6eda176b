"""Which blocks the backing files of one filesystem share, as after a reflink. All of it blocks.

`st_blocks` counts a shared block for each of its files. Only the files' extents show the truth.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from nbdserver.linux.statx import birth_time_ns
from repl.system import extents

#: The filesystem locks the file against writers during one call, so a call lists only this many.
EXTENTS_PER_CALL: Final = 128
#: The unit of `st_blocks`.
_SECTOR_BYTES: Final = 512

#: The start and the end of a range on the disk.
_Span = tuple[int, int]


@dataclass(frozen=True, slots=True)
class Share:
    """What one file shared when its extents were listed."""

    #: Its blocks that any other file has too. Overwriting them takes new space.
    shared_bytes: int = 0
    #: The part of those that an earlier file of the scan has, and that counts for that file.
    duplicate_bytes: int = 0
    #: The state of the file at that time.
    inode: int = 0
    allocated_bytes: int = 0
    changed_ns: int = 0


def device_of(path: str) -> int:
    """Return the device number of a file's filesystem if that can share blocks, and else 0."""
    try:
        with _opened(path) as descriptor:
            return os.fstat(descriptor).st_dev if extents.can_share(descriptor) else 0
    except OSError:
        return 0


def scan(live: Iterable[str], kept: Sequence[str], last: Mapping[str, Share]) -> dict[str, Share]:
    """Return the share of each file that can be read, in the order in which they count.

    A shared block counts for the oldest of the `live` files, or else for the first of the `kept`.
    `last` is the previous result. It spares the work on files that cannot have changed.
    """
    states = _states_of([*sorted(live, key=_age), *kept])
    if list(states) == list(last) and all(_is_unchanged(states[p], last[p]) for p in states):
        return dict(last)
    # Writes never make a file share a block. Only a new file does, and then it shares one itself.
    new = [path for path, state in states.items() if _is_new(state, last.get(path))]
    has_new_sharer = any(map(_shares_any_block, new))
    shares = {}
    seen: list[_Span] = []
    for path, state in states.items():
        if not has_new_sharer and path in new:
            shares[path] = _share_of(state, 0, 0)
        elif not has_new_sharer and not last[path].shared_bytes:
            shares[path] = last[path]
        else:
            with contextlib.suppress(OSError):
                spans = list(_shared_spans(path))
                before_bytes = _length_of(seen)
                seen = _union(seen + spans)
                shared_bytes = _length_of(spans)
                duplicate_bytes = shared_bytes - (_length_of(seen) - before_bytes)
                shares[path] = _share_of(state, shared_bytes, duplicate_bytes)
    return shares


@contextlib.contextmanager
def _opened(path: str) -> Iterator[int]:
    descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def _age(path: str) -> tuple[int, str]:
    try:
        with _opened(path) as descriptor:
            return birth_time_ns(descriptor) or 0, path
    except OSError:
        return 0, path


def _states_of(paths: Iterable[str]) -> dict[str, os.stat_result]:
    states = {}
    for path in paths:
        with contextlib.suppress(OSError):
            states[path] = os.stat(path)
    return states


def _share_of(state: os.stat_result, shared_bytes: int, duplicate_bytes: int) -> Share:
    allocated_bytes = state.st_blocks * _SECTOR_BYTES
    return Share(shared_bytes, duplicate_bytes, state.st_ino, allocated_bytes, state.st_ctime_ns)


def _is_unchanged(state: os.stat_result, last: Share) -> bool:
    return _share_of(state, last.shared_bytes, last.duplicate_bytes) == last


def _is_new(state: os.stat_result, last: Share | None) -> bool:
    """Return whether a file is unknown, or has grown so much that a reflink may have filled it."""
    if last is None or last.inode != state.st_ino:
        return True
    grown_bytes = state.st_blocks * _SECTOR_BYTES - last.allocated_bytes
    return grown_bytes > last.allocated_bytes // 8


def _shares_any_block(path: str) -> bool:
    try:
        return next(_shared_spans(path), None) is not None
    except OSError:
        return True  # the full scan then leaves the file out


def _shared_spans(path: str) -> Iterator[_Span]:
    with _opened(path) as descriptor:
        size_bytes = os.fstat(descriptor).st_size
        offset = 0
        while offset < size_bytes:
            found = extents.extents_in(descriptor, offset, size_bytes - offset, EXTENTS_PER_CALL)
            for each in found:
                if each.flags & extents.SHARED:
                    yield each.disk_offset, each.disk_offset + each.length
            if len(found) < EXTENTS_PER_CALL:
                return
            offset = found[-1].offset + found[-1].length


def _union(spans: list[_Span]) -> list[_Span]:
    merged: list[_Span] = []
    for span in sorted(spans):
        if not merged or span[0] > merged[-1][1]:
            merged.append(span)
        elif span[1] > merged[-1][1]:
            merged[-1] = (merged[-1][0], span[1])
    return merged


def _length_of(spans: Iterable[_Span]) -> int:
    return sum(end - start for start, end in spans)
