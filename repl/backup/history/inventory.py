"""All volumes of a store, and which backup has the newest data of each."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence

from repl.backup.history import choosing, deletions, descent, lines
from repl.backup.history.census import Census, take_census
from repl.backup.history.choosing import Forks, Unreadable
from repl.backup.history.descent import Origin
from repl.backup.store.manifest import Manifest
from repl.backup.store.store import Damaged, Store
from repl.messages.fates import Fate


class Inventory:
    """All volumes of a store. The constructor reads every manifest. Raises ReplError.

    fates: the deletions and undeletes that count even if the store has no mark of them.
    """

    def __init__(self, store: Store, fates: Sequence[Fate] = ()) -> None:
        self._store = store
        self._marks = deletions.load(store).including(fates)
        damages: list[Damaged] = []
        #: By the volume's name in the manifests.
        self._forks: dict[str, Forks] = {}
        by_name: defaultdict[str, list[Manifest]] = defaultdict(list)
        for head in lines.heads_of(store, store.manifests(damages.append)):
            by_name[head.volume].append(head)
        entries = {each.id: each for each in store.index()} if damages else {}
        tags = set(map(store.tag, by_name))
        #: The unreadable manifests that may be of a running volume with no other backup.
        self.nameless: list[Damaged] = []
        for damage in damages:
            entry = entries.get(damage.key.partition("/")[2])
            if entry is None or not (entry.volume in tags or entry.line in self._marks.deleted):
                self.nameless.append(damage)
        for name, heads in by_name.items():
            self._forks[name] = choosing.forks_of(store, name, heads, damages, entries)
        self.census = self._census()

    @property
    def is_empty(self) -> bool:
        return not self._forks

    def _heads(self) -> list[Manifest]:
        return [head for each in self._forks.values() for head in each.heads]

    def _census(self, without_line: str | None = None) -> Census:
        heads = [each for each in self._heads() if each.line != without_line]
        return take_census(heads, self._marks)

    def name_for(self, backup: Manifest) -> str:
        """Return the volume that a backup belongs to. An undelete may have renamed it."""
        running = self.census.running.items()
        names = [name for name, heads in running if backup.line in (each.line for each in heads)]
        return backup.volume if backup.volume in names or not names else names[0]

    def is_own(self, backup: Manifest | Origin, volume_ids: Sequence[str]) -> bool:
        """Return whether the volume with these ids has made a backup, also before an undelete."""
        return bool(self._marks.heirs(backup.volume_id) & set(map(self._store.tag, volume_ids)))

    def is_of(self, backup: Manifest | Origin, volume_ids: Sequence[str]) -> bool:
        """Return whether a backup is that volume's own, or the one that was restored onto it."""
        if self.is_own(backup, volume_ids):
            return True
        # A volume's first fork has the volume's id.
        return any(backup.id in descent.restored_ids(self._store, each) for each in volume_ids)

    def continues(self, backup: Manifest, earlier: Origin) -> bool:
        """Return whether a backup is of the same data as an earlier one, at another time."""
        if backup.root_line == earlier.root_line or earlier.id in backup.succeeds:
            return True
        return self.is_of(earlier, [backup.volume_id, backup.line])

    def candidates(self, name: str, without_line: str | None = None) -> list[Manifest]:
        """Return the backups that may have a running volume's newest data, as of now."""
        # A long restore outlasts the backups that a schedule keeps.
        for source in self._sources(name, self.census.running.get(name, ())):
            self._forks[source] = choosing.read_forks(self._store, source)
        return self._census(without_line).running.get(name, [])

    def _sources(self, name: str, backups: Iterable[Manifest]) -> list[str]:
        return sorted({name, *(each.volume for each in backups)})

    def latest(self, name: str, without_line: str | None = None) -> Manifest:
        """Return the backup with a running volume's newest data. Raises ReplError.

        without_line: a fork whose backups do not count.
        """
        found = self.candidates(name, without_line)
        unreadable = [
            each
            for source in self._sources(name, found)
            for each in self._forks[source].unreadable
            if self._may_be_running(each, found)
        ]
        backup = choosing.only_one(self._store, name, found, unreadable)
        choosing.require_no_activation(self._store, backup)
        return backup

    def _may_be_running(self, unreadable: Unreadable, found: list[Manifest]) -> bool:
        """Return False if the manifest is of a deleted volume, whose data no other one needs."""
        tag = self._store.tag
        if any(tag(each.line) == unreadable.line_tag for each in found):
            return True
        volume_tags = {tag(each.line): tag(each.volume_id) for each in self._heads()}
        # A volume's first fork has the volume's id.
        volume_tag = volume_tags.get(unreadable.line_tag, unreadable.line_tag)
        return volume_tag not in self._marks.deleted or volume_tag in self._marks.successors
