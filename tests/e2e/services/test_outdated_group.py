"""A secondary that replicates over one network, while it misses a change of its group in etcd."""

from __future__ import annotations

import json
import shlex
from collections.abc import Iterator

import pytest

from repl.api.replicas import are_all_in_sync
from tests.e2e.services.test_groups import APP, DEADLINE_S, WAL, Service, blockers, mounts_on
from tests.support.attached import refusal
from tests.support.daemon import wait_for
from tests.support.lab_cluster import ClusterLab, InstalledNode
from tests.support.lab_machine import MANAGEMENT, REPLICATION
from tests.support.listing import ctl, listed

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]
NEW = WAL.replace('"wal"', '"new"')
ABSENT = '"command:/etc/repl/commands/absent"'
ADDRESS = f'"ip:{REPLICATION}.99/24"'
COUNT = '"command:/etc/repl/commands/count"'
COUNTER = """#!/bin/sh
test "$1" = start || exit 0
if mountpoint -q /srv/db; then echo volume; else echo bare; fi | tee -a /srv/db/rows >> /run/starts
"""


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


def test_a_failed_change_of_volumes_stays_until_the_advised_command_undoes_it(blank):
    alpha, beta, _gamma = blank.lab.nodes
    blank.set_up()
    alpha.ctl_ok("clone", "wal", "new")
    error = refusal(alpha, "set", "data", f'start=["mount:/srv/db", {NEW}, {ABSENT}, {APP}]')
    assert error["code"] == "SERVICES_KEPT"
    assert "new" in listed(alpha, "data")["group"]["mounted"]
    command = error["next_steps"][-1]["command"]
    assert command in alpha.volume("data")["services"]["error"]["next"]
    alpha.ctl_ok(*shlex.split(command)[1:])
    assert listed(alpha, "data")["group"]["mounted"] == ["wal"]
    blank.commit_on(alpha if alpha.volume("data")["serving"] else beta)


def test_a_former_list_does_not_start_on_data_that_was_accepted_for_the_new_one(blank):
    alpha, beta, _gamma = blank.lab.nodes
    blank.set_up()
    alpha.ctl_ok("snapshot", "create", "data,wal", "before")
    blank.commit_on(alpha)
    alpha.ctl_ok("services", "stop", "data")
    alpha.ctl_ok("snapshot", "rollback", "data", "before", "--confirm", "data")
    alpha.ctl_ok("clone", "wal@before", "new")
    alpha.ctl_ok("set", "data", f'start=["mount:/srv/db", {NEW}, {ABSENT}, {APP}]')
    beta.ctl_ok("volume", "stop", "data")  # no handover
    assert alpha.ctl("services", "start", "data").returncode
    alpha.ctl("set", "data", f'start=["mount:/srv/db", {WAL}, {APP}]')
    assert outcome_on(alpha) == "waiting"


@pytest.fixture(params=[COUNT, f'"mount:/srv/old", {COUNT}'], ids=["unmounted", "elsewhere"])
def bare(blank: Service, request: pytest.FixtureRequest) -> Service:
    """Return a service without a group, whose program does not find its volume at /srv/db."""
    for node in (blank.alpha, blank.beta):
        node.machine.call("mkdir", "-p", "/etc/repl/commands", "/srv/db", "/srv/old")
        node.machine.write_file("/etc/repl/commands/count", COUNTER)
        node.machine.call("chmod", "755", "/etc/repl/commands/count")
    blank.alpha.ctl_ok("create", "wal", "32MiB", "--nodes", "alpha,gamma")
    blank.alpha.ctl_ok("create", "--mkfs", "ext4", "data", "32MiB", "--nodes", "alpha,beta")
    blank.alpha.ctl_ok("switch", "data", "--to", "alpha")
    blank.alpha.ctl_ok("set", "data", f"start=[{request.param}]")
    return blank


def starts_on(node: InstalledNode) -> list[str]:
    """Return what the program has found at each of its starts."""
    return node.machine.call("sh", "-c", "touch /run/starts; cat /run/starts").stdout.split()


def test_a_failed_change_does_not_return_a_program_to_the_bare_directory(bare):
    bare.alpha.ctl("set", "data", f'start=["mount:/srv/db", {COUNT}, {ABSENT}]')
    assert starts_on(bare.alpha)[-1] == "volume"


def test_a_switch_does_not_return_a_program_to_the_bare_directory(bare):
    cut_from_etcd(bare, bare.beta)
    bare.alpha.ctl("set", "data", f'start=["mount:/srv/db", {COUNT}]')
    wait_for(lambda: starts_on(bare.alpha)[-1] == "volume", DEADLINE_S)
    bare.wait_state(bare.alpha, "running")
    bare.alpha.ctl("switch", "data")
    assert not starts_on(bare.beta)
    bare.lab.mend()
    wait_for(lambda: ctl(bare.alpha, "switch", "data", "--to", "beta"), DEADLINE_S)
    assert starts_on(bare.beta) == ["volume"]


@pytest.fixture
def shared(blank: Service) -> Service:
    """Return an address for a server that always runs, and whose directory is not mounted yet."""
    blank.alpha.ctl_ok("create", "--mkfs", "ext4", "data", "32MiB", "--nodes", "alpha,beta")
    blank.alpha.ctl_ok("switch", "data", "--to", "alpha")
    blank.alpha.ctl_ok("set", "data", f"start=[{ADDRESS}]")
    return blank


def is_bare_behind_address(node: InstalledNode) -> bool:
    has_address = f"{REPLICATION}.99/" in node.machine.call("ip", "address").stdout
    return has_address and "/srv/db" not in mounts_on(node)


def test_a_failed_change_does_not_lead_an_address_to_the_bare_directory(shared):
    shared.alpha.ctl("set", "data", f'start=["mount:/srv/db", {ADDRESS}, {ABSENT}]')
    assert not is_bare_behind_address(shared.alpha)


def test_a_switch_does_not_lead_an_address_to_the_bare_directory(shared):
    shared.alpha.ctl_ok("create", "wal", "32MiB", "--nodes", "alpha,gamma")
    cut_from_etcd(shared, shared.beta)
    shared.alpha.ctl("set", "data", f'start=["mount:/srv/db", {ADDRESS}]')
    wait_for(lambda: "/srv/db" in mounts_on(shared.alpha), DEADLINE_S)
    shared.wait_state(shared.alpha, "running")
    shared.alpha.ctl("switch", "data")
    assert not is_bare_behind_address(shared.beta)


def test_a_second_failed_change_does_not_lead_an_address_to_the_bare_directory(shared):
    shared.alpha.ctl_ok("failover", "pause", "data")
    shared.alpha.ctl("set", "data", f'start=["mount:/srv/db", {ADDRESS}, {ABSENT}]')
    mistyped = '{ service = "mount:/srv/db", options = "mistyped" }'
    shared.alpha.ctl("set", "data", f"start=[{mistyped}]")
    wait_for(lambda: shared.alpha.volume("data")["services"]["state"] in ("failed", "running"))
    assert not is_bare_behind_address(shared.alpha)
