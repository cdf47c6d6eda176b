"""The systemd units: systemd accepts them, and their commands and paths are the real ones."""

from __future__ import annotations

import os
import re
import shlex
import subprocess
from pathlib import Path

import click
import pytest

from repl.attach.host.systemd import GUEST_UNITS
from repl.attach.registry import Folder
from repl.cli.main import cli
from repl.config.constants import CONTROL_DEFAULT
from repl.messages import errors
from repl.node.supervisor.daemon import parse_arguments
from tests.support.daemon import ROOT

UNITS = ROOT / "deploy/systemd"
DAEMON, MOUNT = UNITS / "repld.service", UNITS / "repl-mount@.service"
MOUNTS = UNITS / "repl-mounts.target"
EXEC = re.compile(r"^(Exec\w+)=(.*)$", re.MULTILINE)
#: As an administrator would set them; each is one word, or several.
VARIABLES = {
    "${REPL_MOUNT_DIRECTORY}": ["/srv/data"],
    "${REPL_MOUNT_WAIT}": ["90s"],
    "$REPL_MOUNT_OPTIONS": ["--options", "noatime"],
    "%i": ["r0"],
}


def commands(unit: Path) -> dict[str, list[str]]:
    """Return the first command line of each setting, with the variables filled in."""
    found = {}
    for setting, line in EXEC.findall(unit.read_text()):
        words = shlex.split(line.lstrip("-+"))
        found.setdefault(setting, [part for word in words for part in VARIABLES.get(word, [word])])
    return found


def settings(unit: Path, key: str) -> list[str]:
    return re.findall(rf"^{key}=(.*)$", unit.read_text(), re.MULTILINE)


def verified(folder: Path, **texts: str) -> str:
    """Have systemd check units; return what it complains about."""
    for name, text in texts.items():
        # Programs that are not installed on this machine are not what is checked.
        (folder / name).write_text(re.sub(r"=([-+]*)(repld|replctl) ", r"=\1/bin/true ", text))
    done = subprocess.run(
        ["systemd-analyze", "verify", *(str(folder / name) for name in texts)],
        capture_output=True,
        text=True,
        check=False,
    )
    return done.stdout + done.stderr


def test_systemd_accepts_the_units(tmp_path: Path) -> None:
    units = {
        "repld.service": DAEMON.read_text(),
        "repl-mount@r0.service": MOUNT.read_text(),
        "repl-mounts.target": MOUNTS.read_text(),
    }
    assert verified(tmp_path, **units) == ""


def test_systemd_would_complain_of_a_mistake(tmp_path: Path) -> None:
    wrong = DAEMON.read_text().replace("Restart=always", "Restrat=always")
    assert "Restrat" in verified(tmp_path, **{"repld.service": wrong})


def test_daemon_is_started_as_it_takes_its_arguments() -> None:
    program, *arguments = commands(DAEMON)["ExecStart"]
    assert program == "repld"
    assert parse_arguments(arguments).config == "/etc/repl/repld.toml"


@pytest.mark.parametrize("setting", ["ExecStart", "ExecStop"])
def test_mount_is_told_what_replctl_understands(setting: str) -> None:
    program, verb, *arguments = commands(MOUNT)[setting]
    command = cli.commands[verb]
    assert program == "replctl" and isinstance(command, click.Command)
    parsed = command.make_context(verb, list(arguments)).params
    assert parsed["directory"] == "/srv/data"
    assert parsed.get("options", "noatime") == "noatime"
    # What was mounted by hand is taken over.
    assert parsed.get("if_needed", True)


def test_filesystem_in_use_is_not_taken_away_by_a_stop() -> None:
    assert settings(MOUNT, "SendSIGKILL") == ["no"]


@pytest.mark.parametrize(
    ("waited", "condition"),
    # systemd: 0 goes on, 1 to 254 skips the unit, 255 fails it.
    [(0, 0), (errors.TimedOut.exit_status, 1), (errors.NoSuchThing.exit_status, 255), (3, 255)],
)
def test_only_a_secondary_is_skipped(tmp_path: Path, waited: int, condition: int) -> None:
    stand_in = tmp_path / "replctl"
    stand_in.write_text(f'#!/bin/sh\necho "$@" >"$0.said"\nexit {waited}\n')
    stand_in.chmod(0o755)
    done = subprocess.run(
        commands(MOUNT)["ExecCondition"],
        env={**os.environ, "PATH": f"{tmp_path}:{os.environ['PATH']}"},
        check=False,
    )
    assert done.returncode == condition
    said = (tmp_path / "replctl.said").read_text().split()
    assert said == ["wait", "r0", "--for", "primary", "--timeout", "90s"]
    assert cli.commands["wait"].make_context("wait", said[1:]).params["timeout_s"] == 90.0


