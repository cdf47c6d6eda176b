"""A secondary that replicates over one network, while it misses a change of its group in etcd."""

from __future__ import annotations

import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from repl.api.replicas import are_all_in_sync
from tests.e2e.services.test_groups import APP, DEADLINE_S, WAL, Service, blockers, mounts_on
from tests.support.attached import refusal
from tests.support.daemon import wait_for
from tests.support.lab_cluster import ClusterLab, InstalledNode
from tests.support.lab_machine import MANAGEMENT
from tests.support.listing import ctl, listed

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]
NEW = WAL.replace('"wal"', '"new"')
GATE = '"command:/etc/repl/commands/gate"'
ABSENT = '"command:/etc/repl/commands/absent"'


@pytest.fixture
def blank() -> Iterator[Service]:
    """Yield a service that is not set up yet, on machines with two networks."""
    keys = {"commands": "/etc/repl/commands"}
    with ClusterLab.make(node_count=3, lease_s=3, cluster=keys, second_network=True) as lab:
        yield Service(lab)


@pytest.fixture
def service(blank: Service) -> Service:
    """Return a service that mounts `wal` on alpha, and that beta knows without it."""
    blank.set_up()
    blank.alpha.ctl_ok("set", "data", "start=mount:/srv/db")
    miss_the_addition(blank, blank.beta)
    blank.commit_on(blank.alpha)
    wait_for(lambda: ("data", "SERVICES_DIFFER") in blockers(blank.beta, "data"), DEADLINE_S)
    return blank


def cut_from_etcd(service: Service, node: InstalledNode) -> None:
    service.lab.cut_network(MANAGEMENT, at=node)

    def is_recorded() -> bool:
        reply = json.loads(service.alpha.ctl("--json", "set", "wal", "start=").stdout)
        return "error" not in reply or reply["error"]["code"] == "NODE_LAGS"

    wait_for(is_recorded, DEADLINE_S, "etcd answers")


def miss_the_addition(service: Service, node: InstalledNode) -> None:
    cut_from_etcd(service, node)
    service.alpha.ctl("set", "data", f"start+={WAL}", f"start+={APP}")
    wait_for(lambda: "/srv/wal" in mounts_on(service.alpha), DEADLINE_S, "wal is mounted")


def replace_wal_while_stopped(service: Service) -> None:
    service.set_up()
    service.alpha.ctl_ok("services", "stop", "data")
    service.alpha.ctl_ok("clone", "wal", "new")
    service.alpha.ctl_ok("set", "data", f'start=["mount:/srv/db", {NEW}, {APP}]')


def outcome_on(node: InstalledNode) -> str:
    """Return whether the services of a new primary end up "running" or "waiting"."""

    def settled() -> str:
        state = node.volume("data")["services"]["state"]
        return state if state in ("running", "waiting") else ""

    return wait_for(settled, DEADLINE_S)


def test_a_switch_waits_for_the_new_list(service):
    assert "outdated `start` list" in refusal(service.alpha, "switch", "data")["why"]
    service.lab.mend()
    service.wait_ready()
    service.alpha.ctl_ok("switch", "data")
    service.commit_on(service.beta)


def test_a_forced_promotion_starts_nothing_of_the_outdated_list(service):
    alpha, beta, _gamma = service.lab.nodes
    service.lab.power_off(alpha)
    wait_for(lambda: ctl(beta, "promote", "data", "--peer-dead", "alpha"), DEADLINE_S)
    service.wait_state(beta, "waiting")
    assert not mounts_on(beta)
    service.lab.mend()
    wait_for(lambda: ctl(beta, "services", "start", "data"), DEADLINE_S, "beta has the new list")
    service.commit_on(beta)


def test_no_backup_leaves_the_new_volume_out(service):
    store = str(service.lab.folder / "store")
    service.alpha.ctl_ok("backup", "init", store, "--no-key")
    assert (
        "outdated `start` list" in refusal(service.beta, "backup", "create", "data", store)["why"]
    )


