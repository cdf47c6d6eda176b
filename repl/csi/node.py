"""The Node service. Staging attaches and mounts a volume, and publishing binds it into a pod.

Each call reads the state from the kernel and from the attachment's record, and does what is left.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import stat
from pathlib import Path
from typing import Final

from grpc import StatusCode

from repl.api.commands import SnapshotCreate, SnapshotDelete
from repl.attach.growth_request import grow_attachment
from repl.attach.host import immutable, mounts, stack, thawing
from repl.attach.host.mounts import Mount
from repl.attach.mount.filesystems import EXT
from repl.attach.registry import Folder, Phase, Record, folders, forget_use, note_use
from repl.config.constants import NAME_PATTERN
from repl.csi import arguments
from repl.csi.calls import CallFailed, Turns, invalid, unless
from repl.csi.cluster import ANYWHERE, NODE_KEY, Cluster, condition_of
from repl.csi.host import Programs
from repl.csi.protocol import Fields, Message, Mode, Unit
from repl.csi.raw_devices import RawDevices
from repl.messages.errors import ReplError, UsageError
from repl.messages.steps import Advice

#: The snapshot that exists while an unmounted filesystem grows.
BEFORE_RESIZE: Final = "csi-before-resize"

_log = logging.getLogger("repl.csi")


class NodeService:
    """Each public method serves the call of that name."""

    def __init__(self, cluster: Cluster, turns: Turns, programs: Programs) -> None:
        self._cluster = cluster
        self._turns = turns
        self._programs = programs
        self._run = Path(cluster.client.socket_path).parent

    def node_get_info(self, _request: Message) -> Fields:
        node = self._cluster.own_node()
        return {"node_id": node, "accessible_topology": {"segments": ANYWHERE | {NODE_KEY: node}}}

    def node_stage_volume(self, request: Message) -> Fields:
        arguments.require(request, "volume_id", "staging_target_path", "volume_capability")
        name, staging = request.volume_id, arguments.path_in(request, "staging_target_path")
        filesystem = arguments.filesystem_for([request.volume_capability])
        flags = ",".join(request.volume_capability.mount.mount_flags).split(",")
        with self._turns.at(name):
            self._cluster.volume(name)
            if (there := self._mount_at(staging)) is not None:
                is_same = filesystem and ("ro" in there.options) == ("ro" in flags)
                if not (is_same and self._is_at(name, staging)):
                    raise CallFailed(StatusCode.ALREADY_EXISTS, f"{staging} has another mount.")
            self._stage(name, staging, request.volume_capability)
        return {}

    def _stage(self, name: str, staging: str, capability: Message) -> None:
        """Attach and mount the volume. Only a publish gives the hold, so this undoes no fence."""
        filesystem = arguments.filesystem_for([capability])
        if self._attached(name) is None:
            if Folder(self._run, name).load() is not None:  # its monitor is dead, or ending
                self._detach(name, staging)
            holder = self._cluster.holder(name)
            if holder is None or holder["node"] != self._cluster.own_node():
                text = f"{name} is not published on this node."
                raise CallFailed(StatusCode.FAILED_PRECONDITION, text)
        # If a device exists, this refuses that of an earlier volume of this name.
        # It also cancels an operator's `detach` that could not finish.
        self._programs.replctl("attach", name, "--keep-hold")
        if filesystem:
            with arguments.hiding(capability.mount.mount_flags):
                is_new = self._mount(name, staging, filesystem, capability.mount)
                is_unused = is_new or not self._targets(staging)
                if is_unused and not self._is_ro(staging) and not self._grow_mounted(name, staging):
                    self._grow_unmounted(name, staging)
                    self._mount(name, staging, filesystem, capability.mount)

    def _mount(self, name: str, staging: str, filesystem: str, wanted: Message) -> bool:
        """Mount the filesystem. Return false if it was mounted already."""
        if (there := self._mount_at(staging)) is not None:
            found = there.kind
        else:
            self._unmount(name, staging)
            os.makedirs(staging, 0o750, exist_ok=True)
            words = (name, staging, "--if-needed", f"--options={','.join(wanted.mount_flags)}")
            try:
                found = self._run_mount(*words)
            except ReplError as error:
                if error.code != "UNFORMATTED":
                    raise
                # This is refused unless the volume is all zeroes.
                found = self._run_mount(*words, f"--mkfs={filesystem}")
        if wanted.fs_type not in ("", found):
            if there is None:
                self._unmount(name, staging)
            status = StatusCode.ALREADY_EXISTS if there else StatusCode.FAILED_PRECONDITION
            raise CallFailed(status, f"{name} holds {found}, and not {wanted.fs_type}.")
        return there is None

    def _run_mount(self, *words: str) -> str:
        """Return the filesystem's kind. If the device has just died, the command attaches anew."""
        try:
            return str(self._programs.replctl("mount", *words, "--keep-hold")["filesystem"])
        except UsageError:  # release 0.3 lacks that option, and any other mistake recurs
            return str(self._programs.replctl("mount", *words)["filesystem"])

    def _unmount(self, name: str, staging: str) -> None:
        """Unmount the volume from the staging directory, in every mount namespace."""
        if self._is_at(name, staging):
            if (record := self._attached(name)) and record.frozen:
                text = f"The requests of {name} wait: {record.frozen}. See:  replctl status {name}"
                raise CallFailed(StatusCode.FAILED_PRECONDITION, text)
            if record and thawing.marker_of(self._run, name).exists():
                raise CallFailed(StatusCode.ABORTED, f"{name} is frozen for a snapshot.")
            # Unmounted while frozen, as by a pod's backup hook, it would keep its device for good.
            self._programs.run("fsfreeze", "--unfreeze", "--", staging, good=(0, 1))
            self._unbind(staging)
        # A pod that sees kubelet's directory may have a copy of the mount. An rmdir drops it.
        if self._mount_at(staging) is None:
            immutable.unprotect(staging)
            with contextlib.suppress(OSError):
                os.rmdir(staging)
                os.mkdir(staging, 0o750)

    def _unbind(self, path: str) -> None:
        try:
            self._programs.run("umount", "--no-canonicalize", "--", path)
        except CallFailed:
            if self._mount_at(path) is not None:  # else a force-detach was faster
                raise

    def _detach(self, name: str, staging: str) -> None:
        """Remove the device, whether it works or not. The node keeps its hold."""
        self._unmount(name, staging)
        with unless("WRITES_LOST", "NOT_ATTACHED", "NO_SUCH_VOLUME"):
            self._programs.replctl("detach", name, "--keep-hold")

    def _grow_mounted(self, name: str, staging: str) -> bool:
        """Let the filesystem fill the volume. Return false if it must be unmounted for that."""
        try:
            self._grow(name)
            self._delete_way_back(name)  # a driver that was killed may have left it
        except ReplError as error:
            if self._may_grow_unmounted(staging, error):
                return False
            _log.warning("The filesystem of %s may keep its size: %r", name, error.lines())
        return True

    def _may_grow_unmounted(self, path: str, error: ReplError) -> bool:
        """A mounted ext4 grows only with CAP_SYS_RESOURCE, and an XFS only while it is mounted."""
        there = self._mount_at(path)
        return error.code == "GROW_INCOMPLETE" and there is not None and there.kind in EXT

    def _grow_unmounted(self, name: str, staging: str) -> None:
        """Grow an ext4. That has no journal, so a snapshot is the way back after a crash."""
        device = self._require_at(name, staging).device
        # While it is open, its number goes to no other volume, even if its monitor dies.
        with open(device, "rb"):
            self._unmount(name, staging)
            self._programs.run("e2fsck", "-f", "-p", device, good=(0, 1))
            try:
                self._delete_way_back(name)
                self._cluster.client.run(SnapshotCreate(name=BEFORE_RESIZE), name)
            except ReplError as error:
                _log.warning("The filesystem of %s keeps its size: %r", name, error.lines())
                return
            self._programs.run("resize2fs", device)
        self._delete_way_back(name)

    def _delete_way_back(self, name: str) -> None:
        with unless("NO_SUCH_SNAPSHOT"):
            self._cluster.client.run(SnapshotDelete(name=BEFORE_RESIZE), name)

    def node_unstage_volume(self, request: Message) -> Fields:
        """This also succeeds for a volume that was deleted, or taken from this node."""
        arguments.require(request, "volume_id", "staging_target_path")
        name, staging = request.volume_id, arguments.path_in(request, "staging_target_path")
        if NAME_PATTERN.fullmatch(name):
            with self._turns.at(name):
                if (record := self._attached(name)) and self._targets(record.device):
                    raise CallFailed(StatusCode.FAILED_PRECONDITION, f"{name} is still published.")
                RawDevices(self._run, name).free()
                self._detach(name, staging)
        return {}

    def node_publish_volume(self, request: Message) -> Fields:
        arguments.require(request, "volume_id", "target_path", "volume_capability")
        name, target = request.volume_id, arguments.path_in(request, "target_path")
        mode = request.volume_capability.access_mode.mode
        is_block = not arguments.filesystem_for([request.volume_capability])
        is_read_only = request.readonly or mode == Mode.READER_ONLY
        if is_block and is_read_only:
            raise invalid("A raw block device cannot be read-only.")
        with self._turns.at(name):
            source, record = self._staged(request, is_block=is_block)
            raw = RawDevices(self._run, name)
            if raw.has_target(target) and self._mount_at(target) and not self._is_at(name, target):
                self._unbind(target)  # it leads to a device that has gone with its monitor
            if (there := self._mount_at(target)) is not None:
                is_same = self._is_at(name, target) and os.path.isdir(target) != is_block
                if not is_same or ("ro" in there.options) != (is_read_only or self._is_ro(source)):
                    raise CallFailed(StatusCode.ALREADY_EXISTS, f"{target} has another mount.")
                return {}
            if mode == Mode.SINGLE_WRITER and (others := self._targets(source)):
                text = f"{name} is for one pod, and is published at {others[0]}."
                raise CallFailed(StatusCode.FAILED_PRECONDITION, text)
            os.makedirs(os.path.dirname(target) if is_block else target, 0o750, exist_ok=True)
            if is_block:
                raw.note(target, record)
                Path(target).touch(0o600)
            else:
                # After a force-detach, a container that restarts must not write to the host's disk.
                immutable.protect_if_bare(target)
            note_use(self._run, target, record)
            self._programs.run("mount", "--bind", *["-r"] * is_read_only, "--", source, target)
            self._confirm_bind(name, target, record)
        return {}

    def _confirm_bind(self, name: str, target: str, record: Record) -> None:
        """After a force-detach, the source was a directory of the host or a free device number."""
        now = self._attached(name) if self._is_at(name, target) else None
        if now is None or now.guardian != record.guardian:
            self._unbind(target)
            raise CallFailed(StatusCode.ABORTED, f"The device of {name} has failed meanwhile.")

    def _staged(self, request: Message, *, is_block: bool) -> tuple[str, Record]:
        """Return the device or the directory to bind. An empty directory must never be bound."""
        name = request.volume_id
        if request.staging_target_path and NAME_PATTERN.fullmatch(name):
            staging = arguments.path_in(request, "staging_target_path")
            if self._is_stage_due(name, staging, is_block=is_block):
                self._cluster.volume(name)
                self._stage(name, staging, request.volume_capability)
            if (record := self._attached(name)) and is_block != self._is_at(name, staging):
                return record.device if is_block else staging, record
        self._cluster.volume(name)
        raise CallFailed(StatusCode.FAILED_PRECONDITION, f"{name} is not staged for this use.")

    def _is_stage_due(self, name: str, staging: str, *, is_block: bool) -> bool:
        """Return whether a publish must stage again, which kubelet omits between two pods.

        The device may have failed since, or the filesystem may have waited to grow.
        """
        record = self._attached(name)
        if self._mount_at(staging) is not None:
            is_ours = not is_block and self._is_at(name, staging)
            return is_ours and (record is None or not self._targets(staging))
        if record is None:
            return os.path.isdir(staging) or Folder(self._run, name).load() is not None
        table = self._programs.mounts()
        is_used = stack.mounts_of(table, record.device) or stack.binds_of(table, record.device)
        return not (is_block or is_used)

    def _targets(self, source: str) -> list[str]:
        """Return where the volume is published."""
        table = self._programs.mounts()
        if (staged := mounts.at(table, source)) is None:
            return [each.point for each in stack.binds_of(table, source)]
        return [it.point for it in table if it.device == staged.device and it.point != source]

    def node_unpublish_volume(self, request: Message) -> Fields:
        arguments.require(request, "volume_id", "target_path")
        target = arguments.path_in(request, "target_path")
        with self._turns.at(name := request.volume_id):
            # The number of a dead device may be another volume's by now.
            is_own = NAME_PATTERN.fullmatch(name) and RawDevices(self._run, name).has_target(target)
            for other in () if is_own else (each.volume for each in folders(self._run)):
                if other != name and self._attached(other) and self._is_at(other, target):
                    raise CallFailed(StatusCode.NOT_FOUND, f"{target} has the volume {other}.")
            while self._mount_at(target) is not None:
                self._unbind(target)
            forget_use(self._run, target)
            # Neither call removes data: only the empty file or directory that was mounted over.
            with contextlib.suppress(FileNotFoundError):
                found = os.lstat(target)
                if stat.S_ISDIR(found.st_mode):
                    immutable.unprotect(target)
                    os.rmdir(target)
                elif stat.S_ISREG(found.st_mode) and not found.st_size:
                    os.unlink(target)
        return {}

    def node_get_volume_stats(self, request: Message) -> Fields:
        arguments.require(request, "volume_id", "volume_path")
        name, path = request.volume_id, request.volume_path
        volume, record = self._cluster.volume(name), self._attached(name)
        if record is None and (self._mount_at(path) or os.path.lexists(path)):
            text = "its device has failed, so the pod must be deleted"
            return {"volume_condition": {"abnormal": True, "message": text}}
        record = self._require_at(name, path)
        condition = condition_of(volume)
        if record.frozen:
            condition = {"abnormal": True, "message": f"its requests wait: {record.frozen}"}
        usage: list[Fields] = [{"unit": Unit.BYTES, "total": stack.size_bytes(record.device)}]
        if os.path.isdir(path):
            found = os.statvfs(path)
            blocks = (found.f_blocks, found.f_bfree, found.f_bavail)
            usage = [
                _usage(Unit.BYTES, *(each * found.f_frsize for each in blocks)),
                _usage(Unit.INODES, found.f_files, found.f_ffree, found.f_favail),
            ]
        return {"usage": usage, "volume_condition": condition}

    def node_expand_volume(self, request: Message) -> Fields:
        arguments.require(request, "volume_id", "volume_path")
        name = request.volume_id
        with self._turns.at(name):
            self._cluster.volume(name)
            self._require_at(name, request.volume_path)
            try:
                size_bytes = self._grow(name)
            except ReplError as error:
                if self._may_grow_unmounted(os.path.realpath(request.volume_path), error):
                    error.advice = Advice(
                        "if this lasts, delete the pod: it grows before the next one"
                    )
                raise
        if size_bytes < request.capacity_range.required_bytes:
            raise CallFailed(StatusCode.OUT_OF_RANGE, f"{name} has only {size_bytes} bytes.")
        return {"capacity_bytes": size_bytes}

    def _grow(self, name: str) -> int:
        """Give the device and its filesystem the volume's size, and return that."""
        size_bytes = self._cluster.size_bytes(name)
        asyncio.run(grow_attachment(self._run, name, size_bytes))
        return size_bytes

    def _attached(self, name: str) -> Record | None:
        """Return the record of the volume's device, if that works."""
        record = Folder(self._run, name).load() if NAME_PATTERN.fullmatch(name) else None
        is_alive = record is not None and record.phase is Phase.ATTACHED and record.guardian.alive
        return record if is_alive else None

    def _is_at(self, name: str, path: str) -> bool:
        """Return whether the volume's filesystem or device is mounted on the path."""
        record, there = Folder(self._run, name).load(), self._mount_at(path)
        if record is None or not record.device or there is None:
            return False
        device = stack.bottom(record.device)
        with contextlib.suppress(OSError):
            return device.carries(there) or device.number == stack.spelled(os.stat(path).st_rdev)
        return False

    def _require_at(self, name: str, path: str) -> Record:
        record = self._attached(name)
        if record is None or "\0" in path or not self._is_at(name, os.path.realpath(path)):
            raise CallFailed(StatusCode.NOT_FOUND, f"{name} is not at {path!r}.")
        return record

    def _mount_at(self, path: str) -> Mount | None:
        return mounts.at(self._programs.mounts(), path)

    def _is_ro(self, path: str) -> bool:
        return (found := self._mount_at(path)) is not None and "ro" in found.options


def _usage(unit: Unit, total: int, free: int, available: int) -> Fields:
    return {"unit": unit, "total": total, "used": total - free, "available": available}
