"""The record of the services that may be running, for a daemon that starts after a crash.

It is `RUN/services/VOL.json`, beside the control socket. A service is entered before it is started
and removed after it has stopped. The record counts only until the next boot.
"""

from __future__ import annotations

import contextlib
import json
import shutil
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import NamedTuple

from repl.config.services import ServiceSettings, parse_service
from repl.node.logs import logger
from repl.system.boot import boot_id


def record_path(run: Path, volume: str) -> Path:
    return run / "services" / f"{volume}.json"


def processes_folder(run: Path, volume: str) -> Path:
    """Return where the processes of the volume's commands are noted."""
    return run / "services" / f"{volume}.pids"


def follow_rename(run: Path, former: str, name: str) -> None:
    """Keep what is known of programs that have not stopped. Raises OSError."""
    if processes_folder(run, former).exists():
        shutil.rmtree(processes_folder(run, name), ignore_errors=True)
    for path_of in (processes_folder, record_path):
        with contextlib.suppress(FileNotFoundError):
            path_of(run, former).rename(path_of(run, name))


class Claim(NamedTuple):
    """The mount points to which a volume's programs may write."""

    volume: str
    directories: list[str]
    #: The names of all its services, if they have stopped and only their processes may be left.
    lingering: list[str]


def claims_of_others(run: Path, volume: str) -> list[Claim]:
    own = record_path(run, volume)
    paths = sorted(set(own.parent.glob("[!.]*.json")) - {own})
    return list(map(_read_claim, paths))


def _read_claim(path: Path) -> Claim:
    with contextlib.suppress(OSError, ValueError, KeyError, TypeError):
        fields = json.loads(path.read_bytes())
        if fields["boot_id"] == boot_id():
            lingering = fields.get("lingering", [])
            have_all_stopped = len(lingering) == len(fields["started"])
            return Claim(path.stem, fields["directories"], lingering if have_all_stopped else [])
    return Claim(path.stem, [], [])


class Leftovers:
    """The record of one volume's started services, which a daemon reads after a crash."""

    def __init__(self, run: Path, volume: str) -> None:
        self._path = record_path(run, volume)

    def load(self) -> list[ServiceSettings] | None:
        """Return the services in the order of their start; None if the record is damaged."""
        try:
            fields = json.loads(self._path.read_bytes())
            is_current = fields["boot_id"] == boot_id()
            return [parse_service(entry) for entry in fields["started"] if is_current]
        except FileNotFoundError:
            return []
        except (OSError, ValueError, KeyError, TypeError):
            return None

    def load_directories(self) -> set[str]:
        return set(_read_claim(self._path).directories)

    def save(
        self,
        started: Sequence[ServiceSettings],
        directories: Iterable[str] = (),
        lingering: Iterable[str] = (),
    ) -> None:
        """Replace the record. A failure is only logged: it is no reason to stop a service.

        directories: the mount points to which they may write, also those that are bare by now.
        lingering: the names of those whose stop has succeeded, and has left a process.
        """
        entries = [each.to_entry() for each in started]
        fields = {
            "boot_id": boot_id(),
            "started": entries,
            "directories": sorted(directories),
            "lingering": sorted(lingering),
        }
        new = self._path.with_name(f".{self._path.name}")
        try:
            if not started:
                self._path.unlink(missing_ok=True)
                return
            self._path.parent.mkdir(mode=0o700, exist_ok=True)
            new.write_text(json.dumps(fields))
            new.rename(self._path)
        except OSError as error:
            logger("services").warning(f"{self._path} cannot be written: {error.strerror}.")
