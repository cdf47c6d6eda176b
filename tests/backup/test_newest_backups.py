"""The listing of one volume's backups, which the web page shows."""

from repl.backup.upkeep import upkeep
from tests.backup.test_latest import back_up, damage


def test_listing_has_only_that_volumes_backups_the_newest_first(store):
    older = back_up(store, "db", "home")
    back_up(store, "logs", "other")
    newer = back_up(store, "db", "home")
    found = upkeep.newest_backups(store, "db")
    assert [each["id"] for each in found["backups"]] == [newer.id, older.id]
    assert not found["has_more"]


def test_listing_ends_at_its_limit_and_says_so(store, monkeypatch):
    monkeypatch.setattr(upkeep, "NEWEST_MAX", 1)
    back_up(store, "db", "home")
    newer = back_up(store, "db", "home")
    found = upkeep.newest_backups(store, "db")
    assert [each["id"] for each in found["backups"]] == [newer.id]
    assert found["has_more"]


def test_unreadable_manifest_is_counted_and_hides_no_other(store):
    older = back_up(store, "db", "home")
    damage(store, back_up(store, "db", "home"))
    found = upkeep.newest_backups(store, "db")
    assert [each["id"] for each in found["backups"]] == [older.id]
    assert found["unreadable"] == 1
