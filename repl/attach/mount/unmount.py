"""`umount`: unmount a volume, and optionally demote it.

All checks that can run before the unmount run first. A device that `mount` attached is detached,
and the leftovers of a dead monitor are removed.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial

from repl.api.usage import forcing
from repl.attach.attachments import Attachment, Attachments, frozen_refusal
from repl.attach.drivers.force_detach import unmount_lazily
from repl.attach.host import mounts, shell, stack
from repl.attach.host.bounded import wait_until
from repl.attach.host.host import Host
from repl.attach.host.usage import listed, usage_of
from repl.attach.mount import image
from repl.attach.mount.daemon import Volumes
from repl.attach.mount.directories import real_path
from repl.attach.registry import is_snapshot, still_unmounting
from repl.messages.errors import Refused, ReplError
from repl.messages.sanitize import one_line
from repl.messages.steps import Advice, Step

UNCLAIMED_TIMEOUT_S = 3.0
POLL_PAUSE_S = 0.05


@dataclass(frozen=True, slots=True)
class Unmounted:
    """What `umount` did."""

    volume: str
    directory: str
    detached: bool
    demoted: bool
    #: Why unflushed writes were lost; empty if none were.
    lost: str = ""


class Unmounting:
    """`umount` on one node."""

    def __init__(self, attachments: Attachments, volumes: Volumes, host: Host) -> None:
        self._attachments = attachments
        self._volumes = volumes
        self._host = host

    def umount(self, given: str, *, demote: bool = False, force: bool = False) -> Unmounted:
        """Unmount a volume's filesystem; detach what `mount` has attached. Raises ReplError."""
        self._attachments.check_allowed()
        directory = real_path(given)
        attachment = self._at(directory) or self._being_unmounted(directory, force)
        if attachment is None:
            return self._umount_leftover(given, directory, demote=demote, force=force)
        volume = attachment.volume
        with self._attachments.locked(volume, force=force):
            usage = usage_of(self._host, attachment.device)
            is_shared = bool(usage.devices) or len(usage.mounted) > 1
            if demote:
                # A forced unmount removes everything on the device along with it.
                if is_shared and not force:
                    raise Refused(
                        f"{volume} cannot be demoted: it is {usage.words}.",
                        "a secondary serves no device",
                        usage.demoting(volume),
                        code="DEVICE_IN_USE",
                    )
                self._check_demotion(given, attachment)
            if force:
                lost = "it was force-detached" + (
                    f": {attachment.frozen}" if attachment.frozen else ""
                )
                self._attachments.detach(volume, force=True)
                self._remove_kept(usage.mounted)
                detached = True
            else:
                if why := self._attachments.await_thaw(volume, attachment.frozen):
                    command = f"{_command(given, demote)} --force"
                    raise frozen_refusal(volume, why, command)
                self._unmount(volume, directory, attachment.device, demote)
                # A directory can have several mounts of the device on top of each other.
                is_shared = bool(usage_of(self._host, attachment.device).steps)
                if not is_shared:
                    self._await_unclaimed(attachment.device)
                keep = not demote and (is_shared or attachment.made_by != "mount")
                detached, lost = self._detach_unless_kept(volume, keep)
            self._host.unprotect_point(directory)
            if demote:
                self._demote(volume, directory)
        return Unmounted(volume, directory, detached, demote, lost)

    def _remove_kept(self, mounted: Sequence[mounts.Mount]) -> None:
        """Unmount those of the mounts that a force-detach has left (see `Record.keeps_mounts`)."""
        for mount in reversed(mounted):
            if mount in self._host.mounts():
                unmount_lazily(self._host, mount)

    def _detach_unless_kept(self, volume: str, keep: bool) -> tuple[bool, str]:
        """Return whether the volume is detached now, and why data was lost."""
        found = self._attachments.find(volume)
        if found is None or not found.served:
            return True, "its device was force-detached during the unmount"
        if keep:
            return False, ""
        try:
            self._attachments.detach(volume)
        except ReplError as error:
            if error.code != "WRITES_LOST":
                raise
            return True, error.why
        return True, ""

    def _being_unmounted(self, directory: str, force: bool) -> Attachment | None:
        """Return the attachment that another umount of this directory is still flushing.

        Raises Refused (ATTACH_BUSY) if there is one, unless `force` is set.
        """
        for attachment in self._attachments.all():
            unmount = self._attachments.folder(attachment.volume).unmount()
            if unmount is not None and unmount.directory == directory:
                if not force:
                    raise still_unmounting(attachment.volume, unmount)
                return attachment
        return None

    def _umount_leftover(
        self, given: str, directory: str, *, demote: bool, force: bool
    ) -> Unmounted:
        """Unmount a dead monitor's device. Raises Refused (NOT_MOUNTED) for any other mount."""
        found = mounts.at(self._host.mounts(), directory)
        left = self._attachments.left_with(found) if found is not None else None
        if found is None or left is None:
            raise self._not_ours(given, directory, demote)
        volume = left.volume
        with self._attachments.locked(volume):
            if demote:
                dead = Attachment(volume, found.source, "", "mount")
                self._check_demotion(given, dead)
            if left.works and not force:
                # repl-mount@.service runs this when the monitor dies, under running programs.
                self._host.protect_points([found])
                self._unmount(volume, directory, found.source, demote)
                self._await_unclaimed(found.source)
            self._attachments.clear_leftovers(volume, force=force)
            self._remove_kept([found])
            if force:
                self._host.unprotect_point(directory)
            if demote:
                self._demote(volume, directory)
        lost = "" if left.works and not force else "the monitor of its device was dead"
        return Unmounted(volume, directory, True, demote, lost)

    def _at(self, directory: str) -> Attachment | None:
        table = self._host.mounts()
        found = mounts.at(table, directory)
        if found is None:
            return None
        for attachment in self._attachments.all():
            if found in stack.mounts_of(table, attachment.device):
                return attachment
        return None

    def _not_ours(self, given: str, directory: str, demote: bool) -> Refused:
        mounted = mounts.at(self._host.mounts(), directory)
        if mounted is None:
            return Refused(
                f"Nothing is mounted on {given}.",
                "it was never mounted, is already unmounted, or was force-detached because "
                "the daemon was gone or another node became primary",
                self._what_to_unmount(given, demote),
                code="NOT_MOUNTED",
            )
        name = image.name_of(mounted)
        return Refused(
            f"The filesystem on {given} is not an attached volume.",
            one_line(f"it is {name or mounted.source} ({mounted.kind})"),
            shell.command("umount", directory) if name else self._what_to_unmount(given, demote),
            code="NOT_MOUNTED",
        )

    def _what_to_unmount(self, given: str, demote: bool) -> str:
        """Return the commands that the operator may have meant by `given`, which is no mount."""
        commands = []
        # The command line has made a volume's name into a path below the working directory.
        bare_name = "" if os.path.lexists(given) else os.path.basename(given)
        attached = list(self._attachments.all())
        for attachment in attached:
            volume = attachment.volume
            usage = usage_of(self._host, attachment.device)
            is_demoted = demote and not is_snapshot(volume)
            release = usage.demoting(volume) if is_demoted else usage.freeing()
            if volume == bare_name or attachment.device == given:
                return f"to release {volume}:  {release or f'replctl detach {volume}'}"
            # A volume that is in use elsewhere has nothing to do with this directory.
            if is_demoted and not usage.steps:
                commands.append(release)
        if demote:
            # A primary that is already unmounted and detached only needs the demotion.
            names = {each.volume for each in attached}
            with contextlib.suppress(ReplError):
                left = [name for name in self._volumes.primaries() if name not in names]
                commands += [f"replctl demote {name}" for name in left]
        if not commands:
            return "see where this node's volumes are mounted:  replctl status"
        return "to demote a volume that is not mounted:  " + "   or   ".join(commands[:8])

    def _check_demotion(self, given: str, attachment: Attachment) -> None:
        """Refuse before unmounting if the daemon would refuse the demotion afterwards."""
        volume = attachment.volume
        self._volumes.role(volume)
        pid = attachment.monitor_pid
        clients = self._volumes.other_clients(volume, pid, attachment.clients, demoting=True)
        if clients:
            umount = _command(given, demote=False)
            detach = f"replctl detach {volume} && " if attachment.made_by == "attach" else ""
            raise Refused(
                f"{volume} cannot be demoted: its export has other clients.",
                f"attached: {', '.join(clients[:8])}; it is still mounted",
                Advice(
                    Step("stop them, then", f"{umount} --demote"),
                    Step(
                        "or drop them",
                        f"{umount} && {detach}replctl demote {volume} --drop-clients",
                        loses="what they have not synced",
                    ),
                ),
                code="DEMOTE_CLIENTS",
            )

    def _demote(self, volume: str, directory: str) -> None:
        try:
            self._volumes.demote(volume)
        except ReplError as error:
            raise type(error)(
                error.what,
                f"{error.why}; {directory} is unmounted and {volume} is detached already",
                Advice(error.advice, Step("the remaining step", f"replctl demote {volume}")),
                code=error.code,
            ) from error

    def _await_unclaimed(self, device: str) -> None:
        """Wait a moment for a filesystem that was just unmounted to be gone in other namespaces."""
        wait_until(lambda: not self._host.is_claimed(device), UNCLAIMED_TIMEOUT_S, POLL_PAUSE_S)

    def _unmount(self, volume: str, directory: str, device: str, demote: bool) -> None:
        note = partial(self._attachments.folder(volume).note_unmount, directory)
        ran = self._host.run("umount", "--", directory, started=note)
        if not ran.status:
            return
        usage = usage_of(self._host, device, below=directory)
        points = [mount.point for mount in usage.mounted]
        below = [point for point in points if point.startswith(f"{directory}/")]
        images = [point for point in points if point not in below]
        holders = self._host.holders([directory])
        users = [*holders, *usage.devices]
        reasons = [f"mounted below it: {listed(below)}"] if below else []
        reasons += [f"a file in it is mounted on {listed(images)}"] if images else []
        reasons += [f"in use by {listed(users)}"] if users else []
        again = _command(directory, demote)
        command = shell.chain(*usage.steps, again)
        advice = Advice(Step(command=command))
        if holders or not usage.steps:
            advice = Advice(Step("stop its users, then", command), forcing(again))
        raise Refused(
            f"{volume} could not be unmounted from {one_line(directory)}.",
            "; ".join(reasons) or ran.last_line,
            advice,
            code="MOUNT_BUSY",
        )


def _command(directory: str, demote: bool) -> str:
    return shell.command("replctl", "umount", directory, *(["--demote"] if demote else []))
