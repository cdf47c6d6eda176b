"""The procedures of the manual's page on Pacemaker, on a real cluster with the example files."""

import os
import signal
import subprocess

import pytest

from tests.support.daemon import ROOT, wait_for

pytestmark = pytest.mark.slow

EXAMPLES = ROOT / "deploy/pacemaker"
FILE = "/srv/data/file"


def load_with_crm(lab):
    lab.configure((EXAMPLES / "example.crm").read_text())


def load_with_pcs(lab):
    steps = f"pcs cluster cib cib.xml && sh -e {EXAMPLES}/example.pcs"
    # Each pcs command starts Python and runs the agents, which takes seconds on a busy machine.
    script = f"cd /run && {steps} && pcs cluster cib-push cib.xml --config"
    lab.run("sh", "-c", script, timeout=240.0)


def start(lab, load=load_with_crm):
    """Load the example, write `FILE`, and return the primary and the secondary."""
    for node in lab.nodes:
        lab.run("mkdir", "-p", "/srv/data", on=node)
    lab.start_cluster()
    load(lab)
    primary = lab.wait_role("r0-fs")
    lab.run("sh", "-c", f"echo kept >{FILE} && sync -f {FILE}", on=primary)
    assert lab.wait_ready() is primary
    return primary, lab.other(primary)


def assert_mounted_on(lab, node):
    node.wait_volume(lambda volume: volume["clients"], "has its device")
    lab.wait_idle()
    assert lab.roles("r0-fs") == {node.name: "Started"}
    assert lab.run("cat", FILE, on=node) == "kept\n"


def test_filesystem_follows_a_move_an_upgrade_and_a_crash_of_the_daemon(make_pacemaker_lab):
    lab = make_pacemaker_lab()
    first, second = start(lab, load_with_pcs)  # the other tests load the example with crm

    lab.run("crm_resource", "--resource=r0-clone", "--move", "--promoted", f"--node={second.name}")
    assert_mounted_on(lab, second)
    lab.run("crm_resource", "--resource=r0-clone", "--clear")
    assert lab.wait_ready() is second

    lab.run("crm_standby", f"--node={second.name}", "--update=on")
    assert_mounted_on(lab, first)
    assert second.stop() == 0
    second.start()
    lab.run("crm_standby", f"--node={second.name}", "--delete")
    assert lab.wait_ready() is first
    assert lab.failures() == []

    lab.crash_daemon(first)
    assert_mounted_on(lab, lab.wait_ready())
    assert not lab.power_switch.fenced


def test_maintenance_mode_fences_no_node_and_pacemaker_takes_the_volume_back(make_pacemaker_lab):
    lab = make_pacemaker_lab(failover=("fence_after_s = 1",))
    primary, secondary = start(lab)
    lab.run("crm_attribute", "--name=maintenance-mode", "--update=true")
    primary.wait_blocker("NOT_MANAGED")
    lab.crash_daemon(secondary)
    primary.wait_volume(lambda _: "FENCING_FAILED" in primary.log_text(), "holds back")
    secondary.ctl_ok("volume", "start", "r0")
    lab.wait_in_sync()
    lab.run("crm_attribute", "--name=maintenance-mode", "--delete")
    assert lab.wait_ready() is primary
    assert_mounted_on(lab, primary)
    assert (lab.failures(), list(lab.power_switch.fenced)) == ([], [])


def test_pacemaker_follows_an_operator_who_promotes_an_unarmed_survivor(make_pacemaker_lab):
    lab = make_pacemaker_lab()
    primary, survivor = start(lab)
    lab.freeze(primary)
    lab.crash_daemon(survivor)
    lab.wait_fenced(primary)
    survivor.wait_open()
    lab.wait_idle()
    assert lab.roles("r0") == {survivor.name: "Unpromoted"}
    survivor.promote("r0", "--peer-dead", primary.name)
    assert_mounted_on(lab, survivor)


