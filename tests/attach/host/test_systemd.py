"""Reading systemd's state, and starting a monitor where systemd gives it no scope."""

import subprocess

import pytest

from repl.attach.host import systemd


@pytest.mark.parametrize(
    ("cgroups", "unit"),
    [
        ("0::/system.slice/repld.service\n", "repld.service"),
        ("0::/user.slice/user-0.slice/session-3.scope\n", "session-3.scope"),
        ("0::/user.slice/user-0.slice/user@0.service/app.slice/a.scope\n", "user@0.service"),
        ("3:cpu:/a.service\n1:name=systemd:/system.slice/b:c.service\n0::/\n", "b:c.service"),
        ("0::/\n", ""),
    ],
)
def test_unit_is_the_one_that_the_system_manager_knows(cgroups, unit):
    assert systemd.unit_in(cgroups) == unit


@pytest.mark.parametrize(
    ("caller", "ordered"), [("app.service", True), ("repld.service", False), ("a.scope", False)]
)
def test_scope_stops_after_the_service_that_made_it_and_before_the_daemon(caller, ordered):
    options = systemd.scope_options("r0", "repld.service", caller)
    assert "--property=After=repld.service" in options
    assert (f"--property=Before={caller}" in options) == ordered


@pytest.mark.parametrize("unit", ["pve-guests", "pve-ha-lrm", "libvirt-guests"])
def test_scope_outlasts_the_units_that_stop_guests(unit):
    assert f"--property=Before={unit}.service" in systemd.scope_options("r0", "", "a.scope")


@pytest.mark.parametrize("launcher", [["false"], ["/nowhere/systemd-run"], ["sh", "-c", "read x"]])
def test_monitor_starts_without_a_scope_if_systemd_provides_none(monkeypatch, launcher):
    monkeypatch.setattr(systemd, "is_running", lambda: True)
    monkeypatch.setattr(systemd, "in_scope", lambda: launcher)
    monkeypatch.setattr(systemd, "ANSWER_TIMEOUT_S", 0.1)

    def spawn(command):
        return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)

    process = systemd.start_in_scope(spawn, ["cat"], "r0", 0)
    assert process.communicate(b"settings")[0] == b"settings"


def test_mount_units_are_asked_to_stop_before_the_scopes(monkeypatch):
    calls = []

    def systemctl(*arguments, timeout_s=None):
        calls.append(arguments)
        return "repl-attachment-r0-7.scope shutdown.target repl-mount@r0.service\n"

    monkeypatch.setattr(systemd, "_systemctl", systemctl)
    systemd.stop_attachments_of("repld.service")
    assert calls[-1] == ("stop", "--", "repl-mount@r0.service", "repl-attachment-r0-7.scope")


def test_scope_of_a_volume_with_services_outlasts_the_daemon_that_stops_them():
    options = systemd.scope_options("r0", "repld.service", "a.scope", has_services=True)
    assert "--property=Before=repld.service" in options
    assert not any("After=" in option for option in options)
