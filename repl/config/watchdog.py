"""The `[watchdog]` table, and what can be said about its device without opening it.

Opening a watchdog starts its timer, so only the daemon may do that.
"""

from __future__ import annotations

import contextlib
import os
import stat
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from repl.config import kinds
from repl.config.schema import setting

TIMEOUT_S_MIN: Final = 5
NO_WAY_OUT: Final = "it cannot be stopped (nowayout), so a stop of repld would reset the machine"
SYSFS: Final = Path("/sys")
#: /dev/watchdog, which is another name of the first watchdog.
_FIRST: Final = os.makedev(10, 130)


@dataclass(frozen=True, slots=True)
class WatchdogSettings:
    device: str = setting(
        kinds.PATH,
        "The watchdog's device. No other program may use it.",
        example='device = "/dev/watchdog"',
    )
    timeout_s: float = setting(
        kinds.seconds(TIMEOUT_S_MIN, 600),
        "How long after the daemon's last keepalive it resets the machine. The hardware may "
        "round this.",
        default=30.0,
    )


def device_problem(path: str) -> str:
    """Return why the daemon must not open `path` as a watchdog, or "". A FIFO is a stand-in."""
    try:
        found = os.stat(path)
    except OSError as error:
        return str(error.strerror)
    if stat.S_ISFIFO(found.st_mode):
        return ""
    if not stat.S_ISCHR(found.st_mode):
        return "it is not a character device"
    folder = SYSFS / f"dev/char/{os.major(found.st_rdev)}:{os.minor(found.st_rdev)}"
    if found.st_rdev == _FIRST:
        folder = SYSFS / "class/watchdog/watchdog0"
    # A container may lack sysfs, and a kernel the attribute. The daemon then asks the device.
    with contextlib.suppress(OSError):
        if (folder / "subsystem").readlink().name != "watchdog":
            return "it is not a watchdog"
        if (folder / "nowayout").read_text().strip() == "1":
            return NO_WAY_OUT
    return ""
