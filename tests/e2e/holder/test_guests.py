"""libvirt's hook on nodes without a replica, and beside a former host that has returned."""

import subprocess
import sys

import pytest

from repl.attach.registry import Folder, failed_uses
from tests.e2e.holder.scene import DEADLINE_S, DeviceWriter, attaching_nodes
from tests.e2e.holder.test_catalogue import TAKE_OVER, create
from tests.libvirt.domains import disk, domain_xml
from tests.support.daemon import ROOT, wait_for

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


def link_on(node):
    return Folder(node.control.parent, "r0").link


def hook(node, operation, xml=None):
    command = [sys.executable, "-m", "repl.cli.main", "--socket", node.control]
    command += ["guest", "hook", operation, "--definitions", node.folder]
    xml = xml or domain_xml(disk(link_on(node)))
    return subprocess.run(command, input=xml, capture_output=True, cwd=ROOT, timeout=DEADLINE_S)


def migrate_to(node):
    return hook(node, "prepare", hook(node, "migrate").stdout)


def test_guest_migrates_only_after_its_fenced_copy_has_ended():
    with attaching_nodes(3) as nodes:
        create(nodes)
        former, current, diskless = nodes
        assert hook(former, "prepare").returncode == 0
        current.ctl_ok("attach", "r0", "--hold", *TAKE_OVER)
        assert hook(current, "prepare").returncode == 0
        wait_for(lambda: failed_uses(former.control.parent), DEADLINE_S, "the old device fails")
        assert b"[HOLD_LOST]" in migrate_to(diskless).stderr

        assert hook(former, "release").returncode == 0
        assert migrate_to(diskless).returncode == 0
        assert hook(current, "release").returncode == 0
        with DeviceWriter(str(link_on(diskless)), 1) as writer:
            writer.wait_acknowledged()
        assert hook(diskless, "release").returncode == 0
        assert current.volume()["holder"] is None
