"""A `command:` service with a table and a log on two volumes: `database.py FOLDER ACTION`.

It syncs each row to the log, then to the table, and then notes it in FOLDER/committed. A start that
finds a committed row missing, or the table ahead of the log, writes FOLDER/broken.
"""

from __future__ import annotations

import contextlib
import fcntl
import itertools
import os
import signal
import sys
import time
from pathlib import Path
from typing import BinaryIO, TextIO

ROW_BYTES = 8


def committed(folder: Path) -> int:
    return max(map(int, (folder / "committed").read_text().split()), default=0)


def _rows(first: int, last: int) -> bytes:
    return b"".join(b"%07d\n" % number for number in range(first, last + 1))


def _append(file: BinaryIO, rows: bytes) -> None:
    file.write(rows)
    os.fsync(file.fileno())


def _serve(folder: Path, log: BinaryIO, table: BinaryIO) -> None:
    due = _rows(1, committed(folder))
    logged = os.pread(log.fileno(), 1 << 24, 0)
    stored = os.pread(table.fileno(), 1 << 24, 0)
    is_whole = logged.startswith(stored) and stored.startswith(due)
    _append(table, logged[len(stored) :])
    for number in itertools.count(len(logged) // ROW_BYTES + 1):
        _append(log, _rows(number, number))
        _append(table, _rows(number, number))
        # Only now is it certain that this node was not replaced before it read the files.
        if not is_whole:
            (folder / "broken").write_text(f"{len(due)=}, {len(logged)=}, {len(stored)=}")
        with (folder / "committed").open("a") as notes:
            notes.write(f"{number}\n")
        time.sleep(0.05)


def _is_running(lock: TextIO) -> bool:
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    return False


def _start(folder: Path, lock: TextIO) -> None:
    with (
        (folder / "log/rows").open("a+b", 0) as log,
        (folder / "table/rows").open("a+b", 0) as table,
    ):
        if pid := os.fork():
            lock.truncate(0)
            lock.write(str(pid))
            return
        os.setsid()
        for stream in range(3):
            os.dup2(os.open(os.devnull, os.O_RDWR), stream)
        _serve(folder, log, table)


def act(folder: Path, node: str, action: str) -> int:
    with (folder / f"{node}.pid").open("a+") as lock:
        is_running = _is_running(lock)
        if action == "start" and not is_running:
            _start(folder, lock)
        elif action == "stop" and is_running:
            lock.seek(0)
            with contextlib.suppress(ProcessLookupError):
                os.kill(int(lock.read()), signal.SIGKILL)
    return int(action == "monitor" and not is_running)


if __name__ == "__main__":
    sys.exit(act(Path(sys.argv[1]), os.environ["REPL_NODE"], sys.argv[2]))
