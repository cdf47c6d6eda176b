"""`mount:DIR`: the volume's filesystem, through the jobs that mount and unmount it."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import shlex
import sys
import threading
import time
from collections import defaultdict
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Final

from repl.api.jobs import (
    DetachVolume,
    MountVolume,
    UnmountVolume,
)
from repl.attach.host import mounts, stack
from repl.attach.host.host import Host, tool_missing
from repl.attach.host.immutable import protect_hidden, protect_if_bare, unprotect, unprotect_hidden
from repl.attach.host.mounts import Mount
from repl.attach.mount import filesystems
from repl.attach.mount.directories import require_no_volume_below
from repl.attach.mount.mount import check_options
from repl.attach.registry import folders
from repl.config.services import ServiceSettings
from repl.messages.errors import ReplError
from repl.messages.steps import Advice, Step
from repl.node.supervisor.services import programs
from repl.node.supervisor.services.kinds import filesystem_growth
from repl.node.supervisor.services.kinds.attached import BUSY_S, RETRY_PAUSE_S, AttachedService
from repl.node.supervisor.services.kinds.needs import Lack, Prelude
from repl.node.supervisor.services.kinds.offspring import Offspring
from repl.node.supervisor.services.kinds.parts import shows_other_part
from repl.node.supervisor.services.leftovers import Claim, claims_of_others, record_path
from repl.node.supervisor.services.site import Site
from repl.system.background import in_thread

#: Filesystems that are read-only by their nature.
_READ_ONLY_KINDS: Final = ("squashfs", "erofs", "iso9660", "cramfs", "romfs")
#: Options that the kernel's table does not show although they apply.
_UNSHOWN_OPTIONS: Final = ("defaults", "auto", "noauto", "nofail", "_netdev", "async", "atime")
_UNSHOWN_PREFIXES: Final = ("x-", "X-", "comment=")
#: The mount point may be on the very disk that hangs. Its attribute is not worth a longer wait.
ATTRIBUTE_TIMEOUT_S: Final = 2.0
PROBE_TIMEOUT_S: Final = 1.0
#: The programs without which no volume is mounted and unmounted.
_TOOLS: Final = ("blkid", "mount", "umount")

#: By directory. A change of its attributes may outlast its time limit, and the next must follow it.
_attribute_locks: Final = defaultdict[str, threading.Lock](threading.Lock)


def is_mounted(site: Site) -> bool:
    """Return whether the volume has a working device that is mounted on this node."""
    return mount_of(site) is not None


def mount_of(site: Site) -> Mount | None:
    """Return a mount of the volume's working device. It touches neither of them."""
    found = _mounts_of(site)
    return mounts.at(found, site.directory) or next(iter(found), None)


def _mounts_of(site: Site) -> list[Mount]:
    record = site.attachment()
    if record is None or not record.device or not record.guardian.alive:
        return []
    return list(filter(stack.bottom(record.device).carries, Host().mounts()))


def _cover_of(site: Site, point: str) -> Mount | None:
    """Return another filesystem that gets what is written to the volume's mount at this path."""
    own, table = [each for each in _mounts_of(site) if each.point == point], Host().mounts()
    covers = [mounts.cover_of(table, each) for each in own]
    # A filesystem such as eCryptfs is mounted on the directory in which it keeps its files.
    if any(each is None or Path(each.source).is_relative_to(point) for each in covers):
        return None
    return next((each for each in covers if each not in _mounts_of(site)), None)


def _is_taken(site: Site, point: str) -> bool:
    """Return whether an unmount of this path would hit something other than the volume."""
    found, record = mounts.at(Host().mounts(), point), site.attachment()
    if found is None or record is None or not record.device:
        return False
    return not stack.bottom(record.device).carries(found)


def _other_user(site: Site, real: str) -> str:
    """Return another volume whose programs may write to this mount point, or below it. Blocks."""
    for claim in claims_of_others(site.run, site.leader or site.volume):
        is_affected = any(_overlaps(os.path.realpath(each), real) for each in claim.directories)
        if is_affected and not _have_ended(site, claim):
            return claim.volume
    return ""


def _overlaps(theirs: str, ours: str) -> bool:
    """Return whether ours covers their mount point, or is inside it while it is bare."""
    if Path(theirs).is_relative_to(ours):
        return True
    return Path(ours).is_relative_to(theirs) and mounts.at(Host().mounts(), theirs) is None


def _have_ended(site: Site, claim: Claim) -> bool:
    """Look for the processes, because a volume that is deleted or stopped no longer does."""
    theirs = replace(site, volume=claim.volume)
    left = (Offspring(theirs, name).has_any() for name in claim.lingering)
    return bool(claim.lingering) and not any(left)


