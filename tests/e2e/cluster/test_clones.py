"""A node's machine is cloned, and the clone boots with a new address. The tests share a cluster."""

import contextlib
import json
import os
import shutil
import subprocess
import sys

import pytest

from repl.cluster.setup import files
from tests.e2e import stand_ins
from tests.support.cloning import held_back
from tests.support.daemon import wait_for
from tests.support.lab import PEER_PORT
from tests.support.lab_cluster import ClusterLab, InstalledNode
from tests.support.lab_machine import LabMachine
from tests.support.listing import cluster_of, code_of, ctl, listed, wait_healthy

pytestmark = pytest.mark.slow

CRITICAL = 11


@pytest.fixture(scope="module")
def lab():
    with ClusterLab.make() as lab:
        ctl(lab.alpha, "create", "r0", "16MiB", "--nodes=alpha,beta")
        wait_healthy(lab.alpha, "r0")
        yield lab


@contextlib.contextmanager
def clone_of(lab, node, number):
    """Yield a copy of a running node's disks, in a machine that is on and runs nothing yet."""
    machine = LabMachine(f"clone{number}", number, lab.folder / f"clone{number}", lab.switch)
    node.machine.freeze()
    try:
        parts = [node.folder / part for part in ("etc", "srv", "var")]
        subprocess.run(["cp", "-a", *parts, machine.folder], check=True)
    finally:
        node.machine.thaw()
    clone = InstalledNode(node.name, machine.folder, node.volumes, PEER_PORT)
    clone.machine = machine
    try:
        machine.boot()
        machine.call("mkdir", "-p", "/run/repl")
        yield clone
    except BaseException:
        print(clone.log_tail(60))
        raise
    finally:
        if machine.is_on:
            machine.power_off()
        shutil.rmtree(machine.folder)


def move_listen(node, old, new):
    text = node.config_path.read_text()
    assert f'listen = "{old}:' in text
    node.config_path.write_text(text.replace(f'listen = "{old}:', f'listen = "{new}:'))


def strangers_on(node):
    return " ".join(each["why"] for each in node.status()["strangers"])


def listed_node(asked, name):
    return next(each for each in cluster_of(asked)["nodes"] if each["name"] == name)


def replica_files(node):
    paths = [*node.backings.glob("*.img"), *node.state_dir.glob("volumes/*")]
    return {path.name: path.read_bytes() for path in paths}


def serve_on_alpha(lab):
    wait_healthy(lab.beta, "r0")
    wait_for(lambda: ctl(lab.beta, "switch", "r0", "--to=alpha"))


def test_a_clone_is_named_on_every_node_and_on_itself(lab):
    with clone_of(lab, lab.alpha, 10) as clone:
        clone.start()
        for node in lab.nodes:
            wait_for(lambda node=node: "10.0.0.10 has the identity of alpha" in strangers_on(node))
        wait_for(lambda: "join --cloned" in lab.beta.ctl("list").stdout)
        assert held_back(clone) == "STRANGER"
        assert clone.ctl("status", "--check").returncode == CRITICAL
        assert "join --cloned" in clone.ctl("status").stdout
        assert code_of(clone, "list") == "STRANGER"


def test_the_volumes_and_the_voters_are_healthy_beside_a_clone(lab):
    with clone_of(lab, lab.alpha, 17) as clone:
        (clone.state_dir / "machine.json").unlink()  # as on a clone of release 0.4
        assert clone.machine.call("sh", f"/{files.VOTER_SCRIPT}").returncode
        clone.start()
        wait_for(lambda: "10.0.0.17" in strangers_on(lab.beta))
        wait_for(lambda: listed(lab.beta, "r0")["level"] == "ok")
        wait_for(lambda: all(each["usable"] for each in cluster_of(lab.beta)["voters"]))


