"""Runs `replctl` and mount(8) for the Node service.

In a container they run in the host's namespaces, and in a systemd scope. So they and a device's
monitor outlive the container, whose control group is killed with it.
"""

from __future__ import annotations

import json
import subprocess
from pathlib import Path
from typing import Any, Final

from grpc import StatusCode

from repl.attach.host.host import SEARCH_PATH
from repl.attach.host.mounts import Mount, parse_mounts
from repl.csi.calls import CallFailed
from repl.messages.errors import from_json
from repl.system import memory_files
from repl.system.files import read_attribute
from repl.system.spawn import own_environment, own_program

_ENTER: Final = ("nsenter", "--target", "1", "--mount", "--net", "--cgroup", "--")
_SCOPE: Final = ("systemd-run", "--scope", "--quiet", "--collect", "--")
_HOST_PATH: Final = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"


class Programs:
    """The programs of this machine. With `enters_host`, those of process 1."""

    def __init__(self, socket_path: str, *, enters_host: bool) -> None:
        self._prefix: tuple[str, ...] = _ENTER if enters_host else ()
        if enters_host and read_attribute("/proc/1/comm") == "systemd":
            self._prefix += _SCOPE
        self._environment = (
            {"PATH": _HOST_PATH} if enters_host else own_environment() | {"PATH": SEARCH_PATH}
        )
        replctl = ("replctl",) if enters_host else own_program("repl.cli.main")
        self._replctl = (*replctl, "--socket", socket_path, "--json")
        self._mount_table = Path("/proc", "1" if enters_host else "self", "mountinfo")

    def mounts(self) -> list[Mount]:
        """Return the mounts that the programs see. A container's copies lack the flag `ro`."""
        return parse_mounts(self._mount_table.read_bytes())

    def replctl(self, *words: str) -> dict[str, Any]:
        """Return a command's result. Raises its ReplError, or CallFailed."""
        done = self._start(*self._replctl, *words)
        try:
            result: dict[str, Any] = json.loads(done.stdout)
        except ValueError:
            raise _failed("replctl", done) from None
        if "error" in result:
            raise from_json(result["error"])
        return result

    def run(self, *words: str, good: tuple[int, ...] = (0,)) -> None:
        """Run a program. Raises CallFailed unless its exit status is in `good`."""
        if (done := self._start(*words)).returncode not in good:
            raise _failed(words[0], done)

    def _start(self, *words: str) -> subprocess.CompletedProcess[str]:
        # With pipes, the driver's death would end the program at its next line of output.
        with (
            open(memory_files.create("stdout"), errors="replace") as stdout,
            open(memory_files.create("stderr"), errors="replace") as stderr,
        ):
            status = subprocess.call(
                [*self._prefix, *words],
                stdin=subprocess.DEVNULL,
                stdout=stdout,
                stderr=stderr,
                env=self._environment,
                # A signal for the driver's group must not interrupt a mount.
                start_new_session=True,
            )
            stdout.seek(0)
            stderr.seek(0)
            return subprocess.CompletedProcess(words, status, stdout.read(), stderr.read())


def _failed(program: str, done: subprocess.CompletedProcess[str]) -> CallFailed:
    said = " ".join(done.stderr.split())[-500:]
    return CallFailed(StatusCode.INTERNAL, f"{program} ended with status {done.returncode}: {said}")
