"""The processes that the `start` of a command has left in the background.

A process is marked if it or an ancestor has a variable. The reaper of the `start` has it, and
stays their ancestor. But the `start` may ask another daemon to run the server, as in a container.
So to find none proves nothing. A program counts as gone only if marked processes were seen to use
a volume of the list, and have ended. They may only be its helpers, so an unmarked user that has
appeared during the start is taken for its server.

All are noted in `RUN/services/`, for the next daemon.
"""

from __future__ import annotations

import contextlib
import errno
import hashlib
import json
import math
import os
import stat
import threading
from dataclasses import asdict
from pathlib import Path
from typing import Final, NamedTuple

from nbdserver.linux.calls import boot_time_s
from repl.attach.host.processes import ProcessId
from repl.node.supervisor.services.leftovers import processes_folder
from repl.node.supervisor.services.site import Site
from repl.node.supervisor.services.survivors import Presence
from repl.system.files import read_attribute

VARIABLE: Final = "REPL_SERVICE_ID"


class _Use(NamedTuple):
    """A process, and the volume that it has open."""

    process: ProcessId
    #: The number of the volume's filesystem or device, or 0 if it is not known to use one.
    device: int
    is_marked: bool


class Offspring:
    """The processes of one `command:` entry. Each method may block."""

    def __init__(self, site: Site, name: str) -> None:
        self._site = site
        identity = json.dumps([str(site.control), site.volume, name])
        #: The value of `VARIABLE`.
        self.id = hashlib.sha256(identity.encode()).hexdigest()[:16]
        file_name = hashlib.sha256(name.encode()).hexdigest()[:16]
        self._path = processes_folder(site.run, site.volume) / file_name
        self._monitor_path = self._path.with_suffix(".monitor")
        #: An unmarked process may be the service's if it was created between these times.
        self._from_ticks = math.inf
        self._until_ticks = math.inf

    def expect(self) -> None:
        """Take it that a `start` begins now. This does not block."""
        self._from_ticks = _now_ticks()
        self._until_ticks = math.inf

    def expect_no_more(self) -> None:
        """Take it that the `start` has created all its processes. This does not block."""
        self._until_ticks = _now_ticks()

    def look(self) -> Presence:
        """Return whether the processes still run, and note those that use a volume."""
        processes = _processes()
        marked = self._marked_among(processes)
        from_ticks = self._from_ticks
        if marked and from_ticks == math.inf:  # an earlier daemon has run the `start`
            from_ticks = min(each.started_ticks for each in marked)
        young = {e for e in processes if from_ticks <= e.started_ticks <= self._until_ticks}
        noted = self._load()
        uses = {
            each
            for each in self._uses_by(marked, young - marked)
            if each.is_marked or not _is_worker_of_older(each, from_ticks)
        }
        alive = {each for each in noted if each.process.alive}
        if uses:
            self._save(alive | uses)
        if marked or any(each.is_marked or _lasts(each) for each in alive | uses):
            return Presence.ALIVE
        has_ended = not alive and any(each.is_marked and each.device for each in noted)
        return Presence.GONE if has_ended else Presence.UNKNOWN

    def renew(self, *, must_search: bool) -> None:
        """Take it that the service runs, and bring the note up to date."""
        noted = self._load()
        ended = {each for each in noted if not each.process.alive}
        if ended:  # it runs without them, so their end proves nothing
            self._save(noted - ended)
        unmarked = {each for each in noted if not each.is_marked}
        if unmarked and unmarked <= ended:  # the server may have been restarted by its own means
            self._until_ticks = max(self._until_ticks, _now_ticks())
        if ended or must_search:
            with contextlib.suppress(OSError):  # the device may go meanwhile
                self.look()

    def keeps_volume_open(self, *, with_unmarked: bool) -> bool:
        """Return whether a noted process still uses a volume, even if that was force-detached."""
        return any(_lasts(each) for each in self._load() if each.is_marked or with_unmarked)

    def has_any(self) -> bool:
        """Return whether a marked process exists, or another that was noted still uses a volume."""
        noted = self._load()
        # Note them, because the mark is another after a rename of the volume.
        marked = {_Use(each, 0, is_marked=True) for each in self._marked_among(_processes())}
        if marked - noted:
            self._save(noted | marked)
        return any(e.process.alive if e.is_marked else _lasts(e) for e in noted | marked)

    def has_marked(self) -> bool:
        """Return whether a marked process exists. It may be only a helper, so it is not noted."""
        return bool(self._marked_among(_processes()))

    def note_telling_monitor(self, program: str) -> None:
        """Take it that the program's `monitor` has failed while the service was stopped."""
        with contextlib.suppress(OSError):
            self._path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            self._monitor_path.write_text(_version_of(program))

    def has_telling_monitor(self, program: str) -> bool:
        """Return whether a `monitor` that succeeds proves that the service runs."""
        try:
            return self._monitor_path.read_text() == _version_of(program)
        except OSError:
            return False

    def forget(self) -> None:
        with contextlib.suppress(OSError):
            self._path.unlink()

    def _marked_among(self, processes: set[ProcessId]) -> set[ProcessId]:
        marked = found = set(filter(self._has_variable, processes))
        if not marked:
            return marked
        parent_pids = {each: _parent_pid(each) for each in processes}
        while found:
            pids = {each.pid for each in found}
            found = {each for each in processes - marked if parent_pids[each] in pids}
            marked = marked | found
        return marked

    def _has_variable(self, process: ProcessId) -> bool:
        try:
            environment = Path(f"/proc/{process.pid}/environ").read_bytes()
        except OSError:
            return False
        return f"{VARIABLE}={self.id}".encode() in environment.split(b"\0")

    def _uses_by(self, marked: set[ProcessId], unmarked: set[ProcessId]) -> set[_Use]:
        site = self._site
        others = (site.of_other(*each) for each in site.other_mounts.items())
        devices = set(filter(None, map(_device_of, (site, *others))))
        if not devices:
            return set()
        return {
            _Use(process, device, process in marked)
            for process in marked | unmarked
            for device in _used_among(process, devices)
        }

    def _load(self) -> set[_Use]:
        try:
            return {
                _Use(ProcessId.from_json(each), int(each["device"]), bool(each["is_marked"]))
                for each in json.loads(self._path.read_bytes())
            }
        except (OSError, ValueError, KeyError, TypeError):
            return set()

    def _save(self, uses: set[_Use]) -> None:
        """Replace the note. If that fails, there is none, which proves nothing."""
        noted = [
            asdict(each.process) | {"device": each.device, "is_marked": each.is_marked}
            for each in uses
        ]
        new = self._path.with_name(f".{self.id}.{threading.get_ident()}")
        try:
            self._path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            new.write_text(json.dumps(noted))
            new.rename(self._path)
        except OSError:
            self.forget()


