"""Turning a cloned machine into a new node. The original's files are set aside, and none is erased.

Each directory keeps its old content in a subdirectory, so nothing is copied between filesystems.
The list of the files is stored before the first one moves, and an interrupted run continues by it.
The configuration moves first, so that a boot never starts the clone with half of its state.
"""

from __future__ import annotations

import contextlib
import fcntl
import itertools
import os
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from repl.attach.host.host import Host
from repl.cluster.catalogue.model import encoding
from repl.cluster.setup import description, files, host, standing
from repl.cluster.setup import home as homes
from repl.cluster.setup.bundle import Bundle
from repl.cluster.setup.description import Machine
from repl.cluster.setup.join import Joined, check_certificates, join
from repl.cluster.setup.plan import prefix_of
from repl.cluster.setup.standing import Standing
from repl.config import disk_marks
from repl.config.settings import Config, load_config
from repl.messages.errors import Refused
from repl.messages.steps import Advice
from repl.system import machine as this_machine
from repl.system.files import opened, opened_folder

KEPT_PREFIX: Final = "cloned-from-"
FORMAT_VERSION: Final = 1
#: A filesystem's own directory, where the state has one to itself.
_LOST_AND_FOUND: Final = "lost+found"
_DAEMON_LOCK: Final = "repld.lock"
#: The filesystems that several machines can mount at once, as /proc/mounts names them.
_SHARED_FILESYSTEMS: Final = frozenset(
    (
        *("nfs", "nfs4", "cifs", "smb3", "virtiofs", "9p", "vboxsf", "ceph"),
        *("gfs2", "ocfs2", "lustre", "fuse.glusterfs", "fuse.ceph-fuse", "fuse.sshfs"),
    )
)


@dataclass(frozen=True, slots=True)
class Conversion:
    """The work that is left, as `files.CONVERSION` stores it."""

    #: The name of the subdirectories.
    kept_name: str
    #: The files and directories to set aside, in their order.
    paths: tuple[str, ...]
    state_dir: str = ""

    def kept_path(self, path: str) -> Path:
        return Path(path).parent / self.kept_name / Path(path).name


def join_cloned(bundle: Bundle, root: Path, *, overwrite: bool, start: bool) -> Joined:
    """Set the original's files aside, and join as the bundle's machine. It can be repeated.

    Raises Refused on a machine that is not known to be a clone.
    """
    with files.reported(root), files.locked_machine(root):
        conversion = _stored(root) or _plan(bundle, root)
        if conversion is not None:
            for address in bundle.machine.all_addresses:
                host.check_address(bundle.machine.at([address]), [])
            check_certificates(bundle)
            _set_aside(conversion, root)
    # The units may be those of another release. Everything else has been set aside.
    joined = join(bundle, root, overwrite=overwrite or conversion is not None, start=start)
    if conversion is None:
        return joined
    kept = (str(conversion.kept_path(path).parent) for path in conversion.paths)
    return replace(joined, set_aside=list(dict.fromkeys(kept)))


def _stored(root: Path) -> Conversion | None:
    path = root / files.CONVERSION
    if (data := files.read_if_present(path)) is None:
        return None
    try:
        return encoding.decode(Conversion, data.decode("latin-1"), FORMAT_VERSION)
    except encoding.Unreadable as failure:
        what = f"Cannot read {path}."
        raise Refused(what, str(failure), "restore it", code="CLUSTER_CONFLICT") from failure


def _plan(bundle: Bundle, root: Path) -> Conversion | None:
    """Return the work for a clone. None if the machine has no other identity than the bundle's."""
    config = None
    if (root / files.CONFIGURATION).exists():
        config = load_config(root / files.CONFIGURATION)
    installed = _installed(root)
    former = config.node.name if config else installed and installed.name
    if not former or former == bundle.machine.name:
        return None
    if root != Path("/") and not prefix_of(bundle.cluster, root):
        raise _not_cloned(former, "an image cannot show that it is a clone", "boot it")
    if config is not None:
        _require_cloned_node(config)
    elif installed is not None and this_machine.has_host(installed.address):
        raise _not_cloned(former, f"it has that machine's address, {installed.address}")
    paths = _old_paths(root, config)
    _require_own_filesystems(paths)
    state_dir = config.node.state_dir if config else ""
    return Conversion(_unused_name(former, paths), tuple(map(str, paths)), state_dir)


def _installed(root: Path) -> Machine | None:
    with contextlib.suppress(FileNotFoundError, ValueError):
        cluster, name = description.decode((root / files.DESCRIPTION).read_bytes())
        return cluster.machine(name)
    return None


def _require_cloned_node(config: Config) -> None:
    """Raise Refused unless the daemon would be held back on this machine."""
    name = config.node.name
    home = homes.load(config)
    address = homes.address_of(config)
    has_address = address is not None and homes.is_here(address)
    if standing.judge(home, homes.read_facts(config, home, has_address)) is not Standing.NODE:
        return
    if has_address:
        raise _not_cloned(name, f"it has that node's address, {address}")
    raise _not_cloned(
        name,
        "nothing shows that another machine is that node",
        f"if it is a clone, restart repld here while the real {name} runs",
    )


