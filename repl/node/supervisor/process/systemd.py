"""Readiness and watchdog notifications for systemd, as specified in sd_notify(3).

Each is one text datagram to `NOTIFY_SOCKET`. A notification must never fail the daemon: if the
variable is unset or no process listens there, nothing happens.
"""

from __future__ import annotations

import contextlib
import os
import socket


def notify(text: str) -> bool:
    """Send newline-separated assignments such as "READY=1"; return whether they were sent."""
    address = os.environ.get("NOTIFY_SOCKET", "")
    if not address:
        return False
    if address.startswith("@"):
        address = "\0" + address[1:]
    with (
        contextlib.suppress(OSError),
        socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as sock,
    ):
        sock.sendto(text.encode(), address)
        return True
    return False


def watchdog_interval_s() -> float | None:
    """Return the interval for "WATCHDOG=1", half of systemd's timeout, or None if disabled."""
    if os.environ.get("WATCHDOG_PID", str(os.getpid())) != str(os.getpid()):
        return None
    allowed_us = os.environ.get("WATCHDOG_USEC", "")
    return int(allowed_us) / 2e6 if allowed_us.isdecimal() and int(allowed_us) > 0 else None
