"""The work that a daemon leaves to a child process, whose program is `repl/node/job.py`.

Between an upgrade and its restart, a daemon starts the next release's program. So the names of the
classes and their fields stay, and a new field needs a default. Every user can read a job on the
child's command line, so it must hold no key or credential.
"""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, ClassVar

from repl.system.spawn import own_program


@dataclass(frozen=True)
class Job:
    """A direct subclass declares a job. Its fields are JSON values."""

    #: Completes "The process that was to ..." in an error.
    task: ClassVar[str]

    def command(self, control: Path) -> list[str]:
        """Return the command that does this job for the daemon with that control socket."""
        fields = json.dumps(asdict(self))
        return [*own_program("repl.node.job"), str(control), type(self).__name__, fields]

    @staticmethod
    def parse(kind: str, fields: str) -> Job:
        """Return the job that the last two words of `command` describe."""
        kinds = {each.__name__: each for each in Job.__subclasses__()}
        return kinds[kind](**json.loads(fields))


@dataclass(frozen=True)
class AttachVolume(Job):
    """Give the volume a block device. The result has `device`."""

    task = "attach the volume"
    volume: str
    #: Become its only holder, and fence any other.
    takes_hold: bool = False


@dataclass(frozen=True)
class DetachVolume(Job):
    """Remove the volume's device. The options are those of `replctl detach`."""

    task = "detach the volume"
    volume: str
    force: bool = False
    release: bool = False


@dataclass(frozen=True)
class CompleteRelease(Job):
    """Take the steps of a pending release that need no wait. `node` is this node."""

    task = "release the volume"
    volume: str
    node: str


@dataclass(frozen=True)
class MountVolume(Job):
    """Mount the volume unless that is done, even over files. The result is a `Mounted`."""

    task = "mount the volume"
    volume: str
    directory: str
    options: str = ""
    #: The filesystem to make first, which is refused unless the volume is blank.
    mkfs: str = ""
    #: The NBD socket to use in place of the one for users.
    address: str = ""
    #: Fail if the volume has no device here, and make none.
    is_attached: bool = False


@dataclass(frozen=True)
class UnmountVolume(Job):
    """Unmount the volume at a directory. The result is an `Unmounted`."""

    task = "unmount the volume"
    directory: str


@dataclass(frozen=True)
class CopySnapshot(Job):
    """Fill a new volume with the snapshot `source`, which is spelled VOL@NAME."""

    task = "copy the snapshot"
    volume: str
    source: str
    snapshot_id: str


@dataclass(frozen=True)
class RemoveTable(Job):
    """Remove a volume that is in the catalogue now from the configuration files."""

    task = "edit the configuration"
    volume: str


@dataclass(frozen=True)
class UpdateStandby(Job):
    """Apply the newest backup to a standby."""

    task = "update the standby"
    volume: str


@dataclass(frozen=True)
class MarkActivation(Job):
    """Tell the store that a standby was activated."""

    task = "mark the activation"
    volume: str


@dataclass(frozen=True)
class MarkDeletions(Job):
    """Tell a store which volumes the catalogue has deleted or undeleted."""

    task = "mark the deleted volumes"
    url: str
    key_file: str | None
    credentials_file: str | None


@dataclass(frozen=True)
class MakeBackup(Job):
    """Back this node's replica up. With `every_s`, take the schedule's turn in the store."""

    task = "make the backup"
    volume: str
    #: Tells this run from others in its requests to the daemon.
    run: str
    url: str
    key_file: str | None = None
    credentials_file: str | None = None
    #: 0 for no limit.
    rate_bytes_per_s: int = 0
    full: bool = False
    #: The id that the store has on the operator's node, and the one that the schedule last saw.
    callers_store_id: str | None = None
    known_store_id: str | None = None
    #: The schedule's rules, and its leader's time.
    every_s: int = 0
    keep: dict[str, int] = field(default_factory=dict)
    read_back_percent: float = 0
    now_s: int = 0
    #: This node's `KeepHistory`, and its `Uptime.boot`.
    history: dict[str, Any] = field(default_factory=dict)
    boot: str = ""
    #: As in `schedule.Rules`. A daemon of 0.4 leaves it out.
    is_from_0_4: bool = True
    #: By volume: the fork on which the services of a group may start. A scheduled set needs it.
    forks: dict[str, str] = field(default_factory=dict)


@dataclass(frozen=True)
class ListBackups(Job):
    """List a volume's newest backups. The result has `backups`, `has_more` and `unreadable`."""

    task = "list the backups"
    volume: str
    url: str
    key_file: str | None
    credentials_file: str | None


@dataclass(frozen=True)
class ForecastExpiry(Job):
    """List the backups that only an earlier `keep` keeps. The result has `expiring`."""

    task = "list the backups"
    volume: str
    url: str
    key_file: str | None
    credentials_file: str | None
    known_store_id: str | None
    #: This node's `KeepHistory` after the change, and its `Uptime.boot`.
    history: dict[str, Any]
    boot: str
