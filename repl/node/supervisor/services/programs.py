"""Run the programs of services without blocking the supervisor.

A program's output goes to a file and not to a pipe, because it may leave a background process that
keeps its descriptors. Cancelling a call ends the program and its process group.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import secrets
import signal
import tempfile
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Final

from repl.attach.host import systemd
from repl.attach.host.host import SEARCH_PATH, RunResult
from repl.system import memory_files
from repl.system.background import in_thread

#: How much of a program's output is kept, counted from the end.
OUTPUT_BYTES_MAX: Final = 16 << 10
#: The time between SIGTERM and SIGKILL. A job that mounts uses it to undo its steps.
TERMINATE_S: Final = 2.0
#: The longest time that a cancelled call takes to end.
CANCEL_S: Final = 4 * TERMINATE_S
CANNOT_RUN: Final = 127
#: The shell only changes the directory; it does not interpret the arguments. Spawning a program
#: directly would block this process if the program's file is on a frozen volume.
_LAUNCHER: Final = ("/bin/sh", "-c", 'cd / && exec "$@"', "repld")
#: What systemd tells the daemon about itself. A program must not take it for its own.
_OWN_VARIABLES: Final = ("NOTIFY_SOCKET", "WATCHDOG_PID", "WATCHDOG_USEC", "JOURNAL_STREAM")


def without_own_variables(environment: Mapping[str, str]) -> dict[str, str]:
    return {key: value for key, value in environment.items() if key not in _OWN_VARIABLES}


async def run(command: Sequence[str], variables: Mapping[str, str] | None = None) -> RunResult:
    """Run a program as a child of the daemon, with further environment variables."""
    environment = without_own_variables(os.environ)
    environment |= {"PATH": SEARCH_PATH, **(variables or {})}
    try:
        with open(memory_files.create("output"), "rb") as output:
            pid = os.posix_spawn(
                _LAUNCHER[0],
                [*_LAUNCHER, *command],
                environment,
                file_actions=[
                    (os.POSIX_SPAWN_OPEN, 0, os.devnull, os.O_RDONLY, 0),
                    (os.POSIX_SPAWN_DUP2, output.fileno(), 1),
                    (os.POSIX_SPAWN_DUP2, output.fileno(), 2),
                ],
                setsid=True,
                # The daemon blocks or ignores several signals, and a child would inherit that.
                setsigmask=(),
                setsigdef=(signal.SIGPIPE, signal.SIGXFSZ, signal.SIGHUP, signal.SIGINT),
            )
            return RunResult(await wait(pid), tail(output.fileno()))
    except OSError as error:
        return RunResult(CANNOT_RUN, f"{command[0]} cannot be run: {error.strerror}")


async def run_on_host(
    command: Sequence[str], variables: Mapping[str, str], folder: Path, *, is_routine: bool = False
) -> RunResult:
    """Run a program outside the sandbox of the daemon's systemd unit, if there is one.

    `folder` takes the output file. Both the daemon and the host must be able to write there.
    is_routine: the program runs every few seconds, so systemd shall log only its failures.
    """
    if not _is_systemd_service():
        return await run(command, variables)
    unit = f"repl-service-{secrets.token_hex(6)}.service"
    try:
        with tempfile.NamedTemporaryFile(dir=folder, prefix=".output-") as output:
            ran = await run(transient_unit(unit, command, variables, output.name, is_routine))
            return RunResult(ran.status, tail(output.fileno()) or ran.output)
    except OSError as error:
        return RunResult(CANNOT_RUN, f"{command[0]} cannot be run: {folder}: {error.strerror}")
    except asyncio.CancelledError:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(2 * TERMINATE_S):
                await run(["systemctl", "kill", "--", unit])
                await run(["systemctl", "stop", "--", unit])
        raise


def transient_unit(
    unit: str,
    command: Sequence[str],
    variables: Mapping[str, str],
    output: str,
    is_routine: bool = False,
) -> list[str]:
    """Return the call of systemd-run that runs `command` and fails if it fails.

    systemd-run waits for a oneshot unit by itself. `--wait` and `--pipe` would need D-Bus, which
    may be gone during a shutdown.
    """
    properties = (
        "Type=oneshot",
        # With the default dependencies, systemd would refuse the unit during a shutdown.
        "DefaultDependencies=no",
        # What a `start` has put into the background must keep running.
        "KillMode=process",
        f"TimeoutStopSec={TERMINATE_S:g}",
        f"StandardOutput=append:{output}",
        *(["LogLevelMax=notice"] if is_routine else []),
    )
    return [
        *("systemd-run", "--quiet", "--collect", f"--unit={unit}"),
        *(f"--property={each}" for each in properties),
        *(f"--setenv={key}={value}" for key, value in variables.items()),
        "--",
        command[0],
        # systemd would expand $NAME in the arguments.
        *(word.replace("$", "$$") for word in command[1:]),
    ]


def _is_systemd_service() -> bool:
    """Return whether the system's service manager has started this very process."""
    is_main = os.environ.get("SYSTEMD_EXEC_PID") == str(os.getpid())
    return is_main and os.geteuid() == 0 and systemd.is_running()


async def wait(pid: int) -> int:
    """Return the exit status of a child that leads a process group."""
    try:
        ended = in_thread(partial(os.waitpid, pid, 0), f"wait for process {pid}")
    except OSError:
        _signal_group(pid, signal.SIGKILL)
        raise
    try:
        return os.waitstatus_to_exitcode((await asyncio.shield(ended))[1])
    except asyncio.CancelledError:
        _signal_group(pid, signal.SIGTERM)
        try:
            await asyncio.wait([ended], timeout=TERMINATE_S)
        finally:
            _signal_group(pid, signal.SIGKILL)
        raise


def _signal_group(group: int, number: signal.Signals) -> None:
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.killpg(group, number)


def tail(descriptor: int) -> str:
    start = max(os.fstat(descriptor).st_size - OUTPUT_BYTES_MAX, 0)
    return os.pread(descriptor, OUTPUT_BYTES_MAX, start).decode(errors="replace")
