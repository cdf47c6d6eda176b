"""Damage to one object leaves the rest of a store readable."""

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from repl.backup.history import activations, choosing
from repl.backup.store.backend import failed
from repl.backup.store.directory import Directory
from repl.backup.store.keys import make_key, read_key
from repl.backup.store.store import Store
from repl.backup.upkeep import upkeep
from repl.messages.errors import ReplError
from tests.backup.scene import (
    KEY,
    Memory,
    Scheduled,
    back_up,
    code_of,
    content,
    new_store,
    published,
    read,
)
from tests.support.released import RELEASE_0_3, RELEASE_0_4, released_tree

KEYS = pytest.mark.parametrize("key", [KEY, None], ids=["key", "no-key"])
CONFIGS = ("config", "config-copy")
HARMS = ("flipped", "overwritten", "emptied", "missing", "unreadable")


class Failing(Memory):
    """An object in `unreadable` fails until it is stored again."""

    def __init__(self, objects=()):
        super().__init__(objects)
        self.unreadable = set()

    def get(self, key):
        if key in self.unreadable:
            raise failed("memory", "Input/output error", "")
        return super().get(key)

    def put(self, key, data):
        self.unreadable.discard(key)
        super().put(key, data)


def flipped(data, offset, bit=0):
    changed = bytearray(data)
    changed[offset] ^= 1 << bit
    return bytes(changed)


