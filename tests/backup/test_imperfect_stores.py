"""Single faults of a store, and what backups, checks, prunes and the schedule make of each."""

import dataclasses
import itertools
import os
import re
from pathlib import Path

import pytest

from repl.api.schema import StandbyStatus, conform
from repl.backup.history import activations, choosing
from repl.backup.history.proof import DAY_S, SLICES
from repl.backup.restoring import standby
from repl.backup.restoring.restore import Salvaging, restore
from repl.backup.store import names
from repl.backup.store.backend import failed, full
from repl.backup.store.directory import Directory
from repl.backup.store.store import Store
from repl.backup.taking import schedule
from repl.backup.taking.create import create
from repl.backup.upkeep.check import check
from repl.backup.upkeep.prune import prune
from repl.messages.errors import ReplError
from tests.backup.scene import (
    CHUNK_BYTES,
    KEY,
    Image,
    Memory,
    Scheduled,
    back_up,
    code_of,
    content,
    name_of,
    new_store,
    published,
    watched,
)
from tests.backup.test_races import FOREVER, Actor, run_until
from tests.support.small_disk import small_disk


@pytest.fixture
def store():
    return new_store(Memory())


def key_of(store, letter):
    return names.key_of("chunks", name_of(store, letter))


def spoil(store, key, harm):
    """Harm an object until it is stored again."""
    backend, get, sealed = store.backend, store.backend.get, store.backend.objects[key]

    def fail(wanted):
        if backend.objects.get(wanted) is sealed:
            raise failed("memory", "Input/output error", "")
        return get(wanted)

    if harm == "EIO":
        backend.get = fail
    elif harm == "rotten":
        backend.objects[key] = b"rotten"
    else:
        del backend.objects[key]


@pytest.mark.parametrize("times", [1, FOREVER])
@pytest.mark.parametrize("folder", ["backups", "chunks"])
def test_a_404_for_a_listed_object_costs_no_chunk(store, folder, times, monkeypatch):
    back_up(store, "ab")
    get, left = store.backend.get, iter(range(times))
    with monkeypatch.context() as patch:
        patch.setattr(
            store.backend,
            "get",
            lambda key: None if key.startswith(folder) and next(left, -1) >= 0 else get(key),
        )
        if times == 1:
            assert prune(store).deleted_chunks == 0
        else:
            assert code_of(prune, store) == "BACKUP_DAMAGED"
    assert published(store) == ["ab"]


def test_a_listing_that_always_leaves_a_backup_out_costs_no_chunk(store, monkeypatch):
    back_up(store, "ab")
    with monkeypatch.context() as patch:
        patch.setattr(store, "records", lambda _folder: [])
        assert prune(store).deleted_chunks == 0
    assert published(store) == ["ab"]


@pytest.mark.parametrize("harm", ["missing", "rotten", "EIO"])
@pytest.mark.parametrize("finder", ["schedule", "check", "full"])
def test_an_unusable_chunk_is_stored_again(store, harm, finder):
    volume = Scheduled(store, "abcd")
    volume.turn()
    spoil(store, key_of(store, "c"), harm)
    if finder == "schedule":
        standing = volume.turn(after_s=DAY_S, percent=100)
        assert (standing.damaged, standing.proven_at_s) == ([], volume.now_s)
    elif finder == "check":
        assert list(check(store, read_data=True).examples) == [key_of(store, "c")]
        back_up(store, "abcd")
    else:
        back_up(store, "abcd", full=True)
    assert set(published(store)) == {"abcd"}
    assert not store.damaged()


def test_a_backup_that_the_volume_cannot_mend_is_named_and_displaces_no_whole_one(store):
    volume = Scheduled(store, "ab")
    whole = volume.turn(keep={"last": 2}).newest
    volume.letters = "ac"
    hit = volume.turn(after_s=3600, keep={"last": 2}).newest
    volume.letters = "ad"
    spoil(store, key_of(store, "c"), "missing")
    standing = volume.turn(after_s=DAY_S, keep={"last": 2})
    assert standing.damaged == [hit.id] and standing.proven_at_s
    assert store.has_backup(whole.id)
    prune(store, [hit.id])
    assert volume.turn().damaged == []


