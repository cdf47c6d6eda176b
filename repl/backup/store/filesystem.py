"""What a store's directory must know of the filesystem that it lies on, such as a NAS's share."""

from __future__ import annotations

import ctypes
import errno
import os
import re
from pathlib import Path
from typing import Final

from repl.system.files import read_attribute

MOUNTS: Final = Path("/proc/self/mountinfo")
#: Names that a filesystem, a NAS or another client adds. The first ones are those of a deleted file
#: that is still open.
FOREIGN_NAME: Final = re.compile(
    r"\.nfs[0-9a-fA-F.]+|\.smbdelete\w+|\.__smb\w+|\.fuse_hidden\w+|lost\+found|\.zfs"
    r"|[.~#]snapshots?|@Recently-Snapshot|[.#@][Rr]ecycle|\$RECYCLE\.BIN|\.Trash-\d+"
    r"|@eaDir|\.@__thumb|\.streams|\.DS_Store|System Volume Information"
)
_STALE: Final = "can hide what another machine has changed"
_NFS: Final = dict.fromkeys(("nocto", "softreval"), _STALE)
_SMB: Final = {
    **dict.fromkeys(("cache=loose", "cache=ro", "cache=singleclient"), _STALE),
    "nostrictsync": "lets the server lose a synced file",
}
#: A filesystem's type → its unsafe options → what each does. See nfs(5) and mount.cifs(8).
_UNSAFE: Final = {"nfs": _NFS, "nfs4": _NFS, "cifs": _SMB, "smb3": _SMB}
_UNSUPPORTED: Final = (errno.EINVAL, errno.ENOTSUP, errno.ENOSYS, errno.EBADF)


def why_unsafe(descriptor: int) -> str:
    """Return why the mount of this file must not change a store, or ""."""
    found = re.search(r"mnt_id:\s*(\d+)", read_attribute(f"/proc/self/fdinfo/{descriptor}"))
    for line in read_attribute(MOUNTS).split("\n"):
        if found and line.startswith(f"{found[1]} "):
            kind, *_, options = line.partition(" - ")[2].split(" ")
            for option, effect in _UNSAFE.get(kind, {}).items():
                if option in options.split(","):
                    return f"it is mounted with the option {option}, which {effect}"
    return ""


def sync_folder(descriptor: int) -> bool:
    """Make a folder's names durable. Return whether that has synced the whole filesystem.

    Some filesystems refuse to sync a folder, such as SMB in older kernels. Raises OSError.
    """
    try:
        os.fsync(descriptor)
    except OSError as error:
        if error.errno not in _UNSUPPORTED:
            raise
        sync_all(descriptor)
        return True
    return False


def sync_all(descriptor: int) -> None:
    """Call syncfs(2). Raises OSError."""
    if ctypes.CDLL(None, use_errno=True).syncfs(descriptor):
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
