"""When the watchdog is armed and fed, on a FIFO whose ioctls the test answers."""

import errno
import os
import stat
from dataclasses import replace
from types import SimpleNamespace

import pytest

from repl.api.placeholders import unknown_volume
from repl.config import watchdog as settings_module
from repl.config.watchdog import NO_WAY_OUT, WatchdogSettings, device_problem
from repl.node.supervisor.fencing import watchdog as watchdog_module
from repl.node.supervisor.fencing import watchdog_device
from repl.node.supervisor.fencing.watchdog import Holding, Watchdog
from repl.node.supervisor.fencing.watchdog_device import GET_TIMEOUT, SET_OPTIONS, SET_TIMEOUT
from tests.support.mock_watchdog import MockWatchdog


def holding(role="primary", *, member=True, paused=False, services=False, overdue=False, **more):
    status = unknown_volume("r0", 1 << 20, more.get("peers", ["beta"]))
    status |= {"role": role, "failover": {"paused": paused}}
    status["export"]["primary"] = more.get("primary")
    for peer in status["peers"]:
        peer["member"] = member
    return Holding(status, services, overdue)


OVERDUE = holding("secondary", services=True, overdue=True, primary="beta")


class Rig:
    def __init__(self, device, engine="etcd"):
        self.holdings, self.emitted, self._engine = [], [], engine
        self.watchdog = Watchdog(
            self.config(device), lambda: self.holdings, lambda c, *_, **__: self.emitted.append(c)
        )

    def config(self, device):
        return SimpleNamespace(
            node=SimpleNamespace(name="alpha"),
            failover=SimpleNamespace(engine=self._engine),
            watchdog=device and WatchdogSettings(str(device), 7.0),
        )

    def tick(self, *holdings):
        self.holdings = holdings
        self.watchdog.tick()
        self.watchdog.tick()

    @property
    def problem(self):
        return (self.watchdog.status()["problem"] or {}).get("code")


@pytest.fixture
def mock(tmp_path, monkeypatch):
    monkeypatch.setattr(watchdog_module, "RETRY_S", 0)
    with MockWatchdog(tmp_path / "fifo") as mock:
        yield mock


def answer_ioctls(monkeypatch, answers):
    def control(_fd, request, value):
        if isinstance(answer := answers.get(request, value), OSError):
            raise answer
        return answer

    monkeypatch.setattr(watchdog_device, "_control", control)


@pytest.mark.parametrize(
    ("engine", "holdings", "is_armed", "is_fed"),
    [
        ("etcd", [], False, False),
        ("etcd", [holding()], True, True),
        ("pacemaker", [holding()], True, True),
        ("manual", [holding(services=True)], False, False),
        ("etcd", [holding("secondary")], False, False),
        ("etcd", [holding("secondary", services=True)], True, True),
        ("etcd", [holding(member=False, services=True)], False, False),
        ("etcd", [holding(peers=[], overdue=True)], False, False),
        ("etcd", [holding(paused=True)], False, False),
        ("etcd", [holding(member=False), holding()], True, True),
        ("etcd", [holding(), OVERDUE], True, False),
        ("manual", [OVERDUE], True, False),
        ("etcd", [holding("secondary", member=False, overdue=True)], False, False),
        ("etcd", [holding("secondary", member=False, overdue=True, primary="beta")], True, False),
    ],
)
def test_armed_only_where_a_reset_protects_something(mock, engine, holdings, is_armed, is_fed):
    rig = Rig(mock.path, engine)
    rig.tick(*holdings)
    assert (mock.is_running, bool(mock.feeds)) == (is_armed, is_fed)
    assert rig.watchdog.status()["armed"] == is_armed
    assert rig.problem == ("WATCHDOG_STARVED" if is_armed and not is_fed else None)
    rig.tick()
    assert not mock.is_running and not rig.problem