class MountService(AttachedService):
    """The filesystem on the volume. It is never created here."""

    def __init__(self, settings: ServiceSettings, site: Site) -> None:
        super().__init__(settings, site)
        self._directory = settings.words[0]
        #: The directory's real path, from a start until the next stop.
        self._point = ""
        #: The last check found files in the bare directory.
        self._has_files = False
        #: Whether the directory was immutable before the start. None until a start.
        self._was_immutable: bool | None = None
        self._probe: asyncio.Future[bool] | None = None

    async def check(self) -> None:
        if os.geteuid() != 0:
            raise self._unavailable("only root may mount a volume", "run repld as root")
        try:
            check_options(self.settings.options)
        except ReplError as error:
            raise self._unavailable(error.why, "correct its options in `start`") from None
        await self._check_drivers()
        if self._site.attachment() is None:  # else the directory may be a frozen filesystem
            await self._inspect(self._find_obstacle)
        elif not is_mounted(self._site):
            await self._inspect(self._find_other_user)

    def _find_obstacle(self) -> ReplError | None:
        directory, quoted = self._directory, shlex.quote(self._directory)
        try:
            with os.scandir(directory) as entries:
                self._has_files = next(entries, None) is not None
        except FileNotFoundError:
            return self._unavailable(f"{directory} does not exist", f"mkdir -p {quoted}")
        except OSError as error:
            return self._unavailable(f"{directory}: {error.strerror}", f"ls -ld {quoted}")
        real = os.path.realpath(directory)
        if mounts.at(Host().mounts(), real) is not None and self._site.attachment() is None:
            why = f"{directory} has something else mounted on it"
            return self._unavailable(why, f"findmnt {quoted}")
        for needed in (self._site.backing, self._site.run, sys.prefix, "/etc"):
            if Path(os.path.realpath(needed)).is_relative_to(real):
                why = f"a mount on {directory} would hide {needed}"
                return self._unavailable(why, "choose another directory in `start`")
        records = filter(None, (each.load() for each in folders(self._site.run)))
        devices = {each.volume: each.device for each in records if each.device}
        try:
            require_no_volume_below(Host(), real, devices)
        except ReplError as error:
            return self._unavailable(error.why, error.advice)
        return self._find_other_user()

    def _find_other_user(self) -> ReplError | None:
        directory = self._directory
        if other := _other_user(self._site, os.path.realpath(directory)):
            why = f"the services of {other} have not stopped, and may still write in {directory}"
            record = shlex.quote(str(record_path(self._site.run, other)))
            advice = Advice(
                Step(f"stop all processes of the services of {other}"),
                Step(
                    "if this error stays after that, delete their record",
                    f"rm {record}",
                    loses="what such a process still writes",
                ),
            )
            return self._unavailable(why, advice)
        return None

    async def _find_lack(self, prelude: Prelude) -> Lack | None:
        return await self._search_in_thread(self._lack_of_tool_or_driver)

    def _lack_of_tool_or_driver(self) -> Lack | None:
        host = Host()
        for tool in _TOOLS:
            if not host.has(tool):
                return Lack(f"{tool} is not installed", tool_missing(tool).advice)
        kind = self._filesystem(host)
        if not kind or not filesystems.lacks_driver(host, kind):
            return None
        why = f"{self._site.volume} holds {kind}, and this kernel has no driver for that"
        return Lack(why, f"install the kernel's modules, then:  modprobe {shlex.quote(kind)}")

    def _filesystem(self, host: Host) -> str:
        """Return the kind of the volume's filesystem, or "" if it is not known. Blocks."""
        # A secondary has no block device, but its backing has the same content.
        content = filesystems.probe(host, str(self._site.backing))
        return "" if content is None else content.filesystem

    async def start(self) -> None:
        self._is_cut_off = False
        if not self.is_resumed and await self._why_broken():
            await self._take_down()
        # Services outlive their mount after a crash of the daemon. Their writes must fail then.
        if self._site.attachment() is None:
            await self._protect()
        hides_files = self._has_files and not is_mounted(self._site)
        mounted = await self._mount()
        self._point = mounted["directory"]
        await self._protect_hidden()
        is_adopted = not mounted.get("attached")
        if hides_files:
            text = f"{self._directory} was not empty; the mount hides files that are not replicated"
            self._site.emit("MOUNT_HIDES_FILES", text, service=self.name)
        if is_adopted and self._has_other_part():
            await self._replace()
        elif is_adopted and not self.is_resumed:
            await self._apply_options()
        await self._grow()

    async def _mount(self) -> dict[str, Any]:
        try:
            return await self._run_job(
                MountVolume(self._site.volume, self._directory, self.settings.options)
            )
        except ReplError as error:
            if error.code == "UNFORMATTED":
                raise
            raise self._failed("start", error) from None

    def _has_other_part(self) -> bool:
        mount = mount_of(self._site)
        is_seen = mount is not None and shows_other_part(mount, self.settings.options)
        return is_seen or self.must_replace

    async def _replace(self) -> None:
        """Mount the part of the filesystem that the entry chooses, in place of another."""
        why = f"{self._directory} shows another subvolume or subdirectory of {self._site.volume}"
        if self.is_resumed:  # later services may run on it, and must stop first
            raise self.failure("start", why)
        try:
            await self._unmount()
        except ReplError as error:
            advice = f"stop what uses {self._directory} on {self._site.node}"
            raise self.failure("start", f"{why}, and stays: {error.why}", advice) from None
        await self._mount()

    async def _apply_options(self) -> None:
        """Give the configured options to a mount that an operator has made."""
        if not self._missing_options():
            return
        site, options = self._site, f"remount,{self.settings.options}"
        await programs.run_on_host(["mount", "-o", options, "--", self._directory], {}, site.run)
        # A remount refuses some options, and XFS ignores most.
        if not (missing := self._missing_options()):
            return
        try:
            await self._unmount()
        except ReplError as error:
            text = f"{self._directory} may lack the options {missing}: {error.why}"
            site.emit("MOUNT_OPTIONS_PENDING", text, service=self.name)
        await self._mount()

    def _missing_options(self) -> str:
        mount = mount_of(self._site)
        shown = (*mount.options, *mount.filesystem_options) if mount is not None else ()
        return ",".join(
            each
            for each in self.settings.options.split(",")
            if each not in (*shown, *_UNSHOWN_OPTIONS) and not each.startswith(_UNSHOWN_PREFIXES)
        )

    async def _grow(self) -> None:
        """Let the filesystem fill a volume that has grown while it was not mounted."""
        site, mount = self._site, mount_of(self._site)
        if mount is None or not (why := await filesystem_growth.grow_mounted(site, mount)):
            return
        # A crash in the middle damages an unmounted ext4, so a failover never grows it that way.
        if self.is_attended and not self.is_resumed and mount.kind in filesystems.EXT:
            try:
                await self._unmount()
                why = await filesystem_growth.grow_unmounted(site)
            except ReplError as error:
                why = error.why
            await self._mount()
        if why:
            text = f"the filesystem on {self._directory} is smaller than {site.volume}: {why}"
            site.emit("FILESYSTEM_NOT_GROWN", text, service=self.name)

    async def stop(self) -> None:
        if self._site.attachment() is not None:
            await self._take_down()
        self._point = ""
        if self.is_outlived:
            await self._protect()  # its start may have ended before it got that far
            await self._protect_hidden()
        else:
            await self._unprotect()

    async def bar(self) -> None:
        await self._inspect(self._find_obstacle)
        await self._protect()
        await self._protect_hidden()

    async def close(self) -> None:
        if self._was_immutable is not None:  # it was outlived, or a start has found no filesystem
            await self._unprotect()

    async def clean_up(self) -> None:
        await self._clear_attribute(unprotect_hidden)

    async def _protect(self) -> None:
        was_immutable = await self._change_attribute(partial(protect_if_bare, as_hidden=True))
        if self._was_immutable is None:
            self._was_immutable = bool(was_immutable)

    async def _protect_hidden(self) -> None:
        """Protect what `_protect` cannot: a directory that has files, or was covered already."""
        self._was_immutable = bool(self._was_immutable)
        await self._change_attribute(lambda path: protect_hidden(os.path.realpath(path)))

    async def _unprotect(self) -> None:
        was_immutable, self._was_immutable = self._was_immutable, None
        await self.clean_up()
        if not was_immutable:
            await self._clear_attribute(unprotect)

    async def _clear_attribute(self, clear: Callable[[str], None]) -> None:
        """Leave the attribute while it also guards the services of another volume."""

        def clear_unless_needed(directory: str) -> None:
            real = os.path.realpath(directory)
            if not _other_user(self._site, real):
                clear(real)

        await self._change_attribute(clear_unless_needed)

    async def _change_attribute(self, change: Callable[[str], bool | None]) -> bool | None:
        def change_in_turn() -> bool | None:
            with _attribute_locks[self._directory]:
                return change(self._directory)

        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(ATTRIBUTE_TIMEOUT_S):
                return await in_thread(change_in_turn, f"protect {self.name}")
        return None

    async def _take_down(self) -> None:
        point = await self._real_point()
        is_covered = _cover_of(self._site, point) is not None
        is_left = self._is_left() or self._has_left_directory() or is_covered
        self._point = ""
        # A filesystem that is lost or broken is of no use to its holders either.
        self.must_force |= not self._is_cut_off and (is_left or bool(await self._why_broken()))
        has_no_mount = is_left or _is_taken(self._site, point)
        try:
            if self._is_cut_off:
                await self._run_job(DetachVolume(self._site.volume, force=True))
            elif has_no_mount or not (await self._unmount()).get("detached"):
                await self._run_job(DetachVolume(self._site.volume))
        except ReplError as error:
            if error.code not in ("NOT_MOUNTED", "NOT_ATTACHED"):
                await self._force_or_fail(error)

    def _is_left(self) -> bool:
        """Return whether the device is there without a mount, as after a plain `umount`."""
        record = self._site.attachment()
        return record is not None and record.made_by == "mount" and not is_mounted(self._site)

    def _has_left_directory(self) -> bool:
        """Return whether the mount that was started is gone. A bind mount of it may remain."""
        return bool(self._point) and mounts.at(_mounts_of(self._site), self._point) is None

    async def _real_point(self) -> str:
        """Return `_point`, also for a mount that a crashed daemon has started; "" if unknown."""
        if self._point:
            return self._point
        with contextlib.suppress(OSError):  # the timeout too
            async with asyncio.timeout(PROBE_TIMEOUT_S):
                return await in_thread(lambda: os.path.realpath(self._directory), "find a path")
        return ""

    async def why_lost(self) -> str:
        point = await self._real_point() if is_mounted(self._site) else ""
        if not is_mounted(self._site) or (point and not mounts.at(_mounts_of(self._site), point)):
            return f"{self._directory} is no longer mounted"
        if cover := _cover_of(self._site, point):
            return f"{self._directory} is hidden by a mount of {cover.source} on {cover.point}"
        return await self._why_broken()

    async def hides_user(self) -> bool:
        return await in_thread(partial(_has_hidden_user, self._directory), "find users")

    async def _why_broken(self) -> str:
        """Return why the mounted filesystem takes no writes; "" if it does, or shall not."""
        if (mount := mount_of(self._site)) is None:
            return ""
        what, shown = f"the filesystem on {self._directory}", set(mount.filesystem_options)
        # Since Linux 6.15, an ext4 that has met an error says "emergency_ro" beside "rw".
        is_writable = mount.kind not in _READ_ONLY_KINDS and not self._wants_read_only
        if "emergency_ro" in shown or ("ro" in shown and is_writable):
            return f"{what} has turned read-only; see dmesg"
        if "shutdown" in shown or await self._is_shut_down(mount):
            return f"{what} has shut down; see dmesg"
        return ""

    @property
    def _wants_read_only(self) -> bool:
        return "ro" in self.settings.options.split(",")

    async def _is_shut_down(self, mount: Mount) -> bool:
        """Return whether the filesystem has shut down; False if it does not answer in time.

        A device that hangs keeps at most one thread.
        """
        if self._probe is None or self._probe.done():
            self._probe = in_thread(partial(_answers_with_eio, mount.point), f"probe {self.name}")
        probe = self._probe
        await asyncio.wait([probe], timeout=PROBE_TIMEOUT_S)
        return probe.done() and probe.result()

    async def _unmount(self) -> dict[str, Any]:
        deadline_s = time.monotonic() + BUSY_S
        while True:
            try:
                return await self._run_job(UnmountVolume(self._directory))
            except ReplError as error:
                if error.code != "MOUNT_BUSY" or time.monotonic() > deadline_s:
                    raise
            await asyncio.sleep(RETRY_PAUSE_S)

    def _failed(self, verb: str, error: ReplError, next_step: str = "") -> ReplError:
        # The advice of MOUNT_BUSY is `replctl umount`, which the daemon would undo.
        if error.code == "MOUNT_BUSY":
            next_step = f"stop what uses {self._directory} on {self._site.node}"
        return super()._failed(verb, error, next_step)


def _has_hidden_user(directory: str) -> bool:
    """Return whether a process is in the directory under a mount, or has a file of it open."""
    point = Path(os.path.realpath(directory))
    below = point.parent.stat().st_dev

    def is_hidden(link: Path) -> bool:
        try:
            return link.readlink().is_relative_to(point) and link.stat().st_dev == below
        except OSError:
            return False

    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):  # it has ended
            if any(map(is_hidden, (process / "cwd", *(process / "fd").iterdir()))):
                return True
    return False


def _answers_with_eio(point: str) -> bool:
    """Read an attribute that does not exist. A shut down ext4 or XFS fails that with EIO."""
    try:
        os.getxattr(point, "user.repl-probe")
    except OSError as error:
        return error.errno == errno.EIO
    return False
