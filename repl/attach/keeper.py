"""The reconnector process, which creates one kernel nbd device and keeps it connected.

    python -m repl.attach.keeper --export r0 --address 10.0.0.1:10809 --address 10.0.0.2:10809
    python -m repl.attach.keeper --resume /dev/nbd0

It prints the result as one line of JSON (`device` or `error`) and runs until the device is
disconnected. SIGTERM stops the process but leaves the device, which `--resume` can take over.
`repl.attach.kernel_nbd` starts and stops it.

The process must never block on its own device. It therefore locks its memory, exempts itself from
write-back throttling, and after it has started opens no file in the thread that reconnects.
"""

from __future__ import annotations

import argparse
import contextlib
import ctypes
import fcntl
import json
import logging
import os
import signal
import sys
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path
from typing import IO, Any, Final

from nbdserver.linux.process import become_io_flusher
from repl.attach.client.connect import NoConnection, dial
from repl.attach.client.handshake import Offer
from repl.attach.drivers.kernel_reconnect import (
    DEAD_CONN_TIMEOUT_S,
    REQUEST_TIMEOUT_S,
    AttachPlan,
    Reconnector,
)
from repl.attach.drivers.nbd_control import NbdControl, device_index, open_control
from repl.attach.host.processes import ignore_habitual_signals
from repl.messages.errors import NoSuchThing, Refused, ReplError
from repl.messages.steps import Step

RUNTIME_DIR: Final = Path("/run/repl/kernel-nbd")

#: With several connections, the kernel resends a timed-out request on another one by itself. A
#: server that was paused could then apply the two copies in either order.
CONNECTIONS: Final = 1

MCL_CURRENT, MCL_FUTURE, MCL_ONFAULT = 1, 2, 4

log = logging.getLogger("repl.attach")


class Record:
    """One device's state file in `RUNTIME_DIR`. The running reconnector holds a lock on it."""

    def __init__(self, index: int, folder: Path = RUNTIME_DIR) -> None:
        self.path = folder / f"nbd{index}.json"
        self._file: IO[str] | None = None

    def lock(self) -> bool:
        """Lock the record. Return False if another reconnector holds it."""
        self.path.parent.mkdir(parents=True, exist_ok=True)
        file = self.path.open("a+", encoding="utf-8")
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            file.close()
            return False
        self._file = file
        return True

    def reconnector_pid(self) -> int | None:
        """Return the process that holds the record, or None."""
        try:
            with self.path.open(encoding="utf-8") as file:
                try:
                    fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
                except BlockingIOError:
                    return int(json.loads(file.read())["pid"])
        except (FileNotFoundError, ValueError):
            # There is no record, or its reconnector has not written it yet.
            pass
        return None

    def write(self, fields: dict[str, Any]) -> None:
        """Replace the content; the record must be locked."""
        assert self._file is not None, "lock() first"
        self._file.seek(0)
        self._file.truncate()
        json.dump(fields, self._file)
        self._file.flush()

    def read(self) -> dict[str, Any]:
        """Return the content. Raises FileNotFoundError, ValueError."""
        fields = json.loads(self.path.read_text(encoding="utf-8"))
        if not isinstance(fields, dict):
            raise ValueError("not an object")
        return fields

    def remove(self) -> None:
        """Delete the record."""
        self.path.unlink(missing_ok=True)


def main(argv: Sequence[str] | None = None) -> int:
    """Attach or resume, report the result, and keep reconnecting. Return the exit status."""
    arguments = _parse(argv)
    if arguments.background:
        if os.fork():
            os._exit(0)
        os.setsid()
    logging.basicConfig(format="%(asctime)s %(levelname)s %(message)s", level=logging.INFO)
    _end_on_signals()
    try:
        kernel = open_control()
        reconnector, record = _begin(kernel, arguments)
    except ReplError as error:
        _report({"error": error.to_json()})
        return error.exit_status
    _protect_from_own_device()
    try:
        _report({"device": f"/dev/nbd{reconnector.index}"})
        # Close stdout, because the caller may read it until EOF.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
    except BrokenPipeError:
        # The caller has gone, and no other process knows of the device.
        log.error("the caller has gone; disconnecting /dev/nbd%d", reconnector.index)
        kernel.disconnect(reconnector.index)
    reconnector.keep()
    record.remove()
    return 0