def test_an_outage_is_no_damage(store):
    back_up(store, "abcd")
    for steps in itertools.count():
        calls = []

        def before(*call, calls=calls, steps=steps):
            calls.append(call)
            if len(calls) > steps:
                raise failed("memory", "no route", "")

        try:
            assert not check(watched(store, before), read_data=True).damaged_objects
            return
        except ReplError as error:
            assert error.code == "STORE_FAILED"


@pytest.mark.parametrize(("every_s", "days"), [(DAY_S // 2, 26), (7 * DAY_S, 30)])
def test_all_data_is_read_back_and_compared_within_a_month(every_s, days):
    store, read = Store.init(Memory(), KEY, CHUNK_BYTES, page_names=100), set()
    store.threads = 1
    letters = [chr(300 + at) for at in range(SLICES + 10)]
    volume = Scheduled(watched(store, lambda *call: read.add(call)), "".join(letters))
    first = volume.turn(every_s=every_s).newest
    keys, read_each_day = {("get", key_of(store, each)) for each in letters}, []
    volume.letters, volume.hides = "".join(letters[:-15] + ["."] * 15), range(len(letters))
    for _ in range(days):
        read.clear()
        for _ in range(2):
            standing = volume.turn(after_s=DAY_S // 2, every_s=every_s)
        read_each_day.append(read & keys)
    assert set().union(*read_each_day) == keys
    assert max(map(len, read_each_day)) <= 0.09 * len(keys)
    assert standing.proven_at_s > first.made_at_s
    assert sum(each.missed_chunks for each in store.manifests(pytest.fail)) == 15


def test_the_requests_of_an_idle_volume_do_not_grow_with_the_others():
    counts = []
    for others in (1, 8):
        store, calls = new_store(Memory()), []
        volumes = [Scheduled(store, "ab", f"v{number}") for number in range(others)]
        volumes.append(Scheduled(watched(store, lambda *it, to=calls: to.append(it)), "cd"))
        for _ in range(3):
            for each in volumes:
                calls.clear()
                each.turn(after_s=3600, keep={"last": 2})
        assert not {("keys", "backups"), ("keys", "chunks"), ("keys", "index")} & {*calls}
        counts.append(len(calls))
    assert counts[0] == counts[1]


@pytest.mark.slow
def test_a_prune_frees_a_filesystem_that_is_full_to_the_last_block(tmp_path):
    with small_disk(tmp_path / "disk") as disk:
        store = new_store(Directory(disk / "store"))
        back_up(store, "ab")
        store.delete_backups([back_up(store, "cdefgh").id])
        with open(disk / "filler", "wb", buffering=0) as filler, pytest.raises(OSError, match="28"):
            all(filler.write(bytes(4096)) for _ in itertools.count())
        assert prune(store).deleted_chunks == 9
        assert published(store) == ["ab"] and os.statvfs(disk).f_bfree
        del store


def test_a_prune_without_room_for_its_list_may_pause_anywhere_beside_a_backup():
    def no_list(store):
        def put(key, data, put=store.backend.put):
            if key.startswith("condemned"):
                raise full("memory", "no room")
            put(key, data)

        store.backend.put = put
        return prune(store)

    def scene():
        store = new_store(Memory())
        store.delete_backups([back_up(store, "ab").id])
        return store

    for steps in range(1, len(run_until(scene(), FOREVER, no_list)[0])):
        pruner = Actor(store := scene(), no_list)
        pruner.advance(steps)
        back_up(store, "ab")
        pruner.advance(FOREVER)
        assert published(store) == ["ab"], steps


def test_a_schedule_makes_room_in_a_full_store(store, monkeypatch):
    volume = Scheduled(store, "ab")
    volume.turn(keep={"last": 1})
    volume.turn(after_s=DAY_S, keep={"last": 1})
    volume.letters = "cd"
    volume.now_s += 3600
    volume.back_up(0, lambda: None)

    def put(key, data, put=store.backend.put):
        if key_of(store, "a") in store.backend.objects:
            raise full("memory", "no room")
        put(key, data)

    monkeypatch.setattr(store.backend, "put", put)
    volume.letters = "ef"
    assert code_of(volume.turn, after_s=3600, keep={"last": 1}) == "STORE_FULL"
    volume.turn(keep={"last": 1})
    assert published(store) == ["ef"]


@pytest.mark.parametrize(("harmed", "left", "lost"), [("b", "a.c.d", [1]), (1, "ab..d", [2, 3])])
def test_a_salvage_restores_the_rest_and_names_what_it_lacks(store, tmp_path, harmed, left, lost):
    made = back_up(store, "abc.d")
    page = names.key_of("chunks", made.page(1))
    spoil(store, page if harmed == 1 else key_of(store, harmed), "EIO")
    assert code_of(restore, store, made, tmp_path / "image") == "BACKUP_DAMAGED"
    restore(salvaging := Salvaging(store), made, tmp_path / "image")
    assert Path(tmp_path, "image").read_bytes() == content(left)
    assert salvaging.lost_ranges(made) == [(lost[0] * CHUNK_BYTES, len(lost) * CHUNK_BYTES)]


def in_line(store, letters, line, knows, parent=""):
    """Back up a volume that has the bookmarks of these lines' backups."""
    image = Image(letters)
    describe, changes = image.describe, image.changes_since
    image.describe = lambda: dataclasses.replace(
        describe(), line=line, root_line=line, parent_line=parent
    )
    image.changes_since = lambda older: changes(older) if older.line in knows else None
    return create(store, image).manifest


def test_the_latest_goes_by_descent(store):
    in_line(store, "a", "home", "")
    far = in_line(store, "b", "far", ["home"])
    assert choosing.named(store, "latest") == far
    back = in_line(store, "c", "back", ["far"])
    assert choosing.named(store, "r0@latest") == back
    late = in_line(store, "d", "home", ["home"])
    assert code_of(choosing.named, store, "latest") == "LINES_COMPETE"
    assert choosing.latest(store, "r0", "home") == late
    spoil(store, f"backups/{late.id}", "rotten")
    assert code_of(choosing.named, store, "latest") == "BACKUP_DAMAGED"


def test_a_schedule_takes_up_a_store_without_an_index(store):
    volume = Scheduled(store, "ab")
    first = volume.turn().newest
    store.delete([key for key in store.backend.keys("") if key.startswith(("index", "proofs"))])
    assert volume.turn().newest == first
    assert volume.turn(after_s=3600).newest.read_bytes == 0
    assert schedule.SURVEY in store.backend.objects


@pytest.mark.parametrize("folder", ["backups", "page"])
def test_a_check_that_cannot_read_a_backup_proves_none_of_its_chunks(store, folder, monkeypatch):
    volume = Scheduled(store, "ab")
    made = volume.turn(every_s=99 * DAY_S).newest
    spoil(store, key_of(store, "a"), "rotten")
    key = f"backups/{made.id}" if folder == "backups" else names.key_of("chunks", made.page(0))
    check_some = schedule.check_some

    def hindered(*arguments):
        sealed, store.backend.objects[key] = store.backend.objects[key], b"rotten"
        monkeypatch.undo()
        try:
            return check_some(*arguments)
        finally:
            store.backend.objects[key] = sealed

    monkeypatch.setattr(schedule, "check_some", hindered)
    standing = volume.turn(after_s=DAY_S, every_s=99 * DAY_S, percent=100)
    assert standing.proven_at_s <= made.made_at_s or set(published(store)) == {"ab"}


def test_the_advice_deletes_all_backups_that_share_a_lost_page(store):
    twins = [back_up(store, "ab") for _ in range(2)]
    back_up(store, "cd")
    spoil(store, names.key_of("chunks", twins[0].page(0)), "missing")
    with pytest.raises(ReplError) as raised:
        prune(store, [twins[0].id])
    prune(store, re.findall(r"--delete (\S+)", raised.value.next_step))
    assert published(store) == ["cd"]


def test_a_mark_reaches_a_root_that_the_standby_has_not_followed_and_stays_overruled(store):
    followed = in_line(store, "a", "far", "")
    in_line(store, "b", "home", ["far"], parent="far")
    held = standby.holding(conform(StandbyStatus, {"source": "r0"}), followed)
    for count in (1, 0):
        standby.mark_activation(store, held, "r0", "gamma", "new")
        assert len(activations.since(store, "home")) == count
        activations.overrule(store, "home")
