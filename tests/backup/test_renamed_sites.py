"""The mark of an activation follows a rename at either site."""

import pytest

from repl.backup.history import activations, choosing
from repl.backup.history.activations import Activation
from repl.messages.errors import ReplError
from tests.backup.scene import Memory, Scheduled, code_of, new_store
from tests.backup.test_renames import LATER_S, back_up, fate, record, reopened


@pytest.fixture
def store():
    return new_store(Memory())


def activate(store, name, held):
    activations.mark(store, "home", Activation(name, "gamma", "far", held.id, held.id))


def is_stopped(store, name, line="home"):
    schedule = Scheduled(reopened(store), "b", name)
    schedule.line = lambda: (line, line)
    try:
        schedule.turn()
    except ReplError as error:
        if error.code == "BACKUP_FOREIGN":
            return True
        raise
    return False


@pytest.fixture(autouse=True)
def no_backups(monkeypatch):
    monkeypatch.setattr("repl.backup.taking.schedule._Turn._back_up", lambda *_, **__: None)


def test_a_rename_at_home_does_not_restart_the_schedule(store):
    activate(store, "db", back_up(store, "db", "home").manifest)
    record(store, fate("home", "db", "shop"))
    assert is_stopped(store, "shop")


def test_a_rename_at_home_does_not_make_a_later_backup_the_latest(store):
    activate(store, "db", back_up(store, "db", "home").manifest)
    back_up(store, "db", "home")
    record(store, fate("home", "db", "shop"))
    assert code_of(choosing.named, reopened(store), "shop@latest") == "LATEST_SUPERSEDED"


def test_a_far_volume_that_takes_the_name_later_stops_the_schedule(store):
    activate(store, "copy", back_up(store, "db", "home").manifest)
    back_up(store, "copy", "far")
    assert not is_stopped(store, "db")
    record(store, fate("far", "copy", "db"))
    assert is_stopped(store, "db")


def test_a_name_from_before_the_activation_does_not_stop_the_schedule(store):
    back_up(store, "db", "home")
    record(store, fate("home", "db", "shop"))
    activate(store, "db", back_up(store, "shop", "home", made_at_s=LATER_S + 60).manifest)
    assert not is_stopped(store, "shop")


def test_the_schedule_of_a_namesake_is_not_stopped(store):
    activate(store, "db", back_up(store, "db", "home").manifest)
    assert not is_stopped(store, "db", line="other")
