"""A weakened `keep` waits for a day."""

import asyncio
import json

import pytest

from repl.api.commands import BackupChecked, BackupFound
from repl.backup.store.backend import full
from repl.backup.upkeep import retention, upkeep
from repl.config.backups import EVERY_S_MAX, KEEP_RULES, BackupSettings
from repl.config.retention import GRACE_S, KeepHistory, Uptime, advanced, is_weaker, keep_text
from repl.core.model.failover import NOTICE_CHARACTERS_MAX
from repl.messages.errors import ReplError
from repl.node.supervisor.backups import keep_log, memory, tracker
from repl.node.supervisor.backups.backups import is_expiry_due
from repl.node.supervisor.backups.keep_log import KeepLog
from tests.backup.scene import Memory, Scheduled, back_up_namesake, new_store

HOUR_S = 3600
#: No period ends during a test, so the turns make no further backup.
RARELY_S = 10**9
OLD = {"last": 14}
WEAK = {"weekly": 4}


@pytest.fixture
def store():
    return new_store(Memory())


def ids(store):
    return sorted(store.backup_ids())


def back_up_by_hand(volume, count):
    for _ in range(count):
        volume.now_s += 60
        volume.back_up(0, lambda: None)


def turn(volume, keep, after_s=0, **rules):
    return volume.turn(after_s, RARELY_S, keep, **rules)


@pytest.fixture
def volume(store):
    """A volume with six backups, whose rule has been `OLD` for more than a day."""
    made = Scheduled(store, "ab")
    turn(made, OLD)
    turn(made, OLD, GRACE_S)
    back_up_by_hand(made, 5)
    return made


@pytest.mark.parametrize(
    ("new", "old", "expected"),
    [
        (WEAK, OLD, True),
        (OLD, {}, True),
        ({"last": 13, "daily": 99}, OLD, True),
        (OLD, OLD, False),
        (OLD | WEAK, OLD, False),
        ({}, OLD, False),
        (WEAK, {"last": 1, "daily": 1}, False),
    ],
)
def test_a_rule_is_weaker_if_it_can_delete_what_the_old_one_keeps(new, old, expected):
    assert is_weaker(new, old) == expected


def test_a_weaker_rule_deletes_nothing_for_a_day(store, volume):
    before = ids(store)
    turn(volume, WEAK)
    turn(volume, WEAK, GRACE_S - 1)
    assert ids(store) == before


def test_it_names_what_it_will_delete_and_when(store, volume):
    turn(volume, WEAK)
    (group,) = turn(volume, WEAK, HOUR_S).expiring
    expected = {"in_s": 23 * HOUR_S, "count": 5, "ids": ids(store)[:5], "kept_by": "{ last = 14 }"}
    assert group == expected


def test_it_deletes_them_after_the_day(store, volume):
    newest = ids(store)[-1]
    turn(volume, WEAK)
    assert turn(volume, WEAK, GRACE_S).expiring == []
    assert ids(store) == [newest]


def test_putting_the_old_rule_back_loses_nothing(store, volume):
    turn(volume, WEAK)
    back_up_by_hand(volume, 2)
    turn(volume, WEAK, HOUR_S)
    assert turn(volume, OLD, HOUR_S).expiring == []
    turn(volume, OLD, 2 * GRACE_S)
    assert len(ids(store)) == 8


def test_the_old_rule_still_deletes_what_it_would_have(store, volume):
    turn(volume, WEAK)
    back_up_by_hand(volume, 10)
    turn(volume, WEAK, HOUR_S)
    assert len(ids(store)) == 14


@pytest.fixture
def daily(store):
    """A volume that has been backed up daily for some days, and keeps the last two."""
    made = Scheduled(store, "ab")
    for _ in range(3):
        made.turn(GRACE_S, GRACE_S, {"last": 2})
    return made


def back_up_each_minute(volume):
    return [volume.turn(60, 60, {"last": 2}) for _ in range(4)][-1]


def test_a_shorter_period_pushes_no_backup_out_for_a_day(store, daily):
    before = ids(store)
    (group,) = back_up_each_minute(daily).expiring
    assert ids(store)[:2] == group["ids"] == before
    assert (group["every_s"], len(ids(store))) == (GRACE_S, 4)