def test_a_clone_does_not_stand_in_for_a_node_that_is_down(lab):
    serve_on_alpha(lab)
    with clone_of(lab, lab.alpha, 11) as clone:
        before = replica_files(clone)
        lab.power_off(lab.alpha)
        try:
            clone.start()
            wait_for(lambda: not listed_node(lab.beta, "alpha")["up"], what="alpha counts as down")
            wait_for(lambda: listed(lab.beta, "r0")["primary"] == "beta")
            assert code_of(clone, "delete", "r0", "--confirm", "r0")
            assert replica_files(clone) == before
        finally:
            lab.boot(lab.alpha)


def test_a_clone_with_a_corrected_address_does_not_take_the_name_of_a_node_that_is_down(lab):
    delta = lab.node("delta")
    with clone_of(lab, delta, 12) as clone:
        move_listen(clone, "10.0.0.4", "10.0.0.12")
        delta.kill()
        try:
            clone.start()
            wait_for(lambda: "10.0.0.12 has the identity of delta" in strangers_on(lab.beta))
            assert listed_node(lab.beta, "delta")["address"] == "10.0.0.4:7790"
        finally:
            delta.start()


def test_the_voter_of_a_clone_does_not_start_where_any_address_can_be_bound(lab):
    with clone_of(lab, lab.alpha, 13) as clone:
        # The setting belongs to the machine's network namespace.
        setting = "echo 1 > /proc/sys/net/ipv4/ip_nonlocal_bind"
        assert clone.machine.call("sh", "-c", setting).returncode == 0
        started = clone.machine.call("sh", f"/{files.VOTER_SCRIPT}", timeout=20)
        assert started.returncode and "10.0.0.1" in started.stderr
        clone.start()
        assert held_back(clone) == "STRANGER"


def test_a_node_whose_address_comes_late_is_no_stranger(lab):
    delta = lab.node("delta")
    delta.kill()
    delta.machine.call("ip", "address", "del", "10.0.0.4/24", "dev", "eth0")
    delta.start()
    status = delta.status()
    delta.machine.call("ip", "address", "add", "10.0.0.4/24", "dev", "eth0")
    assert "held_back" not in status
    lab.wait_listed()


def test_a_node_behind_nat_is_no_stranger(lab):
    delta = lab.node("delta")
    direct = delta.config_path.read_text()
    public = "10.0.0.40"
    for node in lab.nodes[:3]:
        rules = f"""table ip translation {{ chain out {{
            type nat hook output priority -100; ip daddr {public} dnat to 10.0.0.4; }}; }}"""
        assert node.machine.call("nft", rules).returncode == 0
    behind = direct.replace('listen = "10.0.0.4:', 'listen = "0.0.0.0:')
    behind = behind.replace("\n[cluster]\n", f'\n[cluster]\naddress = "{public}:7790"\n')
    for text, host in ((behind, public), (behind, public), (direct, "10.0.0.4")):
        delta.stop()
        delta.config_path.write_text(text)
        delta.start()
        assert held_back(delta) is None
        wait_for(lambda host=host: listed_node(lab.beta, "delta")["address"] == f"{host}:7790")


def test_the_conversion_is_refused_on_the_real_node(lab):
    ctl(lab.alpha, "cluster", "add", "zeta=10.0.0.20", f"--dir={lab.directory}")
    bundle = lab.directory / "zeta.tgz"
    lab.alpha.machine.call("ip", "address", "add", "10.0.0.20/32", "dev", "lo")
    assert code_of(lab.alpha, "cluster", "join", "--cloned", bundle) == "CLUSTER_NOT_CLONED"


