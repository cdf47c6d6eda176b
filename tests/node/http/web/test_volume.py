"""The lists in a volume's view mark what an operator should not rely on."""

from repl.messages.errors import TimedOut
from repl.node.http.web.volume import backups_of, settings_of, snapshots_of
from tests.node.http.web.replicas import VOLUME_ID, backup, setting, snapshot, store


def levels(table):
    return [row["level"] for row in table["rows"]]


def test_damaged_snapshot_is_marked():
    listing = {"snapshots": [snapshot(1, damaged=True), snapshot(2)]}
    assert levels(snapshots_of(listing)) == ["ok", "degraded"]


def test_snapshot_of_unknown_size_is_not_shown_as_empty():
    (row,) = snapshots_of({"snapshots": [snapshot(1, used_bytes=None, freed_bytes=None)]})["rows"]
    assert row["cells"][-2:] == ["-", "-"]


def test_damaged_backup_and_that_of_an_earlier_volume_are_marked():
    far = store("far", backup(3), backup(2, is_damaged=True), backup(1, volume_id="other"))
    (shown,) = backups_of({"stores": [far]}, VOLUME_ID)["stores"]
    assert levels(shown) == ["ok", "degraded", "info"]


def test_error_of_a_store_shows_no_password():
    error = TimedOut("No answer.", "from https://me:hunter2@host/bucket").to_json()
    (shown,) = backups_of({"stores": [{"name": "far", "error": error}]}, VOLUME_ID)["stores"]
    assert "host/bucket" in shown["error"]["why"]
    assert "hunter2" not in shown["error"]["why"]


def test_key_that_was_unset_stays_in_view_while_it_waits_for_a_restart():
    settings = [setting("a", "1", "1"), setting("cache", "direct", "direct", pending_on=["beta"])]
    shown = settings_of({"file": "", "settings": settings})
    assert (levels(shown), shown["changed"]) == (["degraded", "info"], 1)
