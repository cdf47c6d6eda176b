"""Backups of one instant in a store: their publication, checks, restores and standbys."""

import pytest

from repl.api.schema import StandbyStatus, conform
from repl.backup.history import choosing, deletions
from repl.backup.history.inventory import Inventory
from repl.backup.restoring import instants, standby
from repl.backup.restoring.restore_all import volumes_to_restore
from repl.backup.store import names
from repl.backup.upkeep import retention, upkeep
from repl.backup.upkeep.check import check
from repl.config.retention import KeepHistory, Uptime
from repl.messages.errors import ReplError
from repl.messages.fates import Fate
from tests.backup.model.imperfect import failure
from tests.backup.scene import (
    Memory,
    Scheduled,
    back_up_together,
    code_of,
    content,
    name_of,
    new_store,
    read,
    watched,
)


@pytest.fixture
def store():
    return new_store(Memory())


def group(store, data="a", wal="b"):
    return back_up_together(store, mounts=["wal"], data=data, wal=wal)


def chunk_key(store, letter):
    return names.key_of("chunks", name_of(store, letter))


def chosen(store, *words):
    """Return the volumes of `restore --all`, each with the backup that it would get."""
    inventory = Inventory(store)
    volumes = volumes_to_restore(store, inventory, words)
    for each in volumes:
        each.backup = each.backup or instants.implied_backup(store, each, volumes)
        each.backup = each.backup or inventory.latest(each.name)
    return volumes


class Mounting(Scheduled):
    """The schedule of `data`, which mounts `wal`."""

    def __init__(self, store):
        super().__init__(store, "b", "data")

    def line(self):
        return "data", "data"

    def back_up(self, _percent, _before):
        return group(self.store, wal=self.letters)[0]

    def day(self):
        return self.turn(86400, percent=100, mounted=["wal"])


@pytest.mark.parametrize("letter", "ab")
def test_no_manifest_is_published_if_the_data_of_one_volume_cannot_be_stored(store, letter):
    def fail(method, key):
        if (method, key) == ("put", chunk_key(store, letter)):
            raise failure()

    with pytest.raises(ReplError):
        group(watched(store, fail))
    assert not store.backup_ids()


def test_a_set_that_loses_a_backup_while_it_is_published_is_no_success(store):
    def lose(method, key):
        if method == "put" and key.startswith("backups/"):
            store.delete_backups(store.backup_ids())

    assert code_of(group, watched(store, lose)) == "SET_INCOMPLETE"


def test_a_set_with_a_damaged_backup_pushes_no_sound_one_out(store):
    group(store)
    group(store, wal="c")
    store.delete([chunk_key(store, "c")])
    check(store)
    assert not upkeep.unwanted_backups(store, "data", {"last": 1}, (), ())


def unreadable(store, backup):
    """Return the store as a process has it whose requests for one manifest fail."""

    def fail(method, key):
        if (method, key) == ("get", f"backups/{backup.id}"):
            raise failure()

    return watched(store, fail)


def expired_by_schedule(store, keep):
    sets = retention.sets_around(store, retention.backups_of_line(store, "data", "data"), {}, 0)
    return retention.judge(sets, "data", KeepHistory(keep, []), Uptime("boot", 0, 0)).expired


def expired_by_prune(store, keep):
    return upkeep.unwanted_backups(store, None, keep, (), ())


@pytest.mark.parametrize("expired", [expired_by_schedule, expired_by_prune])
@pytest.mark.parametrize("member", [0, 1])
def test_a_passing_read_error_expires_no_set_that_keep_covers(store, expired, member):
    kept = group(store)
    store.delete_backups([group(store)[1].id])
    group(store)
    assert not expired(unreadable(store, kept[member]), {"last": 2})


def test_a_schedule_heals_the_backup_of_a_mounted_volume(store):
    schedule = Mounting(store)
    schedule.day()
    store.backend.put(chunk_key(store, "b"), b"rotten")
    schedule.day()
    assert read(store, choosing.latest(store, "wal")) == content("b")


def test_a_schedule_keeps_a_sound_set_of_a_volume_that_it_does_not_cover(store):
    schedule = Mounting(store)
    schedule.back_up = lambda *_: back_up_together(store, data="a")[0]
    sound = back_up_together(store, data="a", wal="b")
    back_up_together(store, data="a", wal="c")
    store.delete([chunk_key(store, "c")])
    for _ in range(2):  # a first rule waits for a day
        schedule.turn(86400, keep={"last": 1})
    assert all(store.has_backup(each.id) for each in sound)


