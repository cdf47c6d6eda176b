"""`mount`: take a volume from secondary to a mounted filesystem, or change nothing.

The steps are: promote, attach, create or check the filesystem, mount. All checks that need none of
these steps run first.

Each step registers its undo action before it starts. The action inspects the actual state instead
of assuming how far the step got. So an error or Ctrl-C at any point rolls back exactly what this
command did, in reverse order. A completed filesystem is kept. A partial one is zeroed, so that the
same command can be run again.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import partial

from repl.attach.attachments import Attachment, Attachments, frozen_refusal, not_primary
from repl.attach.client.extents import data_extents
from repl.attach.host import mounts, shell, stack
from repl.attach.host.host import Host
from repl.attach.host.mounts import Mount
from repl.attach.host.usage import Usage, listed, usage_of
from repl.attach.host.zeroes import Extents
from repl.attach.mount import diagnosis, filesystems
from repl.attach.mount.daemon import Volumes
from repl.attach.mount.directories import mount_point, real_path, require_no_volume_below
from repl.attach.mount.request import Attempt, MountRequest
from repl.messages import units
from repl.messages.errors import Refused, ReplError, UsageError
from repl.messages.steps import Advice, Step, Steps

#: Options with which mount(8) does not mount the device itself, or stacks another device on it that
#: would keep it in use.
FORBIDDEN_OPTIONS = frozenset(
    {"remount", "bind", "rbind", "move", "loop", "offset", "sizelimit", "encryption"}
)
UNDO_TIMEOUT_S = 30.0
POLL_PAUSE_S = 0.1


@dataclass(frozen=True, slots=True)
class Mounted:
    """What `mount` did."""

    volume: str
    directory: str
    device: str
    filesystem: str
    promoted: bool
    attached: bool
    formatted: bool


#: A context in which the rollback runs, so that a second Ctrl-C does not interrupt it.
Shield = Callable[[], contextlib.AbstractContextManager[None]]
#: The undo actions of the steps that were started, oldest first.
Undo = list[Callable[[], None]]


class Mounting:
    """`mount` on one node."""

    def __init__(
        self,
        attachments: Attachments,
        volumes: Volumes,
        host: Host,
        shield: Shield = contextlib.nullcontext,
        tell: Callable[[str], None] = lambda sentence: None,
    ) -> None:
        self._attachments = attachments
        self._volumes = volumes
        self._host = host
        self._shield = shield
        self._report = tell

    def mount(self, request: MountRequest, check: Callable[[], None] = lambda: None) -> Mounted:
        """Mount the volume. `check` runs under its lock. Raises ReplError after rolling back."""
        self._attachments.check_allowed()
        check_options(request.options)
        if request.mkfs:
            filesystems.check_maker(self._host, request.mkfs)
        with (
            self._attachments.locked(request.volume),
            self._directory_locked(request.directory),
            self._undoing() as undo,
        ):
            check()
            self._attachments.await_settled(request.volume)
            self._attachments.clear_leftovers(request.volume)
            there = self._mounted_there(request) if request.if_needed else None
            if there is not None:
                return there
            self._check_not_mounted(request)
            directory = mount_point(
                self._host, request.directory, allow_nonempty=request.allow_nonempty
            )
            role = self._volumes.role(request.volume)
            if role != "primary" and not request.promote:
                raise not_primary(request.volume, role, request.command(promote=True))
            promoted = self._promote(request, role, undo)
            attachment = self._attach(request, undo)
            attempt = Attempt(
                replace(request, directory=directory), attachment.device, promoted, attachment.new
            )
            self._check_no_other_clients(attempt, attachment)
            with self._failing_if_force_detached(request.volume):
                kind, formatted = self._filesystem(attempt, undo)
                failed = None if formatted else filesystems.check(self._host, attempt.device, kind)
                if failed is not None:
                    raise diagnosis.check_failed(self._host, attempt, kind, failed)
                self._mount(attempt, kind, undo)
        return Mounted(
            volume=request.volume,
            directory=directory,
            device=attachment.device,
            filesystem=kind,
            promoted=promoted,
            attached=attachment.new,
            formatted=formatted,
        )

    @contextlib.contextmanager
    def _directory_locked(self, directory: str) -> Iterator[None]:
        """Lock the directory, so that two commands cannot both find it empty and mount on it."""
        with contextlib.ExitStack() as locks:
            # A missing directory is reported by `mount_point` later.
            with contextlib.suppress(OSError):
                locks.enter_context(self._attachments.locked_directory(directory))
            yield

    def _mounted_there(self, request: MountRequest) -> Mounted | None:
        """Return the result if the volume is already mounted on the requested directory."""
        found = self._attachments.find(request.volume)
        there = mounts.at(self._host.mounts(), real_path(request.directory))
        if found is None or there is None or not stack.mounts_of([there], found.device):
            return None
        self._attachments.folder(request.volume).write_pid_file()
        return Mounted(request.volume, there.point, found.device, there.kind, False, False, False)

    def _check_not_mounted(self, request: MountRequest) -> None:
        volume = request.volume
        found = self._attachments.find(volume)
        if found is None:
            return
        usage = usage_of(self._host, found.device)
        if usage.mounted:
            raise Refused(
                f"{volume} is mounted already, on {listed([it.point for it in usage.mounted])}.",
                f"its device {found.device} carries one filesystem for all of this node",
                _second_mount_advice(request, found.device, usage),
                code="ALREADY_MOUNTED",
            )
        self._attachments.check_unused(found.device, volume)
        if why := self._attachments.await_thaw(volume, found.frozen):
            raise frozen_refusal(volume, why, f"replctl detach {volume}")

    def _promote(self, request: MountRequest, role: str, undo: Undo) -> bool:
        if role == "primary":
            return False
        undo.append(lambda: self._undo_promotion(request.volume))
        try:
            self._volumes.promote(request.volume, request.peer_dead)
        except Refused:
            # This command promoted nothing, and must not undo another command's promotion.
            undo.pop()
            raise
        return True

    def _undo_promotion(self, volume: str) -> None:
        """Demote the volume whatever its role is, because the promotion may still be running."""
        deadline_s = time.monotonic() + UNDO_TIMEOUT_S
        while True:
            left_s = deadline_s - time.monotonic()
            try:
                self._volumes.demote(volume, max(left_s, POLL_PAUSE_S))
                return
            except ReplError as error:
                if error.code != "VOLUME_BUSY" or left_s <= 0:
                    raise ReplError(
                        f"{volume} may be primary on this node ({error.what.rstrip('.')}: "
                        f"{error.why}): replctl demote {volume}",
                        code=error.code,
                    ) from error
            time.sleep(POLL_PAUSE_S)

    def _attach(self, request: MountRequest, undo: Undo) -> Attachment:
        before = self._attachments.find(request.volume)
        if before is None:
            undo.append(lambda: self._undo_attach(request.volume))
        where = self._address(request)
        return self._attachments.attach(
            request.volume, where, "mount", request.dead_after_s, request.driver
        )

    def _address(self, request: MountRequest) -> str:
        return request.address or self._volumes.address(request.volume)

    def _undo_attach(self, volume: str) -> None:
        if self._attachments.find(volume) is not None:
            self._attachments.detach(volume)

    def _check_no_other_clients(self, attempt: Attempt, attachment: Attachment) -> None:
        """Refuse if the export has other clients, such as a virtual machine.

        Two hosts that mount the same filesystem overwrite each other's writes.
        """
        pid, volume = attachment.monitor_pid, attempt.request.volume
        clients = self._volumes.other_clients(volume, pid, attachment.clients)
        if not clients:
            return
        cutting = shell.chain(
            "" if attachment.new else f"replctl detach {volume}",
            "" if attempt.promoted else f"replctl demote {volume} --drop-clients",
            attempt.again(promote=True, mkfs=attempt.request.mkfs),
        )
        step = Advice(
            "stop them, and run the command again",
            Step("or drop them", cutting, loses="what they have not synced"),
        )
        if set(clients) - set(
            self._volumes.other_clients(volume, pid, attachment.clients, demoting=True)
        ):
            # With `export = "any"`, they stay connected through a demotion.
            step = Advice(
                "stop them, and run the command again",
                Step("to list them", f"replctl status {volume}", where="each node"),
            )
        raise Refused(
            f"{volume} is not mounted: its export has other clients.",
            f"attached: {', '.join(clients[:8])}; mounting a filesystem twice corrupts it",
            step,
            code="MOUNT_CLIENTS",
        )

    @contextlib.contextmanager
    def _failing_if_force_detached(self, volume: str) -> Iterator[None]:
        """Fail if the device is force-detached during the block, whatever the tools reported.

        The monitor records a force-detach before it lists the mounts. A mount that is too late for
        that list is therefore detected here and rolled back.
        """
        failure: ReplError | None = None
        try:
            yield
        except ReplError as error:
            failure = error
        if self._attachments.find(volume) is None:
            raise ReplError(
                f"{volume} was not mounted: its device was force-detached meanwhile.",
                "the daemon was gone, another node became primary, or an operator requested it",
                f"replctl status {volume}",
                code="MOUNT_FAILED",
            ) from failure
        if failure is not None:
            raise failure

    def _filesystem(self, attempt: Attempt, undo: Undo) -> tuple[str, bool]:
        """Return the filesystem type to mount, and whether this command created it."""
        volume, device, mkfs = attempt.request.volume, attempt.device, attempt.request.mkfs
        extents = partial(data_extents, self._address(attempt.request), volume)
        progress = partial(self._report_zero_check, volume)
        content = filesystems.read_content(self._host, device, extents, progress)
        if mkfs:
            if not content.blank:
                raise diagnosis.holds_data(attempt, content)
            undo.append(lambda: self._undo_mkfs(attempt, extents))
            failed = filesystems.make(self._host, device, mkfs)
            if failed is not None:
                raise diagnosis.mkfs_failed(attempt, failed)
            # A completed filesystem is kept.
            undo.pop()
            return mkfs, True
        if not content.filesystem:
            raise diagnosis.no_filesystem(self._host, attempt, content)
        return content.filesystem, False

    def _undo_mkfs(self, attempt: Attempt, extents: Extents) -> None:
        volume = attempt.request.volume
        # Even if the zeroing fails, mkfs must not keep writing after this command exits.
        self._host.end_writing()
        found = self._attachments.find(volume)
        if found is None or found.frozen:
            # The device accepts no writes, so the zeroing would fail or block forever.
            raise ReplError(f"{volume} may hold a partial filesystem.", code="MKFS_FAILED")
        try:
            self._host.zero_out(attempt.device, extents)
        except OSError as error:
            raise ReplError(
                f"{volume} holds a partial filesystem ({error.strerror or error}); "
                f"erase the volume:  {attempt.clearing()}",
                code="MKFS_FAILED",
            ) from error

    def _report_zero_check(self, volume: str, looked_bytes: int, size_bytes: int) -> None:
        looked, size = units.format_size(looked_bytes), units.format_size(size_bytes)
        self._report(f"Checking that {volume} is blank: {looked} of {size}.")

    def _mount(self, attempt: Attempt, kind: str, undo: Undo) -> None:
        request, device, directory = attempt.request, attempt.device, attempt.request.directory
        if request.allow_nonempty:
            # So late, because after a failover the other volume is mounted at the same time.
            devices = {each.volume: each.device for each in self._attachments.all()}
            require_no_volume_below(self._host, directory, devices)
        undo.append(lambda: self._undo_mount(device, directory))
        options = ["-o", request.options] if request.options else []
        if kind == "xfs" and request.if_needed:
            # A service must start on either node, also beside the volume that this one copies.
            options += ["-o", "nouuid"]
        with self._host.watch_kernel_log() as logged:
            ran = self._host.run("mount", "-t", kind, *options, "--", device, directory)
        if ran.status:
            raise diagnosis.mount_failed(self._host, attempt, kind, ran, logged)
        found = mounts.at(self._host.mounts(), directory)
        if found is None or not stack.bottom(device).carries(found):
            self._refuse_other(attempt, found)

    def _refuse_other(self, attempt: Attempt, found: Mount | None) -> None:
        """Unmount what mount(8) mounted in place of the device, and raise ReplError."""
        request, device, directory = attempt.request, attempt.device, attempt.request.directory
        what = f"{found.source} ({found.kind})" if found is not None else "nothing"
        why = f"mount put {what} there instead of {device}"
        if found is not None:
            ran = self._host.run("umount", "--", directory, timeout_s=UNDO_TIMEOUT_S)
            why += f"; not undone: umount: {ran.last_line}" if ran.status else ""
        raise ReplError(
            f"{request.volume} could not be mounted on {directory}.",
            why,
            f"leave out {request.options!r}:  {attempt.again(options='')}"
            if request.options
            else "see what the kernel says:  dmesg | tail",
            code="MOUNT_FAILED",
        )

    def _undo_mount(self, device: str, directory: str) -> None:
        found = mounts.at(self._host.mounts(), directory)
        if found is not None and found in stack.mounts_of([found], device):
            ran = self._host.run("umount", "--", directory, timeout_s=UNDO_TIMEOUT_S)
            if ran.status:
                raise ReplError(f"umount: {ran.last_line}", code="MOUNT_FAILED")

    @contextlib.contextmanager
    def _undoing(self) -> Iterator[Undo]:
        """Collect undo actions. If the block fails, run them and report those that fail."""
        steps: Undo = []
        try:
            yield steps
        except BaseException as failure:
            with self._shield():
                troubles = _undo(steps)
            if troubles and isinstance(failure, ReplError):
                raise type(failure)(
                    failure.what,
                    "; ".join([failure.why, "not undone: " + "; ".join(troubles)]),
                    failure.advice,
                    code=failure.code,
                ) from failure
            for trouble in troubles:
                self._report(f"Not undone: {trouble}")
            raise


def check_options(options: str) -> None:
    """Raise UsageError for mount options that do not belong to mounting a device."""
    words = {word.partition("=")[0].strip() for word in options.split(",")}
    wrong = sorted(words & FORBIDDEN_OPTIONS)
    if wrong or not options.isprintable():
        raise UsageError(
            f"These mount options cannot be used: {options!r}.",
            f"{', '.join(wrong) or 'a control character'} has no meaning for a volume's device",
            Step("see the valid options", "man 8 mount"),
        )


def _second_mount_advice(request: MountRequest, device: str, usage: Usage) -> Steps:
    """Return the advice for a volume that is mounted: a bind mount, where that would help."""
    whole = next(filter(stack.bottom(device).carries, usage.mounted), None)
    is_there = mounts.at(usage.mounted, real_path(request.directory)) is not None
    if whole is None or is_there or request.mkfs:
        return usage.freeing()
    options = "bind,ro" if "ro" in request.options.split(",") else "bind"
    binding = shell.command("mount", "-o", options, whole.point, request.directory)
    return Advice(
        Step("show it there too, and unmount that before a switch", binding),
        Step("or to move it, first", usage.freeing()),
    )


def _undo(steps: Undo) -> list[str]:
    """Run the undo actions, newest first, and return the messages of those that fail."""
    troubles = []
    for step in reversed(steps):
        try:
            step()
        except ReplError as error:
            troubles.append(error.what)
    return troubles