def test_a_restart_without_etcd_keeps_the_outdated_list_from_starting(service):
    alpha, beta, _gamma = service.lab.nodes
    service.lab.power_off(alpha)
    beta.kill()
    beta.start()
    wait_for(lambda: ctl(beta, "promote", "data", "--peer-dead", "alpha"), DEADLINE_S)
    assert outcome_on(beta) == "waiting"
    assert not mounts_on(beta)


def test_a_first_start_without_etcd_does_not_go_back_to_the_replaced_volume(blank):
    replace_wal_while_stopped(blank)
    blank.lab.cut_network(MANAGEMENT, at=blank.alpha)
    assert refusal(blank.alpha, "services", "start", "data")["code"] == "SERVICES_WAITING"
    blank.lab.mend()
    blank.commit_on(blank.alpha)


def test_a_node_that_has_missed_the_end_of_a_trial_does_not_put_the_former_list_back(blank):
    alpha, beta, _gamma = blank.lab.nodes
    replace_wal_while_stopped(blank)
    cut_from_etcd(blank, beta)
    wait_for(lambda: ctl(alpha, "services", "start", "data"), DEADLINE_S)
    blank.commit_on(alpha)
    alpha.ctl("switch", "data")
    assert "/srv/wal" not in mounts_on(beta)
    blank.lab.mend()
    wait_for(lambda: ctl(alpha, "switch", "data", "--to", "beta"), DEADLINE_S)
    blank.commit_on(beta)


def test_a_follower_starts_nothing_of_the_outdated_list(blank):
    alpha, _beta, _gamma = blank.lab.nodes
    blank.set_up()
    alpha.ctl_ok("set", "data", "start=mount:/srv/db", "replicas=3")
    wait_for(lambda: are_all_in_sync(alpha.volume("data")), DEADLINE_S)
    follower = blank.lab.node(alpha.volume("data")["replicas"]["third"]["name"])
    miss_the_addition(blank, follower)
    blank.commit_on(alpha)
    others = [each for each in blank.lab.nodes if each is not follower]
    blank.lab.power_off(*others)
    dead = ",".join(each.name for each in others)
    wait_for(lambda: ctl(follower, "promote", "data", "--peer-dead", dead), DEADLINE_S)
    assert outcome_on(follower) == "waiting"
    assert not mounts_on(follower)


def test_a_node_without_a_replica_of_the_leader_leaves_no_new_volume_out_of_a_backup(blank):
    alpha, _beta, gamma = blank.lab.nodes
    blank.set_up()
    alpha.ctl_ok("create", "idx", "32MiB", "--mkfs", "ext4", "--nodes", "alpha,beta")
    cut_from_etcd(blank, gamma)
    alpha.ctl_ok("set", "data", 'start+={ service = "mount:/srv/idx", volume = "idx" }')
    store = str(blank.lab.folder / "store")
    alpha.ctl_ok("backup", "init", store, "--no-key")
    assert "idx" in refusal(gamma, "backup", "create", "data", store)["why"]


def install(name: str, start: str, *nodes: InstalledNode) -> None:
    """Give the nodes a program whose start runs that shell command."""
    for node in nodes:
        program = node.folder / "etc/repl/commands" / name
        program.write_text(f'#!/bin/sh\ntest "$1" = start || exit 0\n{start}\n')
        program.chmod(0o755)


def install_gate(service: Service) -> None:
    install("gate", "while test -e /run/hold; do sleep 0.1; done", *service.lab.nodes)


def mounted_after_the_trial(node: InstalledNode) -> str:
    wait_for(lambda: len(listed(node, "data")["group"]["mounted"]) == 1, DEADLINE_S)
    return listed(node, "data")["group"]["mounted"][0]


