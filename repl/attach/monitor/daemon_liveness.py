"""Decide whether an attachment that has lost its daemon is frozen or dead.

A frozen attachment blocks requests and fails none. It stays frozen while the volume may return to
this device: while the daemon restarts, while the daemon decides whether to resume its role, and
while the volume is secondary here with no other primary. The attachment is dead in two cases:

- The daemon has been gone for `dead_after_s` without a break: nothing listens on its NBD address,
  or it no longer has the volume. The time does not count while the daemon is stopping or systemd is
  starting it (see `DaemonProcess`).
- Another node has been primary, however briefly. The filesystem's cache is then stale, and writing
  it back would corrupt the other node's writes. This is final.

A snapshot's device has no writes to lose. It is dead after `dead_after_s` without a connection,
whatever the reason.

A dead attachment is force-detached, because a device that hangs forever pins processes and mounts.
"""

from __future__ import annotations

import socket
import struct
from dataclasses import dataclass
from typing import Final

from repl.attach.host import systemd
from repl.attach.host.processes import ProcessId

DEAD_AFTER_S = 5.0
"""The default; long enough for a service manager other than systemd to restart the daemon."""

SNAPSHOT_DEAD_AFTER_S = 60.0
"""The default for a snapshot's device, for which the time of a restart counts too."""

CONNECT_TIMEOUT_S: Final = 5.0
_CREDENTIALS: Final = struct.Struct("3i")


@dataclass(slots=True)
class DaemonLiveness:
    """The state of the connection to the daemon. Does no I/O; all times are monotonic."""

    dead_after_s: float
    #: Whether the time also counts while the daemon is present.
    limits_freezes: bool = False
    connected: bool = False
    #: Why there is no connection; empty while connected.
    reason: str = ""
    _gone_since_s: float | None = None
    _final: bool = False

    def on_connected(self) -> None:
        """Record that the daemon serves requests."""
        self.connected, self.reason, self._gone_since_s = True, "", None

    def on_frozen(self, reason: str) -> None:
        """Record that the daemon is present but does not serve the volume now."""
        self.connected = False
        self.reason = reason
        if not self.limits_freezes:
            self._gone_since_s = None

    def on_gone(self, now_s: float, reason: str) -> None:
        """Record that the daemon is gone, or no longer has the volume."""
        self.connected, self.reason = False, reason
        if self._gone_since_s is None:
            self._gone_since_s = now_s

    def on_superseded(self, reason: str) -> None:
        """Record that another node has been primary since this device's last write."""
        self.connected, self.reason, self._final = False, reason, True

    def is_dead(self, now_s: float) -> bool:
        """Return whether the device must be force-detached. `reason` says why."""
        if self._final:
            return True
        if self.limits_freezes and not self.connected and self._gone_since_s is None:
            self._gone_since_s = now_s
        return self._gone_since_s is not None and now_s - self._gone_since_s >= self.dead_after_s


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
