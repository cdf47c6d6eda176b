"""One cluster whose few names pass between volumes, their restored copies and their undeletes.

The checkers judge by a record of their own: which backup holds the newest data of each volume.
"""

import dataclasses
import random
from collections import Counter
from dataclasses import dataclass, field

from repl.backup.history import choosing, deletions, descent, renames
from repl.backup.history.inventory import Inventory
from repl.backup.store.store import Store
from repl.backup.taking.create import create
from repl.messages.errors import ReplError
from repl.messages.fates import Fate, FormerName
from tests.backup.scene import KEY, Image, Memory, new_store

STEPS = 24
NAMES = ("db", "shop", "old")


@dataclass
class Volume:
    name: str
    volume_id: str
    #: The ids of the backups of which its replica has a bookmark.
    bookmarks: set = field(default_factory=set)
    #: Its last backup, or that of the volume from which it was undeleted.
    newest: str = ""
    origin: "Volume | None" = None
    #: When it gave up each former name.
    until_s: dict = field(default_factory=dict)
    is_deleted: bool = False
    is_undeleted: bool = False

    def fate(self):
        origin = (self.origin.volume_id, self.origin.name) if self.origin else ("", "")
        former_names = tuple(FormerName(*each) for each in self.until_s.items())
        return Fate(self.name, self.volume_id, self.is_deleted, *origin, former_names)


class Names:
    def __init__(self, seed):
        self.dice = random.Random(seed)
        self.names = NAMES[: self.dice.choice((2, 2, 3))]
        self.backend = new_store(Memory()).backend
        self.now_s = 1_800_000_000
        self.volumes = []
        self.seen = Counter()
        self.story = []

    def _store(self):
        store = Store.open(self.backend, KEY)
        store.threads = 1
        return store

    def _running(self):
        return {each.name: each for each in self.volumes if not each.is_deleted}

    def _add(self, name, **fields):
        self.volumes.append(Volume(name, f"{self.dice.getrandbits(63):016x}", **fields))
        return self.volumes[-1]

    # The steps.

    def play(self):
        for _ in range(STEPS):
            self.now_s += 60
            name = self.dice.choice(self.names)
            if volume := self._running().get(name):
                # A further backup ends the states that matter here, so it is rare.
                steps = [self._delete] * 2 + [self._rename] * 4 + [self._back_up]
                self.dice.choice(steps)(volume)
            else:
                self.dice.choice((self._restore_copy, self._undelete))(name)
            if self.dice.random() < 0.7:  # otherwise the store hears of it later
                self._tell()
                self._judge()

    def _restore_copy(self, name):
        """Create a volume, and restore a volume's last backup onto it if there is one."""
        volume = self._add(name)
        source = self.dice.choice(self.volumes)
        if source.newest:
            volume.bookmarks.add(source.newest)
            descent.note_restored(self._store(), volume.volume_id, source.newest)
        self.story.append(f"create {name} from {source.newest or 'nothing'}")
        if self.dice.random() < 0.8:
            self.now_s += 1
            self._back_up(volume)

    def _back_up(self, volume):
        renames.record(self._store(), self._fates(), volume.name)
        image = Image("a")
        image.made_at_s = self.now_s
        ids = dict.fromkeys(("volume_id", "line", "root_line"), volume.volume_id)
        manifest = dataclasses.replace(image.describe(), volume=volume.name, **ids)
        image.describe = lambda: manifest
        image.changes_since = lambda older: [(0, 1)] if older.id in volume.bookmarks else None
        volume.newest = create(self._store(), image).manifest.id
        volume.bookmarks.add(volume.newest)
        self.story.append(f"back up {volume.name} as {volume.newest}")

    def _delete(self, volume):
        volume.is_deleted = True
        self.story.append(f"delete {volume.name} ({volume.volume_id})")

    def _rename(self, volume):
        if free := [each for each in self.names if each not in self._running()]:
            volume.until_s[volume.name] = self.now_s
            name = self.dice.choice(free)
            self.story.append(f"rename {volume.name} {name}")
            volume.name = name

    def _undelete(self, name):
        if kept := [each for each in self.volumes if each.is_deleted and not each.is_undeleted]:
            old = self.dice.choice(kept)
            old.is_undeleted = True
            self._add(name, bookmarks=set(old.bookmarks), newest=old.newest, origin=old)
            self.story.append(f"undelete {old.name} ({old.volume_id}) as {name}")

    def _fates(self):
        return [it.fate() for it in self.volumes if it.is_deleted or it.origin or it.until_s]

    def _tell(self):
        self.story.append("tell the store")
        fates = self._fates()
        store = self._store()
        renames.record(store, fates)
        deletions.record(store, fates)

    # The checkers. They see the store as another cluster does.

    def _judge(self):
        store = self._store()
        running = Inventory(store).census.running
        wanted = {name: each.newest for name, each in self._running().items() if each.newest}
        assert running.keys() <= wanted.keys(), "a deleted volume comes back"
        for name, newest in wanted.items():
            found = [each.id for each in running.get(name, ())]
            assert newest in found, "a running volume is left out"
            assert found == [newest], "`restore --all` is refused needlessly"
            self._judge_latest(store, name, newest)

    def _judge_latest(self, store, name, newest):
        try:
            found = choosing.named(store, f"{name}@latest")
        except ReplError as error:
            self.seen[error.code] += 1
        else:
            assert found.id == newest, "the latest backup is of another volume"
            self.seen["latest"] += 1
