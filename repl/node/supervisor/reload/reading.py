"""Reading the configuration for a reload, and refusing files that are only half written.

Half a file is often valid TOML. It would remove volumes, or turn a timeout of 15 into 1.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import os
import signal
from collections.abc import Callable
from typing import Final

from repl.attach.host.mounts import parse_mounts
from repl.config.files import FILE_BYTES_MAX, files_of
from repl.config.settings import Config
from repl.messages.errors import ConfigInvalid
from repl.node.supervisor import file_work
from repl.system.files import read_attribute

#: How often a reload looks again, while a program writes one of the files.
ATTEMPTS: Final = 10
PAUSE_S: Final = 0.1
#: These filesystems may deny a lease although no process writes the file.
_NETWORK_FILESYSTEMS: Final = ("nfs", "cifs", "smb")

#: The content of each file, by its path.
Texts = dict[str, bytes]


async def read_texts(file: str) -> Texts:
    """Return the content of the files that can be read. The parser reports the others."""
    texts = {}
    for path in await file_work.run(files_of, file):
        with contextlib.suppress(OSError):
            texts[path] = await file_work.read_bytes(path, FILE_BYTES_MAX)
    return texts


async def read_whole(file: str, load: Callable[[], Config], before: Texts) -> tuple[Config, Texts]:
    """Return the result of `load` and the texts that it has read. Raises ConfigInvalid.

    before: the texts of the configuration in use.
    """
    for _ in range(ATTEMPTS):
        texts = await read_texts(file)
        changed = [path for path in texts if texts[path] != before.get(path)]
        busy = [path for path in changed if await file_work.run(_is_being_written, path)]
        if not busy:
            config = await file_work.run(load)
            after = await read_texts(file)
            busy = [path for path in texts | after if texts.get(path) != after.get(path)]
        if not busy:
            for path in changed:
                _check_not_cut(path, before.get(path, b""), texts[path])
            return config, texts
        await asyncio.sleep(PAUSE_S)
    raise _half_written(busy[0], "a program is still writing it", "wait until it has finished")


def _check_not_cut(path: str, before: bytes, now: bytes) -> None:
    if not before.startswith(now) or not before[len(now) :].strip():
        return
    if not now:
        raise _half_written(path, "it is empty now", "restore it, or delete it")
    if not now.endswith((b"\n", b"\r")) and not before[len(now) :].startswith((b"\n", b"\r")):
        why = "it is the former text, cut off within a line"
        raise _half_written(path, why, "restore it, or end its last line with a newline")


def _half_written(path: str, why: str, advice: str) -> ConfigInvalid:
    return ConfigInvalid(
        f"{path} looks half written.", why, f"{advice}, then:  replctl config reload"
    )


def _is_being_written(path: str) -> bool:
    """Return whether a process has the file open for writing, as far as the kernel tells.

    The kernel denies a read lease in that case (fcntl(2)). Only the file's owner or root may ask.
    """
    try:
        fd = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
    except OSError:
        return False
    try:
        # A writer that arrives during the lease causes a signal. SIGIO would end the process.
        fcntl.fcntl(fd, fcntl.F_SETSIG, signal.SIGURG)
        fcntl.fcntl(fd, fcntl.F_SETLEASE, fcntl.F_RDLCK)
    except BlockingIOError:
        return not _filesystem_of(fd).startswith(_NETWORK_FILESYSTEMS)
    except OSError:
        return False
    finally:
        os.close(fd)
    return False


def _filesystem_of(fd: int) -> str:
    device = os.fstat(fd).st_dev
    number = f"{os.major(device)}:{os.minor(device)}"
    mounts = parse_mounts(os.fsencode(read_attribute("/proc/self/mountinfo")))
    return next((mount.kind for mount in mounts if mount.device == number), "")
