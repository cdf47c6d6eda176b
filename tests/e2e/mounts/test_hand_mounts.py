"""A mount without a `start` list is not called ready, and the advice makes it follow."""

import json
import re
import sys

import pytest

from tests.e2e.failover_checks import failover_status
from tests.e2e.site import readme_site
from tests.support.attached import BY_FUSE
from tests.support.daemon import wait_for
from tests.support.lab import blockers

pytestmark = pytest.mark.slow


def shell(node, script):
    script = f'replctl() {{ python -m repl.cli.main --socket {node.control} "$@"; }}; {script}'
    done = node.machine.call("sh", "-ec", script.replace("python", sys.executable), cwd=node.root)
    assert done.returncode == 0, done.stderr


def test_mount_by_hand_is_a_blocker_on_both_nodes_until_the_advice_is_followed(lab):
    shell(lab.alpha, "mkdir /srv/data")
    done = lab.alpha.ctl_ok("--json", "mount", "r0", "/srv/data", "--mkfs", "ext4", *BY_FUSE)
    assert json.loads(done)["warnings"]
    shell(lab.alpha, "echo kept > /srv/data/file")
    for node in lab.nodes:
        (blocker,) = node.wait_blocker("MOUNT_STAYS")["failover"]["blockers"]
        assert blocker["node"] == "alpha" and failover_status(node) == (10, {"MOUNT_STAYS"})

    edit, unmount, restart = blocker["next_steps"]
    line = re.search(r"start = \[.*?\]", edit["words"])[0]
    shell(lab.alpha, unmount["command"])
    lab.beta.wait_volume(lambda v: not blockers(v), "learns of the unmount")
    for node in (lab.beta, lab.alpha):
        node.write_config(f"{node.config_text()}{line}\n")
        shell(node, restart["command"])
    primary = lab.wait_ready()
    lab.power_off(primary)
    lab.other(primary).ctl_ok("wait", "r0", "--for", "services", "--timeout", "50")
    shell(lab.other(primary), "grep kept /srv/data/file")


def test_advice_makes_the_mount_of_a_volume_in_the_catalogue_follow():
    def advice():
        (volume,) = (each for each in site.status("alpha")["volumes"] if each["name"] == "r1")
        return [e["next"] for e in volume["failover"]["blockers"] if e["code"] == "MOUNT_STAYS"]

    with readme_site() as site:
        site.run("alpha", "replctl create r1 16MiB --mkfs ext4; mkdir '/srv/new dir'")
        site.run("alpha", "replctl mount r1 '/srv/new dir'; echo kept > '/srv/new dir/file'")
        site.run("alpha", *wait_for(advice))
        site.wait_ready()
        site.run("beta", "replctl switch r1 --to beta; grep kept '/srv/new dir/file'")


def test_new_volume_follows_with_the_option_and_says_so_without(lab):
    create = ("--json", "volume", "create", "--size", "16M")
    notes = json.loads(lab.beta.ctl_ok(*create, "r2"))["notes"]
    assert any("--mount" in note for note in notes)
    created = json.loads(lab.alpha.ctl_ok(*create, "r1", "--mount", "/srv/new dir"))
    shell(lab.beta, created["run_on_peer"])
    lab.wait_serving("r1")
    shell(lab.alpha, created["notes"][-1].rpartition(":  ")[2])
    assert lab.wait_ready("r1") is lab.alpha
    lab.alpha.ctl_ok("switch", "r1")
    shell(lab.beta, "mountpoint '/srv/new dir'")