def _not_cloned(name: str, why: str, remedy: str = "") -> Refused:
    return Refused(
        f"This machine may be the real {name}.",
        f"{why}; nothing was changed",
        Advice(remedy, "then repeat the command") if remedy else "run the command on the clone",
        code="CLUSTER_NOT_CLONED",
    )


def _old_paths(root: Path, config: Config | None) -> list[Path]:
    """Return what the original has left. Backings elsewhere stay, and no file names them later."""
    starters = [root / files.CONFIGURATION, root / files.VOTER_TLS]
    paths = [path for path in starters if path.exists()]
    paths += _content(root / files.SETTINGS)
    paths += _content(root / files.VOTER_DATA)
    disks = [root / files.BACKINGS]
    if config is not None:
        paths += _content(Path(config.node.state_dir))
        disks += map(Path, config.cluster.disks if config.cluster else ())
    for disk in disks:
        paths += [path for path in _content(disk) if _is_backing_or_mark(path)]
    return list(dict.fromkeys(paths))


def _content(folder: Path) -> Iterator[Path]:
    for path in sorted(folder.iterdir()) if folder.is_dir() else ():
        is_kept = path.name.startswith(KEPT_PREFIX)
        if not is_kept and path.name not in (_LOST_AND_FOUND, _DAEMON_LOCK):
            yield path


def _is_backing_or_mark(path: Path) -> bool:
    return path.is_file() and (path.suffix == ".img" or path.name == disk_marks.MARK_NAME)


def _require_own_filesystems(paths: list[Path]) -> None:
    """Raise Refused if a file may be the original's own, and no copy of it."""
    table = Host().mounts()
    for path in paths:
        folder = path.parent.resolve()
        above = [mount for mount in table if folder.is_relative_to(mount.point)]
        mount = max(reversed(above), key=lambda each: len(each.point), default=None)
        # The clone has booted from its root, so that one is its own.
        if mount is not None and mount.point != "/" and mount.kind in _SHARED_FILESYSTEMS:
            raise _shared(path, f"{mount.point} is a mount of {mount.source} ({mount.kind})")


def _require_unused_backings(conversion: Conversion) -> None:
    """Raise Refused if the original holds a backing, as through a container's bind mount."""
    for path in map(Path, conversion.paths):
        if _is_backing_or_mark(path):
            with opened(path) as descriptor:
                try:
                    fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
                except BlockingIOError:
                    raise _shared(path, "another process has locked it") from None


def _shared(path: Path, why: str) -> Refused:
    return Refused(
        f"The real node may use {path} too.",
        f"{why}; no file was moved",
        "unmount the shared disk on this machine for good, then repeat the command",
        code="BACKING_IN_USE",
    )


def _unused_name(former: str, paths: list[Path]) -> str:
    first = f"{KEPT_PREFIX}{former}"
    names = itertools.chain([first], (f"{first}.{number}" for number in itertools.count(2)))
    return next(name for name in names if not any((p.parent / name).exists() for p in paths))


def _set_aside(conversion: Conversion, root: Path) -> None:
    if root == Path("/") and host.has_systemd():
        _stop_units(root)
    with _without_daemon(conversion.state_dir):
        _require_unused_backings(conversion)
        stored = encoding.encode(conversion, FORMAT_VERSION).encode()
        files.write(root / files.CONVERSION, stored)
        for path in conversion.paths:
            _move(Path(path), conversion.kept_path(path))
        (root / files.CONVERSION).unlink()
        _sync(root / files.SETTINGS)


def _stop_units(root: Path) -> None:
    """Stop and disable the original's units. The join enables those that the new node needs."""
    folders = [root / files.UNITS, root / "usr/lib/systemd/system", root / "lib/systemd/system"]
    for unit in (files.DAEMON_UNIT, files.VOTER_UNIT):
        if any((folder / unit).exists() for folder in folders):
            host.run_all([["systemctl", "disable", "--now", unit]])


@contextlib.contextmanager
def _without_daemon(state_dir: str) -> Iterator[None]:
    """Keep a daemon from starting. Raises Refused if one runs."""
    path = Path(state_dir, _DAEMON_LOCK)
    if not state_dir or not path.exists():
        yield
        return
    with opened(path) as descriptor:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise Refused(
                "repld runs on this machine.",
                f"it uses {state_dir}; nothing was changed",
                "stop repld, then repeat the command",
                code="STATE_DIR_IN_USE",
            ) from None
        yield


def _move(path: Path, kept: Path) -> None:
    """Move a file durably, unless an earlier run has."""
    if os.path.lexists(path) and not os.path.lexists(kept):
        # It holds the original's keys.
        kept.parent.mkdir(mode=0o700, exist_ok=True)
        if os.path.ismount(path):
            _move_content(path, path / kept.parent.name)
        else:
            os.rename(path, kept)
    if kept.parent.exists():
        _sync(kept.parent)
        _sync(path.parent)


def _move_content(mount_point: Path, kept: Path) -> None:
    """Empty a directory that has a filesystem of its own, and so cannot be renamed."""
    for each in _content(mount_point):
        _move(each, kept / each.name)


def _sync(folder: Path) -> None:
    with opened_folder(folder) as descriptor:
        os.fsync(descriptor)
