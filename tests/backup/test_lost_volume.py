"""A lost volume gets its own latest backup, and not that of whatever had its name."""

from unittest import mock

import pytest

from repl.backup.history import activations, deletions, descent
from repl.backup.history.activations import Activation
from repl.backup.restoring import lost_volume, onto_volume
from repl.messages.errors import Refused
from repl.messages.fates import Fate
from tests.backup.scene import Memory, new_store
from tests.backup.test_latest import back_up, damage, error_of

DELETED = Fate("db", "old", is_deleted=True)


@pytest.fixture
def store():
    return new_store(Memory())


@pytest.fixture(params=["store", "catalogue"])
def choose(request, store):
    """Choose a backup while only the store, or only the catalogue, knows these fates."""

    def chosen(text, name, *fates):
        if request.param == "catalogue":
            return lost_volume.choose(store, text, name, fates, volume_ids=["new"])
        deletions.record(store, fates)
        return lost_volume.choose(store, text, name, (), volume_ids=["new"])

    return chosen


@pytest.mark.parametrize("text", ["latest", "db@latest"])
def test_the_backup_of_a_deleted_namesake_is_not_taken(store, choose, text):
    old = back_up(store, "db", "old")
    error = error_of(choose, text, "db", DELETED)
    assert error.code == "NO_SUCH_BACKUP"
    assert f"{old.id} --volume db --if-lost" in error.next_step


def test_the_backup_of_a_deleted_namesake_is_taken_by_its_id(store, choose):
    old = back_up(store, "db", "old")
    assert choose(old.id, "db", DELETED) == old


def test_a_deleted_namesake_does_not_compete(store, choose):
    back_up(store, "db", "old")
    own = back_up(store, "db", "new")
    assert choose("db@latest", "db", DELETED) == own


@pytest.mark.parametrize("name", ["db", "renamed"])
def test_an_undeleted_volume_gets_the_backup_from_before_its_deletion(store, choose, name):
    old = back_up(store, "db", "old")
    assert choose(f"{name}@latest", name, DELETED, Fate(name, "new", False, "old", "db")) == old


def test_a_damaged_backup_beside_a_deleted_namesake_is_not_called_no_copy(store, choose):
    back_up(store, "db", "old")
    damage(store, back_up(store, "db", "new"))
    assert error_of(choose, "db@latest", "db", DELETED).code == "BACKUP_DAMAGED"


def test_the_only_volume_of_a_store_is_not_taken_for_another(store, choose):
    back_up(store, "web", "other")
    error = error_of(choose, "latest", "db")
    assert "replctl delete db" in error.next_step


def test_a_restore_says_that_its_volume_was_deleted(store, monkeypatch):
    monkeypatch.setattr(lost_volume.orders, "request", lambda *_: {"volumes": []})
    backup = back_up(store, "db", "old")
    error = error_of(lost_volume._write, store, backup, blank_target(backup), mock.Mock(), None)
    assert "deleted" in error.why


def blank_target(backup):
    target = mock.Mock(volume=backup.volume)
    target.client.volume.return_value = {"size_bytes": backup.size_bytes}
    return target


def test_a_restore_is_repeated_if_the_second_replica_joins_amid_it(monkeypatch):
    monkeypatch.setattr(onto_volume, "BUSY_PAUSE_S", 0)
    attempt = mock.Mock(side_effect=[Refused("It lacks it.", code="SNAPSHOT_NOT_HELD"), "done"])
    assert lost_volume.beside_a_join(attempt) == "done"


@pytest.mark.parametrize("text", ["latest", "db@latest", "copy@latest"])
def test_a_lost_standby_gets_the_fork_that_it_followed(store, text):
    followed = back_up(store, "db", "old")
    back_up(store, "db", "new")
    back_up(store, "copy", "other")
    standby = {"source": "db", "line": followed.line}
    assert lost_volume.choose(store, text, "copy", (), standby) == followed


def test_a_standby_that_the_store_knows_as_activated_gets_no_backup_of_its_source(store):
    followed = back_up(store, "db", "old")
    activation = Activation("copy", "gamma", "far", followed.id, followed.id)
    activations.mark(store, followed.root_line, activation)
    own = back_up(store, "copy", "far")
    standby = {"source": "db", "line": followed.line}
    error = error_of(lost_volume.choose, store, "latest", "copy", (), standby)
    assert (error.code, error.choices) == ("LATEST_SUPERSEDED", [own, followed])


@pytest.mark.parametrize("text", ["latest", "db@latest"])
def test_a_namesake_of_another_cluster_is_only_listed(store, choose, text):
    foreign = back_up(store, "db", "foreign")
    assert error_of(choose, text, "db").choices == [foreign]


def test_a_namesake_of_another_cluster_is_taken_by_its_id(store, choose):
    foreign = back_up(store, "db", "foreign")
    assert choose(foreign.id, "db") == foreign


def test_a_namesake_that_has_continued_its_backup_is_listed_beside_that(store, choose):
    own = back_up(store, "db", "new")
    foreign = back_up(store, "db", "foreign", [own])
    assert error_of(choose, "db@latest", "db").choices == [foreign, own]


def test_the_backup_that_was_restored_onto_the_volume_is_its_own(store, choose):
    restored = back_up(store, "db", "foreign")
    descent.note_restored(store, "new", restored.id)
    assert choose("db@latest", "db") == restored


def test_a_backup_from_before_an_earlier_loss_is_its_own(store):
    own = back_up(store, "db", "old")
    assert lost_volume.choose(store, "latest", "db", (), volume_ids=["old", "new"]) == own


def test_the_command_passes_on_the_ids_that_the_cluster_lists(store):
    foreign = back_up(store, "db", "foreign")
    listed = {"volumes": [{"name": "db", "volume_ids": ["new"]}]}
    client = mock.Mock()
    client.run = lambda command, **_: listed if command.verb == "list" else {"volumes": []}
    assert error_of(lost_volume.choose_in_cluster, client, store, "latest", "db").choices == [
        foreign
    ]


def test_a_deleted_copy_that_has_continued_its_backup_does_not_hide_that(store, choose):
    own = back_up(store, "db", "new")
    copy = back_up(store, "db", "old", [own])
    assert error_of(choose, "db@latest", "db", DELETED).choices == [copy, own]