def _parse(argv: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="repl.attach.keeper", description=__doc__)
    begin = parser.add_mutually_exclusive_group(required=True)
    begin.add_argument("--export", metavar="NAME")
    begin.add_argument("--resume", metavar="DEVICE", type=Path)
    parser.add_argument("--address", metavar="HOST:PORT", action="append", default=[])
    parser.add_argument("--background", action="store_true", help="fork and run in the background")
    parser.add_argument("--connections", type=int, default=CONNECTIONS)
    parser.add_argument("--request-timeout-s", type=int, default=REQUEST_TIMEOUT_S)
    parser.add_argument("--dead-conn-timeout-s", type=int, default=DEAD_CONN_TIMEOUT_S)
    arguments = parser.parse_args(argv)
    if arguments.export is not None and not arguments.address:
        parser.error("--export needs an --address")
    for name in ("connections", "request_timeout_s", "dead_conn_timeout_s"):
        if getattr(arguments, name) < 1:
            parser.error(f"--{name.replace('_', '-')} must be 1 or more")
    return arguments


def _begin(kernel: NbdControl, arguments: argparse.Namespace) -> tuple[Reconnector, Record]:
    if arguments.resume is not None:
        return _resumed(kernel, arguments.resume)
    plan = AttachPlan(
        tuple(arguments.address),
        arguments.export,
        arguments.connections,
        arguments.request_timeout_s,
        arguments.dead_conn_timeout_s,
    )
    reconnector = Reconnector(plan, kernel, dial)
    try:
        index = reconnector.attach()
    except NoConnection as failure:
        raise Refused(
            f"Cannot attach {plan.export}: no server offers it.",
            str(failure),
            Step("attach to the address of the primary, which this shows", "replctl status"),
            code="ATTACH_FAILED",
        ) from failure
    except OSError as error:
        raise ReplError(
            f"The kernel refused a device for {plan.export}: {error.strerror}.",
            "the reason is in the kernel log",
            "dmesg | grep nbd",
            code="ATTACH_FAILED",
        ) from error
    record = Record(index)
    if not record.lock():
        # The kernel reused the index before the old reconnector noticed that its device is gone.
        kernel.disconnect(index)
        raise ReplError(f"Another reconnector still holds {record.path}.", code="ATTACH_FAILED")
    _write_through(reconnector, record)
    return reconnector, record


def _resumed(kernel: NbdControl, device: Path) -> tuple[Reconnector, Record]:
    index = device_index(device)
    record = Record(index)
    if not kernel.is_connected(index):
        raise NoSuchThing(f"{device} is not attached.", code="NOT_ATTACHED")
    if not record.lock():
        raise Refused(f"{device} already has a reconnector.", code="ALREADY")
    try:
        fields = record.read()
        plan = AttachPlan(
            tuple(fields["addresses"]),
            fields["export"],
            fields["connections"],
            fields["request_timeout_s"],
            fields["dead_conn_timeout_s"],
        )
        offer, address = Offer(**fields["offer"]), fields["address"]
    except (KeyError, TypeError, ValueError) as error:
        raise NoSuchThing(
            f"There is no usable record of {device}.",
            f"{record.path} cannot be read: {error}",
            code="NOT_ATTACHED",
        ) from error
    reconnector = Reconnector(plan, kernel, dial)
    reconnector.resume(index, plan.connections, offer, address)
    _write_through(reconnector, record)
    return reconnector, record


def _write_through(reconnector: Reconnector, record: Record) -> None:
    """Write the record now, and again whenever the server's address or size changes."""

    def write() -> None:
        plan = reconnector.plan
        record.write(
            asdict(plan)
            | {
                "pid": os.getpid(),
                "connections": reconnector.connections,
                "offer": asdict(reconnector.offer),
                "address": reconnector.address,
            }
        )

    reconnector.on_change = write
    write()


def _protect_from_own_device() -> None:
    """Ensure that this process can run while all writers to its device are blocked."""
    os.chdir("/")
    try:
        become_io_flusher()
    except OSError as error:
        log.warning("cannot exempt this process from write-back: errno %d", error.errno)
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.mlockall(MCL_CURRENT | MCL_FUTURE | MCL_ONFAULT) != 0:
        log.warning("cannot keep this process in memory: errno %d", ctypes.get_errno())
    with contextlib.suppress(OSError):
        # A container may forbid this. The OOM killer then treats the process like any other.
        Path("/proc/self/oom_score_adj").write_text("-1000", encoding="ascii")


def _report(fields: dict[str, Any]) -> None:
    """Print the single result line for the caller."""
    print(json.dumps(fields), flush=True)


def _end_on_signals() -> None:
    ignore_habitual_signals()
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: sys.exit(0))


if __name__ == "__main__":
    sys.exit(main())
