"""Run a `replctl` command as a child of the daemon, at low priority.

Only such a child touches a store. So the daemon loads none of a store's libraries, and a store that
hangs cannot block it.
"""

from __future__ import annotations

import json
import os
import signal
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from repl.api.schema import ErrorStatus, conform
from repl.node.ipc import Message
from repl.node.supervisor.services import programs
from repl.system.spawn import own_environment, own_program
from repl.vocabulary import errors
from repl.vocabulary.errors import ReplError

OUTPUT_BYTES_MAX: Final = 16 << 20


async def run(control: Path, arguments: Sequence[str]) -> Message:
    """Return the JSON of `replctl ARGUMENTS` for the daemon at `control`. Raises its ReplError.

    Cancelling the call ends the child, and does not wait for one that cannot be killed. The child
    also dies with the daemon. Every user can read `arguments`, so they must hold no secret.
    """
    command = [*own_program("repl.cli.background"), str(os.getpid())]
    command += [f"--socket={control}", "--json", *arguments]
    try:
        with (
            open(os.memfd_create("output"), "rb") as output,
            open(os.memfd_create("messages"), "rb") as messages,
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
            status = await programs.wait(pid)
            text = os.pread(output.fileno(), OUTPUT_BYTES_MAX, 0)
            last_line = programs.tail(messages.fileno()).strip().rpartition("\n")[2]
    except OSError as error:
        raise _ended(arguments, f"it could not be started: {error.strerror}") from error
    try:
        reply = json.loads(text)
    except ValueError:
        reply = None
    if isinstance(reply, dict) and status == 0:
        return reply
    if isinstance(reply, dict) and "error" in reply:
        raise errors.from_json(dict(conform(ErrorStatus, reply["error"])))
    if status < 0:
        raise _ended(arguments, f"it was killed by signal {-status}")
    raise _ended(arguments, f"its exit status is {status}, and its last line: {last_line[:300]}")


def _ended(arguments: Sequence[str], why: str) -> ReplError:
    return ReplError(
        f"The process of `replctl {' '.join(arguments[:2])}` has given no result.",
        why,
        "see whether memory ran out:  dmesg | tail",
        code="BACKUP_INTERRUPTED",
    )