def test_a_schedule_reports_the_damaged_backup_of_a_mounted_volume(store):
    schedule = Mounting(store)
    (wal,) = schedule.day().newest.others
    store.backend.put(chunk_key(store, "b"), b"rotten")
    schedule.letters = "c"
    assert schedule.day().damaged == [wal.id]


def test_a_backup_from_before_the_mount_does_not_count_for_the_period(store):
    schedule = Mounting(store)
    schedule.now_s = back_up_together(store, data="a")[0].made_at_s
    assert schedule.turn(mounted=["wal"]).newest.members


def test_latest_is_refused_if_no_set_is_complete(store):
    store.delete_backups([group(store)[1].id])
    assert code_of(choosing.latest, store, "data") == "SET_INCOMPLETE"


def test_the_listing_marks_an_incomplete_set(store):
    group(store)
    data, wal = group(store)
    store.delete_backups([data.id])
    assert [it["id"] for it in upkeep.list_backups(store)[0] if it["is_incomplete"]] == [wal.id]


def test_deleting_one_backup_by_its_id_names_the_rest_of_its_set(store):
    data, wal = group(store)
    unwanted = upkeep.unwanted_backups(store, None, {}, [data.id], ())
    assert unwanted == {data.id}
    assert f"--delete {wal.id}" in upkeep.broken_sets(store, unwanted)[0]


def test_restore_all_keeps_a_group_to_its_set_and_names_the_newer_backup(store):
    together = back_up_together(store, mounts=["log"], shop="a", log="b")
    (alone,) = back_up_together(store, log="c")
    volumes = chosen(store)
    assert [each.backup for each in volumes] == together
    assert alone.id in instants.warnings_for_all(store, volumes)[0]


@pytest.mark.parametrize("names", [("shop", "log"), ("log", "shop")])
def test_restore_all_keeps_a_deleted_group_to_its_set_and_names_the_newer_backup(store, names):
    together = back_up_together(store, mounts=["log"], shop="a", log="b")
    (alone,) = back_up_together(store, log="c")
    deletions.record(store, [Fate(name, name, is_deleted=True) for name in names])
    volumes = chosen(store, *names)
    assert [each.backup for each in volumes] == together
    assert alone.id in instants.warnings_for_all(store, volumes)[0]


def test_restore_all_gives_unrelated_volumes_their_newest_backups_and_says_so(store):
    first, second = back_up_together(store, db="a", web="b")
    (alone,) = back_up_together(store, web="c")
    volumes = chosen(store)
    assert [each.backup for each in volumes] == [first, alone]
    assert second.id in instants.warnings_for_all(store, volumes)[0]


def test_restore_all_passes_over_an_incomplete_set_and_says_so(store):
    complete = group(store)
    data, wal = group(store)
    store.delete_backups([data.id])
    volumes = chosen(store)
    assert [each.backup for each in volumes] == complete
    assert wal.id in instants.warnings_for_all(store, volumes)[0]


@pytest.mark.parametrize("named", [0, 1])
def test_the_id_of_one_backup_chooses_its_whole_set(store, named):
    older = group(store)
    group(store)
    volumes = chosen(store, older[named].id)
    assert [each.backup for each in volumes] == older
    assert not instants.why_apart(volumes[0], volumes)


def test_services_stay_off_over_two_instants(store):
    volumes = chosen(store, group(store)[0].id, group(store)[1].id)
    assert instants.why_apart(volumes[0], volumes)


@pytest.mark.parametrize(
    "flaw", [("error", failure()), ("is_salvaged", True), ("was_in_service", True)]
)
def test_services_stay_off_if_a_mounted_volume_may_lack_its_backups_data(store, flaw):
    group(store)
    volumes = chosen(store)
    setattr(volumes[1], *flaw)
    assert instants.why_apart(volumes[0], volumes)


def test_a_standby_stops_when_its_source_joins_a_set(store):
    held = standby.holding(conform(StandbyStatus, {}), back_up_together(store, data="a")[0])
    group(store)
    backup, question = standby.next_backup(store, held, "far")
    assert (backup, question.code) == (None, "STANDBY_OF_SET")


def test_a_set_keeps_no_standby_from_the_single_backup_before_it(store):
    held = standby.holding(conform(StandbyStatus, {}), back_up_together(store, web="a")[0])
    (single,) = back_up_together(store, web="b")
    back_up_together(store, db="c", web="d")
    backup, question = standby.next_backup(store, held, "far")
    assert (backup, question.code) == (single, "STANDBY_OF_SET")
