"""The daemon as a process: tells a daemon that is being restarted from one that is gone."""

from __future__ import annotations

import socket
import struct
from typing import Final

from repl.attach.host import systemd
from repl.attach.host.processes import ProcessId

CONNECT_TIMEOUT_S: Final = 5.0
_CREDENTIALS: Final = struct.Struct("3i")


def listener_pid(path: str) -> int:
    """Return the process that listens on a Unix socket; 0 if that cannot be found out."""
    try:
        with socket.socket(socket.AF_UNIX) as sock:
            sock.settimeout(CONNECT_TIMEOUT_S)
            sock.connect(path)
            found = sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    except OSError:
        return 0
    return int(_CREDENTIALS.unpack(found)[0])


class DaemonProcess:
    """The process behind a control socket, and its systemd unit. Every method may block.

    It tells a daemon that is being restarted from one that is gone.
    """

    def __init__(self, control_path: str) -> None:
        self._control_path = control_path
        self._process: ProcessId | None = None
        self._unit = ""

    def identify(self) -> None:
        """Remember the daemon that runs now. Call it whenever a connection was made."""
        pid = listener_pid(self._control_path)
        if pid:
            self._process, self._unit = ProcessId.of(pid), systemd.unit_of(pid)

    def why_absent(self, *, listening: bool) -> str:
        """Return why the volume is only out of reach for now; "" if it has to count as gone.

        listening: the daemon accepts NBD connections, but does not know the volume.
        """
        if not listening and self._process is not None and self._process.alive:
            return "the daemon is stopping"
        if self._unit.endswith(".service") and systemd.is_bringing_up(self._unit):
            return f"systemd is starting {self._unit}"
        return ""
