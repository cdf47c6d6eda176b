"""The processes that the `start` of a command has left in the background.

They inherit a variable. But a server can run without it, as in a container, or can overwrite its
environment. So to find none proves nothing. A program counts as gone only if such processes were
seen to use the volume, and have ended. They are noted in `RUN/services/`, for the next daemon.
"""

from __future__ import annotations

import contextlib
import errno
import hashlib
import json
import os
import stat
import threading
from dataclasses import asdict
from pathlib import Path
from typing import Final

from repl.attach.host.processes import ProcessId
from repl.node.supervisor.services.leftovers import processes_folder
from repl.node.supervisor.services.site import Site
from repl.node.supervisor.services.survivors import Presence

VARIABLE: Final = "REPL_SERVICE_ID"


class Offspring:
    """The processes of one `command:` entry. Each method may block."""

    def __init__(self, site: Site, name: str) -> None:
        self._site = site
        identity = json.dumps([str(site.control), site.volume, name])
        #: The value of `VARIABLE`.
        self.id = hashlib.sha256(identity.encode()).hexdigest()[:16]
        file_name = hashlib.sha256(name.encode()).hexdigest()[:16]
        self._path = processes_folder(site.run, site.volume) / file_name

    def look(self) -> Presence:
        """Return whether the processes still run, and note those that use the volume."""
        noted, marked = self._load(), self._marked()
        alive = {each: number for each, number in noted.items() if each.alive}
        if marked and (users := self._users(marked)):
            self._save(alive | users)
        if marked or alive:
            return Presence.ALIVE
        return Presence.GONE if noted else Presence.UNKNOWN

    def renew(self, *, must_search: bool) -> None:
        """Take it that the service runs, and bring the note up to date."""
        noted = self._load()
        alive = {each: number for each, number in noted.items() if each.alive}
        if alive != noted:  # it runs without them, so their end proves nothing
            self._save(alive)
        if alive != noted or must_search:
            with contextlib.suppress(OSError):  # the device may go meanwhile
                self.look()

    def keeps_volume_open(self) -> bool:
        """Return whether a noted process still uses the volume, even if that was force-detached."""
        return any(each.alive and _uses(each, number) for each, number in self._load().items())

    def forget(self) -> None:
        with contextlib.suppress(OSError):
            self._path.unlink()

    def _marked(self) -> set[ProcessId]:
        mark, found = f"{VARIABLE}={self.id}".encode(), set()
        for pid in filter(str.isdigit, os.listdir("/proc")):
            with contextlib.suppress(OSError):
                if mark in Path(f"/proc/{pid}/environ").read_bytes().split(b"\0"):
                    found.add(ProcessId.of(int(pid)))
        return {each for each in found if each.alive}

    def _users(self, processes: set[ProcessId]) -> dict[ProcessId, int]:
        """Return those that use the volume, each with the number of the filesystem or device."""
        site = self._site
        if not (device := site.device()):
            return {}
        if not site.directory:
            number = os.stat(device).st_rdev
        elif os.path.ismount(os.path.realpath(site.directory)):
            number = os.stat(site.directory).st_dev
        else:
            return {}
        return {each: number for each in processes if _uses(each, number)}

    def _load(self) -> dict[ProcessId, int]:
        try:
            noted = json.loads(self._path.read_bytes())
            return {ProcessId.from_json(each): int(each["device"]) for each in noted}
        except (OSError, ValueError, KeyError, TypeError):
            return {}

    def _save(self, users: dict[ProcessId, int]) -> None:
        """Replace the note. If that fails, there is none, which proves nothing."""
        noted = [asdict(each) | {"device": number} for each, number in users.items()]
        new = self._path.with_name(f".{self.id}.{threading.get_ident()}")
        try:
            self._path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            new.write_text(json.dumps(noted))
            new.rename(self._path)
        except OSError:
            self.forget()


def _uses(process: ProcessId, number: int) -> bool:
    """Return whether it has that device open, or a file on it. A detached mount has no path."""
    folder = Path(f"/proc/{process.pid}")
    links = [folder / "cwd", folder / "exe"]
    with contextlib.suppress(OSError):
        links += (folder / "fd").iterdir()
    for link in links:
        try:
            found = link.stat()
        except OSError as error:
            if error.errno == errno.EIO:  # an XFS that is shut down
                return True
            continue
        if number == (found.st_rdev if stat.S_ISBLK(found.st_mode) else found.st_dev):
            return True
    return False
