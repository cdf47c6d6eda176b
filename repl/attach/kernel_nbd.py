"""Attach an export with the kernel's nbd driver, connected directly to repld.

`attach` starts a reconnector process (`repl.attach.keeper`). It negotiates the connections, hands
them to the kernel by generic netlink, and replaces them when they die. `detach` stops it and
removes the device. Requires root and the `nbd` module. The manual describes how a restart and a
failover appear to the device's users.
"""

from __future__ import annotations

import contextlib
import json
import os
import select
import signal
import subprocess
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from repl.attach.drivers.driver import DETACH_TIMEOUT_S
from repl.attach.drivers.kernel import GOING_S
from repl.attach.drivers.kernel_reconnect import DEAD_CONN_TIMEOUT_S, REQUEST_TIMEOUT_S
from repl.attach.drivers.nbd_control import (
    SYSFS,
    NbdControl,
    available,
    device_index,
    open_control,
)
from repl.attach.host import partitions
from repl.attach.host.bounded import wait_until
from repl.attach.host.host import Host
from repl.attach.keeper import CONNECTIONS, RUNTIME_DIR, Record
from repl.messages import errors
from repl.messages.errors import NoSuchThing, Refused, ReplError
from repl.system.files import opened, read_attribute
from repl.system.spawn import own_environment, own_program

#: How long a reconnector may take to try each address once and create the device.
ATTACH_DEADLINE_S: Final = 60.0
RECONNECTOR_EXIT_S: Final = 10.0
POLL_S: Final = 0.02
HOLDERS_POLL_S: Final = 0.1

__all__ = ["attach", "available", "detach", "resume"]


def attach(
    address: str | Sequence[str],
    export: str,
    connections: int = CONNECTIONS,
    dead_conn_timeout_s: int = DEAD_CONN_TIMEOUT_S,
    request_timeout_s: int = REQUEST_TIMEOUT_S,
) -> Path:
    """Create a block device for `export` and return its path. Raises ReplError.

    address: `HOST:PORT`, `[IPV6]:PORT` or a Unix socket path. Given one address per node, the
        device uses the node that serves the export, and fails over when that changes.
    connections: one is safest (see `CONNECTIONS`). More need a server that allows multi-conn.
    dead_conn_timeout_s: how long requests wait for a server before they fail.
    request_timeout_s: how long a request waits for its reply before its connection is dropped.
    """
    possible, why = available()
    if not possible:
        raise Refused(
            f"{export} cannot be attached through the kernel's nbd driver.",
            why,
            "load the module as root (modprobe nbd), or use another driver",
            code="ATTACH_IMPOSSIBLE",
        )
    addresses = [address] if isinstance(address, str) else list(address)
    command = [*own_program("repl.attach.keeper"), "--export", export]
    command += [part for each in addresses for part in ("--address", each)]
    command += ["--connections", str(connections)]
    command += ["--request-timeout-s", str(request_timeout_s)]
    command += ["--dead-conn-timeout-s", str(dead_conn_timeout_s)]
    return _start_reconnector(command)


def resume(device: Path) -> None:
    """Start a new reconnector for a device that has lost its own. Raises ReplError."""
    _start_reconnector([*own_program("repl.attach.keeper"), "--resume", str(device)])


def detach(device: Path, *, force: bool = False) -> None:
    """Disconnect the device and stop its reconnector. Raises ReplError.

    A device that is mounted or open is refused. With `force`, all its requests fail instead,
    including those that are waiting for a server.
    """
    index = device_index(device)
    with open_control() as kernel:
        if not kernel.is_connected(index):
            raise NoSuchThing(
                f"{device} is not attached.", "it may have been disconnected", code="NOT_ATTACHED"
            )
        if not force:
            _refuse_if_used(device)
            _refuse_if_open(device)
        record = Record(index)
        # Stop the reconnector first, or it would treat the closed connections as a failure.
        _stop_reconnector(record)
        if force:
            # The dead device may stay until its last user closes it.
            kernel.disconnect(index)
        elif not _disconnect_if_closed(kernel, device, index):
            resume(device)
            raise _still_open(device, "a process has it open")
        record.remove()
    partitions.remove_stale(str(device))


def _start_reconnector(command: Sequence[str]) -> Path:
    """Start a reconnector and return the device that it reports. It logs to a file."""
    RUNTIME_DIR.mkdir(parents=True, exist_ok=True)
    log_path = RUNTIME_DIR / "keepers.log"
    with log_path.open("ab") as log:
        process = subprocess.Popen(
            [*command, "--background"],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=log,
            env=own_environment(),
        )
    assert process.stdout is not None
    with process.stdout as report:
        ready, _, _ = select.select([report], [], [], ATTACH_DEADLINE_S)
        # On a timeout the pipe is closed, and the reconnector then removes its device.
        line = report.readline() if ready else b""
    process.wait()
    if not line:
        raise ReplError(
            "The reconnector exited or hung before it created a device.",
            f"the last line in its log: {_last_line(log_path)}",
            f"less {log_path}",
            code="ATTACH_FAILED",
        )
    answer = json.loads(line)
    if "error" in answer:
        raise errors.from_json(answer["error"])
    return Path(answer["device"])


def _last_line(log_path: Path) -> str:
    lines = log_path.read_text(encoding="utf-8", errors="replace").splitlines()
    return lines[-1] if lines else "nothing"


def _refuse_if_used(device: Path) -> None:
    try:
        os.close(os.open(device, os.O_RDONLY | os.O_EXCL))
    except OSError as error:
        raise Refused(
            f"{device} is in use: {error.strerror}.",
            "it is mounted, or a program holds it",
            f"unmount it; findmnt {device} and fuser -v {device} show who has it",
            code="DEVICE_IN_USE",
        ) from error


def _refuse_if_open(device: Path) -> None:
    """Refuse a device that is open without a claim, as in QEMU. udev opens it only briefly."""
    wait_until(lambda: not Host().holders([str(device)]), DETACH_TIMEOUT_S, HOLDERS_POLL_S)
    if holders := Host().holders([str(device)]):
        raise _still_open(device, f"these processes have it open: {', '.join(holders[:8])}")


def _still_open(device: Path, why: str) -> Refused:
    advice = f"stop its users; fuser -v {device} shows who has it"
    return Refused(f"{device} is in use.", why, advice, code="DEVICE_IN_USE")


def _stop_reconnector(record: Record) -> None:
    number = signal.SIGTERM
    ends = time.monotonic() + RECONNECTOR_EXIT_S
    while (pid := record.reconnector_pid()) is not None:
        os.kill(pid, number)
        if time.monotonic() >= ends:
            number = signal.SIGKILL
        time.sleep(POLL_S)


def _disconnect_if_closed(kernel: NbdControl, device: Path, index: int) -> bool:
    """Remove the device and return True, unless the kernel knows of another user."""

    def is_gone() -> bool:
        return not kernel.is_connected(index)

    backend = read_attribute(SYSFS / f"nbd{index}" / "backend")
    with opened(device):
        kernel.disconnect_on_close(index, backend)
    if wait_until(is_gone, DETACH_TIMEOUT_S, POLL_S):
        return True
    with contextlib.suppress(OSError):  # its last user has closed it just now
        kernel.keep_on_close(index, backend)
    return wait_until(is_gone, GOING_S, POLL_S)
