"""`latest` names a backup only if the store knows of no newer data."""

import dataclasses

import pytest

from repl.backup.history import activations, choosing, deletions, descent
from repl.backup.history.activations import Activation
from repl.backup.history.inventory import Inventory
from repl.backup.taking.create import create
from repl.messages.errors import ReplError
from repl.messages.fates import Fate
from tests.backup.scene import Image, Memory, code_of, new_store


@pytest.fixture
def store():
    return new_store(Memory())


def back_up(store, volume, line, bookmarks=()):
    """Back up a volume in its first fork. Its replica has the bookmarks of these backups."""
    image = Image("a")
    manifest = dataclasses.replace(
        image.describe(), volume=volume, volume_id=line, line=line, root_line=line
    )
    image.describe = lambda: manifest
    image.changes_since = lambda older: [] if older in bookmarks else None
    return create(store, image).manifest


def damage(store, backup):
    store.backend.put(f"backups/{backup.id}", b"rotten")


def error_of(function, *arguments):
    with pytest.raises(ReplError) as raised:
        function(*arguments)
    return raised.value


def test_latest_is_refused_after_an_activation_and_the_id_still_works(store):
    made = back_up(store, "db", "home")
    activations.mark(store, "home", Activation("db", "gamma", "far", made.id))
    error = error_of(choosing.named, store, "latest")
    assert error.code == "LATEST_SUPERSEDED"
    assert "gamma" in error.why and made.id in error.next_step
    assert choosing.named(store, made.id) == made


def test_latest_is_the_backup_of_the_activated_site_once_it_has_one(store):
    made = back_up(store, "db", "home")
    activations.mark(store, "home", Activation("db", "gamma", "far", made.id))
    far = back_up(store, "db", "far", [made])
    assert choosing.named(store, "latest") == far


def test_an_overruled_activation_does_not_stand_in_the_way_of_latest(store):
    made = back_up(store, "db", "home")
    activations.mark(store, "home", Activation("db", "gamma", "far", made.id))
    activations.overrule(store, "home")
    assert choosing.named(store, "latest") == made


def test_an_activation_under_another_name_counts_until_the_source_backs_up_again(store):
    held = back_up(store, "db", "home")
    newest = back_up(store, "db", "home")
    activations.mark(store, "home", Activation("trial", "gamma", "far", held.id, newest.id))
    assert code_of(choosing.named, store, "db@latest") == "LATEST_SUPERSEDED"
    later = back_up(store, "db", "home")
    assert choosing.named(store, "db@latest") == later


def test_a_damaged_activation_concerns_only_its_own_volume(store):
    made = back_up(store, "db", "home")
    web = back_up(store, "web", "other")
    activations.mark(store, "home", Activation("db", "gamma", "far", made.id))
    store.backend.put(next(store.backend.keys("activations")), b"rotten")
    assert code_of(choosing.named, store, "db@latest") == "LATEST_SUPERSEDED"
    assert choosing.named(store, "web@latest") == web


def test_the_advice_for_competing_forks_names_both_backups_and_deletes_none(store):
    rivals = [back_up(store, "db", line) for line in ("old", "new")]
    advice = error_of(choosing.named, store, "latest").next_step
    assert all(each.id in advice for each in rivals)
    assert "delete" not in advice


def test_a_backup_succeeds_the_restored_one_without_its_bookmark(store):
    old = back_up(store, "db", "old")
    descent.note_restored(store, "new", old.id)
    new = back_up(store, "db", "new")
    assert choosing.named(store, "latest") == new


def test_the_record_of_a_restore_by_release_0_4_counts_too(store):
    old = back_up(store, "db", "old")
    store.write_note(f"restores/{store.tag('new')}", {"held": old.id})
    assert back_up(store, "db", "new").succeeds == [old.id]


def test_a_damaged_manifest_that_another_fork_has_continued_does_not_block_latest(store):
    back_up(store, "db", "old")
    last = back_up(store, "db", "old")
    new = back_up(store, "db", "new", [last])
    damage(store, last)
    assert choosing.named(store, "latest") == new


def test_a_damaged_manifest_that_may_compete_blocks_latest(store):
    restored = back_up(store, "db", "old")
    back_up(store, "db", "new", [restored])
    rival = back_up(store, "db", "old")
    damage(store, rival)
    assert code_of(choosing.named, store, "latest") == "BACKUP_DAMAGED"


def test_an_old_damaged_manifest_of_release_0_3_blocks_no_volume(store):
    old = back_up(store, "db", "home")
    web = back_up(store, "web", "other")
    store.delete(list(store.backend.keys("index")))
    damage(store, old)
    assert choosing.named(store, "web@latest") == web


def test_the_damaged_manifest_of_a_deleted_volume_does_not_block_its_namesake(store):
    old = back_up(store, "db", "old")
    deletions.record(store, [Fate("db", "old", is_deleted=True)])
    new = back_up(store, "db", "new")
    damage(store, old)
    assert Inventory(store).latest("db") == new


def test_a_backup_after_the_deletion_shows_that_the_volume_runs(store):
    back_up(store, "db", "id")
    deletions.record(store, [Fate("db", "id", is_deleted=True)])
    later = back_up(store, "db", "id")
    assert Inventory(store).latest("db") == later


def test_a_store_learns_nothing_of_a_volume_that_it_has_no_backup_of(store):
    back_up(store, "db", "id")
    before = dict(store.backend.objects)
    deletions.record(store, [Fate("db", "other", True), Fate("web", "web", True, "gone", "web")])
    assert store.backend.objects == before


def test_the_advice_after_an_activation_under_another_name_leads_to_that_volume(store):
    made = back_up(store, "db", "home")
    activations.mark(store, "home", Activation("db-far", "gamma", "far", made.id))
    advice = error_of(choosing.named, store, "db@latest").next_step
    assert "db-far@latest" in advice


def test_an_empty_name_before_latest_is_not_the_only_volume(store):
    assert "empty" in error_of(choosing.named, store, "@latest").why
