"""The extents of a file, and sharing them with another file. Every function blocks."""

from __future__ import annotations

import errno
import fcntl
import struct
from typing import Final, NamedTuple

from nbdserver.linux.holes import file_system_magic

XFS_MAGIC: Final = 0x58465342
BTRFS_MAGIC: Final = 0x9123683E
#: The errors by which a filesystem says that these two files cannot share blocks.
CANNOT_SHARE: Final = frozenset(
    {errno.EXDEV, errno.EOPNOTSUPP, errno.EINVAL, errno.ENOTTY, errno.EPERM}
)

#: FIEMAP_EXTENT_SHARED: another file has these blocks too.
SHARED: Final = 0x2000

_FS_IOC_FIEMAP: Final = 0xC020660B
_FICLONERANGE: Final = 0x4020940D
#: XFS_IOC_FSGEOMETRY_V4, its struct with only the flags, and XFS_FSOP_GEOM_FLAGS_REFLINK.
_XFS_IOC_GEOMETRY: Final = 0x8070587C
_XFS_GEOMETRY: Final = struct.Struct("=92xI16x")
_XFS_HAS_REFLINK: Final = 1 << 20
#: struct fiemap: start, length, flags, extents that were found, extents that fit.
_REQUEST: Final = struct.Struct("=QQIII4x")
#: struct fiemap_extent: offset in the file, offset on the disk, length, flags.
_EXTENT: Final = struct.Struct("=QQQ16xI12x")
#: struct file_clone_range: source descriptor, its offset, length, offset in the target.
_CLONE_RANGE: Final = struct.Struct("=qQQQ")


class Extent(NamedTuple):
    """A part of a file that is consecutive on the disk."""

    offset: int
    disk_offset: int
    length: int
    #: The FIEMAP_EXTENT_* bits.
    flags: int


def extents_in(descriptor: int, offset: int, length: int, count_max: int) -> list[Extent]:
    """Return the first extents that touch a range. Raises OSError."""
    buffer = bytearray(_REQUEST.size + count_max * _EXTENT.size)
    _REQUEST.pack_into(buffer, 0, offset, length, 0, 0, count_max)
    fcntl.ioctl(descriptor, _FS_IOC_FIEMAP, buffer)
    count = _REQUEST.unpack_from(buffer)[3]
    found = buffer[_REQUEST.size : _REQUEST.size + count * _EXTENT.size]
    return [Extent(*each) for each in _EXTENT.iter_unpack(found)]


def is_trusted_to_share(descriptor: int) -> bool:
    """Return whether a file lies on XFS or btrfs. Raises OSError.

    ZFS has reflinks too, but they have truncated files and hung (OpenZFS 15728 and 15994).
    """
    return file_system_magic(descriptor) in (XFS_MAGIC, BTRFS_MAGIC)


def can_share(descriptor: int) -> bool:
    """Like `is_trusted_to_share`, but false for an XFS that was made without reflinks."""
    if file_system_magic(descriptor) != XFS_MAGIC:
        return is_trusted_to_share(descriptor)
    geometry = bytearray(_XFS_GEOMETRY.size)
    fcntl.ioctl(descriptor, _XFS_IOC_GEOMETRY, geometry)
    return bool(_XFS_GEOMETRY.unpack(geometry)[0] & _XFS_HAS_REFLINK)


def share_range(source: int, target: int, offset: int, length: int) -> None:
    """Give `target` the blocks of a range of `source`, as a reflink. Raises OSError.

    Writes to both files wait meanwhile. The range must consist of whole blocks of the filesystem.
    """
    assert length > 0, "a length of 0 means the rest of the file"
    fcntl.ioctl(target, _FICLONERANGE, _CLONE_RANGE.pack(source, offset, length, offset))
