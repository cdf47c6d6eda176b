"""A renamed volume takes its backups along, and only its own."""

import dataclasses

import pytest

from repl.backup.history import choosing, deletions, descent, proof, renames
from repl.backup.history.descent import Origin
from repl.backup.history.inventory import Inventory
from repl.backup.restoring import standby
from repl.backup.store.rename_marks import RENAMES
from repl.backup.store.store import Store
from repl.backup.taking.create import create
from repl.backup.upkeep import upkeep
from repl.messages.errors import ReplError
from repl.messages.fates import Fate, FormerName
from tests.backup.scene import KEY, Image, Memory, Scheduled, new_store, published, watched

LATER_S = 1_900_000_000


@pytest.fixture
def store():
    return new_store(Memory())


def reopened(store):
    """Return the store as the next command finds it."""
    return Store.open(store.backend, KEY)


def back_up(store, volume, volume_id, letters="a", continues=(), made_at_s=None):
    """Back a volume up. Its replica has the bookmarks of its own backups, and of `continues`."""
    image = Image(letters)
    image.made_at_s = made_at_s or image.made_at_s
    fields = {"volume_id": volume_id, "line": volume_id, "root_line": volume_id}
    fields["snapshot_id"] = image.describe().id
    manifest = dataclasses.replace(image.describe(), volume=volume, **fields)
    image.describe = lambda: manifest
    changes_since = image.changes_since
    ids = [each.id for each in continues]
    image.changes_since = lambda older: (
        changes_since(older) if older.volume_id == volume_id or older.id in ids else None
    )
    return create(reopened(store), image)


def fate(volume_id, *names, **more):
    """Return the fate of a volume that has had these names, one after the other."""
    until_s = {name: LATER_S + number for number, name in enumerate(names[:-1])}
    former_names = tuple(FormerName(*each) for each in until_s.items())
    return Fate(names[-1], volume_id, former_names=former_names, **more)


def record(store, *fates):
    store = reopened(store)
    renames.record(store, fates)
    deletions.record(store, fates)


def running(store):
    """Return by name the ids of the backups that `restore --all` would choose from."""
    census = Inventory(reopened(store)).census
    return {name: [each.id for each in heads] for name, heads in census.running.items()}


def ids_of(store, volume):
    return [each.id for each in reopened(store).manifests(pytest.fail, volume)]


def test_old_backups_have_the_new_name_and_only_that(store):
    made = back_up(store, "db", "v1").manifest
    record(store, fate("v1", "db", "shop"))
    assert choosing.named(reopened(store), "shop@latest").id == made.id
    assert reopened(store).manifest(made.id).volume == "shop"
    assert running(store) == {"shop": [made.id]}


def test_the_old_name_tells_where_its_backups_have_gone(store):
    back_up(store, "db", "v1")
    record(store, fate("v1", "db", "shop"))
    with pytest.raises(ReplError) as raised:
        choosing.named(reopened(store), "db@latest")
    assert raised.value.code == "NO_SUCH_BACKUP"
    assert "shop" in raised.value.why


def test_the_next_backup_reads_only_the_changes(store):
    first = back_up(store, "db", "v1", "abcd").manifest
    record(store, fate("v1", "db", "shop"))
    second = back_up(store, "shop", "v1", "abcx")
    assert second.base == first.id
    assert second.manifest.read_bytes == store.chunk_bytes
    assert running(store) == {"shop": [second.manifest.id]}


def test_a_new_volume_with_the_old_name_has_only_its_own_backups(store):
    old = [back_up(store, "db", "v1").manifest.id for _ in range(2)]
    record(store, fate("v1", "db", "shop"))
    new = [back_up(store, "db", "v2").manifest.id for _ in range(2)]
    record(store, fate("v1", "db", "shop"))
    assert running(store) == {"shop": old[1:], "db": new[1:]}
    assert upkeep.unwanted_backups(reopened(store), "db", {"last": 1}, (), ()) == {new[0]}


def test_renaming_back_gathers_the_backups_of_both_names(store):
    first = back_up(store, "db", "v1").manifest
    record(store, fate("v1", "db", "shop"))
    second = back_up(store, "shop", "v1").manifest
    record(store, fate("v1", "db", "shop", "db"))
    assert ids_of(store, "db") == [second.id, first.id]
    assert ids_of(store, "shop") == []


def test_two_volumes_can_exchange_their_names(store):
    one = back_up(store, "blue", "v1").manifest
    other = back_up(store, "green", "v2").manifest
    record(store, fate("v1", "blue", "spare", "green"), fate("v2", "green", "blue"))
    assert running(store) == {"green": [one.id], "blue": [other.id]}


