"""Make each volume of a store again, in the cluster's catalogue.

A volume's snapshots tell how far an earlier run has come:

- It is blank, or has a blank `before-restore` snapshot: the restore has not been seen to end.
- It has the bookmark of a restore, and no such snapshot: the data is there, unless it is blank.

A replica that has moved lacks that bookmark. So the store keeps a record too (`descent.py`).

A run adds settings only to a volume that has not been in service since it got its data. The
volume's change map tells of writes, and its entry of an operator's `set` (`settings_from`).
"""

from __future__ import annotations

import contextlib
import re
import time
from collections.abc import Callable, Iterator
from itertools import takewhile
from typing import Any, Final

from repl.api import cluster_commands as commands
from repl.api import orders
from repl.api.client import Client
from repl.api.commands import SnapshotDelete, SnapshotList
from repl.api.standby import RESTORED_STEM, SALVAGED_STEM
from repl.attach.client.extents import data_extents
from repl.backup.access import fates_if_known
from repl.backup.history import carried, choosing, descent
from repl.backup.history.inventory import Inventory
from repl.backup.observer import Observer
from repl.backup.restoring import instants, lost_volume, onto_volume
from repl.backup.restoring.apply import Target, has_data
from repl.backup.restoring.passed_names import require_present_names, require_right_volume
from repl.backup.restoring.restore import lost_ranges
from repl.backup.restoring.restore_settings import SettingsRestore, leave_alone
from repl.backup.restoring.standby import make_room
from repl.backup.restoring.volume_restore import VolumeRestore
from repl.backup.store.manifest import ID_PATTERN, Manifest
from repl.backup.store.store import Damaged, Store
from repl.backup.taking.snapshot import line_of
from repl.messages.errors import NoSuchThing, Refused, ReplError, UsageError
from repl.messages.steps import Advice, Step

#: Who may connect. It applies before the data is there.
_GUARD: Final = "clients"
_UNDO_STEM: Final = "before-restore-"
_ROLLBACK_STEM: Final = "before-rollback-"
_UNDO_NAME: Final = re.compile(rf"({_UNDO_STEM}|{_ROLLBACK_STEM})[0-9]{{8}}-[0-9]{{6}}")
#: The `feature_level` in the listing from which a node takes the setting `replicas`.
_THREE_REPLICAS_LEVEL: Final = 2
#: The one from which it records `settings_from`.
_SETTINGS_FROM_LEVEL: Final = 4
#: The codes with which a cluster refuses a new volume's settings.
_SETTINGS_CODES: Final = ("USAGE", "SETTING_REFUSED", "VOLUME_EXISTS")


def volumes_to_restore(
    store: Store, inventory: Inventory, words: tuple[str, ...]
) -> list[VolumeRestore]:
    """Return the volumes that were running, and those that `words` name. Raises ReplError.

    A word is a backup's id, which takes the place of its volume's latest, or a volume's name.
    """
    running = inventory.census.running
    volumes = {name: VolumeRestore(name, candidates=heads) for name, heads in running.items()}
    deleted = []
    for word in words:
        if word in running:
            continue
        is_name = not (ID_PATTERN.fullmatch(word) or choosing.is_latest(word))
        backup = choosing.named(store, f"{word}@{choosing.LATEST}" if is_name else word)
        name = backup.volume if is_name else inventory.name_for(backup)
        volume = volumes.setdefault(name, VolumeRestore(name))
        if volume.backup is not None:
            why = "two of the backups are of one volume"
            step = f"replctl backup list {store.backend.words}"
            raise UsageError("Nothing is restored.", why, step)
        volume.backup = backup
        volume.is_named = word == backup.id
        deleted += [volume] if is_name else []
    for volume in deleted:
        instants.fit_to_set(store, volume, list(volumes.values()))
    if not volumes and inventory.is_empty:
        raise next(iter(inventory.nameless), choosing.no_backup(store, "any volume"))
    # A volume comes after the one that mounts it, whose backup decides its instant.
    backups = (it for each in volumes.values() for it in (each.backup, *each.candidates) if it)
    mounted = {name for each in backups for name in carried.mounted(each.settings)}
    return [volumes[name] for name in sorted(volumes, key=lambda name: (name in mounted, name))]


def command_for(store: Store, backup: Manifest) -> str:
    """Return the command that restores all volumes, and this backup in place of the latest."""
    return f"replctl backup restore --all {store.backend.words} {backup.id}"


