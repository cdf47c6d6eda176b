"""A schedule whose `keep` or period changes, beside a twin whose settings stay.

The twin says what the change costs, so the checkers need no rule of retention of their own.
"""

import copy
import random
from collections import Counter

from repl.backup.store.store import Store
from repl.backup.taking import forecast
from repl.backup.upkeep import retention
from repl.config.retention import GRACE_S, advanced
from tests.backup.scene import KEY, Memory, Scheduled, new_store

HOUR_S = 3600
PERIODS_S = tuple(hours * HOUR_S for hours in (3, 4, 6, 12, 24, 24, 36, 48))
KEEPS = (
    {"last": 1},
    {"last": 2},
    {"last": 4},
    {"hourly": 3},
    {"daily": 3},
    {"last": 2, "daily": 2, "weekly": 2},
)


class Runner:
    """A volume, and a leader that takes a turn in each period, and each hour while backups wait."""

    def __init__(self, store, volume, rule):
        self.store = store
        self.volume = volume
        self.rule = rule
        self._is_waiting = False

    def twin(self):
        store = Store.open(Memory(self.store.backend.objects), KEY)
        store.threads = 1
        volume = copy.copy(self.volume)
        volume.store = store
        return Runner(store, volume, self.rule)

    def ids(self):
        return set(self.store.backup_ids())

    def turn(self):
        keep, every_s = self.rule
        standing = self.volume.turn(0, every_s, keep, percent=0)
        self._is_waiting = bool(standing.expiring)

    def pass_an_hour(self):
        self.volume.now_s += HOUR_S
        self.volume.uptime_s += HOUR_S
        if self._is_waiting or self.volume.now_s % self.rule[1] == 0:
            self.turn()

    def preview(self, rule):
        """Return by id when the backups would go that a change to this rule names."""
        keep, every_s = rule
        stored = retention.load(self.store, retention.key_of(self.store, "r0", ""))
        uptime = self.volume.uptime()
        history = advanced(stored, keep, uptime, every_s=every_s)
        backups = retention.backups_of_line(self.store, "r0", "")
        groups = forecast.sooner(backups, history, (), uptime, self.volume.now_s)
        return {each: group["in_s"] for group in groups for each in group["ids"]}


def play(seed):
    """Raise AssertionError if a change costs a backup too early, unannounced, or after its undo."""
    dice = random.Random(seed)
    old = dice.choice(KEEPS), dice.choice(PERIODS_S)
    new = dice.choice((old[0], old[0], dice.choice(KEEPS))), dice.choice(PERIODS_S)
    undo_s = dice.choice((None, None, dice.randint(1, 23) * HOUR_S))
    store = new_store(Memory())
    changed = Runner(store, Scheduled(store, "a"), old)
    changed.turn()
    for _ in range(dice.randint(25, 25 + 4 * old[1] // HOUR_S)):
        changed.pass_an_hour()
    changed.turn()
    twin = changed.twin()
    before = changed.ids()
    named = changed.preview(new)
    changed.rule = new
    changed.turn()
    seen = Counter(named=len(named))
    for passed_s in range(HOUR_S, 4 * GRACE_S, HOUR_S):
        changed.pass_an_hour()
        twin.pass_an_hour()
        if passed_s == undo_s:
            changed.rule = old
            changed.turn()
            seen["undone"] += bool(named)
        left = changed.ids()
        lost = (before & twin.ids()) - left
        seen["lost"] += bool(lost)
        assert not lost or passed_s >= GRACE_S, "a change has not waited for a day"
        assert not lost or undo_s is None, "the former settings do not prevent the loss"
        assert lost <= named.keys(), "a backup goes that the preview has not named"
        assert all(named[each] <= passed_s for each in lost), "a backup goes before its time"
        if undo_s is None:
            assert all(named[each] > passed_s for each in left & named.keys()), "a backup stays"
    return seen