def test_the_backups_of_a_shorter_period_push_none_out_once_the_longer_one_is_back(store, daily):
    before = ids(store)
    back_up_each_minute(daily)
    assert daily.turn(60, GRACE_S, {"last": 2}).expiring == []
    assert ids(store)[:2] == before


def test_a_first_rule_over_existing_backups_waits(store):
    volume = Scheduled(store, "ab")
    back_up_by_hand(volume, 3)
    (group,) = turn(volume, {"last": 1}).expiring
    assert (group["count"], group["kept_by"], len(ids(store))) == (2, "", 3)


def test_each_change_has_its_own_day(store, volume):
    turn(volume, {"last": 4})
    groups = turn(volume, {"last": 1}, 10 * HOUR_S).expiring
    assert [(each["count"], each["in_s"]) for each in groups] == [(2, 14 * HOUR_S), (3, GRACE_S)]
    turn(volume, {"last": 1}, 14 * HOUR_S)
    assert len(ids(store)) == 4


def test_a_rule_that_was_put_back_gets_a_new_day(store, volume):
    turn(volume, WEAK)
    turn(volume, OLD, 23 * HOUR_S)
    turn(volume, WEAK)
    turn(volume, WEAK, GRACE_S - 1)
    assert len(ids(store)) == 6


@pytest.mark.parametrize("jump_s", [2 * GRACE_S, 400 * GRACE_S, -400 * GRACE_S])
def test_a_clock_that_jumps_does_not_shorten_the_day(store, volume, jump_s):
    before = ids(store)
    turn(volume, WEAK)
    volume.now_s += jump_s
    turn(volume, WEAK, 60)
    assert set(before) <= set(ids(store))


@pytest.mark.parametrize("uptime_s", [0, 100 * GRACE_S])
def test_another_node_or_boot_goes_on_with_the_rest_of_the_day(store, volume, uptime_s):
    turn(volume, WEAK)
    turn(volume, WEAK, 20 * HOUR_S)
    volume.boot = "another"
    volume.uptime_s = uptime_s
    assert turn(volume, WEAK).expiring[0]["in_s"] == 4 * HOUR_S
    turn(volume, WEAK, 4 * HOUR_S)
    assert len(ids(store)) == 1


def test_a_day_that_ends_after_the_settings_were_read_has_not_ended_for_that_turn():
    waiting = advanced(KeepHistory(OLD, []), WEAK, Uptime("boot", 0, 0))
    assert advanced(waiting, WEAK, Uptime("boot", GRACE_S - 1, GRACE_S + HOUR_S)).earlier


def test_a_node_with_a_weaker_rule_than_its_peer_waits_too(store, volume):
    peer = Scheduled(store, "ab")
    peer.boot = "peer"
    peer.now_s = volume.now_s
    for _ in range(3):
        turn(peer, WEAK, 20 * HOUR_S)
        turn(volume, OLD, 20 * HOUR_S)
    assert len(ids(store)) == 6


@pytest.mark.parametrize("harm", ["missing", "changed", "no history"])
def test_a_lost_history_keeps_everything_for_a_whole_day(store, volume, harm):
    turn(volume, WEAK)
    key = retention.key_of(store, "r0", "")
    if harm == "missing":
        del store.backend.objects[key]
    elif harm == "changed":
        store.backend.objects[key] = b"rotten"
    else:
        store.write_note(key, {"keep": WEAK, "earlier": [{"left_s": -1}]})
    (group,) = turn(volume, WEAK, 23 * HOUR_S).expiring
    assert (group["count"], group["in_s"]) == (5, GRACE_S)


def fill(store, monkeypatch):
    def put(_key, _data):
        raise full("memory", "no space")

    monkeypatch.setattr(store.backend, "put", put)


def test_a_full_store_does_not_shorten_the_day_and_advises_a_prune(store, volume, monkeypatch):
    fill(store, monkeypatch)
    with pytest.raises(ReplError) as raised:
        volume.turn(HOUR_S, keep=WEAK)
    assert raised.value.code == "STORE_FULL" and "--keep-weekly 4" in raised.value.next_step
    assert len(ids(store)) == 6


