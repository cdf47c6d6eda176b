"""`ip:` services on machines made of namespaces, as a neighbour on their network sees them."""

import json
import os
import re
import signal
import subprocess
import time

import pytest

from tests.e2e.failover_checks import events
from tests.support.daemon import wait_for
from tests.support.lab import Lab
from tests.support.pair import Pair
from tests.support.services import blockers, configure, outcome, wait_services

V4, V6 = "10.0.0.9", "fd00::9"
ENTRIES = (f"ip:{V4}/24", f"ip:{V6}/64")
NOBODY = "02:00:00:00:00:99"


def ip(machine, line):
    command = ["nsenter", "-t", str(machine.pid), "--net", "ip", "-json", *line.split()]
    return json.loads(subprocess.check_output(command) or "[]")


def floating(machine):
    found = ip(machine, "address show dev eth0")[0]["addr_info"]
    return {each["local"] for each in found} & {V4, V6}


def states(volume):
    return {each["state"] for each in volume["services"]["entries"]}


def mac(machine):
    return ip(machine, "link show dev eth0")[0]["address"]


def owners_known_to(machine):
    return {each["dst"]: each.get("lladdr") for each in ip(machine, "neighbour show")}


def mislead(machine):
    """Give the machine wrong neighbour entries. It sends nothing, so it learns only if told."""
    for address in (V4, V6):
        ip(machine, f"neighbour replace {address} lladdr {NOBODY} dev eth0 nud stale")


def wait_announced(neighbour, owner):
    wanted = {V4: mac(owner), V6: mac(owner)}
    wait_for(lambda: wanted.items() <= owners_known_to(neighbour).items(), what="announcements")


def prepare(lab, *entries, engine=True):
    for machine in lab.machines.values():
        ip(machine, f"address add fd00::{machine.number}/64 dev eth0 nodad")
    for node in lab.nodes:
        node.failover = node.failover if engine else ()
        configure(node, *entries)


def test_addresses_move_with_a_switch_and_are_announced():
    with Lab.make() as lab:
        alpha, beta = lab.alpha.machine, lab.beta.machine
        prepare(lab, *ENTRIES, engine=False)
        mislead(lab.witness)
        Pair.start(lab)
        lab.wait_in_sync()
        for new, old in ((alpha, beta), (beta, alpha)):
            lab.alpha.ctl_ok("switch", "r0")
            assert (floating(new), floating(old)) == ({V4, V6}, set())
            wait_announced(lab.witness, new)
        for machine in (alpha, beta):
            (route,) = ip(machine, "-6 route show fd00::/64")
            assert "expires" not in route


@pytest.mark.slow
def test_addresses_expire_on_a_node_that_hangs_and_return_with_its_service():
    with Lab.make(lease_s=2.0) as lab:
        alpha, beta = lab.alpha.machine, lab.beta.machine
        prepare(lab, *ENTRIES)
        lab.start()
        wait_services(lab.alpha, "running")
        mislead(lab.witness)
        lab.freeze(alpha)
        wait_services(lab.beta, "running")
        assert (floating(alpha), floating(beta)) == (set(), {V4, V6})
        wait_announced(lab.witness, beta)
        lab.thaw(alpha)
        assert lab.wait_ready() is lab.beta
        wait_services(lab.alpha, "stopped")
        assert floating(alpha) == set()

        # Without etcd and its peer the primary has no lease, although its daemon runs.
        lab.isolate(beta)
        lab.kill_voters()
        wait_for(lambda: not floating(beta))
        mislead(lab.witness)
        lab.mend()
        lab.start_voters()
        primary = lab.wait_ready().machine
        wait_for(lambda: floating(primary) == {V4, V6})
        wait_announced(lab.witness, primary)


@pytest.mark.slow
def test_address_expires_while_the_worker_hangs_and_returns_without_a_restart():
    with Lab.make(timeouts={"worker_timeout_s": 60}) as lab:
        prepare(lab, *ENTRIES, engine=False)
        Pair.start(lab)
        lab.wait_in_sync()
        lab.alpha.ctl_ok("switch", "r0")
        worker = lab.alpha.signal_worker(signal.SIGSTOP)
        wait_for(lambda: not floating(lab.alpha.machine))
        lab.alpha.wait_volume(lambda v: states(v) == {"stopped"}, "shows that they are gone")
        os.kill(worker, signal.SIGCONT)
        wait_for(lambda: floating(lab.alpha.machine) == {V4, V6})
        lab.alpha.wait_volume(lambda v: states(v) == {"running"}, "shows that they are back")
        assert "SERVICE_STOPPED" not in lab.alpha.log_text()


