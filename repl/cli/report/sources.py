"""Where the parts of a report come from. A source returns a text or a JSON value, or raises.

The daemon and its disks may hang. So child processes read the state directory and the log, and
`collect` does not wait for a source beyond its deadline.
"""

from __future__ import annotations

import contextlib
import importlib.metadata
import json
import os
import platform
import re
import subprocess
import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from repl import __version__
from repl.api.client import Client
from repl.config.backing_checks import check_each
from repl.config.files import FILE_BYTES_MAX
from repl.config.text import parse
from repl.messages.errors import ReplError
from repl.system import build
from repl.system.spawn import own_environment, own_program

LOG_LINES: Final = 10_000
KERNEL_LINES: Final = 500
#: How much of a file's end is read.
TAIL_BYTES: Final = 8 << 20
_UNITS: Final = ("repl*.service", "repl*.timer", "repl-attachment-*.scope")
_UNIT_PROPERTIES: Final = "Id,ActiveState,SubState,Result,NRestarts,FragmentPath,DropInPaths"
_LOG_TIME: Final = re.compile(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d")
_BINARY: Final = re.compile(r"[\x01-\x08\x0e-\x1a]")

Source = Callable[[], Any]


class Missing(Exception):
    """A part cannot be had. The message says why."""


def collect(sources: Mapping[str, Source], timeout_s: float) -> dict[str, Any]:
    """Run the sources side by side. Return each one's content, or a `Missing`."""

    def run(name: str) -> Any:
        try:
            return sources[name]()
        except ReplError as failure:
            return Missing(f"{failure.what.rstrip('.')}: {failure.why}")
        except Exception as failure:  # A report is for broken machines, and takes what it can get.
            return Missing(str(failure) or type(failure).__name__)

    # The extra second lets a source end its child process.
    found = check_each(sources, run, timeout_s + 1)
    return {name: found.get(name, Missing(_no_answer(timeout_s))) for name in sources}


def _no_answer(timeout_s: float) -> str:
    return f"no answer within {timeout_s:g} s"


def read_toml(file: str) -> dict[str, Any]:
    """Return one configuration file, parsed. Its text may hold secrets and is never returned."""
    try:
        with open(file, "rb") as stream:
            return parse(stream.read(FILE_BYTES_MAX))
    except OSError as failure:
        raise Missing(failure.strerror) from failure
    except ValueError as failure:
        place = re.search(r" \(at line \d+, column \d+\)", str(failure))
        raise Missing(f"not valid TOML{place[0] if place else ''}") from failure


def versions() -> dict[str, Any]:
    """Return the versions of this installation and of the machine."""
    found: dict[str, Any] = {
        "replctl": __version__,
        "build": build.kind(),
        "python": platform.python_version(),
        "interpreter": sys.executable,
        "kernel": f"{platform.release()} {platform.machine()}",
        "processors": os.cpu_count(),
        "has_nbd_module": os.path.isdir("/sys/module/nbd"),
    }
    with contextlib.suppress(OSError):
        found["system"] = platform.freedesktop_os_release()["PRETTY_NAME"]
    libraries = {each.name: each.version for each in importlib.metadata.distributions()}
    return found | {"libraries": dict(sorted(libraries.items()))}


@dataclass(frozen=True, slots=True)
class Node:
    """The places of one node."""

    client: Client
    state_dir: Path
    #: The daemon's log, if it is not in the journal.
    log: Path | None
    timeout_s: float

    def sources(self) -> dict[str, Source]:
        """Return the source of each file of the archive."""
        dump = (*own_program("repl.disk.replica.metadata"), str(self.state_dir))
        units = ("systemctl", "show", f"--property={_UNIT_PROPERTIES}", *_UNITS)
        return {
            "versions.json": versions,
            "daemon.json": self.client.version,
            "status.json": self.client.status,
            "events.json": self._events,
            "metadata.txt": lambda: self._output(*dump),
            "attachments.txt": self._attachments,
            "units.txt": lambda: self._output(*units),
            "log.txt": self._log,
            "kernel.txt": lambda: self._journal(KERNEL_LINES, "--dmesg", "--priority=warning"),
        }

    def _events(self) -> list[Any]:
        """Return the stored events, oldest first. A line that a crash has torn stays a text."""
        script = 'cat "$0/events.1.ndjson" 2>/dev/null; exec cat "$0/events.ndjson"'
        events = []
        for line in self._output("sh", "-c", script, str(self.state_dir)).split("\n"):
            try:
                events.append(json.loads(line))
            except ValueError:
                events += [line] if line else []
        return events

    def _attachments(self) -> str:
        folder = Path(self.client.socket_path).parent / "attached"
        files = sorted([*folder.glob("*/record.json"), *folder.glob(".logs/*")])
        if not files:
            return "Nothing is attached.\n"
        return self._output("tail", "--verbose", f"--lines={KERNEL_LINES}", "--", *map(str, files))

    def _log(self) -> str:
        if self.log is None:
            return self._journal(LOG_LINES, *(f"--unit={unit}" for unit in _UNITS))
        text = self._output("tail", f"--bytes={TAIL_BYTES}", "--", str(self.log))
        # The file may be a key or a backing by mistake. A crash can leave zeroes in a real log.
        if not _LOG_TIME.search(text) or _BINARY.search(text):
            raise Missing(f"{self.log} is not a log of repld")
        return text.replace("\0", "")

    def _journal(self, lines: int, *selection: str) -> str:
        options = ("--quiet", "--no-pager", "--output=short-iso-precise", f"--lines={lines}")
        return self._output("journalctl", *options, *selection)

    def _output(self, *command: str) -> str:
        program = os.path.basename(command[0])
        try:
            done = subprocess.run(
                command,
                stdin=subprocess.DEVNULL,
                capture_output=True,
                env=own_environment(),
                timeout=self.timeout_s,
            )
        except FileNotFoundError as failure:
            raise Missing(f"{program} is not installed") from failure
        except subprocess.TimeoutExpired as failure:
            raise Missing(_no_answer(self.timeout_s)) from failure
        if done.returncode or not done.stdout:
            said = done.stderr.decode(errors="replace").strip().splitlines()
            raise Missing(said[-1] if said else "it is empty")
        return done.stdout.decode(errors="replace")
