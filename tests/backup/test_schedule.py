"""The decisions of the schedule, what two nodes make of their reports, and the daemon's child."""

import asyncio
import os
import subprocess
import sys
from dataclasses import replace

import pytest

from repl.api.commands import BackupFound, BackupProgress
from repl.api.jobs import (
    MakeBackup,
)
from repl.api.status import read_volume
from repl.backup.taking.schedule import is_of_period, require_no_blank_rival
from repl.config.backups import BackupSettings
from repl.messages.errors import ReplError
from repl.node.supervisor.backups import child, tracker
from repl.node.supervisor.backups.backups import leads
from tests.backup.scene import Image, back_up, code_of
from tests.cli import recorded

HOUR_S = 3600
NOW_S = 1000 * HOUR_S + 1800
HOURLY = BackupSettings("far", HOUR_S)
FAILURE = {"code": "STORE_FULL", "why": "why", "next": "next"}


@pytest.mark.parametrize(
    ("ahead_s", "counts"),
    [(-1801, False), (-1800, True), (0, True), (300, True), (301, False), (10**9, False)],
)
def test_a_backup_counts_for_its_period_unless_it_is_from_the_future(ahead_s, counts):
    assert is_of_period(NOW_S + ahead_s, NOW_S, HOUR_S) == counts


IDLE = recorded.secondary(peers=[recorded.peer(role="secondary")])


@pytest.mark.parametrize(
    ("node", "volume", "peer_has_schedule", "expected"),
    [
        ("gamma", recorded.volume(), True, True),
        ("gamma", recorded.alone(), False, True),
        ("alpha", recorded.volume(serving=False), True, False),
        ("alpha", recorded.secondary(), True, False),
        ("alpha", recorded.secondary(), False, True),
        ("alpha", recorded.cut_off(), False, False),
        ("alpha", IDLE, True, True),
        ("gamma", IDLE, True, False),
        ("alpha", IDLE | {"generation": {"counter": 0}}, True, False),
        ("alpha", recorded.secondary(peers=[]), False, True),
    ],
)
def test_one_node_leads(node, volume, peer_has_schedule, expected):
    assert leads(node, read_volume(volume), peer_has_schedule) == expected


def test_a_follower_never_leads():
    follower = recorded.secondary() | {"replicas": {"is_follower": True}}
    assert not leads("alpha", read_volume(follower), peer_has_schedule=False)


@pytest.fixture
def wait(monkeypatch):
    """Let so many seconds pass for the trackers."""
    passed_s = []
    monkeypatch.setattr(tracker, "volume_now_s", lambda: float(sum(passed_s)))
    return passed_s.append


def agreed(alpha, beta):
    beta.on_report(alpha.report())
    alpha.on_report(beta.report())
    assert alpha.status() == beta.status()
    return alpha.status()


@pytest.mark.parametrize("of_beta", [HOURLY, None])
def test_both_nodes_show_the_youngest_observations_whatever_the_backups_date(wait, of_beta):
    alpha = tracker.Tracker("r0", "alpha", lambda: HOURLY)
    beta = tracker.Tracker("r0", "beta", lambda: of_beta)
    assert agreed(alpha, beta)["last_id"] is None
    from_the_future = BackupFound(id="one", made_at_s=10**10, age_s=0)
    beta.on_found(from_the_future)
    wait(2 * HOUR_S)
    assert agreed(alpha, beta)["overdue"] is None
    alpha.on_found(from_the_future)
    alpha.set_failure(FAILURE)
    wait(1)
    status = agreed(alpha, beta)
    assert (status["last_age_s"], status["failure"]) == (2 * HOUR_S + 1, FAILURE)
    assert status["overdue"]["code"] == "BACKUP_OVERDUE"
    restarted = tracker.Tracker("r0", "alpha", lambda: HOURLY)
    assert agreed(restarted, beta) == status


@pytest.mark.parametrize("is_echoed", [True, False])
def test_a_slow_report_does_not_bring_back_observations_that_were_replaced(wait, is_echoed):
    alpha = tracker.Tracker("r0", "alpha", lambda: HOURLY)
    beta = tracker.Tracker("r0", "beta", lambda: HOURLY)
    alpha.on_found(BackupFound())
    slow = alpha.report()
    wait(1)
    alpha.on_found(BackupFound(id="one"))
    alpha.set_failure(None)
    wait(1)
    beta.on_report(slow)
    if is_echoed:
        alpha.on_report(beta.report())
    assert agreed(alpha, beta)["last_id"] == "one"


def test_a_schedule_that_never_runs_is_overdue_and_a_killed_backup_is_forgotten(wait):
    alpha = tracker.Tracker("r0", "alpha", lambda: HOURLY)
    alpha.on_progress(BackupProgress(run="a", done_bytes=1, total_bytes=2))
    assert alpha.status()["running"] == {"node": "alpha", "done_bytes": 1, "total_bytes": 2}
    wait(2 * HOUR_S + 1)
    assert alpha.status()["running"] is None and alpha.status()["overdue"]


@pytest.mark.parametrize(
    "fields", [{}, {"every_s": -1, "running": 7}, {"store": [], "findings": {"age_s": "old"}}]
)
def test_a_malformed_report_changes_nothing(fields):
    alpha = tracker.Tracker("r0", "alpha", lambda: None)
    alpha.on_report(fields)
    assert alpha.status() is None


def test_a_child_that_hangs_is_ended(tmp_path, monkeypatch):
    monkeypatch.setattr(child, "STALL_S", 1.0)
    os.mkfifo(tmp_path / "config")
    with pytest.raises(ReplError) as raised:
        asyncio.run(child.run(tmp_path / "absent.sock", MakeBackup("r0", "run", str(tmp_path))))
    assert raised.value.code == "STORE_FAILED"


def test_the_daemon_loads_nothing_of_a_store():
    script = "import sys, repl.node.supervisor.supervisor; print(*sys.modules)"
    loaded = subprocess.check_output([sys.executable, "-c", script], text=True).split()
    assert not {"repl.backup", "obstore", "zstandard"} & set(loaded)


class OfNewFork(Image):
    def describe(self):
        return replace(super().describe(), line="new")


def test_a_blank_volume_begins_no_fork_beside_backups_with_data(store):
    back_up(store, "ab")
    assert code_of(require_no_blank_rival, store, OfNewFork("..")) == "BACKUP_FOREIGN"


@pytest.mark.parametrize(
    ("stored", "source"),
    [
        pytest.param([], OfNewFork(".."), id="the first of its name"),
        pytest.param([".."], OfNewFork(".."), id="the other fork is blank too"),
        pytest.param(["ab"], OfNewFork(".c"), id="it has data"),
        pytest.param(["ab"], Image(".."), id="it was wiped"),
    ],
)
def test_any_other_volume_is_backed_up(store, stored, source):
    for letters in stored:
        back_up(store, letters)
    assert require_no_blank_rival(store, source) is None
