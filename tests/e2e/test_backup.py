"""The commands of docs/operations/backup.md give an image that restores the volume."""

import subprocess

import pytest

from tests.e2e.machines import two_machines
from tests.e2e.readme_blocks import steps_of
from tests.e2e.test_readme_commands import carry_out
from tests.support.attached import dead_devices, loop_devices
from tests.support.daemon import ROOT, wait_for
from tests.support.probes import no_network_namespaces

PAGE = "docs/operations/backup.md"
SET_UP = "docs/two-nodes.md"
#: Appends 1, 2, 3 and so on, each number synced before the next.
START_WRITER = """
(n=0; until [ -e /run/stop ]; do n=$((n + 1)); echo $n >> /srv/data/log; sync /srv/data/log; done
 touch /run/stopped) &
until [ -s /srv/data/log ]; do sleep 0.1; done
"""
STOP_WRITER = "touch /run/stop; until [ -e /run/stopped ]; do sleep 0.1; done"
CHECK = """
grep "written on alpha" /srv/data/file
seq "$(tail -n 1 /srv/data/log)" | cmp - /srv/data/log
"""


@pytest.mark.slow
def test_image_from_either_node_restores_the_volume(tmp_path):
    if no_network_namespaces():
        pytest.skip("this machine allows no namespaces")
    output, others = tmp_path / "said.txt", loop_devices()
    *backups, restore = steps_of((ROOT / PAGE).read_text())
    assert [step.node for step in backups] == ["beta", "alpha"]
    with two_machines() as machines:

        def run(node, script):
            assert machines[node].run(script, output).returncode == 0, output.read_text()

        for step in steps_of((ROOT / SET_UP).read_text()):
            if step.kind == "crash":
                break
            carry_out(SET_UP, step, machines[step.node], output)
        run("alpha", START_WRITER)
        for step in backups:
            carry_out(PAGE, step, machines[step.node], output)
        run("alpha", STOP_WRITER)
        from_beta = f"/proc/{machines['beta'].pid}/root/srv/backup/r0.img"
        for image in (None, from_beta):
            if image:
                copy = f"/proc/{machines['alpha'].pid}/root/srv/backup/r0.img"
                subprocess.run(["cp", "--sparse=always", image, copy], check=True)
            run("alpha", "rm /srv/data/file /srv/data/log; sync /srv/data")
            carry_out(PAGE, restore, machines["alpha"], output)
            run("alpha", CHECK)
    wait_for(lambda: not dead_devices(others), what="no loop device is left")
