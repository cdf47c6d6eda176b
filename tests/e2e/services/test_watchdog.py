"""Real daemons arm, feed and disarm a stand-in for the hardware watchdog."""

import json
import os
import signal
import time

import pytest

from tests.e2e.failover_checks import events
from tests.support.daemon import wait_for
from tests.support.mock_watchdog import MockWatchdog

pytestmark = pytest.mark.slow


def is_fed(mock):
    before = mock.feeds
    return wait_for(lambda: mock.feeds > before, what="the watchdog is fed")


def is_starved(mock):
    time.sleep(0.5)
    before = mock.feeds
    time.sleep(2)
    return mock.is_running and mock.feeds == before


def test_watchdog_follows_the_role_and_outlives_only_a_crash(make_lab):
    lab = make_lab()
    node = lab.alpha
    with MockWatchdog(node.folder / "watchdog") as mock:
        node.write_config(node.config_text() + mock.table)
        lab.start()
        assert is_fed(mock) and node.status()["watchdog"]["armed"]
        assert str(mock.path) in node.ctl_ok("status", "--verbose")

        lab.beta.stop()
        wait_for(lambda: not mock.is_running, what="a sole survivor is left alone")
        lab.beta.start()
        lab.wait_ready()
        assert is_fed(mock)

        os.kill(node.process.pid, signal.SIGSTOP)
        assert is_starved(mock)
        node.kill()
        assert mock.is_running
        lab.beta.wait_primary()
        node.start()
        wait_for(lambda: not mock.is_running, what="the new daemon has nothing to lose")

        lab.wait_ready()
        lab.beta.ctl_ok("switch", "r0")
        assert is_fed(mock)
        assert node.stop() == 0
        assert not mock.is_running


def test_service_that_cannot_be_stopped_starves_the_watchdog(make_lab):
    lab = make_lab()
    node, script = lab.alpha, lab.folder / "service"
    stuck = lab.folder / "stuck"
    script.write_text(f'#!/bin/sh\n[ "$1" = start ] || [ ! -e {stuck} ]\n')
    script.chmod(0o755)
    start = f'start = [{{ service = "command:{script}", stop_timeout_s = 1 }}]\n'
    with MockWatchdog(node.folder / "watchdog") as mock:
        lab.beta.write_config(lab.beta.config_text() + start)
        node.write_config(node.config_text() + start + mock.table)
        lab.start()
        node.wait_volume(lambda v: v["services"]["state"] == "running", "runs its service")
        stuck.touch()
        lab.freeze(node)
        lab.beta.wait_primary()
        lab.thaw(node)
        wait_for(lambda: "WATCHDOG_STARVED" in events(node), 120)
        assert is_starved(mock) and node.status()["health"]["level"] == "critical"
        node.write_config(node.config_text() + start)
        node.ctl_ok("config", "reload")
        wait_for(lambda: not mock.is_running, what="the reset is called off")


def test_missing_device_is_a_warning_until_a_reload_removes_it(pair):
    node = pair.alpha
    node.write_config(f'{node.config_text()}[watchdog]\ndevice = "{node.folder}/absent"\n')
    checked = json.loads(node.ctl_ok("--json", "config", "check", str(node.config_path)))
    assert any(warning.startswith("watchdog.device") for warning in checked["warnings"])
    pair.start_in_sync(primary=node)
    assert node.status()["health"]["level"] == "degraded"
    assert "WATCHDOG_UNUSABLE" in node.ctl("status").stdout
    node.write_config()
    node.ctl_ok("config", "reload")
    assert node.status()["health"]["level"] == "ok"
