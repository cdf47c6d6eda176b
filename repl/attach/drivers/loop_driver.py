"""What the two FUSE drivers share: a loop device on a file that a child process serves."""

from __future__ import annotations

import os
import signal
import subprocess
from abc import abstractmethod
from pathlib import Path
from typing import Final

from repl.attach.drivers.driver import Driver
from repl.attach.drivers.loop_device import CONTROL, NO_DISKSEQ, binding_of, lacks_diskseq
from repl.attach.host.processes import ProcessId
from repl.messages.errors import ReplError

FUSE_DEVICE: Final = "/dev/fuse"
#: How long the program may take to exit once the loop device is gone.
LEAVE_S: Final = 2.0


class LoopDriver(Driver):
    """A driver whose `mark` identifies the loop binding, and whose `program` serves the file."""

    def __init__(self, mark: str = "", program: ProcessId | None = None) -> None:
        super().__init__(mark, program)
        self._process: subprocess.Popen[bytes] | None = None
        self._loop: int | None = None

    def why_unavailable(self) -> str:
        for path in (FUSE_DEVICE, CONTROL):
            if not Path(path).exists():
                return f"the kernel has no {path}"
        return NO_DISKSEQ if lacks_diskseq() else ""

    def attach(self, address: str, export: str) -> Path:
        try:
            self._loop, device = self._open_loop(address, export)
            self.mark = binding_of(device)
        except BaseException as error:
            self.force_detach(None)
            if isinstance(error, OSError):
                raise self._failed(export, f"no loop device: {error.strerror or error}") from error
            raise
        return Path(device)

    @abstractmethod
    def _open_loop(self, address: str, export: str) -> tuple[int, str]:
        """Start the program, and return the result of `open_loop` for its file."""

    @abstractmethod
    def _failed(self, volume: str, why: str) -> ReplError:
        """Return the error of a failed `attach`."""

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
