"""Make each volume of a store again, in the cluster's catalogue.

A volume's snapshots tell how far an earlier run has come:

- It is blank, or has a blank `before-restore` snapshot: the restore has not been seen to end.
- It has the bookmark of a restore, and no such snapshot: the data is there.

A replica that has moved lacks that bookmark. So the store also gets a note under the volume's id.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final

from repl.api import cluster_commands as commands
from repl.api import orders
from repl.api.client import Client
from repl.api.commands import SnapshotDelete, SnapshotList
from repl.api.standby import RESTORED_STEM, SALVAGED_STEM
from repl.attach.client.extents import data_extents
from repl.backup import carried, choosing, lines, onto_volume
from repl.backup.apply import Target, has_data
from repl.backup.manifest import ID_PATTERN, Manifest
from repl.backup.observer import Observer
from repl.backup.restore import lost_ranges
from repl.backup.standby import make_room
from repl.backup.store import Damaged, Store
from repl.messages.errors import DaemonUnreachable, NoSuchThing, Refused, ReplError, UsageError

#: Who may connect. It applies before the data is there.
_GUARD: Final = "clients"
_UNDO_STEM: Final = "before-restore-"
RESTORES: Final = "restores"


@dataclass(slots=True)
class VolumeRestore:
    """One volume's part of the run."""

    name: str
    backup: Manifest | None = None
    is_restored_now: bool = False
    is_salvaged: bool = False
    has_pvc: bool = False
    lost: list[dict[str, int]] = field(default_factory=list)
    #: The settings that wait for consent, and the words KEY=VALUE of those that it has not got.
    offered: list[list[str]] = field(default_factory=list)
    off: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    error: ReplError | None = None

    def to_json(self) -> dict[str, Any]:
        return {
            "volume": self.name,
            "id": self.backup and self.backup.id,
            "changed": self.is_restored_now,
            "salvaged": self.is_salvaged,
            "lost": self.lost,
            "off": self.off,
            "notes": self.notes,
            "error": self.error and self.error.to_json(),
        }


def volumes_to_restore(
    store: Store, ids: tuple[str, ...]
) -> tuple[list[VolumeRestore], list[Damaged]]:
    """Return the store's volumes, and the unreadable manifests that may be of further ones.

    Each of `ids` takes the place of its volume's latest backup. Raises ReplError.
    """
    chosen = [choosing.named(store, each) for each in ids]
    if len({each.volume for each in chosen}) < len(chosen):
        why = "two of the backups are of one volume"
        raise UsageError("Nothing is restored.", why, f"replctl backup list {store.backend.words}")
    damages: list[Damaged] = []
    names = sorted({each.volume for each in store.manifests(damages.append)})
    tags = set(map(store.tag, names))
    placed = {each.id for each in store.index() if each.volume in tags} if damages else set()
    nameless = [each for each in damages if each.key.partition("/")[2] not in placed]
    if not names:
        raise nameless[0] if nameless else choosing.no_backup(store, "any volume")
    volumes = [VolumeRestore(n, next((b for b in chosen if b.volume == n), None)) for n in names]
    return volumes, nameless


