"""A FUSE filesystem with one file, whose reads and writes are NBD requests. No I/O.

Every name in the root directory leads to that file, so its opener chooses what it is called.

Only the loop driver uses the file. It reads, writes, syncs, punches holes and zeroes ranges, and
each of those becomes one NBD request. Its cookie is the FUSE request's number. All other FUSE
requests get their reply at once.

A punched hole becomes WRITE_ZEROES, never TRIM. The loop driver also punches to zero a range, and a
server may ignore a TRIM.

Spec: linux/fuse.h (protocol 7.31); proto.md, "Transmission phase", simple replies only.
"""

from __future__ import annotations

import errno
import stat
import struct
from typing import Final

from nbdserver.protocol import (
    NBD_CMD_FLAG_NO_HOLE,
    NBD_CMD_FLUSH,
    NBD_CMD_READ,
    NBD_CMD_WRITE,
    NBD_CMD_WRITE_ZEROES,
    NBD_REQUEST_MAGIC,
    REQUEST,
    REQUEST_BYTES,
)
from repl.attach.client.replay_buffer import COOKIE

WRITE_BYTES_MAX: Final = 1 << 20
#: The kernel refuses to read a request into a buffer that could not hold the largest one.
REQUEST_BYTES_MAX: Final = WRITE_BYTES_MAX + 4096
#: How many reads and writes the kernel may have outstanding. A loop device queues 128.
BACKGROUND_MAX: Final = 256
ROOT_MODE: Final = stat.S_IFDIR | 0o700
FILE_MODE: Final = stat.S_IFREG | 0o600
ROOT_NODE: Final = 1
FILE_NODE: Final = 2

LOOKUP: Final = 1
FORGET: Final = 2
GETATTR: Final = 3
OPEN: Final = 14
READ: Final = 15
WRITE: Final = 16
STATFS: Final = 17
RELEASE: Final = 18
FSYNC: Final = 20
INIT: Final = 26
DESTROY: Final = 38
BATCH_FORGET: Final = 42
FALLOCATE: Final = 43
#: ASYNC_READ, BIG_WRITES, ASYNC_DIO and MAX_PAGES.
_INIT_FLAGS: Final = 1 << 0 | 1 << 5 | 1 << 15 | 1 << 22
#: DIRECT_IO and PARALLEL_DIRECT_WRITES.
_OPEN_FLAGS: Final = 1 << 0 | 1 << 6
#: The flags of WRITE_ZEROES for each mode of fallocate(2): PUNCH_HOLE, ZERO_RANGE; with KEEP_SIZE.
_ZEROING_FLAGS: Final = {0x03: 0, 0x11: NBD_CMD_FLAG_NO_HOLE}
#: The loop driver takes this as the granularity of discards.
_BLOCK_BYTES: Final = 512
_FOREVER_S: Final = 1 << 31
#: NBD's error values are Linux's numbers for these.
_ERRORS: Final = frozenset({errno.EPERM, errno.ENOMEM, errno.EINVAL, errno.ENOSPC, errno.ENOTSUP})

#: fuse_in_header: length, opcode, number of the request; the rest is not needed.
IN_HEADER: Final = struct.Struct("=IIQ24x")
#: fuse_out_header: length, negative errno, number of the request.
OUT_HEADER: Final = struct.Struct("=IiQ")
#: fuse_read_in and fuse_write_in: offset, length.
TRANSFER_IN: Final = struct.Struct("=8xQI20x")
#: fuse_fallocate_in: offset, length, mode.
FALLOCATE_IN: Final = struct.Struct("=8xQQI4x")
_WRITE_OUT: Final = struct.Struct("=I4x")
_INIT_IN: Final = struct.Struct("=4I")
#: fuse_init_out: major, minor, read-ahead, flags, background, congestion, write, time unit, pages.
_INIT_OUT: Final = struct.Struct("=4I2H2IH34x")
#: The node that a request is about, in its fuse_in_header.
_NODE_IN: Final = struct.Struct("=16xQ")
#: fuse_attr: inode, size, blocks, mode, links, block size.
_ATTR: Final = struct.Struct("=3Q36x2I12xI4x")
#: What precedes it in fuse_attr_out: its validity.
_ATTR_OUT: Final = struct.Struct("=Q8x")
#: What precedes it in fuse_entry_out: the node, the validity of the name and of the attributes.
_ENTRY_OUT: Final = struct.Struct("=Q8x2Q8x")
_OPEN_OUT: Final = struct.Struct("=8xI4x")
#: fuse_kstatfs: block size, longest name, fragment size.
_STATFS_OUT: Final = struct.Struct("=40x3I28x")
#: fuse_notify_store_out: inode, offset, length.
_STORE_OUT: Final = struct.Struct("=QQI4x")
_NOTIFY_STORE: Final = 4
#: A fuse_in_header together with a fuse_read_in or fuse_write_in: opcode, number, offset, length.
#: The number stays in bytes, because it becomes the cookie.
_TRANSFER: Final = struct.Struct("=4xI8s32xQI20x")
#: `OUT_HEADER`, with the number in bytes.
_COOKIE_OUT: Final = struct.Struct("=Ii8s")