def test_the_prune_that_a_full_store_advises_spares_a_namesake(store, volume, monkeypatch):
    oldest = ids(store)[0]
    back_up_namesake(store, "cd")
    fill(store, monkeypatch)
    with pytest.raises(ReplError) as raised:
        volume.turn(HOUR_S, keep=WEAK)
    assert f"--delete {oldest}" in raised.value.next_step
    assert "--keep" not in raised.value.next_step


def test_a_day_ends_on_a_full_store_too(store, volume, monkeypatch):
    turn(volume, WEAK)
    fill(store, monkeypatch)
    with pytest.raises(ReplError):
        volume.turn(GRACE_S, keep=WEAK)
    assert len(ids(store)) == 1


def test_an_explicit_prune_does_not_wait(store, volume):
    turn(volume, WEAK)
    assert upkeep.unwanted_backups(store, "r0", WEAK, [], []) == set(ids(store)[:5])


def of_release_0_4(store, keep, count):
    """Return a volume whose backups carry this rule, and whose store has no history."""
    volume = Scheduled(store, "ab")
    volume.settings = {"backup": {"store": "far", "keep": keep}}
    back_up_by_hand(volume, count)
    return volume


def test_a_rule_that_is_unchanged_since_0_4_goes_on_at_once(store):
    volume = of_release_0_4(store, {"last": 2}, 2)
    assert volume.turn(HOUR_S, keep={"last": 2}, is_from_0_4=True).expiring == []
    assert len(ids(store)) == 2


def test_a_rule_that_was_weakened_with_the_upgrade_waits(store):
    volume = of_release_0_4(store, OLD, 3)
    assert volume.turn(HOUR_S, keep={"last": 2}, is_from_0_4=True).expiring[0]["count"] == 2


def test_the_backups_settings_do_not_stand_in_for_a_history_that_was_lost(store):
    volume = of_release_0_4(store, {"last": 2}, 2)
    assert volume.turn(HOUR_S, keep={"last": 2}).expiring[0]["count"] == 1


# The node's own history.


@pytest.fixture
def wait(monkeypatch):
    """Let so many seconds pass for the daemon's parts."""
    passed_s = []
    for module in (keep_log, tracker):
        monkeypatch.setattr(module, "volume_now_s", lambda: float(sum(passed_s)))
    return passed_s.append


def earlier(log):
    return [(each.keep, each.left_s) for each in log.history().earlier]


@pytest.mark.parametrize("between", [("", {}), ("other store", OLD), ("store", {})])
def test_a_schedule_that_returns_begins_with_a_first_rule(wait, between):
    log = KeepLog("alpha", "store", OLD)
    log.on_settings(*between)
    wait(5 * GRACE_S)
    log.on_settings("store", OLD)
    assert earlier(log) == [({}, GRACE_S)]


def test_a_turn_honours_a_rule_that_only_its_node_has_seen(store, volume):
    log = KeepLog("alpha", "store", {"last": 99})
    log.on_settings("store", OLD)
    back_up_by_hand(volume, 10)
    turn(volume, OLD, earlier=log.history().earlier)
    assert len(ids(store)) == 16


def started(folder, place, keep):
    """Return the log and the memory of a daemon that has started with these settings."""
    found = tracker.Tracker("r0", "alpha", lambda: BackupSettings("far", HOUR_S) if place else None)
    log = KeepLog("alpha", place, keep)
    file = memory.Memory(str(folder), "r0", 0, found, log)
    asyncio.run(file.recall())
    return log, file


def test_an_edit_while_the_daemon_is_down_is_a_change(tmp_path, wait):
    asyncio.run(started(tmp_path, "store", OLD)[1].save())
    assert earlier(started(tmp_path, "store", WEAK)[0]) == [(OLD, GRACE_S)]


def test_a_period_that_was_shortened_while_the_daemon_was_down_is_a_change(wait):
    log = KeepLog("alpha", "store", OLD, 60)
    log.recall(KeepLog("alpha", "store", OLD, HOUR_S).to_json())
    assert [each.every_s for each in log.history().earlier] == [HOUR_S] and log.changes


