"""A volume as the source of a backup: a snapshot that lasts as long as the backup does."""

from __future__ import annotations

import contextlib
import dataclasses
import time
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final

from repl.api.client import Client
from repl.api.commands import MetadataDump, SnapshotCreate, SnapshotDelete, SnapshotList, VerifyShow
from repl.api.replicas import is_follower
from repl.api.schema import DifferenceStatus, LineStatus, VerifyStatus, conform
from repl.api.snapshots import SnapshotTicket, doubt_of, export_description
from repl.api.standby import RESTORED_STEM, snapshot_name
from repl.api.status import read_volume
from repl.attach.client.connect import Connect, NoConnection
from repl.attach.client.export_image import ExportImage
from repl.attach.client.extents import changed_extents, data_extents, extents_without_digests
from repl.attach.daemon_volumes import DaemonVolumes
from repl.backup.history.twins import SNAPSHOT_STEM
from repl.backup.store.manifest import ID_PATTERN, Manifest, new_id
from repl.backup.taking.create import Ranges
from repl.backup.taking.primary_client import PrimaryClient
from repl.messages.errors import Refused, ReplError
from repl.messages.steps import Advice, Step

#: How long the daemon may take to serve a new snapshot, or to notice that its client has left.
SETTLE_S: Final = 10.0
POLL_PAUSE_S: Final = 0.1
ATTEMPTS: Final = 3


class SnapshotSource:
    """A `Source`. Its connection keeps the snapshot from deletion. Raises NoConnection."""

    def __init__(self, client: Client, address: str, volume: str, entry: dict[str, Any]) -> None:
        self._client = client
        self._address = address
        self._export = f"{volume}@{entry['name']}"
        listing = client.run(SnapshotList(), volume)
        self._bookmarks: dict[str, str] = listing.get("bookmarks", {})
        self._restored: list[str] = listing.get("restored", [])
        self._dial: Connect | None = None
        #: A link to another node outlasts its socket, and keeps the snapshot in use.
        self._links = contextlib.ExitStack()
        if isinstance(client, PrimaryClient):
            ticket = SnapshotTicket(entry["name"], entry["id"])
            self._dial = client.dialer(volume, listing["node"], ticket, self._links)
        description = export_description(entry["id"])
        try:
            self._image = ExportImage(address, self._export, description, connect=self._dial)
        except NoConnection:
            self._links.close()
            raise
        made_at_s, size_bytes = entry["made_at_s"], self._image.size_bytes
        origin = entry["name"], entry["id"], listing["node"], listing["volume_id"]
        self._new = Manifest(new_id(made_at_s), volume, made_at_s, size_bytes, *origin)
        self._order: int = entry.get("order", 0)

    def label(self, line: LineStatus, generation: int, carried: dict[str, Any]) -> None:
        """Add to the manifest what the snapshot does not tell."""
        self._new = dataclasses.replace(
            self._new,
            line=line["id"],
            parent_line=line["parent"],
            root_line=line["root"],
            position=[generation, self._order],
            **carried,
        )

    def redescribe(self, manifest: Manifest) -> None:
        self._new = manifest

    def restored(self) -> list[str]:
        """Return the ids of the backups that were restored onto the volume, as far as it knows."""
        names = (name for name, found in self._bookmarks.items() if found in self._restored)
        return list(filter(ID_PATTERN.fullmatch, (n.removeprefix(RESTORED_STEM) for n in names)))

    def describe(self) -> Manifest:
        return self._new

    def read(self, offset: int, length: int) -> bytes:
        try:
            return self._image.read(offset, length)
        except OSError as error:
            volume, node = self._new.volume, self._new.node
            if (at := self._damage_in(offset, length)) is not None:
                raise ReplError(
                    f"The backup of {volume} is not published.",
                    f"byte {at} is damaged on {node}, and no other replica supplies it",
                    f"heal it, or see what has the lost data:  replctl verify {volume} --heal",
                    code="DATA_DAMAGED",
                ) from error
            raise ReplError(
                f"The backup of {self._new.volume} is not published.",
                f"{self._export} cannot be read: it is damaged, it was deleted to free space, or "
                "the daemon is unreachable",
                Advice(
                    Step("see the cause", "replctl events"),
                    Step("then repeat the backup on either node", where="either node"),
                ),
                code="SNAPSHOT_FAILED",
            ) from error

    def _damage_in(self, offset: int, length: int) -> int | None:
        """Return the first byte of a range that is listed as damaged on this node."""
        with contextlib.suppress(ReplError):
            for each in listed_damage(self._client, self._new.volume):
                is_here = each["lost"] or each["damaged_on"] == self._new.node
                start = max(offset, each["offset"])
                if is_here and start < min(offset + length, each["offset"] + each["length"]):
                    return start
        return None

    def data(self) -> Ranges:
        return data_extents(self._address, self._export, self._new.size_bytes, self._dial)

    def unchecked(self) -> Ranges:
        """Return the ranges that the replica has no digests for."""
        size_bytes = self._new.size_bytes
        return extents_without_digests(self._address, self._export, size_bytes, self._dial)

    def changes_since(self, older: Manifest) -> Ranges | None:
        # NBD knows a bookmark only by its name, which a later snapshot may have taken.
        name = snapshot_name(older.id)
        if self._bookmarks.get(name) not in self._restored:
            name = older.snapshot_name
            if self._bookmarks.get(name) != older.snapshot_id:
                return None
        return self._changes(name, self._bookmarks[name], self._new.size_bytes)

    def _changes(self, name: str, snapshot_id: str, size_bytes: int) -> Ranges:
        yield from changed_extents(self._address, self._export, size_bytes, name, self._dial)
        if bookmarks_of(self._client, self._new.volume).get(name) != snapshot_id:
            yield 0, size_bytes

    def close(self) -> None:
        self._image.close()
        self._links.close()


