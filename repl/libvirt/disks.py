"""Attach, release and take over the volumes of one guest.

Each device is a hold, also on the primary's node, so it outlasts a failover and can be fenced.
"""

from __future__ import annotations

import contextlib
import time
from pathlib import Path
from typing import Final

from repl.api.client import NODES_AWAY, Client
from repl.api.commands import DepartingGuests
from repl.api.status import holders_of, read_node, read_volume
from repl.attach import operations
from repl.attach.attachments import after_sync
from repl.attach.holding import Hold
from repl.attach.host.host import Host
from repl.attach.registry import LINKS_NAME, Folder, folders
from repl.libvirt import virsh
from repl.libvirt.arrivals import Arrival
from repl.libvirt.domain import Domain
from repl.libvirt.tokens import new_token, store_token, token_path
from repl.messages.errors import (
    DaemonUnreachable,
    NoSuchThing,
    Refused,
    ReplError,
    UsageError,
    from_json,
)
from repl.messages.fences import describe_hold
from repl.messages.steps import Advice, Step

#: The file in an attachment's folder that has the UUID of its guest. It goes with the device.
GUEST_NAME: Final = "guest"
#: How long a guest waits for the daemon and the primaries, as at a boot or during a failover.
PRIMARY_WAIT_S: Final = 30.0
POLL_PAUSE_S: Final = 0.3