#: The buffers of one write to /dev/fuse.
Reply = list[bytes | memoryview]


class FuseFile:
    """The translation between FUSE and NBD for one export."""

    def __init__(self, size_bytes: int) -> None:
        self._size_bytes = size_bytes

    def request_in(self, message: memoryview, end: int) -> bytes | Reply:
        """Return the NBD request for the kernel's message, or the reply to it, which may be empty.

        The message is the first `end` bytes of a buffer of `REQUEST_BYTES_MAX`.
        """
        opcode, cookie, offset, length = _TRANSFER.unpack_from(message)
        if opcode == READ:
            return _request(0, NBD_CMD_READ, cookie, offset, length)
        if opcode == WRITE:
            header = _request(0, NBD_CMD_WRITE, cookie, offset, length)
            return header + message[_TRANSFER.size : end]
        if opcode == FSYNC:
            return _request(0, NBD_CMD_FLUSH, cookie, 0, 0)
        if opcode == FALLOCATE:
            offset, length, mode = FALLOCATE_IN.unpack_from(message[:end], IN_HEADER.size)
            if mode not in _ZEROING_FLAGS or length >> 32:
                return _reply(cookie, errno.EOPNOTSUPP)
            return _request(_ZEROING_FLAGS[mode], NBD_CMD_WRITE_ZEROES, cookie, offset, length)
        if opcode in (FORGET, BATCH_FORGET):
            return []
        body = self._describe(opcode, message[:end])
        return _reply(cookie, errno.ENOSYS) if body is None else _reply(cookie, 0, body)

    def reply_to(self, request: bytes, error: int, data: bytes | memoryview) -> Reply:
        """Return the reply to the kernel for a request that the server has answered."""
        cookie = request[COOKIE]
        if error:
            return _reply(cookie, error if error in _ERRORS else errno.EIO)
        if written_bytes := len(request) - REQUEST_BYTES:
            return _reply(cookie, 0, _WRITE_OUT.pack(written_bytes))
        return _reply(cookie, 0, data)

    def enlarge(self, size_bytes: int) -> Reply:
        """Take a larger size, and return the notification that gives it to the kernel.

        The kernel extends the file when a byte is stored beyond its end. That byte stays in the
        page cache, which direct I/O never reads. Invalidating the attributes would not do: the
        kernel ignores the new ones whenever a write ends while it asks for them.
        """
        self._size_bytes = size_bytes
        last_byte = _STORE_OUT.pack(FILE_NODE, size_bytes - 1, 1) + b"\0"
        return _reply(bytes(8), -_NOTIFY_STORE, last_byte)

    def _describe(self, opcode: int, message: memoryview) -> bytes | None:
        """Return the body of the reply to a request that needs no server; None if unsupported."""
        if opcode == INIT:
            _major, _minor, ahead_bytes, offered = _INIT_IN.unpack_from(message, IN_HEADER.size)
            limits = (BACKGROUND_MAX, BACKGROUND_MAX, WRITE_BYTES_MAX, 1, WRITE_BYTES_MAX // 4096)
            return _INIT_OUT.pack(7, 31, ahead_bytes, offered & _INIT_FLAGS, *limits)
        if opcode == LOOKUP:
            return _ENTRY_OUT.pack(FILE_NODE, _FOREVER_S, _FOREVER_S) + self._attributes(FILE_NODE)
        if opcode == GETATTR:
            return _ATTR_OUT.pack(_FOREVER_S) + self._attributes(*_NODE_IN.unpack_from(message))
        if opcode == OPEN:
            return _OPEN_OUT.pack(_OPEN_FLAGS)
        if opcode == STATFS:
            return _STATFS_OUT.pack(_BLOCK_BYTES, 255, _BLOCK_BYTES)
        return b"" if opcode in (RELEASE, DESTROY) else None

    def _attributes(self, node: int) -> bytes:
        size_bytes, mode = (0, ROOT_MODE) if node == ROOT_NODE else (self._size_bytes, FILE_MODE)
        return _ATTR.pack(node, size_bytes, size_bytes // 512, mode, 1, _BLOCK_BYTES)


def _request(flags: int, command: int, cookie: bytes, offset: int, length: int) -> bytes:
    return REQUEST.pack(NBD_REQUEST_MAGIC, flags, command, cookie, offset, length)


def _reply(number: bytes, error: int, body: bytes | memoryview = b"") -> Reply:
    return [_COOKIE_OUT.pack(_COOKIE_OUT.size + len(body), -error, number), body]