@pytest.mark.slow
@pytest.mark.parametrize("address", [f"{V4}/24", f"{V6}/64"])
def test_address_that_another_machine_or_the_administrator_uses_is_left_alone(address):
    with Lab.make() as lab:
        alpha, beta = lab.alpha.machine, lab.beta.machine
        prepare(lab, f"ip:{address}", engine=False)
        for machine in (lab.witness, beta):
            ip(machine, f"address add {address} dev eth0" + (" nodad" if V6 in address else ""))
        Pair.start(lab)
        lab.wait_in_sync()
        assert outcome(lab.alpha, "switch", "r0") == "SERVICE_FAILED"
        why = lab.alpha.volume()["services"]["error"]["why"]
        assert re.search(r"\b02(:\w\w){5}\b", why), "it names the MAC address of the other user"
        assert floating(alpha) == set()
        assert ("beta", "SERVICE_UNAVAILABLE") in blockers(lab.alpha)
        lab.alpha.ctl_ok("demote", "r0")
        assert outcome(lab.beta, "switch", "r0") == "SERVICE_UNAVAILABLE"
        lab.beta.stop()
        assert len(floating(beta)) == 1


@pytest.mark.slow
def test_address_outside_every_subnet_needs_its_interface_named():
    with Lab.make() as lab:
        prepare(lab, "ip:10.9.0.9/24 dev eth0", "ip:fd09::9/64 dev eth0", engine=False)
        configure(lab.beta, "ip:10.9.0.9/24", "ip:fd09::9/64 dev eth7")
        Pair.start(lab)
        lab.wait_in_sync()
        lab.alpha.ctl_ok("switch", "r0")
        for family, subnet in (("-4", "10.9.0.0/24"), ("-6", "fd09::/64")):
            assert ip(lab.alpha.machine, f"{family} route show {subnet}")
        found = wait_services(lab.alpha, "running", peer_state="stopped")["blockers"]
        assert [(each["node"], each["code"]) for each in found] == [
            ("beta", "SERVICE_UNAVAILABLE")
        ] * 2


@pytest.mark.slow
def test_flap_is_ridden_out_and_a_lost_carrier_moves_the_volume_only_to_a_peer_with_one():
    def set_carrier(node, state):
        ip(lab.switch, f"link set {node.name}2 {state}")

    def wait_unfit(node, *sick):
        def is_met(volume):
            return {each["node"] for each in volume["fitness"]["ailments"]} == set(sick)

        return node.wait_volume(is_met, f"has ailments on {sick}")["health"]["level"]

    with Lab.make(lease_s=2.0) as lab:
        alpha, beta = lab.nodes
        for node in lab.nodes:  # a network for the clients alone
            pid = node.machine.pid
            ip(lab.switch, f"link add {node.name}2 up type veth peer name eth2 netns {pid}")
            ip(node.machine, f"address add 10.2.0.{node.machine.number}/24 dev eth2")
            ip(node.machine, "link set eth2 up")
            configure(node, "ip:10.2.0.9/24")
        lab.start()
        wait_services(alpha, "running")
        set_carrier(alpha, "down")
        time.sleep(1.0)
        set_carrier(alpha, "up")

        set_carrier(beta, "down")
        assert wait_unfit(alpha, "beta") == "degraded"
        assert "NODE_UNFIT" not in events(alpha)
        set_carrier(alpha, "down")
        assert [wait_unfit(node, "alpha", "beta") for node in lab.nodes] == ["critical"] * 2
        assert outcome(alpha, "services", "start", "r0") == "SERVICE_UNAVAILABLE"
        set_carrier(alpha, "up")
        assert wait_unfit(alpha, "beta") == "degraded"
        assert "SERVICE_STOPPED" not in events(alpha)

        set_carrier(beta, "up")
        wait_unfit(alpha)
        set_carrier(alpha, "down")
        wait_services(beta, "running", peer_state="stopped")
        assert "SERVICE_FAILED" not in events(alpha)
        has_it = ["10.2.0.9" in str(ip(n.machine, "address show dev eth2")) for n in lab.nodes]
        assert has_it == [False, True]
        set_carrier(alpha, "up")
        assert lab.wait_ready() is beta
