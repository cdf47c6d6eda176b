"""Volumes that are deleted, undeleted, moved, lost and restored, and what a store says of them.

The checkers judge by a record of their own: which volumes run, and which backup holds the newest
data of each.
"""

import dataclasses
import random
from collections import Counter
from dataclasses import dataclass, field

from repl.backup.history import activations, deletions, descent
from repl.backup.history.inventory import Inventory
from repl.backup.store.store import Store
from repl.backup.taking.create import create
from repl.messages.errors import ReplError
from repl.messages.fates import Fate
from tests.backup.scene import KEY, Image, Memory, new_store

STEPS = 30
NAMES = ("db", "web", "mail")
#: Damage to these changes no answer.
SPARE = ("config", "config-copy", "deletions/", "index/")


@dataclass
class Volume:
    name: str
    volume_id: str
    line: str
    root: str
    #: The ids of the backups of which its replica has a bookmark.
    bookmarks: set = field(default_factory=set)
    #: The ids of all backups whose data it has had.
    ancestors: set = field(default_factory=set)
    #: The last backup of its data, which may be one of the volume that it was made of.
    newest: str = ""
    has_own_backup: bool = False
    #: A standby was activated after `newest`.
    is_taken_over: bool = False
    #: It may lack what another fork has, so that `latest` may be refused.
    is_forked: bool = False
    #: It was restored, and none of its backups has the restored data yet.
    lacks_continuation: bool = False
    origin: "Volume | None" = None
    is_deleted: bool = False
    is_undeleted: bool = False


class Recovery:
    def __init__(self, seed):
        self.dice = random.Random(seed)
        self.store = new_store(Memory())
        #: The cluster's volumes, with the deleted ones.
        self.volumes = []
        self.seen = Counter()
        self._backups = {}

    def _id(self):
        return f"{self.dice.getrandbits(63):016x}"

    def _running(self):
        return {each.name: each for each in self.volumes if not each.is_deleted}

    def _add(self, name, **fields):
        volume_id = self._id()
        volume = Volume(name, volume_id, volume_id, **{"root": volume_id} | fields)
        self.volumes.append(volume)
        return volume

    # The steps.

    def play(self):
        steps = [self._back_up] * 6 + [self._delete] * 3 + [self._move] * 2
        steps += [self._adopt_blank, self._activate, self._lose_cluster, self._lose_cluster]
        for _ in range(STEPS):
            name = self.dice.choice(NAMES)
            if volume := self._running().get(name):
                self.dice.choice(steps)(volume)
            else:
                self.dice.choice((self._create, self._undelete))(name)
            if self.dice.random() < 0.7:  # otherwise the store is unreachable
                self._tell()
                self._judge(self.store)
                self._judge_beside_damage()

    def _create(self, name):
        self._add(name)

    def _back_up(self, volume):
        image = Image(self.dice.choice("abc"))
        manifest = dataclasses.replace(
            image.describe(),
            volume=volume.name,
            volume_id=volume.volume_id,
            line=volume.line,
            root_line=volume.root,
        )
        image.describe = lambda: manifest
        image.changes_since = lambda older: [(0, 1)] if older.id in volume.bookmarks else None
        made = create(self.store, image).manifest
        assert set(made.succeeds) <= volume.ancestors, "a backup succeeds data that it never had"
        self._backups[made.id] = (made, set(volume.ancestors))
        volume.bookmarks.add(made.id)
        volume.ancestors.add(made.id)
        volume.newest = made.id
        volume.has_own_backup = True
        volume.lacks_continuation &= volume.is_forked

    def _move(self, volume):
        volume.bookmarks.clear()

    def _adopt_blank(self, volume):
        volume.line = self._id()
        volume.bookmarks.clear()
        volume.ancestors.clear()
        volume.is_forked = True

    def _delete(self, volume):
        # A deletion does not concern the backups of a lost cluster that no fork has continued.
        if not volume.lacks_continuation:
            volume.is_deleted = True

    def _undelete(self, name):
        kept = [each for each in self.volumes if each.is_deleted and not each.is_undeleted]
        if not kept:
            return
        old = self.dice.choice(kept)
        old.is_undeleted = True
        self._add(
            name,
            root=old.root,
            bookmarks=set(old.bookmarks),
            ancestors=set(old.ancestors),
            newest=old.newest,
            is_taken_over=old.is_taken_over,
            is_forked=old.is_forked,
            origin=old,
        )
        self.seen["undeleted"] += bool(old.newest)

    def _activate(self, volume):
        if volume.has_own_backup:
            mark = activations.Activation(volume.name, "far", self._id(), volume.newest)
            activations.mark(self.store, volume.root, mark)
            volume.is_taken_over = True

    def _lose_cluster(self, _volume):
        """Restore all volumes onto a blank cluster, unless one of them needs a decision."""
        self._tell()
        inventory = Inventory(self.store)
        try:
            chosen = {name: inventory.latest(name) for name in inventory.census.running}
        except ReplError:
            return
        self.volumes = []
        for name, backup in chosen.items():
            ancestors = {backup.id, *self._backups[backup.id][1]}
            volume = self._add(name, bookmarks={backup.id}, ancestors=ancestors, newest=backup.id)
            volume.lacks_continuation = True
            descent.note_restored(self.store, volume.line, backup.id)
            self.seen["restored"] += 1

    def _tell(self):
        fates = []
        for each in self.volumes:
            origin = (each.origin.volume_id, each.origin.name) if each.origin else ()
            if origin or each.is_deleted:
                fates.append(Fate(each.name, each.volume_id, each.is_deleted, *origin))
        deletions.record(self.store, fates)
        if fates and self.dice.random() < 0.3:  # a node with an old catalogue follows
            late = self.dice.choice(fates)
            deletions.record(self.store, [dataclasses.replace(late, origin_id="")])

    # The checkers.

    def _judge(self, store):
        inventory = Inventory(store)
        wanted = {name: each for name, each in self._running().items() if each.newest}
        assert wanted.keys() <= inventory.census.running.keys(), "a running volume is left out"
        assert inventory.census.running.keys() <= wanted.keys(), "a deleted volume comes back"
        self.seen["deleted"] += len(inventory.census.deleted)
        for name, volume in wanted.items():
            try:
                found = inventory.latest(name)
            except ReplError as error:
                self.seen[error.code] += 1
                assert volume.is_forked or volume.is_taken_over, "`latest` is refused needlessly"
                continue
            assert found.id == volume.newest, "another backup than the newest is restored"
            is_taken_over = volume.is_taken_over and not volume.origin
            assert not is_taken_over, "an activation is passed over"

    def _judge_beside_damage(self):
        objects = dict(self.store.backend.objects)
        key = self.dice.choice(sorted(key for key in objects if key.startswith(SPARE)))
        objects[key] = b"rotten"
        try:
            store = Store.open(Memory(objects), KEY)
        except ReplError as error:
            raise AssertionError("one damaged object makes the store unreadable") from error
        store.threads = 1
        self._judge(store)
