"""Run a job of the backups in a child of the daemon, at low priority.

Only such a child touches a store. So the daemon loads none of a store's libraries, and a store that
hangs cannot block it.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import signal
from pathlib import Path
from typing import Final

from repl.api.jobs import (
    Job,
)
from repl.api.schema import ErrorStatus, conform
from repl.messages import errors
from repl.messages.errors import ReplError
from repl.node.ipc import Message
from repl.node.supervisor.services import programs
from repl.system import memory_files
from repl.system.spawn import own_environment

OUTPUT_BYTES_MAX: Final = 16 << 20
#: A child whose main thread has not run for this long hangs. No request to S3 takes as long.
STALL_S = 600.0
STALL_LOOKS: Final = 10


async def run(control: Path, job: Job) -> Message:
    """Return the result of a job for the daemon at `control`. Raises its ReplError.

    Cancelling the call ends the child, and does not wait for one that cannot be killed. The child
    also dies with the daemon, and is ended if it hangs.
    """
    command = [*job.command(control), str(os.getpid())]
    try:
        with (
            open(memory_files.create("output"), "rb") as output,
            open(memory_files.create("messages"), "rb") as messages,
        ):
            pid = os.posix_spawn(
                command[0],
                command,
                programs.without_own_variables(own_environment()),
                file_actions=[
                    (os.POSIX_SPAWN_OPEN, 0, os.devnull, os.O_RDONLY, 0),
                    (os.POSIX_SPAWN_DUP2, output.fileno(), 1),
                    (os.POSIX_SPAWN_DUP2, messages.fileno(), 2),
                ],
                # In a session of its own, the kernel's autogroups would cancel its niceness.
                setpgroup=0,
                setsigmask=(),
                setsigdef=(signal.SIGHUP, signal.SIGINT, signal.SIGTERM),
            )
            status = await _wait(pid)
            text = os.pread(output.fileno(), OUTPUT_BYTES_MAX, 0)
            last_line = programs.tail(messages.fileno()).strip().rpartition("\n")[2]
    except TimeoutError:
        raise ReplError(
            f"The process that was to {job.task} was ended.",
            f"it has waited {STALL_S:g} s for its store or one of its files",
            "check that the store's disk or server answers:  findmnt --real",
            code="STORE_FAILED",
        ) from None
    except OSError as error:
        raise _ended(job, f"it could not be started: {error.strerror}") from error
    try:
        reply = json.loads(text)
    except ValueError:
        reply = None
    if isinstance(reply, dict) and status == 0:
        return reply
    if isinstance(reply, dict) and "error" in reply:
        raise errors.from_json(dict(conform(ErrorStatus, reply["error"])))
    if status < 0:
        raise _ended(job, f"it was killed by signal {-status}")
    raise _ended(job, f"its exit status is {status}, and its last line: {last_line[:300]}")


async def _wait(pid: int) -> int:
    """Return the child's exit status. End a child that hangs, and raise TimeoutError."""
    ended, seen, idle_looks = asyncio.create_task(programs.wait(pid)), list[str](), 0
    try:
        while not (await asyncio.wait([ended], timeout=STALL_S / STALL_LOOKS))[0]:
            before, seen = seen, _context_switches(pid)
            idle_looks = idle_looks + 1 if seen and seen == before else 0
            if idle_looks == STALL_LOOKS:
                raise TimeoutError
        return ended.result()
    finally:
        ended.cancel()
        await asyncio.wait([ended])


def _context_switches(pid: int) -> list[str]:
    """Return the counters that change whenever the process's main thread runs."""
    with contextlib.suppress(OSError), open(f"/proc/{pid}/status") as file:
        return [line for line in file if "ctxt_switches" in line]
    return []


def _ended(job: Job, why: str) -> ReplError:
    return ReplError(
        f"The process that was to {job.task} has given no result.",
        why,
        "see whether memory ran out:  dmesg | tail",
        code="BACKUP_INTERRUPTED",
    )