def _version_of(program: str) -> str:
    return str(os.stat(program).st_mtime_ns)


def _now_ticks() -> int:
    return int(boot_time_s() * os.sysconf("SC_CLK_TCK"))


def _lasts(use: _Use) -> bool:
    return use.process.alive and bool(_used_among(use.process, {use.device}))


def _is_worker_of_older(use: _Use, ticks: float) -> bool:
    """Return whether its parent uses the volume too, and is older than that time."""
    parent = ProcessId.of(_parent_pid(use.process))
    # Init adopts every daemon, and may hold a file for a unit.
    is_older = parent.pid != 1 and parent.started_ticks < ticks
    return is_older and _lasts(use._replace(process=parent))


def _parent_pid(process: ProcessId) -> int:
    """Return 0 for a process that has ended."""
    fields = read_attribute(f"/proc/{process.pid}/stat").rpartition(")")[2].split()
    return int(fields[1]) if fields else 0


def _processes() -> set[ProcessId]:
    found = (ProcessId.of(int(pid)) for pid in os.listdir("/proc") if pid.isdigit())
    return {each for each in found if each.started_ticks >= 0}


def _device_of(site: Site) -> int:
    """Return the number of the volume's filesystem or device, or 0 if it has none now."""
    if not (device := site.device()):
        return 0
    if not site.directory:
        return os.stat(device).st_rdev
    is_mounted = os.path.ismount(os.path.realpath(site.directory))
    return os.stat(site.directory).st_dev if is_mounted else 0


def _used_among(process: ProcessId, devices: set[int]) -> set[int]:
    """Return the devices that it has open, or a file on. A detached mount has no path."""
    folder = Path(f"/proc/{process.pid}")
    links = [folder / "cwd", folder / "exe"]
    with contextlib.suppress(OSError):
        links += (folder / "fd").iterdir()
    used = set()
    for link in links:
        try:
            found = link.stat()
        except OSError as error:
            if error.errno == errno.EIO:  # an XFS that is shut down
                return devices
            continue
        used.add(found.st_rdev if stat.S_ISBLK(found.st_mode) else found.st_dev)
        if used >= devices:
            break
    return used & devices