@pytest.mark.parametrize("ended_by", ["the service", "a reload"])
def test_reset_is_called_off(mock, ended_by):
    rig = Rig(mock.path)
    rig.tick(OVERDUE)
    if ended_by == "a reload":
        rig.watchdog.reconfigure(rig.config(None))
    rig.tick(OVERDUE if ended_by == "a reload" else holding("secondary"))
    assert not mock.is_running
    assert rig.emitted == ["WATCHDOG_STARVED", "WATCHDOG_CALLED_OFF"]


@pytest.mark.parametrize("is_service_left", [False, True])
def test_stop_disarms_it_unless_a_service_is_left(mock, is_service_left):
    rig = Rig(mock.path)
    rig.tick(running := holding(services=True))
    rig.holdings = [replace(running, has_services=is_service_left)]
    rig.watchdog.close()
    assert mock.is_running == is_service_left


def test_device_that_appears_later_is_taken(mock, tmp_path):
    rig = Rig(tmp_path / "later")
    rig.tick(holding())
    assert (rig.problem, rig.emitted) == ("WATCHDOG_UNUSABLE", ["WATCHDOG_UNUSABLE"])
    (tmp_path / "later").symlink_to(mock.path)
    rig.tick(holding())
    assert mock.feeds and not rig.problem
    rig.watchdog.close()


def test_file_that_is_named_by_mistake_is_not_written(tmp_path):
    (file := tmp_path / "data").write_text("data")
    rig = Rig(file)
    rig.tick(holding())
    assert (rig.problem, file.read_text()) == ("WATCHDOG_UNUSABLE", "data")


@pytest.mark.parametrize(
    ("answers", "timeout_s"),
    [
        ({SET_TIMEOUT: 60}, 60),
        ({SET_TIMEOUT: OSError(errno.EOPNOTSUPP, ""), GET_TIMEOUT: 16}, 16),
        ({SET_TIMEOUT: OSError(errno.EINVAL, ""), GET_TIMEOUT: 1}, None),
    ],
)
def test_timeout_is_the_one_that_the_hardware_takes(mock, monkeypatch, answers, timeout_s):
    answer_ioctls(monkeypatch, answers)
    rig = Rig(mock.path)
    rig.tick(holding())
    if timeout_s is None:
        assert rig.problem == "WATCHDOG_UNUSABLE" and not mock.is_running
    else:
        assert rig.watchdog.status()["timeout_s"] == timeout_s
    rig.watchdog.close()


def test_device_that_refuses_to_stop_is_fed_even_without_its_table(mock, monkeypatch):
    answer_ioctls(monkeypatch, {SET_OPTIONS: OSError(errno.EBUSY, "")})
    rig = Rig(mock.path)
    rig.tick()
    assert rig.problem == "WATCHDOG_UNUSABLE"
    rig.watchdog.reconfigure(rig.config(None))
    before = mock.feeds
    rig.tick()
    assert mock.feeds > before
    rig.watchdog.close()


@pytest.mark.parametrize(
    ("subsystem", "nowayout", "is_refused"),
    [
        ("watchdog", "0", False),
        ("watchdog", None, False),
        ("watchdog", "1", True),
        ("mem", 0, True),
    ],
)
def test_sysfs_tells_what_must_not_be_opened(
    tmp_path, monkeypatch, subsystem, nowayout, is_refused
):
    (folder := tmp_path / "dev/char/250:0").mkdir(parents=True)
    (folder / "subsystem").symlink_to(f"../../class/{subsystem}")
    if nowayout:
        (folder / "nowayout").write_text(f"{nowayout}\n")
    found = SimpleNamespace(st_mode=stat.S_IFCHR, st_rdev=os.makedev(250, 0))
    monkeypatch.setattr(settings_module, "SYSFS", tmp_path)
    monkeypatch.setattr(
        settings_module, "os", SimpleNamespace(stat=lambda _: found, major=os.major, minor=os.minor)
    )
    problem = device_problem("device")
    assert bool(problem) == is_refused and (problem == NO_WAY_OUT) == (nowayout == "1")
