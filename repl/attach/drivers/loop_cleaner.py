"""A shell that frees a loop device when the process that started it has died.

It replaces `autoclear`, with which a device exists only while it is open. A Python process would
cost each attachment several more MiB.
"""

from __future__ import annotations

import contextlib
import socket
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from repl.attach.drivers.loop_device import SYSFS
from repl.attach.host.host import SEARCH_PATH

#: The shell's `$0`. Then come the device, the file of its diskseq, that number, guard and link.
NAME: Final = "repl-loop-cleaner"
#: It waits for the end of its input. An open device is not cleared, so the second check is final.
#: The first keeps it from opening a device that another volume has got. If `umount -d` has freed
#: the device, only the record's mark tells its link from that of a newer attachment.
_SCRIPT: Final = (
    "trap '' HUP INT TERM; read -r _; "
    'is_ours() { read -r found < "$2" && [ "$found" = "$3" ]; }; '
    'is_recorded() { grep -q ":$3\\"" "$4/../record.json"; }; '
    '[ "$5" -ef "$1" ] && { is_ours "$@" || is_recorded "$@"; } && { rmdir "$4"; rm "$5"; }; '
    'is_ours "$@" && exec 3< "$1" && is_ours "$@" && exec losetup --detach "$1"'
)


class LoopCleaner:
    """The cleaner of a device's present binding, which must be open. Raises OSError.

    names: none, or an empty folder beside the attachment's record and a link to the device. It
        removes both before it frees the device, and also if that is free already.
    """

    def __init__(self, device: str, names: Sequence[Path]) -> None:
        diskseq = SYSFS / Path(device).name / "diskseq"
        number = diskseq.read_text().strip()
        paths = [each.absolute() for each in names]
        self._sender, self._keeper = socket.socketpair(type=socket.SOCK_DGRAM)
        self._shell = subprocess.Popen(
            ["/bin/sh", "-c", _SCRIPT, NAME, device, diskseq, number, *paths],
            stdin=subprocess.PIPE,
            stdout=self._keeper.fileno(),
            stderr=subprocess.DEVNULL,
            cwd="/",
            env={"PATH": SEARCH_PATH},
            start_new_session=True,
        )

    def keep_open(self, descriptor: int) -> None:
        """Keep the device open until `let_go`, or until the shell has ended. Raises OSError."""
        self.let_go()
        # In a socket's queue, it outlasts this process, and no process counts as the device's user.
        socket.send_fds(self._sender, [b"\0"], [descriptor])

    def let_go(self) -> None:
        """Close what `keep_open` has kept. Raises OSError."""
        # The kernel closes a descriptor that the receiver does not ask for.
        with contextlib.suppress(BlockingIOError):
            self._keeper.recv(1, socket.MSG_DONTWAIT)

    def dismiss(self) -> None:
        """End the shell, and no longer keep the device open."""
        with self._keeper, self._sender, self._shell:
            self._shell.kill()
