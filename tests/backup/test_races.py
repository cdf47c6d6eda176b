"""Backups and prunes that are killed at any request, or take turns at any request."""

import contextlib
import itertools
import random
import shutil
import threading
from pathlib import Path

import pytest

from repl.backup.store import names
from repl.backup.store.directory import Directory
from repl.backup.store.store import Store
from repl.backup.upkeep.check import check
from repl.backup.upkeep.prune import prune
from tests.backup.scene import KEY, Memory, back_up, new_store, published, watched

FOREVER = 10_000


class Killed(BaseException):
    pass


def run_until(store, steps, work):
    """Let `work` make so many requests and no more. Return them, and whether it has ended."""
    calls = []

    def before(*call):
        if len(calls) == steps:
            raise Killed
        calls.append(call)

    with contextlib.suppress(Killed):
        work(watched(store, before))
        return calls, True
    return calls, False


def copies_of(store, tmp_path):
    for steps in itertools.count():
        root = shutil.copytree(store.location, tmp_path / str(steps))
        yield steps, Store.open(Directory(Path(root)), KEY)


def sent(calls):
    return {key for method, key in calls if method == "put" and key.startswith("chunks")}


def test_a_killed_backup_publishes_all_or_nothing_and_is_not_sent_again(store, tmp_path):
    back_up(store, "ab")
    for steps, copy in copies_of(store, tmp_path):
        calls, has_ended = run_until(copy, steps, lambda it: back_up(it, "acd"))
        assert published(copy) in (["ab"], ["ab", "acd"])
        again, _ = run_until(copy, FOREVER, lambda it: back_up(it, "acd"))
        assert not sent(calls) & sent(again)
        assert published(copy)[-1] == "acd"
        if has_ended:
            assert len(sent(calls)) == 4
            return


def test_a_killed_prune_harms_no_backup_and_the_next_one_finishes(store, tmp_path):
    old = back_up(store, "abc")
    back_up(store, "ad")
    for steps, copy in copies_of(store, tmp_path):
        _, has_ended = run_until(copy, steps, lambda it: prune(it, [old.id]))
        last = back_up(copy, "abc")
        prune(copy, [old.id])
        assert published(copy) == ["ad", "abc"]
        assert prune(copy, [last.id], alone=True).unfinished == 0
        assert len(list(copy.backend.keys(""))) == 7
        if has_ended:
            return


class Actor:
    """A command in a thread, which makes a request only when it is given a turn."""

    def __init__(self, store, work):
        self.has_ended, self.error, self._steps = False, None, 0
        self._go, self._stopped = threading.Semaphore(0), threading.Semaphore(0)
        other = watched(store, self._before)
        threading.Thread(target=self._run, args=(work, other), daemon=True).start()
        self._stopped.acquire()

    def _before(self, _method, _key):
        if not self._steps:
            self._stopped.release()
            self._go.acquire()
        self._steps -= 1

    def _run(self, work, store):
        try:
            work(store)
        except Exception as error:  # `advance` raises it in the test's thread
            self.error = error
        self.has_ended = True
        self._stopped.release()

    def advance(self, steps):
        if not self.has_ended:
            self._steps = steps
            self._go.release()
            self._stopped.acquire()
        if self.error:
            raise self.error


def scene():
    """Return a store with the backup "ab" and the unused chunks of "cd", and that backup's id."""
    store = new_store(Memory())
    store.delete([f"backups/{back_up(store, 'cd').id}"])
    return store, back_up(store, "ab").id


def play(store, actors, turns):
    """Give the turns, and then let each actor end. Every backup must be whole throughout."""
    for number, steps in [*turns, *((at, FOREVER) for at in range(len(actors)))]:
        actors[number].advance(steps)
        published(store)
    assert not store.records("drafts") and not store.records("condemned")


@pytest.mark.parametrize("letters", [pytest.param("abcd", marks=pytest.mark.slow), "ac"])
@pytest.mark.parametrize("order", [1, -1], ids=["backup-first", "prune-first"])
def test_a_backup_and_a_prune_of_its_base_may_each_pause_anywhere(letters, order):
    start, base = scene()
    works = [lambda it: back_up(it, letters), lambda it: prune(it, [base])][::order]

    def copy():
        return Store.open(Memory(start.backend.objects), KEY)

    counts = [len(run_until(copy(), FOREVER, work)[0]) for work in works]
    for steps in itertools.product(*([*range(1, count + 6), FOREVER] for count in counts)):
        store = copy()
        play(store, [Actor(store, work) for work in works], enumerate(steps))
        assert published(store) == [letters], steps


def test_two_backups_and_two_prunes_take_random_turns():
    for seed in range(100):
        draw, (store, base) = random.Random(seed), scene()
        works = [
            lambda it: back_up(it, "abcd"),
            lambda it: back_up(it, "cdb"),
            lambda it, base=base: prune(it, [base]),
            prune,
        ]
        turns = [(draw.randrange(4), draw.choice([1, 2, 3, 8, 15])) for _ in range(30)]
        play(store, [Actor(store, work) for work in works], turns)
        assert sorted(published(store)) == ["abcd", "cdb"], seed


def test_a_check_beside_a_prune_finds_no_damage():
    for steps in itertools.count(1):
        store, base = scene()
        back_up(store, "ax")
        found = []
        actor = Actor(store, lambda it, found=found: found.append(check(it, read_data=True)))
        actor.advance(steps)
        was_last = actor.has_ended
        prune(store, [base])
        actor.advance(FOREVER)
        assert (found[0].damaged_objects, found[0].damaged_backups) == (0, [])
        if was_last:
            return


def test_a_page_that_another_backup_puts_back_does_not_hide_a_prune():
    """A prune cannot read a draft's missing page, so it goes on to delete that page's chunks."""
    for steps in itertools.product(range(1, 6), range(1, 18)):
        store = new_store(Memory())
        backup = Actor(store, lambda it: back_up(it, "ab"))
        while not (drafts := store.records("drafts")):
            backup.advance(1)
        key = names.key_of("chunks", store.manifest_at(drafts[0]).page(0))
        page = store.backend.objects.pop(key)
        pruner = Actor(store, prune)
        backup.advance(steps[0])
        pruner.advance(steps[1])
        store.backend.put(key, page)
        play(store, [backup, pruner], [])
        assert published(store) == ["ab"]
