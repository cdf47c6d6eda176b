"""What the two FUSE drivers share: a loop device on a file that a child process serves."""

from __future__ import annotations

import os
import signal
import subprocess
from pathlib import Path
from typing import Final

from repl.attach.drivers.driver import Availability, permitted
from repl.attach.drivers.loop_device import CONTROL, NO_DISKSEQ, binding_of, lacks_diskseq
from repl.attach.host.processes import ProcessId

FUSE_DEVICE: Final = "/dev/fuse"
#: How long the program may take to exit once the loop device is gone.
LEAVE_S: Final = 2.0


class LoopDriver:
    """A part of a `Driver`. `mark` identifies the loop binding, and `program` serves the file."""

    outlives_monitor = False

    def __init__(self, mark: str = "", program: ProcessId | None = None) -> None:
        self.mark = mark
        self.program = program
        self.permit = permitted
        #: The monitor sets this before `attach`.
        self.size_bytes = 0
        self._process: subprocess.Popen[bytes] | None = None
        self._loop: int | None = None

    def available(self) -> Availability:
        for path in (FUSE_DEVICE, CONTROL):
            if not Path(path).exists():
                return Availability(False, f"the kernel has no {path}")
        return Availability(False, NO_DISKSEQ) if lacks_diskseq() else Availability(True)

    def force_detach(self, device: Path | None) -> None:
        # Once the program is dead, the kernel fails all requests to its file, even those in flight.
        if self._process is not None:
            self._process.kill()
            self._process.wait()
        elif self.program is not None:
            self.program.signal(signal.SIGKILL)
        loop, self._loop = self._loop, None
        if loop is not None:
            os.close(loop)

    def owns(self, device: Path) -> bool:
        return bool(self.mark) and binding_of(str(device)) == self.mark

    def _flush_and_close(self) -> None:
        # Take the descriptor first: the device may be force-detached during the flush.
        loop, self._loop = self._loop, None
        if loop is not None:
            try:
                os.fsync(loop)
            finally:
                os.close(loop)

    def _has_ended(self) -> bool:
        return self._process is not None and self._process.poll() is not None