def bookmarks_of(client: Client, volume: str) -> dict[str, str]:
    """Return the snapshot's id for the name of each of a replica's bookmarks."""
    found: dict[str, str] = client.run(SnapshotList(), volume).get("bookmarks", {})
    return found


def listed_damage(client: Client, volume: str) -> list[DifferenceStatus]:
    """Return the ranges that are listed as damaged or as different, on either replica."""
    return conform(VerifyStatus, client.run(VerifyShow(), volume)["verify"])["ranges"]


def line_of(client: Client, volume: str) -> LineStatus:
    status = client.volume(volume)
    # A daemon of 0.3 knows only the first line.
    first = status.get("volume_id", "") or client.run(SnapshotList(), volume)["volume_id"]
    return conform(LineStatus, status.get("line") or {"id": first, "root": first})


def volume_ids(client: Client) -> dict[str, str]:
    """Return the id of each of this node's volumes by its name. Raises ReplError.

    A blank one has "", and so has one whose metadata cannot be read.
    """
    return {
        each["name"]: each["volume_id"] if "volume_id" in each else _stored_id(client, each["name"])
        for each in client.status()["volumes"]
        if not each.get("is_former")  # its name is another volume's by now
    }


def _stored_id(client: Client, volume: str) -> str:
    """Return the id of a volume that is not open, whose status therefore has none."""
    with contextlib.suppress(ReplError):
        if volume_id := client.run(MetadataDump(), volume)["metadata"]["facts"]["volume_id"]:
            return f"{volume_id:016x}"
    return ""


def is_foreign(client: Client, volume: str, backup: Manifest) -> bool:
    """Return whether a backup is of another volume, and was never restored onto this one."""
    listing = client.run(SnapshotList(), volume)
    is_restored = listing["bookmarks"].get(snapshot_name(backup.id)) in listing["restored"]
    return backup.volume_id not in ("", listing["volume_id"]) and not is_restored