def test_primary_that_cannot_resume_without_its_fenced_peer_takes_over(make_pacemaker_lab):
    lab = make_pacemaker_lab()
    primary, secondary = start(lab)
    worker = primary.worker_pid()
    os.kill(worker, signal.SIGSTOP)
    lab.power_off(secondary)
    os.kill(worker, signal.SIGKILL)
    lab.wait_fenced(secondary)
    primary.wait_volume(lambda v: v["serving"] and v["worker_starts_total"] == 2, "serves again")
    assert_mounted_on(lab, primary)
    assert lab.failures() == []


def test_two_nodes_adopt_their_backings_and_the_primary_wins_a_full_cut(make_pacemaker_lab):
    lab = make_pacemaker_lab(witness=False)
    alpha, beta = lab.nodes
    files = lab.folder / "files"
    files.mkdir()
    (files / "file").write_text("kept\n")
    for node in lab.nodes:
        lab.run("mkdir", "-p", "/srv/data", on=node)
        node.backing().write_bytes(bytes(node.volumes[0].size_bytes))
    subprocess.run(["mkfs.ext4", "-q", "-d", files, beta.backing()], check=True)
    lab.start_cluster()
    example = (EXAMPLES / "example.crm").read_text().splitlines(keepends=True)
    lab.configure("".join(line for line in example if "witness" not in line))
    lab.run("crm_resource", "--resource=r0-clone", "--meta", "-p", "priority", "-v", "1")
    lab.run("crm_attribute", "--name=priority-fencing-delay", "--update=15s")
    wait_for(lambda: sum("BACKING_UNKNOWN" in each["exitreason"] for each in lab.failures()) == 2)
    lab.wait_idle()

    for node, options in ((beta, ()), (alpha, ("--discard", "--confirm", "r0"))):
        assert node.ctl("volume", "start", "r0").returncode
        node.ctl_ok("volume", "adopt", "r0", *options)
    lab.run("crm_resource", "--cleanup", "--resource=r0-clone")
    primary = lab.wait_ready()
    assert_mounted_on(lab, primary)

    lab.isolate(primary)
    wait_for(lambda: lab.power_switch.fenced)
    assert list(lab.power_switch.fenced) == [lab.other(primary).name]
    lab.run("sh", "-c", f"touch {FILE} && sync -f {FILE}", on=primary)


def test_pair_moves_to_pacemaker_and_back(make_pacemaker_lab):
    lab = make_pacemaker_lab()

    def restart_with(failover):
        for node in lab.nodes:
            assert node.stop() == 0
            node.failover = failover
            node.write_config()
            node.start()

    for node in lab.nodes:
        lab.run("mkdir", "-p", "/srv/data", on=node)
    lab.start_cluster()
    restart_with(())
    lab.wait_in_sync()
    lab.alpha.ctl_ok("mount", "r0", "/srv/data", "--promote", "--mkfs", "ext4")
    lab.run("sh", "-c", f"echo kept >{FILE}", on=lab.alpha)
    lab.alpha.ctl_ok("umount", "/srv/data", "--demote")

    restart_with(lab.failover)
    load_with_crm(lab)
    assert_mounted_on(lab, lab.wait_ready())

    lab.run("crm", "--wait", "resource", "stop", "r0-clone")
    lab.run("crm", "configure", "delete", "r0-services", "r0-fs", "r0-clone", "r0")
    restart_with(())
    lab.wait_in_sync()
    lab.beta.ctl_ok("mount", "r0", "/srv/data", "--promote")
    assert lab.run("cat", FILE, on=lab.beta) == "kept\n"


def test_secondary_whose_promotion_was_refused_takes_over_after_a_confirmation(make_pacemaker_lab):
    lab = make_pacemaker_lab(fencing=False)
    for node in lab.nodes:
        lab.run("mkdir", "-p", "/srv/data", on=node)
    lab.start_cluster()
    load_with_crm(lab)
    primary = lab.wait_role("r0-fs")
    survivor = lab.other(primary)
    survivor.wait_volume(lambda volume: volume["failover"]["armed"], "is armed")
    lab.power_off(primary)
    wait_for(lambda: any("PROMOTE_NOT_FENCED" in each["exitreason"] for each in lab.failures()))
    lab.wait_idle()
    lab.run("stonith_admin", "--confirm", primary.name)
    lab.wait_role("r0-fs", among=[survivor])
