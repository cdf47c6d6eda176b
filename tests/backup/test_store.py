"""Backups in a directory: what they read and store, and what damage does to them."""

import calendar
import errno
import os
import shutil
import time
import tracemalloc
from pathlib import Path

import pytest

from repl.backup.history.lines import expired
from repl.backup.restoring.restore import differences, restore
from repl.backup.store import names
from repl.backup.store.directory import Directory
from repl.backup.store.manifest import Manifest
from repl.backup.store.store import Store
from repl.backup.taking import create as creating
from repl.backup.taking.create import create
from repl.backup.upkeep.check import check
from repl.backup.upkeep.prune import prune
from tests.backup.scene import (
    CHUNK_BYTES,
    KEY,
    Image,
    Memory,
    back_up,
    code_of,
    content,
    file_of,
    name_of,
    new_store,
    published,
    read,
    watched,
)


@pytest.mark.parametrize(
    ("new", "read_chunks", "new_objects"),
    [
        ("ab..c", 0, 0),
        ("xb..c", 1, 2),
        ("ba..c", 2, 1),
        ("....c", 0, 0),
        ("ab.xc", 1, 2),
        ("ab..cx..", 1, 2),
    ],
)
def test_an_increment_reads_and_stores_only_what_changed(store, new, read_chunks, new_objects):
    first, calls = back_up(store, "ab..c"), []
    second = back_up(watched(store, lambda *call: calls.append(call)), new)
    assert second.read_bytes == read_chunks * CHUNK_BYTES
    sent = [key for method, key in calls if method == "put" and key.startswith("chunks")]
    assert len(sent) == new_objects
    assert second.stored_bytes == sum(Path(store.location, key).stat().st_size for key in sent)
    listed = {key.partition("/")[0] for method, key in calls if method == "keys"}
    assert listed == {"index", "condemned", "damaged", "renames"}
    patched = bytearray(content("ab..c").ljust(second.size_bytes, b"\0"))
    for offset, data in differences(store, second, first):
        patched[offset : offset + len(data)] = data
    assert patched == content(new)
    prune(store, [first.id])
    assert published(store) == [new]
    assert len(list(store.backend.keys("chunks"))) == check(store).chunks + len(
        second.stored_pages()
    )


def test_a_small_increment_does_not_ask_for_the_holes_of_the_whole_image(store):
    rest = "." * 200 + "z"
    back_up(store, "ab" + rest)
    image = Image("x." + rest)
    image.data = pytest.fail
    assert create(store, image).manifest.read_bytes == 2 * CHUNK_BYTES
    assert published(store) == ["ab" + rest, "x." + rest]


def test_a_grow_reads_the_partial_last_chunk_again(store):
    short = Image("ab")
    short.bytes = short.bytes[:-512]
    assert read(store, create(store, short).manifest) == short.bytes
    assert read(store, back_up(store, "ab")) == content("ab")


def test_a_full_backup_reports_what_the_change_map_missed(store):
    back_up(store, "abcd")
    done = create(store, Image("xy.d", hides=[1, 2]), full=True)
    assert (done.missed_chunks, done.manifest.read_bytes) == (2, 3 * CHUNK_BYTES)
    assert published(store) == ["abcd", "xy.d"]


def test_the_rate_spaces_the_reads(store, monkeypatch):
    slept_s = []
    monkeypatch.setattr(creating.time, "sleep", slept_s.append)
    monkeypatch.setattr(creating.time, "monotonic", lambda: sum(slept_s))
    back_up(store, "abcde", rate_bytes_per_s=2 * CHUNK_BYTES)
    assert sum(slept_s) == 2


def test_the_holder_of_a_store_sees_no_content(tmp_path):
    stores = [new_store(Directory(tmp_path / name), key) for name, key in (("a", KEY), ("b", None))]
    for each, is_visible in zip(stores, (False, True), strict=True):
        back_up(each, "a")
        assert (content("a")[:64] in file_of(each, name_of(each, "a")).read_bytes()) == is_visible
    assert name_of(stores[0], "a") != name_of(new_store(Memory()), "a")