def test_a_former_list_does_not_return_before_etcd_has_the_rejection(blank):
    alpha, beta, gamma = blank.lab.nodes
    blank.set_up()
    install_gate(blank)
    install("absent", "true", beta)
    alpha.ctl_ok("set", "data", f'start=["mount:/srv/db", {GATE}, {WAL}, {APP}]')
    alpha.ctl_ok("services", "stop", "data")
    alpha.ctl_ok("clone", "wal", "new")
    alpha.ctl_ok("set", "data", f'start=["mount:/srv/db", {GATE}, {NEW}, {ABSENT}, {APP}]')
    alpha.machine.call("touch", "/run/hold")
    with ThreadPoolExecutor() as pool:
        pool.submit(alpha.ctl, "services", "start", "data")
        wait_for(lambda: mounts_on(alpha), DEADLINE_S, "the first start is recorded")
        for node in (beta, gamma):
            blank.lab.kill_voter(node)
        alpha.machine.call("rm", "/run/hold")
    assert outcome_on(alpha) == "waiting"
    install("absent", "true", alpha)
    alpha.ctl_ok("switch", "data", "--to", "beta")
    blank.commit_on(beta)
    beta.ctl_ok("switch", "data", "--to", "alpha")
    for node in (beta, gamma):
        blank.lab.start_voter(node)
    assert mounted_after_the_trial(alpha) == "new"
    blank.commit_on(alpha)


def test_a_former_list_returns_if_no_program_has_begun_on_the_new_volume(blank):
    blank.set_up()
    blank.alpha.ctl_ok("clone", "wal", "new")
    start = f'start=["mount:/srv/db", {NEW}, {ABSENT}, {APP}]'
    assert refusal(blank.alpha, "set", "data", start)["code"] == "SERVICE_REJECTED"
    blank.commit_on(blank.alpha)
    assert mounted_after_the_trial(blank.alpha) == "wal"


def test_a_former_list_does_not_start_on_data_that_was_accepted_for_the_new_one(blank):
    alpha = blank.alpha
    blank.set_up()
    alpha.ctl_ok("snapshot", "create", "data,wal", "before")
    blank.commit_on(alpha)
    alpha.ctl_ok("services", "stop", "data")
    alpha.ctl_ok("snapshot", "rollback", "data", "before", "--confirm", "data")
    alpha.ctl_ok("clone", "wal@before", "new")
    alpha.ctl_ok("set", "data", f'start=["mount:/srv/db", {NEW}, {ABSENT}, {APP}]')
    assert alpha.ctl("services", "start", "data").returncode
    assert mounted_after_the_trial(alpha) == "wal"
    assert outcome_on(alpha) == "waiting"


def test_a_former_list_does_not_return_after_a_start_that_has_written_and_failed(blank):
    alpha = blank.alpha
    blank.set_up()
    install("slow", "echo row | tee -a /srv/db/rows /srv/wal/rows; sleep 600", *blank.lab.nodes)
    alpha.ctl_ok("clone", "wal", "new")
    slow = '{ service = "command:/etc/repl/commands/slow", start_timeout_s = 3 }'
    alpha.ctl("set", "data", f'start=["mount:/srv/db", {NEW}, {slow}]')
    assert mounted_after_the_trial(alpha) == "new"


def test_a_primary_that_learns_of_a_trial_late_does_not_put_the_former_list_back(blank):
    alpha, beta, gamma = blank.lab.nodes
    blank.set_up()
    install_gate(blank)
    alpha.ctl_ok("clone", "wal", "new")
    cut_from_etcd(blank, beta)
    alpha.machine.call("touch", "/run/hold")
    alpha.ctl("set", "data", f'start=["mount:/srv/db", {NEW}, {APP}, {GATE}]', "--background")

    def is_at_gate() -> bool:
        states = [each["state"] for each in alpha.volume("data")["services"]["entries"]]
        return states == ["running"] * 3 + ["starting"]

    wait_for(is_at_gate, DEADLINE_S)
    wait_for(lambda: ("data", "SERVICES_DIFFER") in blockers(beta, "data"), DEADLINE_S)
    blank.lab.power_off(alpha)
    wait_for(lambda: ctl(beta, "promote", "data", "--peer-dead", "alpha"), DEADLINE_S)
    blank.wait_state(beta, "waiting")
    blank.lab.mend()
    assert mounted_after_the_trial(gamma) == "new"
