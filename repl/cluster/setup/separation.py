"""What must not lie on an over-committed filesystem: `state_dir`, snapshots and etcd's data.

Such a filesystem may fill up. A worker would then stop because it cannot store its metadata, the
oldest snapshots would be deleted, and a voter would fail. All functions block.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from repl.attach.host import mounts
from repl.cluster.setup import files
from repl.config import disk_marks
from repl.config.settings import Config
from repl.messages.errors import Refused
from repl.messages.steps import Advice, Step

CODE: Final = "OVERCOMMIT_REFUSED"
STATE_DIR: Final = "state_dir"
ETCD_DATA: Final = "etcd's data"
#: Where an etcd keeps its data that Debian's package or kubeadm has set up.
_OTHER_ETCD_DATA: Final = "/var/lib/etcd"

#: Takes `state_dir`, a volume's name and its `snapshot_dir`. Returns where its snapshots are now.
Locate = Callable[[str, str, str], str]


@dataclass(frozen=True, slots=True)
class Conflict:
    """Data that shares a filesystem with a disk that is or would be over-committed."""

    disk: str
    #: The data, in words.
    what: str
    path: str

    @property
    def why(self) -> str:
        return (
            f"{self.what} ({self.path}) would share a filesystem with the over-committed disk "
            f"{self.disk}, which may fill up"
        )

    @property
    def advice(self) -> Advice:
        return Advice(
            f"keep {self.what} on another filesystem",
            Step("or set overcommit = 1 in [cluster], then", "replctl config reload"),
        )

    def refusal(self, what: str) -> Refused:
        return Refused(what, self.why, self.advice, code=CODE)


def overcommitted_disks(config: Config) -> list[str]:
    """Return the disks that may be over-committed, and those that still are."""
    if (cluster := config.cluster) is None:
        return []
    disks = [each for each in cluster.disks if cluster.overcommit > 1 or disk_marks.is_thin(each)]
    return [each for each in disks if os.path.isdir(each)]


def conflicts(config: Config, locate: Locate | None = None) -> list[Conflict]:
    """Return all conflicts of a configuration."""
    disks = overcommitted_disks(config)
    return [each for disk in disks for each in conflicts_on(disk, config, locate)]


def conflicts_on(disk: str, config: Config, locate: Locate | None) -> list[Conflict]:
    """Return the data that keeps one disk from being over-committed."""
    table = _mount_table()
    pool = _pool_of(disk, table)
    protected = _protected(config, locate)
    return [Conflict(disk, protected[p], p) for p in protected if _pool_of(p, table) == pool]


def check_change(old: Config, new: Config, locate: Locate | None = None) -> None:
    """Raise Refused if a new configuration has a conflict that the old one lacks."""
    if found := conflicts(new, locate):
        known = conflicts(old, locate)
        for conflict in (each for each in found if each not in known):
            raise conflict.refusal("The configuration cannot be used.")


def check_start(config: Config) -> None:
    """Raise Refused if `state_dir` has come to a disk that the node has over-committed.

    A disk that is not over-committed yet only stays so, which keeps no volume from starting.
    """
    marked = filter(disk_marks.is_thin, config.cluster.disks if config.cluster else ())
    if disk := _disk_under(config.node.state_dir, list(marked)):
        conflict = Conflict(disk, STATE_DIR, config.node.state_dir)
        advice = "move state_dir back to another filesystem, and start repld again"
        raise Refused("repld does not start.", conflict.why, advice, code=CODE)


def check_voter(config: Config, root: Path) -> None:
    """Raise Refused if a voter under `root` would keep its data on an over-committed disk."""
    path = str(root / files.VOTER_DATA)
    if disk := _disk_under(path, overcommitted_disks(config)):
        raise Conflict(disk, ETCD_DATA, path).refusal(f"{config.node.name} cannot run a voter.")


def _disk_under(path: str, disks: Collection[str]) -> str:
    """Return the one of these disks whose filesystem has a path, or would get it. Or ""."""
    if not disks:
        return ""
    table = _mount_table()
    pool = _pool_of(path, table)
    return next((disk for disk in disks if _pool_of(disk, table) == pool), "")


def map_of(disks: Collection[str], paths: Iterable[str]) -> dict[str, bool]:
    """Return `NodeReport.overcommitted_paths` for these disks. It has each of `paths` too."""
    if not disks:
        return {}
    table = _mount_table()
    pools = {_pool_of(disk, table) for disk in disks}
    # Below the root there are too many mounts to report.
    tops = {each.point for each in table if _pool_of_mount(each) in pools} - {"/"}
    found = dict.fromkeys([*disks, *sorted(tops)], True)
    for mount in table:
        if any(mount.point.startswith(f"{top}/") for top in list(found)):
            found[mount.point] = _pool_of_mount(mount) in pools
    return found | {path: _pool_of(path, table) in pools for path in sorted(paths)}


def _protected(config: Config, locate: Locate | None) -> dict[str, str]:
    """Return the paths that must stay apart, each with its data in words."""
    state_dir = config.node.state_dir
    found = {state_dir: STATE_DIR, os.path.join(state_dir, "snapshots"): "the snapshots"}
    for name, volume in sorted(config.volumes.items()):
        folders = [volume.snapshot_dir]
        if locate is not None:  # the snapshots may not have moved there yet
            with contextlib.suppress(OSError):
                folders.append(locate(state_dir, name, volume.snapshot_dir))
        for folder in filter(None, folders):
            found.setdefault(folder, f"the snapshot_dir of {name}")
    root = os.path.abspath(config.file).removesuffix(files.CONFIGURATION)
    for folder in (os.path.join(root, files.VOTER_DATA), _OTHER_ETCD_DATA):
        if os.path.isdir(os.path.join(folder, "member")):
            found[folder] = ETCD_DATA
    return found


def _mount_table() -> list[mounts.Mount]:
    return mounts.parse_mounts(Path("/proc/self/mountinfo").read_bytes())


def _pool_of(path: str, table: list[mounts.Mount]) -> str:
    """Return a name for the free space that a path takes from. The path need not exist.

    `st_dev` would not do, because each subvolume of btrfs has its own.
    """
    real = Path(os.path.realpath(path))
    for point in (real, *real.parents):
        if (mount := mounts.at(table, str(point))) is not None:
            return _pool_of_mount(mount)
    return "/"  # a chroot, whose root is no mount


def _pool_of_mount(mount: mounts.Mount) -> str:
    return f"zfs {mount.source.partition('/')[0]}" if mount.kind == "zfs" else mount.device