def flip(path, _other):
    data = bytearray(path.read_bytes())
    data[-5] ^= 1
    path.write_bytes(data)


HARMS = {
    "changed": flip,
    "emptied": lambda path, _other: path.write_bytes(b""),
    "swapped": lambda path, other: shutil.copy(other, path),
    "missing": lambda path, _other: path.unlink(),
}


@pytest.mark.parametrize("key", [KEY, None], ids=["key", "no-key"])
@pytest.mark.parametrize("harm", HARMS)
@pytest.mark.parametrize("kind", ["chunk", "page", "manifest"])
def test_damage_is_found_and_never_restored(tmp_path, kind, harm, key):
    store = new_store(Directory(tmp_path / "store"), key)
    sound, hit = back_up(store, "ab"), back_up(store, "cd")
    root = Path(store.location)
    HARMS[harm](
        *{
            "chunk": [file_of(store, name_of(store, each)) for each in "ca"],
            "page": [file_of(store, each.page(0)) for each in (hit, sound)],
            "manifest": [root / "backups" / each.id for each in (hit, sound)],
        }[kind]
    )

    def attempt():
        again = Store.open(Directory(root), key)
        restore(again, again.manifest(hit.id), tmp_path / "image")

    special = {("manifest", "missing"): "NO_SUCH_BACKUP"}
    assert code_of(attempt) == special.get((kind, harm), "BACKUP_DAMAGED")
    assert sorted(os.listdir(tmp_path)) == ["store"]
    assert read(store, sound) == content("ab")
    if kind in ("chunk", "page") or (kind == "manifest" and harm != "missing"):
        assert check(store, read_data=harm != "missing").damaged_backups == [hit.id]


@pytest.mark.parametrize("harm", ["changed", "missing"])
@pytest.mark.parametrize("kind", ["chunk", "page"])
def test_the_backup_after_a_check_mends_the_older_ones_too(store, kind, harm):
    first = back_up(store, "abcd")
    HARMS[harm](file_of(store, name_of(store, "c") if kind == "chunk" else first.page(1)), None)
    assert check(store, read_data=True).damaged_objects == 1
    assert check(store).damaged_objects == 1
    back_up(store, "abcd")
    assert published(store) == ["abcd", "abcd"]
    assert not store.damaged()


@pytest.mark.parametrize("kind", ["page", "manifest"])
def test_a_prune_deletes_nothing_while_it_cannot_read_a_backup(store, kind):
    old, hit = back_up(store, "ab"), back_up(store, "cd")
    manifest = Path(store.location, "backups", hit.id)
    flip(file_of(store, hit.page(0)) if kind == "page" else manifest, None)
    before = set(store.backend.keys(""))
    assert code_of(prune, store, [old.id]) == "BACKUP_DAMAGED"
    assert set(store.backend.keys("")) == before
    assert prune(store, [hit.id]).deleted_chunks == 3
    assert published(store) == ["ab"]


@pytest.mark.parametrize("folder", ["drafts", "condemned"])
def test_a_damaged_draft_or_list_is_found_and_can_be_removed(store, folder):
    store.backend.put(f"{folder}/{back_up(store, 'ab').id}", b"rotten")
    assert check(store).damaged_objects == 1
    blocked = prune if folder == "drafts" else lambda it: back_up(it, "cd")
    assert code_of(blocked, store) == "BACKUP_DAMAGED"
    prune(store, alone=True)
    blocked(store)
    assert check(store).damaged_objects == 0


def test_a_full_store_publishes_nothing_and_keeps_what_was_sent(store, monkeypatch):
    back_up(store, "ab")
    room = iter([True, True])

    def fsync(_descriptor):
        if not next(room, False):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    with monkeypatch.context() as patch:
        patch.setattr(os, "fsync", fsync)
        assert code_of(back_up, store, "cdef") == "STORE_FULL"
    assert published(store) == ["ab"]
    assert not list(store.backend.keys("tmp"))
    assert back_up(store, "cdef").stored_bytes < 3 * CHUNK_BYTES