class ClusterRestore:
    """One run on this node. `announce` takes each backup before it is written."""

    def __init__(
        self, client: Client, store: Store, observer: Observer, announce: Callable[[Manifest], None]
    ) -> None:
        self._client = client
        self._store = store
        self._observer = observer
        self._announce = announce
        try:
            self._node: str = orders.request(client, commands.ClusterList())["node"]
        except ReplError as error:
            if error.code == "NO_CATALOGUE":
                error.next_step = (
                    "define each volume in the files, and on its primary:  replctl backup restore "
                    f"{store.backend.words} VOL@latest --volume VOL"
                )
            raise
        #: The volumes that this run has found restored with a replica here.
        self._movable: list[str] = []

    def _order(
        self, kind: type[commands.OrderCommand], name: str, timeout_s: float | None, **more: Any
    ) -> None:
        with self._observer.waiting(name) as show:
            orders.order(self._client, kind, name, timeout_s, False, show, name=name, **more)

    def _entry(self, name: str) -> dict[str, Any] | None:
        listed = orders.request(self._client, commands.ClusterList())["volumes"]
        return next((each for each in listed if each["name"] == name), None)

    def bring_back(self, volume: VolumeRestore) -> None:
        """Give a volume its data and its plain settings. Raises ReplError."""
        try:
            self._bring_back(volume)
        except Damaged as error:
            error.next_step += "\nrepeat this command with --salvage, or with an older backup's id"
            raise

    def _bring_back(self, volume: VolumeRestore) -> None:
        name, store = volume.name, self._store
        entry = self._entry(name)
        if entry is None or entry.get("is_creating"):
            volume.backup = volume.backup or choosing.latest(store, name)
            self._create(volume.backup)
        own_id: str = self._client.volume(name).get("volume_id", "")
        note_key = f"{RESTORES}/{store.tag(own_id)}"
        if (held := store.note(note_key).get("held") or self._held(name)) is None:
            if volume.backup is None and self._is_source(name, own_id):
                volume.notes.append("it is left as it is, because the latest backup is its own.")
                return
            # A schedule may have backed the blank volume up already.
            volume.backup = volume.backup or choosing.latest(store, name, other_than=own_id)
            self._fill(volume, volume.backup)
            held = SALVAGED_STEM * volume.is_salvaged + volume.backup.id
        else:
            held_id = held.removeprefix(SALVAGED_STEM)
            if volume.backup is not None and volume.backup.id != held_id:
                raise has_data(self._store, name)
            volume.is_salvaged = held != held_id
            volume.backup = next(store.manifests_of([held_id]), None)
            self._observer.say(f"{name} has got backup {held_id} before.")
        with contextlib.suppress(ReplError):  # the store may be read-only
            if own_id:  # otherwise the note would count for every volume without an id
                store.write_note(note_key, {"held": held})
        self._movable.append(name)
        self._settle(volume)

    def _is_source(self, name: str, own_id: str) -> bool:
        """Return whether no other volume of this name has a backup that this one lacks."""
        heads = [each[0] for each in lines.by_line(self._store.manifests(lambda _: None, name))]
        return {each.volume_id for each in lines.contenders(heads)} == {own_id}

    def _create(self, backup: Manifest) -> None:
        """Create a blank volume that is primary here, because only a primary is restored onto."""
        name, guard = backup.volume, backup.settings.get(_GUARD)
        settings = carried.word(_GUARD, guard) if guard else ""

        def attempt(*nodes: str) -> None:
            self._order(
                commands.ClusterCreate,
                name,
                orders.TIMEOUT_S,
                size_bytes=backup.size_bytes,
                nodes=",".join(nodes),
                settings=settings,
            )

        if (preferred := str(backup.settings.get("prefer", self._node))) != self._node:
            with contextlib.suppress(NoSuchThing, Refused, UsageError):
                return attempt(self._node, preferred)
        while True:
            try:
                return attempt(self._node)
            except Refused as refusal:
                if refusal.code != "NO_PLACE" or not self._move_one_away():
                    refusal.next_step += "\nor repeat this command on another node"
                    raise

    def _move_one_away(self) -> bool:
        """Make room on this node, if another node has some."""
        while self._movable:
            name = self._movable.pop()
            with contextlib.suppress(Refused, UsageError):
                self._order(commands.ClusterMove, name, None, leaving=self._node)
                self._observer.say(f"{name} has moved away from {self._node}, to make room.")
                return True
        return False

    def _held(self, name: str) -> str | None:
        """Return the backup that was restored onto a volume, or None if that is still to do."""
        if self._client.volume(name).get("standby"):
            raise has_data(self._store, name)
        listing = self._client.run(SnapshotList(), name)
        while (rollback := listing["summary"]["rollback"]) and not rollback["problem"]:
            time.sleep(onto_volume.BUSY_PAUSE_S)  # an interrupted restore is being undone
            listing = self._client.run(SnapshotList(), name)
        has_undo = any(each["name"].startswith(_UNDO_STEM) for each in listing["snapshots"])
        if has_undo and self._client.volume(name).get("answered_by") is None:
            has_undo = self._client.volume(name)["role"] != "primary" or bool(
                self._blank_undos(Target.of(self._client, name))
            )
        restored = [
            held
            for mark, snapshot_id in listing["bookmarks"].items()
            if snapshot_id in listing.get("restored", ())
            if ID_PATTERN.fullmatch(
                (held := mark.removeprefix(RESTORED_STEM)).removeprefix(SALVAGED_STEM)
            )
        ]
        return restored[-1] if restored and not has_undo else None

    def _blank_undos(self, target: Target) -> list[str]:
        listed = self._client.run(SnapshotList(), target.volume)["snapshots"]
        return [
            each["name"]
            for each in listed
            if each["name"].startswith(_UNDO_STEM)
            if not any(
                data_extents(target.address, f"{target.volume}@{each['name']}", each["size_bytes"])
            )
        ]

    def _fill(self, volume: VolumeRestore, backup: Manifest) -> None:
        observer, name = self._observer, volume.name
        onto_volume.require_primary(self._client, name)
        target = Target.of(self._client, name)
        if not (self._blank_undos(target) or onto_volume.is_blank(target)):
            raise has_data(self._store, name)
        self._announce(backup)
        make_room(target, backup)
        done = onto_volume.patiently(
            observer,
            name,
            lambda: onto_volume.apply_onto(self._store, backup, target, observer, only_blank=True),
        )
        volume.is_restored_now, volume.lost = True, lost_ranges(self._store, backup)
        volume.is_salvaged = bool(volume.lost)
        # The blank ones go last, because they tell a repeated run that this one has not ended.
        for undo in dict.fromkeys([done.undo, *self._blank_undos(target)]):
            self._client.run(SnapshotDelete(name=undo), name)

    # The settings.

    def _settle(self, volume: VolumeRestore) -> None:
        """Set the plain keys that the volume lacks, and note the others."""
        entry = self._entry(volume.name) or {}
        if volume.backup is None or "settings" not in entry:
            return
        if not volume.backup.position:
            volume.notes.append("its backup is of release 0.3, and carries no settings.")
        volume.has_pvc = bool(entry.get("pvc")) or self._give_pvc(volume, volume.backup)
        lacking = {k: v for k, v in volume.backup.settings.items() if k not in entry["settings"]}
        if "prefer" in lacking and lacking["prefer"] not in entry["nodes"]:
            volume.notes.append(
                f"it no longer prefers {lacking.pop('prefer')}, which has no replica."
            )
        found = carried.sort(lacking)
        if found.plain and self._refusal(volume.name, found.plain):
            for word in found.plain:
                self._set(volume, [word])
        if found.incomplete:
            volume.notes.append("a backup has no secrets, so fill in each [removed].")
        volume.offered, volume.off = found.active, volume.off + found.incomplete

    def _give_pvc(self, volume: VolumeRestore, backup: Manifest) -> bool:
        """Record the claim. It follows the data, so that no pod is given a blank volume."""
        if backup.pvc and (error := self._refusal(volume.name, [], pvc=backup.pvc)):
            volume.notes.append(f"its claim is not recorded: {error.what}  [{error.code}]")
            return False
        return bool(backup.pvc)

    def _refusal(self, name: str, words: list[str], **more: str) -> ReplError | None:
        try:
            self._order(commands.ClusterSet, name, None, settings="\n".join(words), **more)
        except DaemonUnreachable:
            raise
        except ReplError as error:
            return error
        return None

    def _set(self, volume: VolumeRestore, words: list[str]) -> None:
        if error := self._refusal(volume.name, words):
            volume.notes.append(f"{error.what} {' '.join(error.why.split())}  [{error.code}]")
            volume.off += words

    def offer(self, volumes: list[VolumeRestore], agrees: Callable[[list[str]], bool]) -> None:
        """Enable the services, programs and schedules, if the operator `agrees` to their list."""
        for each in volumes:
            if each.is_salvaged:  # a program could make more of the damage
                each.off, each.offered = each.off + [w for g in each.offered for w in g], []
        shown = [f"{v.name}: {word}" for v in volumes for group in v.offered for word in group]
        is_agreed = bool(shown) and agrees(shown)
        for volume in volumes:
            for group in volume.offered:
                if is_agreed:
                    self._set(volume, group)
                else:
                    volume.off += group
