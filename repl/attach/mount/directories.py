"""Validate the directory given to `mount` or `umount`.

Any access may fail: the path may cross a filesystem whose server is gone, or be closed even to
root.
"""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Mapping

from repl.attach.host import mounts, shell, stack
from repl.attach.host.host import Host
from repl.attach.registry import is_snapshot
from repl.messages.errors import Refused


def real_path(given: str) -> str:
    """Return the path without symbolic links. Raises Refused (MOUNT_DIRECTORY)."""
    try:
        return os.path.realpath(given)
    except OSError as error:
        raise _inaccessible(f"{given!r} cannot be accessed.", given, error) from error


def mount_point(host: Host, given: str, *, allow_nonempty: bool) -> str:
    """Return the real path of a directory to mount on. Raises Refused (MOUNT_DIRECTORY)."""
    quoted = shell.quoted(given)
    try:
        real, found = os.path.realpath(given), os.stat(given)
        if not stat.S_ISDIR(found.st_mode):
            raise _bad(given, "is not a directory", "choose another path")
        if mounts.at(host.mounts(), real) is not None:
            raise _bad(given, "has something mounted on it", f"findmnt {quoted}")
        if not allow_nonempty and os.listdir(given):
            raise _bad(given, "is not empty; what is in it would be hidden", f"ls -A {quoted}")
    except FileNotFoundError:
        # mkdir does not follow a symbolic link whose target is missing.
        advice = shell.command("mkdir", "-p", real_path(given))
        raise _bad(given, "does not exist", advice) from None
    except NotADirectoryError:
        what = "does not exist, and a part of its path is a file"
        raise _bad(given, what, "choose another path") from None
    except OSError as error:
        what = f"Nothing can be mounted on {given!r}: it cannot be accessed."
        raise _inaccessible(what, given, error) from error
    return real


def require_no_volume_below(host: Host, real: str, devices: Mapping[str, str]) -> None:
    """Refuse a mount that would take over the writes for another volume (MOUNT_DIRECTORY).

    devices: that of each attached volume, by its name.
    """
    below = [each for each in host.mounts() if each.point.startswith(f"{real}/")]
    for volume, device in devices.items() if below else ():
        if not is_snapshot(volume) and (hidden := stack.mounts_of(below, device)):
            raise Refused(
                f"Nothing can be mounted on {real!r}.",
                f"a mount on {real} would hide {volume}, which is mounted on {hidden[0].point}",
                f"give {volume} a directory outside {real}, and use a symbolic link",
                code="MOUNT_DIRECTORY",
            )


def _inaccessible(what: str, given: str, error: OSError) -> Refused:
    next_step = f"choose another one, or inspect it:  ls -lad {shell.quoted(given)}"
    if error.errno == errno.ENAMETOOLONG:
        next_step = "choose a shorter one"
    return Refused(what, error.strerror or str(error), next_step, code="MOUNT_DIRECTORY")


def _bad(given: str, what: str, next_step: str) -> Refused:
    return Refused(
        f"Nothing can be mounted on {given!r}: it {what}.",
        "a volume is mounted on an empty directory of its own",
        next_step,
        code="MOUNT_DIRECTORY",
    )