def test_the_conversion_ends_the_units_of_the_original_and_starts_the_new_daemon(lab):
    with clone_of(lab, lab.alpha, 16) as clone:
        systemctl = clone.folder / "bin/systemctl"
        systemctl.parent.mkdir()
        stand_in = f"{sys.executable} {stand_ins.__file__}"
        systemctl.write_text(f'#!/bin/sh\nexec {stand_in} systemctl "$@"\n')
        systemctl.chmod(0o755)
        path = f"PATH={systemctl.parent}:{lab.folder / 'bin'}:{os.environ['PATH']}"

        def run(*words):
            done = clone.machine.call("env", path, *words, timeout=120)
            assert done.returncode == 0, done.stderr

        run("mkdir", "-p", "/run/systemd/system")
        run("systemctl", "enable", "--now", "repld.service")
        assert wait_for(lambda: held_back(clone)) == "STRANGER"
        ctl(lab.alpha, "cluster", "add", "eta=10.0.0.16", f"--dir={lab.directory}")
        run("replctl", "cluster", "join", "--cloned", str(lab.directory / "eta.tgz"))
        assert clone.status()["node"] == "eta"
        assert listed_node(lab.beta, "eta")["up"]


def test_a_clone_becomes_a_new_node_and_keeps_its_files(lab):
    with clone_of(lab, lab.alpha, 14) as clone:
        (backing,) = clone.backings.glob("*.img")
        data = backing.read_bytes()
        clone.start()
        clone.stop()
        ctl(lab.alpha, "cluster", "add", "epsilon=10.0.0.14", f"--dir={lab.directory}")
        ctl(clone, "cluster", "join", "--cloned", "--no-start", lab.directory / "epsilon.tgz")
        clone.start()
        wait_for(lambda: listed_node(clone, "epsilon")["room_bytes"])
        ctl(clone, "create", "r1", "4MiB", "--nodes=epsilon,gamma")
        ctl(clone, "delete", "r1", "--confirm", "r1")
        assert (clone.backings / "cloned-from-alpha" / backing.name).read_bytes() == data


def test_a_replaced_machine_that_returns_leaves_the_name_to_its_successor(lab):
    delta = lab.node("delta")
    with clone_of(lab, delta, 15) as successor:
        delta.stop()
        ctl(lab.alpha, "cluster", "replace", "delta=10.0.0.15", f"--dir={lab.directory}")
        bundle = lab.directory / "delta.tgz"
        ctl(successor, "cluster", "join", "--overwrite", "--no-start", bundle)
        successor.start()
        wait_for(lambda: listed_node(lab.beta, "delta")["address"] == "10.0.0.15:7790")
        successor.stop()

        delta.start(wait=False)
        delta.await_exit()
        delta.start()  # as systemd does
        assert held_back(delta) == "STRANGER"
        assert listed_node(lab.beta, "delta")["address"] == "10.0.0.15:7790"

        # The operator says that this machine is the node after all.
        (delta.state_dir / "machine.json").unlink()
        wait_for(lambda: listed_node(lab.beta, "delta")["address"] == "10.0.0.4:7790")
        assert json.loads((delta.state_dir / "machine.json").read_text())["node"] == "delta"


@pytest.mark.parametrize("has_returned_before", [False, True])
def test_a_replaced_machine_takes_the_name_back_with_a_new_bundle(lab, has_returned_before):
    delta = lab.node("delta")

    def replace_with(node, host):
        ctl(lab.alpha, "cluster", "replace", f"delta={host}", f"--dir={lab.directory}")
        ctl(node, "cluster", "join", "--overwrite", "--no-start", lab.directory / "delta.tgz")
        node.start()
        wait_for(lambda: listed_node(lab.beta, "delta")["address"] == f"{host}:7790")
        # Only a machine that has seen itself in the catalogue gives its name up.
        wait_for(lambda: json.loads((node.state_dir / "machine.json").read_text())["is_listed"])

    number = 19 if has_returned_before else 18
    with clone_of(lab, delta, number) as successor:
        delta.stop()
        replace_with(successor, f"10.0.0.{number}")
    if has_returned_before:
        delta.start(wait=False)
        delta.await_exit()
    replace_with(delta, "10.0.0.4")
    assert held_back(delta) is None