def test_a_node_that_has_missed_a_rename_takes_no_name_back(store):
    made = back_up(store, "db", "v1").manifest
    record(store, fate("v1", "db", "shop", "store"))
    record(store, fate("v1", "db", "shop"))
    assert running(store) == {"store": [made.id]}


def test_a_store_that_was_not_told_is_read_with_the_new_name_and_stays_unchanged(store):
    made = back_up(store, "db", "v1").manifest
    before = dict(store.backend.objects)
    renames.assume(store, [fate("v1", "db", "shop")])
    assert choosing.named(store, "shop@latest").id == made.id
    assert store.backend.objects == before


def test_the_backups_from_before_a_restore_follow_too(store):
    lost = back_up(store, "db", "v1").manifest
    restored = back_up(store, "db", "v2", continues=[lost]).manifest
    record(store, fate("v2", "db", "shop"))
    assert ids_of(store, "shop") == [restored.id, lost.id]
    assert running(store) == {"shop": [restored.id]}


def test_a_volume_that_goes_on_after_a_rehearsal_keeps_its_backups(store):
    real = back_up(store, "db", "v1").manifest
    trial = back_up(store, "db", "v2", continues=[real]).manifest
    record(store, fate("v2", "db", "trial"))
    later = back_up(store, "db", "v1").manifest
    record(store, fate("v2", "db", "trial"))
    assert ids_of(store, "db") == [later.id, real.id]
    assert ids_of(store, "trial") == [trial.id]


def test_a_standby_that_is_renamed_leaves_the_backups_of_its_source(store):
    made = back_up(store, "db", "source").manifest
    record(store, fate("standby", "db", "db-copy"))
    assert running(store) == {"db": [made.id]}


def test_a_later_namesake_keeps_a_backup_that_was_restored_onto_the_renamed_volume(store):
    back_up(store, "db", "v1")
    record(store, fate("v1", "db", "shop"))
    namesake = back_up(store, "db", "v2", made_at_s=LATER_S + 100).manifest
    made = back_up(store, "shop", "v1", continues=[namesake]).manifest
    manifest = dataclasses.replace(made, succeeds=[namesake.id])
    store.write(f"backups/{made.id}", manifest.encode())
    record(store, fate("v1", "db", "shop"))
    assert ids_of(store, "db") == [namesake.id]


def test_an_earlier_volume_of_the_same_name_stays_deleted_under_that_name(store):
    earlier = back_up(store, "db", "v1").manifest
    made = back_up(store, "db", "v2").manifest
    record(store, Fate("db", "v1", is_deleted=True), fate("v2", "db", "shop"))
    assert ids_of(store, "db") == [earlier.id]
    assert running(store) == {"shop": [made.id]}


def test_an_undeleted_volume_without_a_backup_is_restored_under_its_new_name(store):
    made = back_up(store, "db", "v1").manifest
    deleted = Fate("db", "v1", is_deleted=True)
    record(store, deleted, Fate("db", "v2", False, "v1", "db"))
    record(store, deleted, fate("v2", "db", "shop", origin_id="v1", origin_name="db"))
    assert running(store) == {"shop": [made.id]}
    assert ids_of(store, "shop") == [made.id]


def test_a_volume_that_is_renamed_and_deleted_is_not_restored(store):
    back_up(store, "db", "v1")
    record(store, fate("v1", "db", "shop", is_deleted=True))
    assert running(store) == {}


def test_a_damaged_mark_still_counts_for_both_names_and_is_repaired(store):
    made = back_up(store, "db", "v1").manifest
    record(store, fate("v1", "db", "shop"))
    for key in store.backend.keys(RENAMES):
        store.backend.put(key, b"rotten")
    assert ids_of(store, "shop") == [made.id]
    assert ids_of(store, "db") == []
    record(store, fate("v1", "db", "shop"))
    assert running(store) == {"shop": [made.id]}


def test_an_interrupted_marking_is_completed_by_the_next(store):
    lost = back_up(store, "db", "v1").manifest
    restored = back_up(store, "db", "v2", continues=[lost]).manifest
    written = []

    def fail_at_the_second_mark(method, key):
        if method == "put" and key.startswith(RENAMES):
            written.append(key)
            if len(written) == 2:
                raise ReplError("The store is away.", code="STORE_FAILED")

    with pytest.raises(ReplError):
        renames.record(watched(store, fail_at_the_second_mark), [fate("v2", "db", "shop")])
    record(store, fate("v2", "db", "shop"))
    assert running(store) == {"shop": [restored.id]}