def harmed(store, key, harm):
    """Return a copy of the store's backend in which one object is harmed."""
    backend = Failing(store.backend.objects)
    data = backend.objects[key]
    if harm == "flipped":
        backend.objects[key] = flipped(data or b"\0", len(data) // 8)
    elif harm == "overwritten":
        backend.objects[key] = data[:25] + b"0" * 16 + data[41:]
    elif harm == "emptied":
        backend.objects[key] = b""
    elif harm == "missing":
        del backend.objects[key]
    else:
        backend.unreadable.add(key)
    return backend


def without_copy(key):
    """Return a store as release 0.4 leaves it."""
    store = new_store(Memory(), key)
    back_up(store, "ab")
    store.backend.delete("config-copy")
    return store


@KEYS
@pytest.mark.parametrize("harm", HARMS)
def test_a_backup_restores_although_the_configuration_is_damaged(harm, key):
    store = new_store(Memory(), key)
    back_up(store, "ab")
    assert published(Store.open(harmed(store, "config", harm), key)) == ["ab"]


@pytest.mark.parametrize("name", CONFIGS)
@pytest.mark.parametrize("harm", HARMS)
def test_the_next_backup_repairs_the_configuration(name, harm):
    store = new_store(Memory())
    backend = harmed(store, name, harm)
    back_up(Store.open(backend, KEY), "ab")
    assert [backend.get(each) for each in CONFIGS] == [store.config] * 2


def test_a_directory_without_config_is_read_and_repaired(store):
    back_up(store, "ab")
    Path(store.location, "config").unlink()
    again = Store.open(Directory(Path(store.location)), KEY)
    back_up(again, "cd")
    assert published(again) == ["ab", "cd"]
    assert Path(store.location, "config").read_bytes() == store.config


@KEYS
def test_a_store_without_a_copy_survives_a_flipped_bit_anywhere(key):
    store = without_copy(key)
    config = store.backend.get("config")
    for offset in range(0, len(config), 11):
        store.backend.put("config", flipped(config, offset, offset % 8))
        again = Store.open(store.backend, key)
        again.require_reachable()
        assert published(again) == ["ab"]


@pytest.mark.parametrize(("field", "key"), [("key_check", KEY), ("key_check", None), ("id", None)])
def test_damage_beyond_repair_is_not_blamed_on_the_key(field, key):
    store = without_copy(key)
    config = store.backend.get("config")
    value = json.loads(config.splitlines()[0])[field].encode()
    store.backend.put("config", config.replace(value, value[::-1]))
    assert code_of(Store.open, store.backend, key) == "BACKUP_DAMAGED"


@pytest.mark.parametrize("has_copy", [True, False])
def test_only_two_equal_configurations_rule_out_damage_as_the_cause_of_a_refused_key(has_copy):
    store = new_store(Memory()) if has_copy else without_copy(KEY)
    with pytest.raises(ReplError) as raised:
        Store.open(store.backend, KEY[::-1])
    assert raised.value.code == "BACKUP_WRONG_KEY"
    assert ("damaged" in raised.value.why) != has_copy


@pytest.mark.parametrize("name", CONFIGS)
@pytest.mark.parametrize("other_key", [KEY, KEY[::-1]], ids=["same-key", "other-key"])
def test_the_configuration_of_another_store_is_neither_used_nor_overwritten(name, other_key):
    store = new_store(Memory())
    back_up(store, "ab")
    foreign = new_store(Memory(), other_key).config
    store.backend.put(name, foreign)
    again = Store.open(store.backend, KEY)
    back_up(again, "cd")
    assert published(again) == ["ab", "cd"]
    assert store.backend.get(name) == foreign
    assert [each.key for each in again.config_damage()] == [name]


def test_a_backup_that_began_before_an_upgrade_does_not_undo_it():
    store = new_store(Memory())
    Store.open(store.backend, KEY).upgrade()
    back_up(store, "ab")
    assert not Store.open(harmed(store, "config", "missing"), KEY).admits_0_3


def store_with_each_kind_of_object():
    """Return the store, and the backup of each of its two volumes."""
    store = new_store(Memory())
    made = {
        name: Scheduled(store, letters, name).turn(keep={"last": 1}).newest
        for name, letters in (("db", "ab"), ("web", "cd"))
    }
    activations.mark(store, "another root", activations.Activation("db", "gamma", "far", "id"))
    store.write(f"drafts/{made['db'].id}", made["db"].encode())
    store.write(f"condemned/{made['db'].id}", bytes(34))
    store.write_note("restores/0123456789abcdef", {"held": made["db"].id})
    store.backend.put(f"damaged/00/{'0' * 67}1", b"")
    return store, made


@pytest.mark.parametrize("harm", HARMS)
def test_damage_to_any_one_object_costs_at_most_the_backup_that_needs_it(harm):
    store, made = store_with_each_kind_of_object()
    for key in store.backend.objects:
        again = Store.open(harmed(store, key, harm), KEY)
        listed, _unreadable, _warnings = upkeep.list_backups(again)
        assert len(listed) == 2 - key.startswith("backups/"), key
        restored = 0
        for name, backup in made.items():
            try:
                image = read(again, choosing.named(again, f"{name}@latest"))
            except (ReplError, OSError):
                continue
            restored += image == content(backup.snapshot_name)
        assert restored == 2 - key.startswith(("backups/", "chunks/")), key


def run_released(release, *words):
    command = [sys.executable, "-m", "repl.cli.main", "--socket", "absent.sock", "backup", *words]
    subprocess.run(command, cwd=released_tree(release), check=True, capture_output=True)


@pytest.mark.slow
@pytest.mark.parametrize("release", [RELEASE_0_3, RELEASE_0_4], ids=["0.3", "0.4"])
def test_a_released_store_gains_the_copy_and_stays_usable_by_its_release(release, tmp_path):
    root = tmp_path / "store"
    make_key(tmp_path / "key")
    key = read_key(tmp_path / "key")
    where = (str(root), "--key-file", str(tmp_path / "key"))
    run_released(release, "init", *where, "--chunk-size", "64KiB")
    store = Store.open(Directory(root), key)
    made = back_up(store, "ab")
    before = set(store.backend.keys(""))

    run_released(release, "check", *where, "--read-data")
    run_released(release, "prune", *where, "--alone")
    run_released(release, "restore", *where, made.id, str(tmp_path / "image"))
    assert (tmp_path / "image").read_bytes() == content("ab")
    assert set(store.backend.keys("")) >= before

    shutil.copy(tmp_path / "image", root / "config")
    assert published(Store.open(Directory(root), key)) == ["ab"]
