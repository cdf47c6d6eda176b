"""A mount that is lost under its services, whose mount point has files."""

import asyncio
import os
import shlex
import shutil
import subprocess

import pytest

from repl.attach.host import mounts
from repl.attach.host.host import Host
from repl.config.services import parse_service
from repl.node.supervisor.services.kinds.mount import MountService
from repl.node.supervisor.services.site import Site
from tests.e2e.services.test_ended_service import format_and_start
from tests.support.attached import attaching_pair, force_detach, mount_point
from tests.support.daemon import wait_for
from tests.support.services import configure, wait_services

pytestmark = pytest.mark.slow
#: Each start adds a row, and then acknowledges it.
PROGRAM = """#!/bin/sh
here=$(dirname "$0")
case $2 in
    start) echo row >>"$1/rows" && sync "$1/rows" && echo row >>"$here/acked" && touch "$here/on" ;;
    stop) rm -f "$here/on"; while test -e "$here/slow"; do touch "$here/stops"; sleep 0.1; done ;;
    monitor) test -e "$here/on" ;;
esac
"""


@pytest.fixture
def alpha():
    with attaching_pair() as pair:
        for node in pair.nodes:
            words = shlex.join([str(node.folder / "server"), str(mount_point(node))])
            server = {"service": f"command:{words}", "monitor": True}
            configure(node, f"mount:{mount_point(node)}", server)
            (node.folder / "server").write_text(PROGRAM)
            (node.folder / "server").chmod(0o755)
        pair.start_in_sync()
        format_and_start(pair.alpha)
        wait_services(pair.alpha, "running")
        pair.alpha.ctl_ok("services", "stop", "r0")
        (mount_point(pair.alpha) / "rows").touch()
        pair.alpha.ctl_ok("services", "start", "r0")
        yield pair.alpha


def expect_all_rows_after_the_restart(node):
    wait_for((node.folder / "on").exists, 60)
    wait_for(mount_point(node).is_mount, 60)
    wait_services(node, "running")
    assert (mount_point(node) / "rows").read_text() == (node.folder / "acked").read_text()


def test_program_does_not_start_on_a_mount_that_was_lost_during_its_stop(alpha):
    (alpha.folder / "slow").touch()
    (alpha.folder / "on").unlink()
    wait_for((alpha.folder / "stops").exists)
    alpha.ctl_ok("detach", "r0", "--force")
    (alpha.folder / "slow").unlink()
    expect_all_rows_after_the_restart(alpha)


def test_bind_mount_does_not_pass_for_the_lost_mount(alpha):
    export = alpha.folder / "export"
    export.mkdir()
    subprocess.run(["mount", "--bind", mount_point(alpha), export], check=True)
    try:
        subprocess.run(["umount", mount_point(alpha)], check=True)
        (alpha.folder / "on").unlink()
        wait_for((alpha.folder / "on").exists, 60)
        assert mount_point(alpha).is_mount()
        expect_all_rows_after_the_restart(alpha)
    finally:
        subprocess.run(["umount", export], check=False, capture_output=True)


def test_bind_mount_does_not_pass_for_a_mount_that_was_lost_during_a_crash(alpha):
    export = alpha.folder / "export"
    export.mkdir()
    subprocess.run(["mount", "--bind", mount_point(alpha), export], check=True)
    try:
        site = Site("r0", "", alpha.folder / "s", 3, "", bool, bool, print, alpha.folder)
        left_by_crash = MountService(parse_service(f"mount:{mount_point(alpha)}"), site)
        assert not asyncio.run(left_by_crash.why_lost())
        alpha.kill()
        subprocess.run(["umount", mount_point(alpha)], check=True)
        assert asyncio.run(left_by_crash.why_lost())
    finally:
        subprocess.run(["umount", export], check=False, capture_output=True)


@pytest.mark.parametrize("name", ["rows", "new"])
def test_hidden_files_refuse_writes_when_the_mount_is_lost(alpha, name):
    (alpha.folder / "slow").touch()  # so that the mount does not return
    alpha.ctl_ok("detach", "r0", "--force")
    try:
        with pytest.raises(PermissionError):
            (mount_point(alpha) / name).write_text("row")
    finally:
        (alpha.folder / "slow").unlink()


def test_directory_that_a_force_detach_has_protected_stays_so_under_the_services(alpha):
    point = mount_point(alpha)
    alpha.ctl_ok("services", "stop", "r0")
    (point / "rows").unlink()
    alpha.ctl_ok("mount", "r0", str(point))
    Host().protect_points([mounts.at(Host().mounts(), str(point))])
    alpha.ctl_ok("services", "start", "r0")
    (alpha.folder / "slow").touch()
    alpha.ctl_ok("umount", str(point))
    try:
        with pytest.raises(PermissionError):
            (point / "stray").touch()
    finally:
        (alpha.folder / "slow").unlink()


@pytest.mark.parametrize("is_empty", [False, True])
def test_directory_is_writable_after_a_power_cut(alpha, is_empty):
    if is_empty:
        alpha.ctl_ok("services", "stop", "r0")
        (mount_point(alpha) / "rows").unlink()
        alpha.ctl_ok("services", "start", "r0")
    alpha.kill()
    force_detach(alpha)
    shutil.rmtree(alpha.folder / "services")  # it is in /run
    alpha.start()
    point = mount_point(alpha)
    wait_for(lambda: all(os.access(each, os.W_OK) for each in (point, *point.iterdir())))
    assert not point.is_mount()


@pytest.fixture
def adopted(alpha):
    """The services run on an operator's mount of the empty directory."""
    alpha.ctl_ok("services", "stop", "r0")
    (mount_point(alpha) / "rows").unlink()
    alpha.ctl_ok("mount", "r0", str(mount_point(alpha)))
    alpha.ctl_ok("services", "start", "r0")
    return alpha


def test_directory_under_an_adopted_mount_refuses_writes(adopted):
    (adopted.folder / "slow").touch()  # so that the mount does not return
    subprocess.run(["umount", "--lazy", mount_point(adopted)], check=True)
    try:
        with pytest.raises(PermissionError):
            (mount_point(adopted) / "stray").touch()
    finally:
        (adopted.folder / "slow").unlink()


def test_directory_under_an_adopted_mount_is_writable_after_the_stop(adopted):
    adopted.ctl_ok("services", "stop", "r0")
    (mount_point(adopted) / "stray").touch()