def test_known_damage_follows_and_nothing_counts_as_verified(store):
    made = back_up(store, "db", "v1").manifest
    proof.save(store, "db", proof.BackupProof(5, damaged=[made.id]))
    proof.save(store, "shop", proof.BackupProof(5).after_reading(range(proof.SLICES), 5))
    record(store, fate("v1", "db", "shop"))
    assert proof.load(store, "shop", LATER_S) == proof.BackupProof(damaged=[made.id])


def standby_of_renamed(store):
    """Return a standby of db, which is shop now, while another volume is backed up as db."""
    followed = standby.holding({"source": "db"}, back_up(store, "db", "v1").manifest)
    record(store, fate("v1", "db", "shop"))
    back_up(store, "db", "v2")
    return followed


def test_a_standby_follows_its_source_through_a_rename(store):
    followed = standby_of_renamed(store)
    later = back_up(store, "shop", "v1", "b").manifest
    backup, question = standby.next_backup(reopened(store), followed, "copy")
    assert (backup.id, question) == (later.id, None)
    assert standby.holding(followed, backup)["source"] == "shop"


def test_a_standby_follows_its_source_back_to_its_first_name(store):
    followed = standby.holding({"source": "db"}, back_up(store, "db", "v1").manifest)
    record(store, fate("v1", "db", "shop"))
    followed = standby.holding(followed, back_up(store, "shop", "v1", "b").manifest)
    record(store, fate("v1", "db", "shop", "db"))
    last = back_up(store, "db", "v1", "c").manifest
    assert standby.next_backup(reopened(store), followed, "copy")[0].id == last.id


@pytest.mark.parametrize("is_deleted", [True, False])
def test_a_standby_asks_about_an_undeleted_volume_only_if_its_source_is_gone(store, is_deleted):
    held = back_up(store, "db", "v1").manifest
    heir = fate("v2", "shop", origin_id="v1", origin_name="db")
    record(store, fate("v1", "db", is_deleted=is_deleted), heir)
    back_up(store, "shop", "v2", "b", made_at_s=LATER_S)
    backup, question = standby.next_backup(reopened(store), standby.holding({}, held), "far")
    assert backup.id == held.id
    assert (question and question.code) == ("STANDBY_OTHER_LINE" if is_deleted else None)


@pytest.mark.parametrize("is_deleted", [True, False])
def test_a_standby_asks_about_a_restored_volume_only_if_its_source_is_gone(store, is_deleted):
    held = back_up(store, "db", "v1").manifest
    record(store, fate("v1", "db", is_deleted=is_deleted))
    descent.note_restored(store, "v2", held.id)
    back_up(store, "shop", "v2", "b")
    _backup, question = standby.next_backup(reopened(store), standby.holding({}, held), "far")
    assert (question and question.code) == ("STANDBY_OTHER_LINE" if is_deleted else None)


def test_a_standby_asks_about_an_undeleted_volume_whose_clock_is_behind(store):
    held = back_up(store, "db", "v1", made_at_s=LATER_S).manifest
    record(store, fate("v1", "db", is_deleted=True), fate("v2", "shop", origin_id="v1"))
    back_up(store, "shop", "v2", "b", made_at_s=LATER_S - 3600)
    _backup, question = standby.next_backup(reopened(store), standby.holding({}, held), "far")
    assert question.code == "STANDBY_OTHER_LINE"


def test_a_standby_is_led_to_its_undeleted_source_and_not_to_a_namesake(store):
    held = back_up(store, "db", "v1").manifest
    record(store, fate("v1", "db", is_deleted=True), fate("v2", "shop", origin_id="v1"))
    back_up(store, "shop", "v2", "b")
    back_up(store, "db", "v3", "c")
    _backup, question = standby.next_backup(reopened(store), standby.holding({}, held), "far")
    assert "shop far --line v2" in question.to_json()["next"]


@pytest.mark.parametrize("has_namesake", [False, True])
def test_a_standby_is_led_to_a_source_that_was_undeleted_and_renamed(store, has_namesake):
    held = back_up(store, "db", "v1").manifest
    deleted = fate("v1", "db", is_deleted=True)
    record(store, deleted, fate("v2", "db", "shop", origin_id="v1"))
    back_up(store, "shop", "v2", "b")
    if has_namesake:
        back_up(store, "db", "v3", "c")
    backup, question = standby.next_backup(reopened(store), standby.holding({}, held), "far")
    assert backup is None
    assert "shop far --line v2" in question.to_json()["next"]


