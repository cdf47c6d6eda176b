"""What a node concludes from its own services and from its peer's report."""

import json
import time
from pathlib import Path

import pytest

from repl.config.services import SERVICES_MAX, parse_service
from repl.core.model.failover import NOTICE_CHARACTERS_MAX
from repl.messages.errors import ReplError
from repl.node.supervisor.services import reports
from repl.node.supervisor.services.group import Group
from repl.node.supervisor.services.runner import Runner
from repl.node.supervisor.services.site import Site


def node(name, entries):
    """Return a runner that is not opened, and its site."""
    site = Site("r0", name, Path(f"/run/{name}/sock"), 3, "", bool, bool, print, Path("/r0.img"))
    return Runner(
        [parse_service(each) for each in entries],
        site,
        Group("alpha", None, None, None),
        bool,
        None,
    ), site


def codes(ours, report):
    status = reports.status_of(*node("alpha", ours), "beta", reports.read_report(report))
    return [each["code"] for each in status["blockers"]]


@pytest.mark.parametrize(
    ("ours", "theirs", "expected"),
    [
        (["unit:a"], ["unit:a.service"], []),
        (["unit:a"], [{"service": "unit:a", "stop_timeout_s": 5}], []),
        (["ip:10.0.0.9/24"], ["ip:10.0.0.9/24 dev eth1"], []),
        (["mount:/a"], ["mount:/b"], []),
        (["command:/a/app /a/log"], ["command:/b/app /b/log"], []),
        (["unit:a"], [], ["SERVICES_MISSING"]),
        (["unit:a"], ["unit:a", "unit:b"], ["SERVICES_DIFFER"]),
        (["unit:a", "unit:b"], ["unit:b", "unit:a"], ["SERVICES_DIFFER"]),
        (["ip:10.0.0.9/24"], ["ip:10.0.0.8/24"], ["SERVICES_DIFFER"]),
        (["mount:/a"], [{"service": "mount:/a", "options": "ro"}], ["SERVICES_DIFFER"]),
        (["command:/app 1"], ["command:/app 2"], ["SERVICES_DIFFER"]),
    ],
)
def test_lists_are_compared_by_their_meaning(ours, theirs, expected):
    assert codes(ours, reports.report_of(*node("beta", theirs))) == expected


@pytest.mark.parametrize("start", [None, 1, {"digest": 1, "names": []}])
def test_list_that_the_peer_does_not_tell_is_no_blocker(start):
    assert codes(["unit:a"], {"state": "stopped", "start": start}) == []


def test_longest_report_fits_into_a_notice():
    runner, site = node("beta", ["command:/app " + "x" * 999] * SERVICES_MAX)
    runner.obstacles = [ReplError("x" * 999, "x" * 999, "x" * 999)] * SERVICES_MAX
    notice = {"report": {**reports.report_of(runner, site), "asks": False}}
    assert len(json.dumps(notice)) <= NOTICE_CHARACTERS_MAX


def test_remembered_failure_has_its_time():
    runner, site = node("alpha", ["unit:a"])
    runner.error = runner.services[0].failure("start", "it broke")
    runner.error_time_s = time.mktime((2026, 1, 2, 3, 4, 5, 0, 0, -1))
    assert "2026-01-02 03:04:05" in reports.report_of(runner, site)["blockers"][0]["why"]


@pytest.mark.parametrize(("folder", "count"), [("/run/repl/mkfs-r0", 0), ("/srv/data", 2)])
def test_only_a_mount_by_hand_blocks_the_failover(monkeypatch, folder, count):
    monkeypatch.setattr(reports, "attachment_of", lambda *_: {"mount_points": [folder]})
    theirs = reports.read_report({"mounted": folder})
    assert len(reports.hand_mounts(*node("alpha", []), "beta", theirs)) == count


def test_a_volume_of_a_group_is_to_be_unmounted_and_not_given_services():
    theirs = reports.read_report({"mounted": "/mnt"})
    (blocker,) = reports.hand_mounts(*node("alpha", []), "beta", theirs, leader="db")
    assert "replctl umount /mnt" in blocker["next"]
