"""A shell that frees a loop device when the process that started it has died.

It replaces `autoclear`, with which a device exists only while it is open. A Python process would
cost each attachment several more MiB.
"""

from __future__ import annotations

import subprocess
from pathlib import Path
from typing import Final

from repl.attach.drivers.loop_device import SYSFS
from repl.attach.host.host import SEARCH_PATH

#: The empty folder in an attachment's own that exists only while its link leads to its device.
GUARD_NAME: Final = "linked"
#: The shell's `$0`. Then come the device, the file of its diskseq, that number, and the guard.
NAME: Final = "repl-loop-cleaner"
#: It waits for the end of its input. An open device is not cleared, so the second check is final.
#: The first keeps it from opening a device that another volume has got.
_SCRIPT: Final = (
    "trap '' HUP INT TERM; read -r _; "
    'is_ours() { read -r found < "$2" && [ "$found" = "$3" ]; }; '
    'is_ours "$@" && exec 3< "$1" && is_ours "$@" || exit; '
    'rmdir "$4"; exec losetup --detach "$1"'
)


class LoopCleaner:
    """The cleaner of a device's present binding, which must be open. Raises OSError.

    guard: an empty folder, which it removes before the device's number can pass to another file.
    """

    def __init__(self, device: str, guard: Path) -> None:
        diskseq = SYSFS / Path(device).name / "diskseq"
        number = diskseq.read_text().strip()
        self._shell = subprocess.Popen(
            ["/bin/sh", "-c", _SCRIPT, NAME, device, diskseq, number, guard.absolute()],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            cwd="/",
            env={"PATH": SEARCH_PATH},
            start_new_session=True,
        )

    def dismiss(self) -> None:
        """End the shell, and leave the device as it is."""
        with self._shell:
            self._shell.kill()