def test_a_standby_gets_the_last_backup_of_a_fork_that_a_renamed_copy_has_taken_along(store):
    followed = standby.holding({}, back_up(store, "db", "v1").manifest)
    last = back_up(store, "db", "v1", "b").manifest
    descent.note_restored(store, "v2", last.id)
    back_up(store, "db", "v2", "c")
    record(store, fate("v2", "db", "drill"))
    backup, question = standby.next_backup(reopened(store), followed, "far")
    assert (backup.id, backup.volume, question.code) == (last.id, "db", "STANDBY_OTHER_LINE")


def test_an_activation_supersedes_the_last_backup_of_a_renamed_source(store):
    followed = standby_of_renamed(store)
    back_up(store, "shop", "v1", "b")
    standby.mark_activation(reopened(store), followed, "copy", "gamma", "new")
    with pytest.raises(choosing.NoLatest) as refusal:
        choosing.named(reopened(store), "shop@latest")
    assert refusal.value.code == "LATEST_SUPERSEDED"


class ScheduledWithId(Scheduled):
    def line(self):
        return "v1", "v1"

    def back_up(self, _percent, _before):
        made = back_up(self.store, self.name, "v1", self.letters, made_at_s=self.now_s)
        return made.manifest


def test_retention_goes_on_over_the_old_backups_without_a_new_day_of_grace(store):
    volume = ScheduledWithId(store, "a", "db")
    volume.turn(keep={"last": 2})
    volume.letters = "b"
    volume.turn(after_s=2 * 86400, keep={"last": 2})
    renamed = fate("v1", "db", "shop")
    renames.record(store, [renamed])
    volume.name = "shop"
    volume.letters = "c"
    volume.turn(after_s=3600, keep={"last": 2}, first_name=renames.first_name([renamed], "shop"))
    assert published(store) == ["b", "c"]
    assert len(store.index()) == 2


def renamed_at(volume_id, name, **until_s):
    """Return the fate of a volume that gave up its former names so long after `LATER_S`."""
    former_names = tuple(FormerName(each, LATER_S + at_s) for each, at_s in until_s.items())
    return Fate(name, volume_id, former_names=former_names)


@pytest.fixture
def returned(store):
    """The backup of a volume that was renamed aside for a restored copy, and then back."""
    real = back_up(store, "db", "v1").manifest
    record(store, renamed_at("v1", "old", db=0))
    back_up(store, "db", "v2", continues=[real], made_at_s=LATER_S + 10)
    record(store, Fate("db", "v2", is_deleted=True), renamed_at("v1", "db", db=0, old=20))
    return real


def test_a_volume_that_takes_its_name_back_from_a_deleted_copy_is_restored(store, returned):
    assert running(store) == {"db": [returned.id]}


@pytest.mark.usefixtures("returned")
def test_the_backup_of_that_copy_does_not_pass_for_the_latest(store):
    with pytest.raises(choosing.NoLatest):
        choosing.named(reopened(store), "db@latest")


def test_a_restore_after_the_last_rename_still_takes_the_place_of_the_volume(store):
    lost = back_up(store, "db", "v1").manifest
    record(store, renamed_at("v1", "shop", db=0))
    restored = back_up(store, "shop", "v2", continues=[lost], made_at_s=LATER_S + 10).manifest
    assert running(store) == {"shop": [restored.id]}


def test_a_rename_after_the_restore_of_lost_disks_makes_no_forks_compete(store):
    lost = back_up(store, "db", "v1").manifest
    restored = back_up(store, "db", "v2", continues=[lost]).manifest
    record(
        store,
        fate("v1", "db", "shop", is_deleted=True),
        fate("v2", "db", "shop", origin_id="v1", origin_name="shop"),
    )
    assert choosing.named(reopened(store), "shop@latest").id == restored.id


def test_a_copy_that_gives_a_name_back_leaves_the_running_volume_its_backups(store):
    real = back_up(store, "db", "v1").manifest
    copy = back_up(store, "test", "v2", continues=[real]).manifest
    store.write(f"backups/{copy.id}", dataclasses.replace(copy, succeeds=[real.id]).encode())
    record(store, renamed_at("v1", "db", db=0, test=3), renamed_at("v2", "test", test=1, db=4))
    assert running(store) == {"db": [real.id], "test": [copy.id]}