def is_found_blank(client: Client, name: str) -> bool:
    """Return whether a volume is blank. Raises ReplError unless this node is its primary.

    Another node cannot read it, and the usage in the listing may be minutes old.
    """
    try:
        status = onto_volume.require_primary(client, name)
    except Refused as refusal:
        refusal.what = f"It is not known whether {name} has its data."
        raise
    # A volume that a device holds admits no other reader, so only its usage can tell.
    if status.get("holder") and (usage := status.get("usage")):
        # It may share all its blocks with a clone.
        return not (usage["backing_bytes"] or usage.get("shared_bytes"))
    return onto_volume.is_blank(Target.of(client, name))


def _restored_in(listing: dict[str, Any]) -> list[str]:
    """Return the backups that a volume's bookmarks name, in the order of their last restores."""
    marks = {snapshot_id: mark for mark, snapshot_id in listing["bookmarks"].items()}
    found = (marks.get(it, "").removeprefix(RESTORED_STEM) for it in listing.get("restored", ()))
    return [each for each in found if ID_PATTERN.fullmatch(each.removeprefix(SALVAGED_STEM))]


def _overwrites_since(listing: dict[str, Any], held: str) -> set[str]:
    """Return the stems of the undo snapshots that may be later than the restore of a backup.

    A replica that has missed a restore fetches its undo snapshot, but gets no bookmark of its end.
    """
    if listing.get("unwritten_since"):
        return set()
    marks = list(listing["bookmarks"])
    earlier = marks[: marks.index(RESTORED_STEM + held)] if RESTORED_STEM + held in marks else []
    # A snapshot that is still to be fetched has no bookmark.
    earlier_ids = {listing["bookmarks"][name] for name in earlier}
    newest = takewhile(lambda each: each["id"] not in earlier_ids, reversed(listing["snapshots"]))
    later = [*marks[len(earlier) :], *(each["name"] for each in newest)]
    return {found[1] for each in later if (found := _UNDO_NAME.match(each))}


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
            listing = orders.request(client, commands.ClusterList())
        except ReplError as error:
            if error.code == "NO_CATALOGUE":
                error.advice = Advice(
                    Step(
                        "define each volume in the files, then",
                        f"replctl backup restore {store.backend.words} VOL@latest --volume VOL",
                        where="its primary",
                    )
                )
            raise
        self._node: str = listing["node"]
        levels = {each["name"]: each.get("feature_level", 0) for each in listing["nodes"]}
        level = levels.get(self._node, 0)
        #: Whether this node's daemon knows the setting `replicas`.
        self._takes_replicas = level >= _THREE_REPLICAS_LEVEL
        can_mark = level >= _SETTINGS_FROM_LEVEL
        self.settings = SettingsRestore(client, store, observer, can_mark=can_mark)
        #: The restored volumes that are not in service yet, which may move to free space.
        self._movable: list[str] = []
        # A store that is named only by its path hears of a deletion at its next backup.
        self._fates = fates_if_known(client)
        self.inventory = Inventory(store, self._fates)

    def _order(
        self, kind: type[commands.OrderCommand], name: str, timeout_s: float | None, **more: Any
    ) -> None:
        with self._observer.waiting(name) as show:
            orders.order(self._client, kind, name, timeout_s, False, show, name=name, **more)

    def _entry(self, name: str) -> dict[str, Any] | None:
        listed = orders.request(self._client, commands.ClusterList())["volumes"]
        return next((each for each in listed if each["name"] == name), None)

    def bring_back(self, volume: VolumeRestore, volumes: list[VolumeRestore]) -> None:
        """Give one of `volumes` its data and its plain settings. Raises ReplError."""
        with self._advising():
            self._bring_back(volume, volumes)

    def rehearse(self, volume: VolumeRestore, volumes: list[VolumeRestore]) -> bool:
        """Choose the backup as `bring_back` would, and return whether it would be written.

        Changes nothing. Raises ReplError.
        """
        name = volume.name
        with self._advising():
            entry = self._entry(name)
            lost_volume.require_not_lost(entry)
            if entry is None or entry.get("is_creating"):
                if self._runs_under_another_name(volume):
                    return False
                volume.backup = self._choose(volume, volumes)
                return True
            line = line_of(self._client, name)["id"]
            if self._take_up(volume, line) is not None:
                return False
            if volume.backup is None and self._is_source(name, line):
                return False
            if self._runs_under_another_name(volume):
                return False
            volume.backup = self._choose(volume, volumes, without_line=line)
            if onto_volume.is_blank(self._require_blank(name)):
                return True
            condition = f"only if that equals backup {volume.backup.id}"
            volume.notes.append(f"it would keep its data, and count as restored {condition}.")
            return False

    @contextlib.contextmanager
    def _advising(self) -> Iterator[None]:
        try:
            yield
        except choosing.NoLatest as error:
            steps = [f"to take {it.id}:  {command_for(self._store, it)}" for it in error.choices]
            error.advice = error.advice_to_take(*steps)
            raise
        except Damaged as error:
            error.advice += "repeat this command with --salvage, or with an older backup's id"
            raise

    def _choose(
        self, volume: VolumeRestore, volumes: list[VolumeRestore], without_line: str | None = None
    ) -> Manifest:
        """Return the backup that a volume is to get. Raises ReplError."""
        if volume.backup is not None:
            return volume.backup
        if implied := instants.implied_backup(self._store, volume, volumes):
            what = f"The backup of {volume.name} in that set is not known."
            require_present_names(self._client, self._store, [implied], what)
            return implied
        latest = self.inventory.latest(volume.name, without_line)
        require_right_volume(self._client, self._store, choosing.LATEST, latest)
        return latest

    def _bring_back(self, volume: VolumeRestore, volumes: list[VolumeRestore]) -> None:
        name = volume.name
        entry = self._entry(name)
        lost_volume.require_not_lost(entry)
        if entry is None or entry.get("is_creating"):
            if self._runs_under_another_name(volume):
                return
            volume.backup = self._choose(volume, volumes)
            self._create(name, volume.backup)
        # The volume's id proves nothing, because it outlasts the adoption of a blank disk.
        line = line_of(self._client, name)["id"]
        is_own = False
        if (held := self._take_up(volume, line)) is None:
            if volume.backup is None and self._is_source(name, line):
                volume.notes.append("it is left as it is, because the latest backup is its own.")
                return
            if self._runs_under_another_name(volume):
                return
            # A schedule may have backed the blank volume up already.
            volume.backup = self._choose(volume, volumes, without_line=line)
            is_own = self._fill(volume, volume.backup)
            held = SALVAGED_STEM + volume.backup.id if volume.is_salvaged else volume.backup.id
        descent.note_held(self._store, line, held)
        entry = self._entry(name) or {}
        if is_own or (not volume.is_restored_now and self._is_untouched(name, entry, held)):
            self._movable.append(name)
            self.settings.settle(volume, entry, self.inventory.census)
        else:
            leave_alone(volume, entry)

    def _runs_under_another_name(self, volume: VolumeRestore) -> bool:
        """Return whether it was restored before, and then renamed or undeleted. Notes that.

        The store knows that only from the volume's first backup.
        """
        if volume.backup is not None or len(volume.candidates) != 1:
            return False
        backup = volume.candidates[0]
        for name, ids in descent.former_bearers(self._fates, volume.name).items():
            if self._has_got(name, ids, backup.id):
                command = command_for(self._store, backup)
                note = f"it was restored before, and is now {name}. For another copy:  {command}"
                volume.notes.append(note)
                return True
        return False

    def _has_got(self, name: str, volume_ids: list[str], backup_id: str) -> bool:
        """Return whether this backup was restored onto a volume, under any of its ids."""
        wanted = (backup_id, SALVAGED_STEM + backup_id)
        recorded = [descent.held(self._store, each) for each in volume_ids]
        if any(recorded):
            return any(each in wanted for each in recorded)
        held = None
        with contextlib.suppress(ReplError):  # the store may be read-only, so ask the volume
            held = self._held(name)
        if held is None or held not in wanted:
            return False
        self._require_not_undone(name, held)
        return True

    def _is_untouched(self, name: str, entry: dict[str, Any], held: str) -> bool:
        """Return whether neither a write nor an operator's `set` has followed that restore."""
        if entry.get("settings_from") != held.removeprefix(SALVAGED_STEM):
            return False
        listing = self._client.run(SnapshotList(), name)
        return listing.get("unwritten_since") == RESTORED_STEM + held

    def _take_up(self, volume: VolumeRestore, line: str) -> str | None:
        """Go on with a volume to which an earlier run has given its data. Return that backup."""
        recorded = descent.held(self._store, line)
        held = self._last_since(volume, line, recorded) if recorded else self._held(volume.name)
        if held is None:
            return None
        held_id = held.removeprefix(SALVAGED_STEM)
        if volume.backup is not None and volume.backup.id != held_id:
            raise has_data(self._store, volume.name)
        if volume.backup is None:
            self._compare_with_store(volume, line, held_id)
        volume.is_salvaged = held != held_id
        volume.backup = next(self._store.manifests_of([held_id]), None)
        # Even after a refusal, that backup decides the instant of the volumes that it mounts.
        if not recorded:
            self._require_not_undone(volume.name, held)
        self._heed_overwrites(volume, line, held)
        self._observer.say(f"{volume.name} has got backup {held_id} before.")
        return held

    def _heed_overwrites(self, volume: VolumeRestore, line: str, held: str) -> None:
        """Tell of what may have replaced the backup. Raises Refused after a later restore."""
        name = volume.name
        listing = self._client.run(SnapshotList(), name)
        stems = _overwrites_since(listing, held)
        # Without the bookmark, the undo snapshot may be that of this very restore.
        is_marked = RESTORED_STEM + held in listing["bookmarks"]
        if is_marked and _UNDO_STEM in stems:
            own_ids = [line, listing["volume_id"]]
            if not any(self.inventory.is_own(each, own_ids) for each in volume.candidates):
                refusal = has_data(self._store, name)
                refusal.why = "another restore onto it has begun since, and may have ended"
                raise refusal
        if not stems or volume.backup is None:
            return
        doubt = "it may have got other data from a restore that this replica has not seen end"
        if _ROLLBACK_STEM in stems:
            doubt = "it has had a rollback, which may have undone its restore"
        words = f"{self._store.backend.words} {volume.backup.id} --volume {name}"
        volume.notes.append(
            f"{doubt}. To replace its data with that backup, run on its primary:  "
            f"replctl backup restore {words}"
        )

    def _last_since(self, volume: VolumeRestore, line: str, recorded: str) -> str:
        """Return the recorded backup, or the last one that has replaced it. Raises Refused.

        A store does not hear of every restore: it may be read-only, or not be the restore's store.
        """
        self._require_no_standby(volume.name)
        listing = self._client.run(SnapshotList(), volume.name)
        if not (restored := _restored_in(listing)):
            return recorded
        if recorded in restored or listing.get("unwritten_since"):
            return restored[-1]
        # Either restore may have been the last, so both must be of the same data.
        own_ids = [line, listing["volume_id"]]
        marked_id = restored[-1].removeprefix(SALVAGED_STEM)
        marked = descent.origin_of(self._store, marked_id, own_ids)
        wanted = [volume.backup] if volume.backup else volume.candidates
        if not any(self.inventory.is_own(each, own_ids) for each in wanted):
            self._require_continued(volume.name, marked, wanted)
        return recorded

    def _require_continued(
        self, name: str, origin: descent.Origin | None, backups: list[Manifest]
    ) -> None:
        """Raise Refused unless one of these backups is of the data that a volume has got."""
        if origin is None or not any(self.inventory.continues(it, origin) for it in backups):
            raise has_data(self._store, name)

    def _compare_with_store(self, volume: VolumeRestore, line: str, held_id: str) -> None:
        """Name the backups that a restored volume lacks, as after a rehearsal.

        Raises Refused if it may have a namesake's data: names pass on, and recur in other stores.
        """
        name = volume.name
        own_ids = [line, self._client.run(SnapshotList(), name)["volume_id"]]
        lacked = [
            each
            for each in volume.candidates
            if each.id != held_id and not self.inventory.is_own(each, own_ids)
        ]
        if lacked and len(lacked) == len(volume.candidates):
            origin = descent.origin_of(self._store, held_id, own_ids)
            self._require_continued(name, origin, lacked)
        for each in lacked:
            which = "the later backup" if each.id > held_id else "the backup"
            words = f"{self._store.backend.words} {each.id} --volume {name}"
            volume.notes.append(
                f"it has not got {which} {each.id}. To replace its data with that, "
                f"run on its primary:  replctl backup restore {words}"
            )

    def _is_source(self, name: str, line: str) -> bool:
        """Return whether no other fork of this name has a backup that this one lacks."""
        return {each.line for each in self.inventory.candidates(name)} == {line}

    def _create(self, name: str, backup: Manifest) -> None:
        """Create a blank volume with the backup's settings, or with fewer if they are refused.

        The data matters most. `SettingsRestore` reports what the volume then lacks.
        """
        wanted = carried.at_creation(backup.settings)
        # A new cluster may lack that directory.
        portable = {key: value for key, value in wanted.items() if key != "snapshot_dir"}
        least = {key: value for key, value in wanted.items() if key == _GUARD}
        for settings, fewer in ((wanted, portable), (portable, least)):
            if settings == fewer:
                continue
            try:
                return self._place(name, backup.size_bytes, settings)
            except ReplError as error:
                if error.code not in _SETTINGS_CODES:
                    raise
        return self._place(name, backup.size_bytes, least)

    def _place(self, name: str, size_bytes: int, settings: dict[str, Any]) -> None:
        """Create a volume that is primary here, because only a primary is restored onto."""

        def attempt(*nodes: str) -> None:
            words = [
                carried.word(key, value)
                for key, value in settings.items()
                if key != "prefer" or value in nodes
            ]
            if self._takes_replicas:
                # A third replica comes last, so that it takes no space from another volume's data.
                words.append("replicas=2")
            self._order(
                commands.ClusterCreate,
                name,
                orders.TIMEOUT_S,
                size_bytes=size_bytes,
                nodes=",".join(nodes),
                settings="\n".join(words),
            )

        if (preferred := str(settings.get("prefer", self._node))) != self._node:
            with contextlib.suppress(NoSuchThing, Refused, UsageError):
                return attempt(self._node, preferred)
        while True:
            try:
                return attempt(self._node)
            except Refused as refusal:
                if refusal.code != "NO_PLACE" or not self._move_one_away():
                    refusal.advice += "or repeat this command on another node"
                    raise

    def _move_one_away(self) -> bool:
        """Make room on this node, if another node has some."""
        while self._movable:
            name = self._movable.pop()
            with contextlib.suppress(Refused, UsageError):
                self._order(commands.ClusterMove, name, None, leaving=self._node)
                self._observer.say(f"{name} has moved away from {self._node}, to free space.")
                return True
        return False

    def _require_no_standby(self, name: str) -> None:
        if self._client.volume(name).get("standby"):
            raise has_data(self._store, name)

    def _held(self, name: str) -> str | None:
        """Return the backup that a volume's snapshots name, or None if it is still to restore."""
        self._require_no_standby(name)
        listing = self._client.run(SnapshotList(), name)
        while (rollback := listing["summary"]["rollback"]) and not rollback["problem"]:
            time.sleep(onto_volume.BUSY_PAUSE_S)  # an interrupted restore is being undone
            listing = self._client.run(SnapshotList(), name)
        has_undo = any(each["name"].startswith(_UNDO_STEM) for each in listing["snapshots"])
        if has_undo and self._client.volume(name).get("answered_by") is None:
            has_undo = self._client.volume(name)["role"] != "primary" or bool(
                self._blank_undos(Target.of(self._client, name))
            )
        restored = _restored_in(listing)
        return restored[-1] if restored and not has_undo else None

    def _require_not_undone(self, name: str, held: str) -> None:
        """Raise ReplError unless a volume with the bookmark of a restore is known to have data.

        A rollback leaves the bookmark. So does a restore that release 0.5 undoes at its very end.
        """
        if self._client.run(SnapshotList(), name).get("unwritten_since") == RESTORED_STEM + held:
            return
        backup_id = held.removeprefix(SALVAGED_STEM)
        backup = next(self._store.manifests_of([backup_id]), None)
        if backup is not None and not backup.stored_pages():
            return
        if not is_found_blank(self._client, name):
            return
        wanted = backup_id if backup else "ID"
        command = f"replctl backup restore {self._store.backend.words} {wanted} --volume {name}"
        raise Refused(
            f"{name} is not restored.",
            f"it is blank: its restore of backup {backup_id} was undone, or a client has erased it",
            Advice(Step("to restore it", command, where="its primary")),
            code="RESTORE_INTERRUPTED",
        )

    def _blank_undos(self, target: Target) -> list[str]:
        listed = self._client.run(SnapshotList(), target.volume)["snapshots"]
        return [
            each["name"]
            for each in listed
            if each["kind"] == "rollback" and each["name"].startswith(_UNDO_STEM)
            if not any(
                data_extents(target.address, f"{target.volume}@{each['name']}", each["size_bytes"])
            )
        ]

    def _require_blank(self, name: str) -> Target:
        onto_volume.require_primary(self._client, name)
        target = Target.of(self._client, name)
        if not (self._blank_undos(target) or onto_volume.is_blank(target)):
            raise has_data(self._store, name)
        return target

    def _fill(self, volume: VolumeRestore, backup: Manifest) -> bool:
        """Write the backup, and return whether the volume has not been in service with its data."""
        observer, name = self._observer, volume.name
        target = self._require_blank(name)
        entry = self._entry(name) or {}
        is_untouched = self._is_untouched(name, entry, backup.id)
        if not self._client.run(SnapshotList(), name).get("restored"):
            # A primary that fails at the very end leaves the data without the bookmark.
            is_untouched = entry.get("settings_from") == backup.id
        is_blank = onto_volume.is_blank(target)
        if is_blank:
            self.settings.begin(volume)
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
        return is_blank or is_untouched or done.written_bytes > 0