def test_a_restart_goes_on_with_the_day(tmp_path, wait):
    log, file = started(tmp_path, "store", OLD)
    log.on_settings("store", WEAK)
    asyncio.run(file.save())
    wait(HOUR_S)
    assert earlier(started(tmp_path, "store", WEAK)[0]) == [(OLD, 23 * HOUR_S)]


def test_the_end_of_a_schedule_is_remembered_across_a_restart(tmp_path, wait):
    log, file = started(tmp_path, "store", OLD)
    log.on_settings("", {})
    assert file.is_behind
    asyncio.run(file.save())
    assert earlier(started(tmp_path, "store", OLD)[0]) == [({}, GRACE_S)]


@pytest.mark.parametrize(("store_name", "expected"), [("far", True), ("another", False)])
def test_a_state_file_of_0_4_tells_that_the_schedule_is_not_new(tmp_path, store_name, expected):
    fields = {"format": 1, "entry_id": 0, "saved_at_s": 0, "findings": {"store": store_name}}
    (tmp_path / "backups").mkdir()
    (tmp_path / "backups" / "r0.json").write_text(json.dumps(fields))
    assert started(tmp_path, "store", OLD)[0].is_from_0_4 == expected


# The status, and the turns that count the day down.


def group(in_s, count=1, kept_by=""):
    backup_id = "20270101-000000-0123456789ab"
    return {"in_s": in_s, "count": count, "ids": [backup_id] * count, "kept_by": kept_by}


def tracking(node="alpha", store="far"):
    return tracker.Tracker("r0", node, lambda: BackupSettings(store, HOUR_S))


def test_both_nodes_count_the_day_down(wait):
    alpha = tracking()
    beta = tracking("beta")
    alpha.on_expiring([group(GRACE_S)])
    beta.on_report(alpha.report())
    wait(HOUR_S)
    assert alpha.status()["expiring"] == beta.status()["expiring"] == [group(23 * HOUR_S)]


def test_observations_of_a_peer_of_0_4_do_not_hide_the_waiting_backups(wait):
    alpha = tracking()
    beta = tracking("beta")
    alpha.on_expiring([group(GRACE_S)])
    beta.on_report(alpha.report())
    beta.set_failure(None)
    report = beta.report()
    del report["findings"]["expiring"]
    alpha.on_report(report)
    assert alpha.status()["expiring"] == [group(GRACE_S)]


@pytest.mark.parametrize(
    ("groups", "since_turn_s", "expected"),
    [
        ([], GRACE_S, False),
        ([group(9)], 60, False),
        ([group(9)], HOUR_S, True),
        ([group(0)], 60, True),
    ],
)
def test_a_turn_is_due_each_hour_and_at_the_end_of_the_day(groups, since_turn_s, expected):
    assert is_expiry_due({"expiring": groups}, since_turn_s) == expected


@pytest.mark.parametrize("changes", [1, 2, 3, 50])
def test_the_longest_report_fits_into_a_notice_and_counts_every_backup(changes):
    alpha = tracking("n" * 64, "s" * 64)
    backup_id = group(0)["ids"][0]
    for _ in range(tracker.REPLACES_MAX):
        alpha.on_found(BackupFound(id=backup_id, store_id="0" * 32, line="0" * 16), "0" * 16)
    alpha.on_checked(BackupChecked(damaged=",".join([backup_id] * 9), notice="x" * 9000))
    alpha.set_failure({"code": "BACKUP_INTERRUPTED", "why": "x" * 600, "next": "x" * 600})
    longest = group(GRACE_S, 999, keep_text(dict.fromkeys(KEEP_RULES, 10**18)))
    alpha.on_expiring([longest | {"every_s": EVERY_S_MAX}] * changes)
    assert sum(each["count"] for each in alpha.status()["expiring"]) == 999 * changes
    for_envelope_and_progress = 350
    length = len(json.dumps(alpha.report(keep_token="0" * 8)))
    assert length + for_envelope_and_progress <= NOTICE_CHARACTERS_MAX