class GuestDisks:
    """The volumes of a guest, as this node sees them. Each method raises ReplError."""

    def __init__(self, client: Client, run: Path, domain: Domain) -> None:
        self._client = client
        self._run = run
        self._domain = domain

    def volumes(self) -> list[str]:
        """Return the volumes that the guest's XML names."""
        return self._domain.volumes(self._run / LINKS_NAME)

    def attach(self, arrival: Arrival | None) -> None:
        """Give the guest a new device for each volume. `arrival` is None unless it migrates here.

        All volumes are checked before the first is attached. After a failure, libvirt calls the
        hook again, and `release` removes the devices that were made.
        """
        volumes = self.volumes()
        if not volumes:
            return
        self._await_primaries(volumes)
        node = read_node(self._client.status())["node"]
        others = {}
        for volume in volumes:
            self._check_device(volume)
            others[volume] = [each for each in self._holders(volume) if each != node]
        if arrival:
            self._check_bypasses_cache()
            source = self._only_holder(others)
            self._check_is_source(source, arrival)
            token = self._domain.token
        else:
            source = ""
            # A token in the definition may also be that of an older copy.
            token = new_token()
            self._check_no_other_holder(node, others)
        for volume in volumes:
            # An earlier device may have partitions or a cache. This is refused while it is in use.
            # A migration also ends a hold that a crash has left here, and then joins anew.
            if arrival or Folder(self._run, volume).load() is not None:
                self._detach(volume)
            operations.attach(self._client, volume, hold=True, beside=source, no_partitions=True)
            self._claim(volume)
            store_token(Folder(self._run, volume), token)
        if not arrival:
            # libvirt lets the hook change the XML of a migration, but not that of a start.
            virsh.set_token_soon(self._domain, token, token_path(Folder(self._run, volumes[0])))

    def renew_token(self) -> None:
        """Give a new token to the guest, which runs here, and to each of its devices."""
        volumes = self.volumes()
        for volume in volumes:
            self._check_device(volume)
            self._check_is_open(volume)
        token = new_token()
        virsh.set_token(self._domain, token)
        for volume in volumes:
            store_token(Folder(self._run, volume), token)

    def release(self) -> list[ReplError]:
        """Detach the guest's volumes and end this node's holds. Return what has failed.

        The XML has the disks that were plugged in later, and the claims have those that were
        unplugged. The devices of other guests stay, and so do those that are no holds.
        libvirt never repeats this call, so the daemon completes what cannot finish now.
        """
        claimed = [
            folder.volume for folder in folders(self._run) if _guest_of(folder) == self._domain.uuid
        ]
        volumes = list(claimed)
        # With such an XML, `attach` has made no device.
        with contextlib.suppress(UsageError):
            volumes += [each for each in self.volumes() if each not in volumes]
        failures = []
        for volume in volumes:
            try:
                self._check_device(volume)
            except Refused:
                continue
            try:
                # A device that is in use without a claim may be why the guest has failed to start.
                self._detach(volume, deferred=volume in claimed)
            except NoSuchThing:
                continue
            except ReplError as error:
                failures.append(error)
        return failures

    def take_over(self) -> None:
        """Make this node the only holder of each volume. A device that it has keeps working."""
        volumes = self.volumes()
        self._await_primaries(volumes)
        node = read_node(self._client.status())["node"]
        # A volume that is missing or in use here stops the command before it has fenced any node.
        for volume in volumes:
            self._client.volume(volume)
            self._check_device(volume)
        for volume in volumes:
            after_sync(Hold(self._client, volume, node, force=True, stale=0).acquire)

    def _await_primaries(self, volumes: list[str]) -> None:
        """Wait a while until each volume has a primary. If one has none, the next step says why."""
        deadline_s = time.monotonic() + PRIMARY_WAIT_S
        for volume in volumes:
            while not self._has_primary(volume) and time.monotonic() < deadline_s:
                time.sleep(POLL_PAUSE_S)

    def _has_primary(self, volume: str) -> bool:
        try:
            return read_volume(self._client.volume(volume))["export"]["primary"] is not None
        except ReplError as error:
            if isinstance(error, DaemonUnreachable) or error.code in NODES_AWAY:
                return False
            raise

    def _holders(self, volume: str) -> list[str]:
        return [hold["node"] for hold in holders_of(read_volume(self._client.volume(volume)))]

    def _check_device(self, volume: str) -> None:
        """Raise Refused if this node has a device of the volume that is not for this guest."""
        folder = Folder(self._run, volume)
        record = folder.load()
        if record is None:
            return
        guest = _guest_of(folder)
        if guest and guest != self._domain.uuid:
            raise self._used_by(volume, guest)
        if not record.holder:
            raise Refused(
                f"The guest {self._domain.argument} cannot use {volume}.",
                "this node has attached it without a hold, and a failover would end that device",
                f"stop its users, and start the guest again after:  replctl detach {volume}",
                code="DEVICE_IN_USE",
            )

    def _check_no_other_holder(self, node: str, others: dict[str, list[str]]) -> None:
        held = [
            f"{volume} is {describe_hold(holder)}"
            for volume, holders in others.items()
            for holder in holders
        ]
        if held:
            guest = self._domain.argument
            raise Refused(
                f"The guest {guest} cannot start on {node}.",
                ", and ".join(held),
                Advice(
                    "if the guest runs there, migrate it or shut it down",
                    Step(
                        "if that node has failed, take the disks over",
                        f"replctl guest take-over {guest}",
                        node=node,
                        loses="the guest's unsynced writes",
                    ),
                ),
                code="VOLUME_HELD",
            )

    def _only_holder(self, others: dict[str, list[str]]) -> str:
        """Return the one other node that holds all volumes, as a source does. Raises Refused."""
        guest = self._domain.argument
        what = f"The guest {guest} cannot migrate to this node."
        for volume, holders in others.items():
            if not holders:
                raise Refused(
                    what,
                    f"no other node holds {volume}, so the guest's device has failed or is no hold",
                    f"shut the guest down, and start it again:  virsh start {guest}",
                    code="HOLD_LOST",
                )
        nodes = sorted({holder for holders in others.values() for holder in holders})
        if len(nodes) > 1:
            raise Refused(
                what,
                f"its volumes are attached on several nodes: {', '.join(nodes)}",
                Advice(
                    "wait until the other migration has ended",
                    Step(
                        "if one of those nodes has failed",
                        f"replctl guest take-over {guest}",
                        where="the node where the guest runs",
                        loses="what the failed node has not synced",
                    ),
                ),
                code="VOLUME_HELD",
            )
        return nodes[0]

    def _check_bypasses_cache(self) -> None:
        """Raise Refused if a host's page cache could hide or undo writes of the other host."""
        if cached := self._domain.cached_volumes(self._run / LINKS_NAME):
            guest = self._domain.argument
            raise Refused(
                f"The guest {guest} cannot migrate to this node.",
                f"it uses {cached[0]} through the host's page cache, which does not see the "
                "writes of another host",
                "give that disk's driver cache='none', and then shut the guest down and start it. "
                f"On the migration's source:  virsh edit {guest}",
                code="ATTACH_IMPOSSIBLE",
            )

    def _check_is_source(self, holder: str, arrival: Arrival) -> None:
        """Raise Refused unless the copy that arrives is the one that uses the holder's devices.

        libvirt does not name a migration's source. If it were a node that has lost the disks, its
        old copy of the guest would get working disks beside the new one.
        """
        guest = self._domain.argument
        what = f"The guest {guest} cannot migrate to this node."
        try:
            answer = self._client.run(DepartingGuests(node=holder))
        except ReplError as error:
            raise Refused(
                what,
                f"{holder} holds its volumes, and has not confirmed that it is the source. "
                f"{error.what} {error.why}",
                error.advice,
                code="VOLUME_HELD",
            ) from error
        if self._domain.uuid not in answer["guests"]:
            raise Refused(
                what,
                f"{holder} holds its volumes and is not migrating it, so this copy has lost them",
                f"end this copy. On the migration's source:  virsh destroy {guest}",
                code="HOLD_LOST",
            )
        for volume in self.volumes():
            if not arrival.source_token or answer["tokens"].get(volume) != arrival.source_token:
                raise Refused(
                    what,
                    f"{holder} holds {volume}, and this copy of the guest does not have the token "
                    "of that device. It has lost the disk, or the disk was plugged in later",
                    Advice(
                        Step(
                            f"if the migration's source is not {holder}, end the guest there",
                            where="the source",
                        ),
                        Step(
                            "otherwise migrate it again after this",
                            f"replctl guest renew-token {guest}",
                            node=holder,
                        ),
                    ),
                    code="HOLD_LOST",
                )

    def _check_is_open(self, volume: str) -> None:
        """Raise Refused unless a process uses the volume's present device.

        A guest that has lost a disk keeps the failed device, even if this node has a new one.
        """
        found = operations.attachments(self._client).find(volume)
        if found is not None:
            monitor = f"{found.monitor_pid} ("
            if any(not each.startswith(monitor) for each in Host().holders([found.device])):
                return
        guest = self._domain.argument
        raise Refused(
            f"The guest {guest} does not use a working device of {volume} on this node.",
            "it does not run here, or its device has failed and its memory is out of date",
            Step(
                "if it runs here, end it, and then start it again",
                f"virsh destroy {guest}",
                loses="what the guest has not synced",
            ),
            code="HOLD_LOST",
        )

    def _detach(self, volume: str, *, deferred: bool = False) -> None:
        """Remove this node's device and its hold, if it has them."""
        try:
            result = operations.detach(self._client, volume, deferred=deferred)
        except Refused as refusal:
            if refusal.code == "NOT_ATTACHED":
                return
            raise
        if "pending" in result and not result["detached"]:
            raise from_json(result["pending"])
        for warning in result.get("warnings", ()):
            raise ReplError(
                f"{volume} is detached, but not released.",
                warning,
                f"replctl status {volume}",
                code="VOLUME_HELD",
            )

    def _claim(self, volume: str) -> None:
        """Record that the device is this guest's. Of two guests that start at once, one fails."""
        folder = Folder(self._run, volume)
        try:
            # A symbolic link gets its name and its content in one step.
            (folder.path / GUEST_NAME).symlink_to(self._domain.uuid)
        except FileExistsError:
            raise self._used_by(volume, _guest_of(folder)) from None
        except OSError as error:
            raise ReplError(
                f"{volume} could not be attached.",
                f"{folder.path}: {error.strerror}",
                f"see {folder.log_path}",
                code="ATTACH_FAILED",
            ) from error

    def _used_by(self, volume: str, other_uuid: str) -> Refused:
        return Refused(
            f"The guest {self._domain.argument} cannot use {volume}.",
            f"it is attached on this node for the guest with the UUID {other_uuid}",
            f"shut that guest down. If it no longer uses the volume:  replctl detach {volume}",
            code="DEVICE_IN_USE",
        )


def _guest_of(folder: Folder) -> str:
    """Return the UUID of the guest for which the hook has made the device, or ""."""
    try:
        return str((folder.path / GUEST_NAME).readlink())
    except OSError:
        return ""
