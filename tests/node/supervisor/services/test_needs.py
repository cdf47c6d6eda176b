"""What a node finds missing for stopped services, and what it must not take for missing."""

import os
import subprocess

import pytest

from repl.attach.drivers.nbd_control import CAP_SYS_ADMIN
from repl.attach.host import host
from repl.attach.host.host import Host
from repl.attach.host.processes import has_capability
from repl.attach.mount import filesystems
from repl.node.supervisor.services.kinds import address, needs, service
from repl.node.supervisor.services.kinds.address import AddressService
from repl.node.supervisor.services.kinds.mount import MountService
from repl.node.supervisor.services.states import Duty
from tests.node.supervisor.services.stage import in_loop, until

MISSING = "repl-test-missing"
PLAIN = ("ActiveState=inactive", "Type=simple", "Requires=sysinit.target -.mount")


@pytest.fixture(autouse=True)
def _surroundings(stage, monkeypatch):
    """Leave out the checks that need root or an interface, and the time limit."""

    async def passes(_service):
        pass

    async def loopback(_service):
        return "lo"

    monkeypatch.setattr(MountService, "check", passes)
    monkeypatch.setattr(AddressService, "check", passes)
    monkeypatch.setattr(AddressService, "_interface", loopback)
    monkeypatch.setattr(service, "NEEDS_TIMEOUT_S", 50)
    monkeypatch.setattr(needs, "VOLATILE_DIRECTORIES", ("/run",))  # the stage may be in /tmp
    monkeypatch.setattr(needs, "NSSWITCH", stage.folder / "nsswitch.conf")
    (stage.folder / "nsswitch.conf").write_text("passwd: files systemd\n")
    (stage.folder / "properties").write_text("\n".join(PLAIN))


async def obstacles(stage, *entries):
    found = await stage.open(*entries).check()
    assert all(each.code == "SERVICE_UNAVAILABLE" and str(each.advice) for each in found)
    return [each.why for each in found]


def command(name, path, flags=""):
    return f"{name}={{ path={path} ; argv[]={path} -x ; flags={flags} ; start_time=[n/a] ; pid=0 }}"


def give_unit(stage, *lines):
    text = "\n".join((*lines, *PLAIN)).replace("@", str(stage.folder))
    (stage.folder / "properties").write_text(text)


def script(stage, first_line):
    path = stage.folder / "script"
    path.write_bytes(f"{first_line}\nexit 0\n".encode())
    path.chmod(0o755)
    return f"command:{path}"


@pytest.mark.parametrize(
    ("line", "named"),
    [
        (f"User={MISSING}", MISSING),
        (f"Group={MISSING}", MISSING),
        (f"SupplementaryGroups=root {MISSING}", MISSING),
        (command("ExecStartEx", f"/usr/bin/{MISSING}"), MISSING),
        (command("ExecStartEx", f"@/{MISSING}/bin/app"), MISSING),
        (command("ExecStartEx", "@/system"), "system"),
        (command("ExecStartPreEx", f"@/{MISSING}"), MISSING),
        (f"WorkingDirectory=@/{MISSING}", MISSING),
        (f"EnvironmentFiles=@/{MISSING} (ignore_errors=no)", MISSING),
        ("BindsTo=absent.service", "absent.service"),
        ("RefuseManualStart=yes", "RefuseManualStart"),
    ],
)
@in_loop
async def test_unit_that_lacks_something_is_an_obstacle(stage, line, named):
    give_unit(stage, line)
    (why,) = await obstacles(stage, "unit:app")
    assert named in why


@pytest.mark.parametrize(
    "lines",
    [
        ["User=root", "Group=54321", command("ExecStartEx", "/bin/sh"), "WorkingDirectory=/"],
        [f"User={MISSING}", "DynamicUser=yes"],
        [f"User={MISSING}", command("ExecStartPreEx", "/bin/sh", "privileged")],
        [f"User={MISSING}", "ActiveState=active"],
        [f"User={MISSING}", "Type=oneshot", "RemainAfterExit=no"],
        [command("ExecStartEx", f"/usr/bin/{MISSING}", "ignore-failure")],
        [command("ExecStartEx", f"/usr/bin/{MISSING}"), "RootDirectory=/jail"],
        [command("ExecStartEx", f"@/{MISSING}"), command("ExecStartPreEx", "/bin/sh")],
        [command("ExecStartEx", f"@/{MISSING}"), "Wants=build.service"],
        [command("ExecStartEx", f"@/{MISSING}"), r'Requires="opt-my\\x2dapp.mount"'],
        [f"WorkingDirectory=!@/{MISSING}"],
        [f"WorkingDirectory=@/{MISSING}", f"StateDirectory={MISSING}"],
        [f"WorkingDirectory=/run/{MISSING}"],
        [f"EnvironmentFiles=@/{MISSING} (ignore_errors=yes)"],
        ["EnvironmentFiles=@/syst* (ignore_errors=no)"],
        ["Requires=absent.mount"],
    ],
)
@in_loop
async def test_unit_that_may_start_is_no_obstacle(stage, lines):
    give_unit(stage, *lines)
    assert await obstacles(stage, "unit:app") == []