@contextlib.contextmanager
def snapshots_of(
    client: Client,
    readers: Mapping[str, Client],
    carried: Mapping[str, dict[str, Any]],
    warn: Callable[[str], None],
) -> Iterator[list[SnapshotSource]]:
    """Take one snapshot of these volumes, and delete it afterwards.

    readers: by volume, the client that answers for the replica which is to be read.
    carried: by volume, further fields of the manifest.
    """
    first, *others = readers
    address = DaemonVolumes(client).address(first)
    for volume, reader in readers.items():
        _prepare(reader, volume)
    for _ in range(ATTEMPTS):
        name = SNAPSHOT_STEM + new_id(int(time.time()))
        with contextlib.ExitStack() as afterwards:
            lines = {volume: line_of(reader, volume) for volume, reader in readers.items()}
            for volume, reader in readers.items():
                afterwards.callback(_delete, reader, volume, name, warn)
            request = SnapshotCreate(name=name, together=",".join(others), for_backup=True)
            if doubt := doubt_of(client, first, client.run(request, first)):
                warn(doubt)
            sources = []
            for volume, reader in readers.items():
                if (source := connect(reader, address, volume, name)) is None:
                    break
                afterwards.callback(source.close)
                if lines[volume] != line_of(reader, volume):
                    break  # it is not known in which line the snapshot was cut
                generation = reader.volume(volume)["generation"]["counter"]
                source.label(lines[volume], generation, carried[volume])
                sources.append(source)
            else:
                yield sources
                return
    raise Refused(
        f"{volume} is not backed up.",
        f"its snapshot was deleted or lost {ATTEMPTS} times before it could be read",
        "see the cause:  replctl events",
        code="SNAPSHOT_FAILED",
    )


def _prepare(client: Client, volume: str) -> None:
    """Refuse a replica that cannot be backed up, and delete the snapshots of killed backups.

    Those of running backups are in use, and stay.
    """
    status = client.volume(volume)
    if is_follower(read_volume(status)):
        raise Refused(
            f"{volume} is not backed up on this node.",
            "its replica is the follower, which cannot know whether it still gets every write",
            Step("repeat the command on its primary, once it has one", f"replctl list {volume}"),
            code="BACKUP_ON_FOLLOWER",
        )
    if status.get("standby"):
        raise Refused(
            f"{volume} is not backed up.",
            "it is a standby, so its backup would pass for a newer one of its source",
            f"back the source up, or first:  replctl backup activate {volume}",
            code="IS_STANDBY",
        )
    for entry in client.run(SnapshotList(), volume)["snapshots"]:
        if entry["kind"] == "backup":
            with contextlib.suppress(ReplError):
                client.run(SnapshotDelete(name=entry["name"]), volume)


def connect(client: Client, address: str, volume: str, name: str) -> SnapshotSource | None:
    """Return None if the snapshot is gone. Another backup may have taken it for a killed one's."""
    ends_s = time.monotonic() + SETTLE_S
    while True:
        listed = client.run(SnapshotList(), volume)["snapshots"]
        if (entry := next((each for each in listed if each["name"] == name), None)) is None:
            return None
        try:
            return SnapshotSource(client, address, volume, entry)
        except NoConnection as error:
            if time.monotonic() > ends_s:
                raise Refused(
                    f"{volume} cannot be backed up on this node.",
                    str(error),
                    Advice(
                        Step(
                            "run the backup on a node that is in sync",
                            where="a node that is in sync",
                        ),
                        Step("to see which is", f"replctl status {volume}"),
                    ),
                    code="SNAPSHOT_NOT_HELD",
                ) from error
        time.sleep(POLL_PAUSE_S)


def _delete(client: Client, volume: str, name: str, warn: Callable[[str], None]) -> None:
    ends_s = time.monotonic() + SETTLE_S
    while True:
        try:
            client.run(SnapshotDelete(name=name), volume)
            return
        except ReplError as error:
            if error.code == "NO_SUCH_SNAPSHOT":
                return
            if error.code != "SNAPSHOT_IN_USE" or time.monotonic() > ends_s:
                warn(f"the snapshot {name} may stay until the next backup ({error.code})")
                return
        time.sleep(POLL_PAUSE_S)
