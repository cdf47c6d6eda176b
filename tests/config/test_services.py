"""A volume's `start` list: what is accepted, and that each mistake is reported at its key."""

import pytest

from repl.config.services import parse_service
from tests.config.test_settings import NBD, NODE, PEER, VOLUME, load, problems

BASE = NODE + NBD + PEER + VOLUME


@pytest.mark.parametrize(
    ("entry", "words"),
    [
        ("device", ()),
        ("mount:/srv/my data/", ("/srv/my data",)),
        ("unit:nfs-server", ("nfs-server.service",)),
        ("unit:postgresql@15-main", ("postgresql@15-main.service",)),
        ("unit:app.target", ("app.target",)),
        ("ip:10.0.0.9/24", ("10.0.0.9/24",)),
        ("ip:10.0.0.9/32 dev eth0.5", ("10.0.0.9/32", "eth0.5")),
        ("ip:FD00:0::9/64", ("fd00::9/64",)),
        ("command:/bin/app 'a b' $HOME ;", ("/bin/app", "a b", "$HOME", ";")),
    ],
)
def test_entry_is_read_and_survives_its_record(entry, words):
    service = parse_service(entry)
    assert service.words == words
    assert parse_service(service.to_entry()) == service


def test_monitor_is_off_unless_asked_for_and_survives_its_record():
    assert "monitor" not in parse_service("command:/a").to_entry()
    service = parse_service({"service": "command:/a", "monitor": True, "monitor_timeout_s": 3})
    assert service.monitor and parse_service(service.to_entry()) == service


def test_table_sets_time_limits_and_mount_options(tmp_path):
    table = '{service = "mount:/a", options = "noatime", start_timeout_s = 5, stop_timeout_s = 0.5}'
    mount, unit = load(tmp_path, f'{BASE}start = [{table}, "unit:b"]').volumes["r0"].start
    assert (mount.options, mount.start_timeout_s, mount.stop_timeout_s) == ("noatime", 5, 0.5)
    assert unit.name == "unit:b"


@pytest.mark.parametrize(
    "value",
    [
        "7",
        "[7]",
        '["/srv/data"]',
        '["nfs:/a"]',
        '["unit: "]',
        '["mount:data"]',
        '["mount:/a/.."]',
        '["mount:/a\\n"]',
        '["mount:/a", "mount:/b"]',
        '["mount:/a", "device"]',
        '["device", "device"]',
        '["device:/dev/r0"]',
        '["unit:--all"]',
        '["unit:nfs*"]',
        '["unit:repld"]',
        '["unit:repl-mount@r0"]',
        '["unit:a", "unit:a.service"]',
        '["ip:10.0.0.9"]',
        '["ip:host/24"]',
        '["ip:10.0.0.0/24"]',
        '["ip:10.0.0.9/0"]',
        '["ip:224.0.0.1/24"]',
        '["ip:fe80::9%eth0/64"]',
        '["ip:10.0.0.9/24 eth0"]',
        '["ip:10.0.0.9/24", "ip:10.0.0.9/16"]',
        '["command:app"]',
        '[{service = "mount:/a", volume = "r1"}]',
        '["command:\'/bin/app"]',
        "[{start_timeout_s = 1}]",
        '[{service = "unit:a", monitor = true}]',
        '[{service = "command:/a", monitor = "yes"}]',
        '[{service = "command:/a", monitor_timeout_s = 5}]',
        '[{service = "unit:a", timeout = 1}]',
        '[{service = "unit:a", stop_timeout_s = 0}]',
        '[{service = "unit:a", start_timeout_s = nan}]',
        '[{service = "unit:a", options = "ro"}]',
        str([f"unit:u{number}" for number in range(33)]),
    ],
)
def test_mistake_is_reported_at_its_key(tmp_path, value):
    (problem,) = problems(tmp_path, f"{BASE}start = {value}")
    assert "volumes.r0.start" in problem


def test_two_volumes_may_share_a_command_but_nothing_else(tmp_path):
    start = 'start = ["mount:/a", "unit:a", "ip:10.0.0.9/24", "command:/bin/app"]\n'
    found = problems(tmp_path, BASE + start + VOLUME.replace("r0", "r1") + start)
    assert len(found) == 3
    assert not any("command" in problem for problem in found)