UNDELETED = (Fate("db", "v1", is_deleted=True), Fate("db", "v3", False, "v1", "db"))


def test_a_volume_that_is_undeleted_in_place_of_its_restored_copy_is_restored(store):
    real = back_up(store, "db", "v1").manifest
    back_up(store, "db", "v2", continues=[real])
    record(store, Fate("db", "v2", is_deleted=True), *UNDELETED)
    assert running(store) == {"db": [real.id]}


def test_an_undeleted_volume_that_was_restored_elsewhere_and_deleted_stays_deleted(store):
    real = back_up(store, "db", "v1").manifest
    record(store, *UNDELETED)
    back_up(store, "db", "v4", continues=[real])
    record(store, Fate("db", "v4", is_deleted=True))
    assert running(store) == {}


def test_an_undeleted_volume_is_not_sent_to_the_copy_that_has_taken_its_backups_along(store):
    real = back_up(store, "db", "v1").manifest
    back_up(store, "db", "v2", continues=[real])
    record(store, UNDELETED[0], fate("v2", "db", "old"))
    record(store, *UNDELETED, fate("v2", "db", "old"))
    with pytest.raises(ReplError) as refusal:
        choosing.named(reopened(store), "db@latest")
    assert real.id in refusal.value.next_step


def notice(store, name, volume_id, line=None, now_s=LATER_S, passed=()):
    bookmarks = {each.snapshot_id for each in passed}
    return renames.record_found(
        reopened(store), name, volume_id, line or volume_id, now_s, lambda _name: True, bookmarks
    )


def test_a_rename_in_files_takes_only_the_backups_of_that_volume(store):
    own = back_up(store, "db", "v1").manifest.id
    namesakes = back_up(store, "db", "v2").manifest.id
    notice(store, "shop", "v1")
    assert running(store) == {"shop": [own], "db": [namesakes]}


def test_a_rename_in_files_is_found_from_a_later_fork(store):
    own = back_up(store, "db", "v1").manifest.id
    notice(store, "shop", "v1", line="forked")
    assert running(store) == {"shop": [own]}


def test_a_rename_back_in_files_counts_although_the_clock_is_behind(store):
    back_up(store, "db", "v1")
    notice(store, "shop", "v1")
    newest = back_up(store, "shop", "v1").manifest.id
    notice(store, "db", "v1", now_s=LATER_S - 100)
    assert running(store) == {"db": [newest]}


def test_a_new_fork_takes_no_backups_from_a_name_that_ran_beside_its_own(store):
    twins = back_up(store, "db", "v1").manifest.id
    own = back_up(store, "shop", "v1").manifest.id
    notice(store, "shop", "v1", line="forked")
    assert running(store) == {"shop": [own], "db": [twins]}


def test_a_renamed_clone_takes_no_backups_once_the_original_has_gone_on(store):
    shared, later = (back_up(store, "db", "v1").manifest for _ in range(2))
    assert notice(store, "test", "v1", passed=[shared]).id == later.id
    clones = back_up(store, "test", "v1").manifest.id
    assert running(store) == {"db": [later.id], "test": [clones]}


def test_the_original_takes_only_its_own_backups_back_from_a_renamed_clone(store):
    shared = back_up(store, "db", "v1").manifest
    notice(store, "test", "v1", passed=[shared])
    clones = back_up(store, "test", "v1").manifest
    notice(store, "db", "v1", passed=[shared])
    notice(store, "test", "v1", passed=[shared, clones])
    assert running(store) == {"db": [shared.id], "test": [clones.id]}


def test_a_standby_asks_if_its_source_was_renamed_on_a_replica_that_missed_a_backup(store):
    passed, missed = (back_up(store, "db", "v1").manifest for _ in range(2))
    notice(store, "shop", "v1", passed=[passed])
    back_up(store, "shop", "v1")
    backup, question = standby.next_backup(reopened(store), standby.holding({}, passed), "far")
    assert (backup.id, question.code) == (missed.id, "STANDBY_OTHER_LINE")


def test_a_backup_continues_its_own_or_its_origins_data_but_no_namesakes(store):
    held = back_up(store, "db", "v1").manifest
    own = back_up(store, "db", "v1").manifest
    record(store, fate("v1", "db", is_deleted=True), fate("v2", "db", origin_id="v1"))
    undeleted, namesake = (back_up(store, "db", each).manifest for each in ("v2", "v3"))
    inventory = Inventory(reopened(store))
    found = [inventory.continues(each, Origin.of(held)) for each in (own, undeleted, namesake)]
    assert found == [True, True, False]