def test_main_process_of_a_mount_is_its_monitor() -> None:
    folder = Folder(Path(CONTROL_DEFAULT).parent, "%i")
    assert settings(MOUNT, "PIDFile") == [str(folder.path / "guardian.pid")]
    assert settings(DAEMON, "RuntimeDirectory") == ["repl"]
    assert settings(DAEMON, "RuntimeDirectoryPreserve") == ["yes"]


def test_crash_of_the_daemon_unmounts_nothing() -> None:
    for unit in (MOUNT, MOUNTS):
        for key in ("Requires", "BindsTo", "PartOf", "StopPropagatedFrom"):
            assert DAEMON.name not in " ".join(settings(unit, key))


def test_daemon_outlasts_the_units_that_stop_guests() -> None:
    assert set(" ".join(settings(DAEMON, "Before")).split()) >= set(GUEST_UNITS)


def test_daemon_has_the_volumes_detached_before_it_stops() -> None:
    command = commands(DAEMON)["ExecStop"]
    entering, (verb, *arguments) = command[:6], command[6:]
    assert entering == ["nsenter", "--target", "1", "--mount", "--", "replctl"]
    assert cli.commands[verb].make_context(verb, arguments).params == {"unit": "%n"}


@pytest.mark.parametrize(
    ("config", "units"),
    [
        ('state_dir = "/zz/state"', "zz zz-state"),
        ('snapshot_dir = "/zz/old"', "zz zz-old"),
        ('[cluster]\nbackings = "/zz/repl"', "zz zz-repl"),
        ('[cluster]\nbackings = ["/zz1", "/zz2"]\ncommands = "/zz3"', "zz1 zz2"),
        ('backings = [\n  "/zz1",\n  # "/zz3",\n  "/zz2",\n]\nx = "/zz4"', "zz1 zz2"),
        ("  backing='/zz/my disk/r-0' # a comment", r"zz zz-my\x20disk zz-my\x20disk-r\x2d0"),
        ('r0 = { backing = "/zz//a/" }\nr1.backing = "/zz/b"', "zz zz-a zz-b"),
        ('backing = "{link}/a"', "zz zz-a"),
        ('# backing = "/zz/a"\ncontrol = "/zz/b"', ""),
        ('# x\rbacking = { a = "/zz1", b = "/zz2" }\rstate_dir.a = "/zz3"', "zz1 zz2 zz3"),
    ],
)
@pytest.mark.parametrize(("name", "encoding"), [("repld", "utf-8"), ("conf.d/r0", "utf-16")])
def test_generator_orders_the_daemon_after_the_mounts_of_its_files(
    tmp_path, config, units, name, encoding
):
    (tmp_path / "link").symlink_to("/zz")
    (tmp_path / "conf.d").mkdir()
    (tmp_path / "repld.toml").touch()
    text = config.replace("{link}", str(tmp_path / "link"))
    (tmp_path / f"{name}.toml").write_text(text, encoding)
    environment = {**os.environ, "REPL_CONFIG": str(tmp_path / "repld.toml")}
    subprocess.run([UNITS / "repl-generator", tmp_path], env=environment, check=True)
    after = " ".join(settings(tmp_path / "repld.service.d/mounts.conf", "After")).split()
    found = {unit for unit in after if unit.startswith("zz")}
    assert found == {f"{unit}.mount" for unit in units.split()}
    assert verified(tmp_path, **{"repld.service": DAEMON.read_text()}) == ""


def test_daemon_may_open_backings_and_the_watchdog() -> None:
    # Before systemd 252.7, ProtectClock allows the clock's device and thereby no other one.
    for key in ("ProtectClock", "PrivateDevices", "DevicePolicy", "DeviceAllow"):
        assert not settings(DAEMON, key)


def test_daemon_is_not_restarted_where_that_fixes_nothing() -> None:
    hopeless = {errors.UsageError, errors.ConfigInvalid, errors.PermissionRefused}
    (statuses,) = settings(DAEMON, "RestartPreventExitStatus")
    assert {int(status) for status in statuses.split()} == {
        family.exit_status for family in hopeless
    }


def test_example_sets_every_variable_that_the_unit_uses() -> None:
    used = set(re.findall(r"\$\{?(REPL_\w+)", MOUNT.read_text()))
    assert used == set(re.findall(r"^(REPL_\w+)=", (UNITS / "r0.env").read_text(), re.MULTILINE))