def test_all_that_a_manifest_needs_is_durable_before_it_has_its_name(store, monkeypatch):
    root, unsynced, synced_files, at_publication = Path(store.location), set(), set(), []
    replace = os.replace

    def fsync(descriptor):
        path = Path(os.readlink(f"/proc/self/fd/{descriptor}"))
        synced_files.add(path)
        unsynced.discard(path)

    def rename(path, key, **folders):
        target = root / key
        assert root / path in synced_files
        if target.parent.name == "backups":
            at_publication.append(set(unsynced))
        unsynced.update(each for each in target.parents if each.is_relative_to(root))
        return replace(path, key, **folders)

    monkeypatch.setattr(os, "fsync", fsync)
    monkeypatch.setattr(os, "replace", rename)
    # A killed backup has left this chunk, and has not synced its name.
    killed = Store.open(Directory(root), KEY)
    killed.write(names.key_of("chunks", name_of(store, "a")), content("a"))
    back_up(store, "abc")
    assert (at_publication, unsynced) == ([set()], set())


def test_a_restore_keeps_holes_also_within_a_chunk(tmp_path):
    store = Store.init(Directory(tmp_path / "store"), KEY)
    image = Image("a" + "." * 700 + "b" + "." * 300)
    path = tmp_path / "image"
    assert restore(store, create(store, image).manifest, path) == 2 * CHUNK_BYTES
    assert path.read_bytes() == image.bytes
    assert path.stat().st_blocks * 512 < len(image.bytes) / 8


def test_the_names_of_a_terabyte_take_little_memory():
    """A sixteenth of the names, in a sixteenth of the buckets."""
    sample = (bytes([at % 16]) + os.urandom(names.NAME_BYTES - 1) for at in range(1 << 16))
    tracemalloc.start()
    try:
        names.NameSet(sample)
        assert 16 * tracemalloc.get_traced_memory()[1] < 64 << 20
    finally:
        tracemalloc.stop()


TIMES = ["2026-11-30 10", "2026-12-20 23", "2026-12-21 00", "2026-12-27 08", "2026-12-27 09"]


@pytest.mark.parametrize(
    ("keep", "kept"),
    [
        ({}, [4]),
        ({"last": 2}, [3, 4]),
        ({"hourly": 3}, [2, 3, 4]),
        ({"daily": 2}, [2, 4]),
        ({"weekly": 2}, [1, 4]),
        ({"daily": 2, "monthly": 9}, [0, 2, 4]),
    ],
)
def test_retention_applies_to_each_volume(keep, kept):
    times_s = [calendar.timegm(time.strptime(each, "%Y-%m-%d %H")) for each in TIMES]
    backups = [Manifest(str(at), "r0", time_s, 0, "", "") for at, time_s in enumerate(times_s)]
    backups.append(Manifest("other", "r1", 0, 0, "", ""))
    assert expired(backups, keep) == [str(at) for at in range(5) if at not in kept]


@pytest.mark.parametrize("wrong_s", [0, 4_000_000_000])
def test_a_wrong_clock_changes_neither_the_order_nor_which_backup_is_newest(store, wrong_s):
    store.backend.put(f"backups/99999999-999999-{'0' * 12}", b"a stray object")
    made = []
    for letters, time_s in zip("abcd", [1_800_000_000, wrong_s] * 2, strict=True):
        image = Image(letters)
        image.made_at_s = time_s
        made.append(create(store, image).manifest)
        assert made[-1].made_at_s == time_s
        ids = [each.id for each in made]
        assert ids == sorted(ids)
        assert expired(made, {"daily": 1}) == ids[:-1]
        assert expired(made, {"last": 2}) == ids[:-2]