@pytest.mark.parametrize("directory", ["data", "link", "other-volume"])
@in_loop
async def test_file_that_comes_with_a_mount_is_not_missing(stage, directory):
    (stage.folder / "data").mkdir()
    (stage.folder / "data/hidden").touch()
    (stage.folder / "link").symlink_to("data/deeper")
    (stage.folder / "other-volume").mkdir()
    give_unit(stage, command("ExecStartEx", f"@/{directory}/bin/app"))
    assert await obstacles(stage, f"mount:{stage.folder}/data", "unit:app") == []


@pytest.mark.parametrize(
    ("line", "is_obstacle"),
    [
        (command("ExecStartEx", f"@/{MISSING}"), False),
        (f"User={MISSING}", False),
        ("Requires=absent.service", False),
        (command("ExecStartEx", f"/usr/bin/{MISSING}"), True),
    ],
)
@in_loop
async def test_earlier_command_may_provide_all_but_a_system_program(stage, line, is_obstacle):
    give_unit(stage, line)
    assert bool(await obstacles(stage, "a", "unit:app")) == is_obstacle


@pytest.mark.parametrize(
    ("sources", "may_provide"),
    [("files [SUCCESS=merge] systemd # no ldap", False), ("files winbind", True)],
)
def test_earlier_unit_may_provide_accounts_only_with_a_directory_service(
    stage, sources, may_provide
):
    (stage.folder / "nsswitch.conf").write_text(f"hosts: dns\ngroup: {sources}\n")
    assert needs.Prelude(runs_units=True).may_provide_accounts() == may_provide


@pytest.mark.parametrize(
    ("first_line", "is_obstacle"),
    [
        (f"#!/usr/bin/{MISSING} -u", True),
        (f"#!/usr/bin/env {MISSING}", True),
        ("#!/bin/sh\r", True),
        ("#! /bin/sh -e", False),
        ("#!/usr/bin/env sh", False),
        ("#!/usr/bin/env -S sh -e", False),
        ("true", False),
    ],
)
@in_loop
async def test_command_needs_its_interpreter(stage, first_line, is_obstacle):
    assert bool(await obstacles(stage, script(stage, first_line))) == is_obstacle


@in_loop
async def test_mount_needs_its_programs(stage, monkeypatch):
    monkeypatch.setattr(host, "SEARCH_PATH", str(stage.folder))
    (why,) = await obstacles(stage, "mount:/data")
    assert "blkid" in why


@pytest.mark.parametrize("is_formatted", [True, False])
@in_loop
async def test_mount_needs_the_driver_of_the_filesystem_in_the_backing(
    stage, monkeypatch, is_formatted
):
    monkeypatch.setattr(filesystems, "lacks_driver", lambda _host, kind: kind == "ext4")
    backing = stage.folder / "r0.img"
    backing.touch()
    os.truncate(backing, 16 << 20)
    if is_formatted:
        subprocess.run(["/sbin/mkfs.ext4", "-q", backing], check=True)
    found = await obstacles(stage, "mount:/data")
    assert ["ext4" in why for why in found] == ([True] if is_formatted else [])


def test_kernel_is_asked_for_a_filesystems_driver():
    assert not filesystems.lacks_driver(Host(), "tmpfs")
    # The kernel does not tell an unprivileged process.
    assert filesystems.lacks_driver(Host(), MISSING) == has_capability(CAP_SYS_ADMIN)


def test_filesystem_with_a_mount_helper_needs_no_driver(stage, monkeypatch):
    monkeypatch.setattr(host, "SEARCH_PATH", str(stage.folder))
    (stage.folder / f"mount.{MISSING}").touch(0o755)
    assert not filesystems.lacks_driver(Host(), MISSING)


@pytest.mark.parametrize("capability", ["CAP_NET_ADMIN", "CAP_NET_RAW"])
@in_loop
async def test_address_needs_its_capabilities(stage, monkeypatch, capability):
    async def ethernet(_service, _interface):
        return object()

    monkeypatch.setattr(AddressService, "_link", ethernet)
    monkeypatch.setattr(address, "has_capability", lambda n: n != getattr(address, capability))
    (why,) = await obstacles(stage, "ip:10.0.0.9/24")
    assert capability in why


@pytest.mark.parametrize(("entry", "count"), [("ip:fd00::9/64", 1), ("ip:10.0.0.9/24", 0)])
@in_loop
async def test_only_an_ipv6_address_needs_ipv6_on_its_interface(stage, monkeypatch, entry, count):
    monkeypatch.setattr(address, "has_capability", lambda _number: True)
    monkeypatch.setattr(address, "read_attribute", lambda _path: "1")
    assert len(await obstacles(stage, entry)) == count


@in_loop
async def test_lack_shows_by_itself_and_goes_when_it_is_repaired(stage):
    give_unit(stage, f"User={MISSING}")
    opened = stage.open("unit:app")
    await until(lambda: opened.obstacles)
    give_unit(stage, "User=root")
    await until(lambda: not opened.obstacles)


@in_loop
async def test_switch_does_not_trust_an_earlier_check(stage):
    opened = stage.open("unit:app")
    assert await opened.check() == []
    give_unit(stage, f"User={MISSING}")
    assert await opened.check()


@in_loop
async def test_start_is_tried_in_spite_of_a_lack(stage):
    give_unit(stage, f"User={MISSING}")
    opened = stage.open("unit:app")
    await until(lambda: opened.obstacles)
    opened.follow(Duty.RUN)
    await opened.await_start()
    assert stage.calls()[0] == "start app.service"
