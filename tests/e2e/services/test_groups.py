"""A service on two volumes, which lie on different pairs of three machines."""

from __future__ import annotations

import json
from collections.abc import Iterator

import pytest

from repl.api.client import Client
from repl.api.commands import Acquire, BackupTable
from repl.api.groups import fork_of
from repl.node.supervisor.catalogue.inquiry import RECENT_S
from tests.support.attached import refusal
from tests.support.daemon import wait_for
from tests.support.lab_cluster import ClusterLab, InstalledNode
from tests.support.listing import ctl, listed

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]
DEADLINE_S = 90
WAL = '{ service = "mount:/srv/wal", volume = "wal" }'
APP = '{ service = "command:/etc/repl/commands/app", monitor = true }'
PROGRAM = """#!/bin/sh
case "$1" in
    start)   mountpoint -q /srv/db && mountpoint -q /srv/wal && touch /run/app ;;
    stop)    test ! -e /run/slow || sleep "$(cat /run/slow)"; rm -f /run/app ;;
    monitor) test -e /run/app -a ! -e /run/crash ;;
esac
"""


class Service:
    """`data` is on alpha and beta, and mounts `wal`, which is on alpha and gamma."""

    def __init__(self, lab: ClusterLab) -> None:
        self.lab = lab
        self.alpha, self.beta, self.gamma = lab.nodes
        self._commits = 0

    def set_up(self) -> None:
        for node in self.lab.nodes:
            program = node.folder / "etc/repl/commands/app"
            program.parent.mkdir()
            program.write_text(PROGRAM)
            program.chmod(0o755)
        create = ("create", "--mkfs", "ext4")
        self.alpha.ctl_ok(*create, "wal", "32MiB", "--nodes", "alpha,gamma")
        self.alpha.ctl_ok(*create, "data", "32MiB", "--nodes", "alpha,beta", "--mount", "/srv/db")
        self.alpha.ctl_ok("switch", "data", "--to", "alpha")
        self.alpha.ctl_ok("set", "data", f"start+={WAL}", f"start+={APP}")
        self.commit_on(self.alpha)
        self.wait_ready()

    def wait_state(self, node: InstalledNode, state: str) -> None:
        def is_reached() -> bool:
            assert (found := node.volume("data")["services"])["state"] == state, found
            return True

        wait_for(is_reached, DEADLINE_S, f"the services are {state} on {node.name}")

    def wait_ready(self) -> None:
        for node in (self.alpha, self.beta):
            wait_for(lambda node=node: node.ctl_ok("failover", "status", "data"), DEADLINE_S)

    def wait_wal_on(self, node: InstalledNode) -> None:
        wait_for(lambda: node.volume("wal")["serving"], 2 * DEADLINE_S, f"wal on {node.name}")

    def commit_on(self, node: InstalledNode) -> None:
        """Expect the service there with every earlier commit on both volumes, and add one."""
        self.wait_state(node, "running")
        self._commits += 1
        for file in ("/srv/wal/rows", "/srv/db/rows"):
            script = f"echo row >> {file} && sync -f {file} && wc -l < {file}"
            assert node.machine.call("sh", "-c", script).stdout.strip() == str(self._commits)


def mounts_on(node: InstalledNode) -> set[str]:
    return set(node.machine.call("cat", "/proc/mounts").stdout.split()) & {"/srv/db", "/srv/wal"}


def blockers(node: InstalledNode, volume: str) -> set[tuple[str, str]]:
    reply = json.loads(node.ctl("--json", "failover", "status", volume).stdout)
    return {(each["name"], it["code"]) for each in reply["volumes"] for it in each["blockers"]}


def unconfirmed(node: InstalledNode, *words: object) -> str:
    """Return why a command needs a confirmation."""
    error = json.loads(node.ctl("--json", *words).stdout)["error"]
    assert error["code"] == "NOT_CONFIRMED"
    return error["why"]


@pytest.fixture
def service() -> Iterator[Service]:
    keys = {"commands": "/etc/repl/commands"}
    with ClusterLab.make(node_count=3, lease_s=3, cluster=keys) as lab:
        service = Service(lab)
        service.set_up()
        yield service


def test_both_mounts_follow_a_switch_and_a_drain_and_draw_the_other_primary(service):
    service.gamma.ctl_ok("switch", "data", "--to", "beta")
    assert not mounts_on(service.alpha)
    service.commit_on(service.beta)
    service.gamma.ctl_ok("switch", "data", "--to", "alpha")
    service.commit_on(service.alpha)
    service.gamma.ctl_ok("node", "drain", "alpha")
    assert not mounts_on(service.alpha)
    assert mounts_on(service.beta) == {"/srv/db", "/srv/wal"}
    service.commit_on(service.beta)
    service.gamma.ctl_ok("node", "resume", "alpha")
    service.gamma.ctl_ok("switch", "data", "--to", "alpha")
    service.wait_wal_on(service.alpha)
    service.commit_on(service.alpha)


def test_the_service_survives_the_death_of_the_common_primary(service):
    service.wait_wal_on(service.alpha)
    service.wait_ready()
    service.lab.power_off(service.alpha)
    service.commit_on(service.beta)
    service.lab.boot(service.alpha)
    service.wait_ready()
    assert not mounts_on(service.alpha)


def test_a_frozen_primary_that_returns_writes_nothing_to_the_other_volume(service):
    service.lab.freeze(service.alpha)
    service.commit_on(service.beta)
    service.lab.thaw(service.alpha)
    service.alpha.machine.call("sh", "-c", "echo stale >> /srv/wal/rows; sync -f /srv/wal")
    wait_for(lambda: not mounts_on(service.alpha), DEADLINE_S, "alpha lets go")
    service.wait_ready()
    service.beta.ctl_ok("switch", "data")
    service.commit_on(service.alpha)


def test_a_service_that_keeps_crashing_is_handed_over_with_both_volumes(service):
    service.alpha.machine.call("touch", "/run/crash")
    service.commit_on(service.beta)
    assert not mounts_on(service.alpha)


def test_a_node_that_cannot_reach_the_other_volume_hands_the_service_over(service):
    service.alpha.ctl_ok("switch", "data", "--to", "beta")
    service.alpha.ctl_ok("switch", "wal", "--to", "gamma")
    service.commit_on(service.beta)
    service.lab.cut(service.beta, service.gamma, replication_only=True)
    service.commit_on(service.alpha)


def test_the_services_take_their_volume_back_from_a_node_that_has_stolen_it(service):
    service.gamma.ctl_ok("attach", "wal", "--hold", "--take-over", "--confirm", "wal")

    def is_back() -> bool:
        return (service.alpha.volume("wal")["holder"] or {}).get("node") == "alpha"

    wait_for(is_back, DEADLINE_S, "alpha holds wal again")
    service.commit_on(service.alpha)


def test_the_services_wait_for_a_primary_and_after_a_forced_promotion_for_an_operator(service):
    alpha, beta, gamma = service.lab.nodes
    service.wait_wal_on(alpha)
    alpha.ctl_ok("failover", "pause", "wal")
    wait_for(lambda: ("data", "GROUP_NOT_READY") in blockers(gamma, "wal"), DEADLINE_S)
    service.lab.power_off(alpha)
    service.wait_state(beta, "waiting")
    assert beta.volume("data")["health"]["level"] == "critical"
    assert not beta.volume("data")["fitness"]["ailments"]

    assert "also uses data" in gamma.ctl("promote", "wal", "--peer-dead", "alpha").stderr
    advice = "replctl services start data"
    wait_for(lambda: advice in beta.volume("data")["services"]["error"]["next"], DEADLINE_S)
    beta.kill()
    beta.start()
    service.wait_state(beta, "waiting")
    assert not mounts_on(beta)
    assert "Warning: wal was promoted" in gamma.ctl("services", "start", "data").stderr
    service.commit_on(beta)

    def is_recorded() -> bool:
        table = Client(str(beta.control)).run(BackupTable(), "data")
        return table["accepted_fork"] == fork_of(beta.volume("data"))

    wait_for(is_recorded, DEADLINE_S, "the catalogue has the accepted forks")
    beta.kill()
    beta.start()
    service.commit_on(beta)


def test_an_operator_starts_the_services_of_a_forced_leader_without_etcd(service):
    alpha, beta, gamma = service.lab.nodes
    service.lab.kill_voter(gamma)
    service.lab.power_off(alpha)
    for node, name in ((beta, "data"), (gamma, "wal")):
        words = ("promote", name, "--peer-dead", "alpha")
        wait_for(lambda node=node, words=words: ctl(node, *words), DEADLINE_S)
    service.wait_state(beta, "waiting")
    assert not mounts_on(beta)
    beta.ctl_ok("services", "start", "data")
    service.commit_on(beta)


def lose_the_disks_of_the_leader(service: Service) -> None:
    alpha, beta, _gamma = service.lab.nodes
    backings = listed(alpha, "data")["backings"]
    for node in (beta, alpha):
        node.kill()
    for node in (beta, alpha):
        node.machine.call("rm", backings[node.name])
        node.start()
    service.lab.wait_listed()


def test_a_leader_is_not_restored_or_started_alone_without_an_operators_word(service):
    alpha = service.alpha
    store = str(service.lab.folder / "store")
    alpha.ctl_ok("backup", "init", store, "--no-key")
    backup = ctl(alpha, "backup", "create", "data", store)["id"]
    restore = ("backup", "restore", store, backup, "--volume", "data")
    alpha.ctl_ok("services", "stop", "data")
    assert "also uses wal" in unconfirmed(alpha, *restore)

    lose_the_disks_of_the_leader(service)
    alpha.ctl_ok(*restore, "--if-lost")
    service.wait_state(alpha, "waiting")
    alpha.ctl_ok("services", "start", "data")
    service.commit_on(alpha)


def test_services_do_not_start_by_themselves_between_the_rollbacks_of_their_volumes(service):
    alpha, beta, gamma = service.lab.nodes
    store = str(service.lab.folder / "store")
    alpha.ctl_ok("backup", "init", store, "--no-key")
    alpha.ctl_ok("snapshot", "create", "data,wal", "before")
    alpha.machine.call("sh", "-c", "echo later | tee -a /srv/wal/rows /srv/db/rows")
    alpha.ctl_ok("services", "stop", "data")
    gamma.ctl_ok("snapshot", "rollback", "wal", "before", "--confirm", "wal")
    service.lab.power_off(alpha)
    service.wait_state(beta, "waiting")
    assert "may not fit" in beta.ctl("backup", "create", "data", store).stderr
    beta.ctl_ok("snapshot", "rollback", "data", "before", "--confirm", "data")
    beta.ctl_ok("services", "start", "data")
    service.commit_on(beta)


def expect_wait_for_an_operator(service: Service) -> None:
    """Wait until a primary of `data` has decided, and expect that only an operator starts it."""

    def deciding_node() -> InstalledNode | None:
        for node in (service.alpha, service.beta):
            found = node.volume("data")["services"]
            error = found["error"]
            if found["state"] == "running" or (error and "services start" in error["next"]):
                return node
        return None

    node = wait_for(deciding_node, DEADLINE_S, "the services run, or wait for an operator")
    assert not mounts_on(node)
    node.ctl_ok("services", "start", "data")
    service.commit_on(node)


@pytest.mark.parametrize("name", ["data", "wal"])
def test_services_wait_after_a_rollback_without_etcd(service, name):
    alpha, beta, gamma = service.lab.nodes
    alpha.ctl_ok("snapshot", "create", "data,wal", "before")
    alpha.ctl_ok("services", "stop", "data")
    for node in (beta, gamma):
        service.lab.kill_voter(node)
    alpha.ctl_ok("snapshot", "rollback", name, "before", "--confirm", name)
    alpha.kill()
    for node in (beta, gamma):
        service.lab.start_voter(node)
    alpha.start()
    expect_wait_for_an_operator(service)


def test_services_wait_without_etcd_after_a_rollback_that_their_nodes_have_missed(service):
    alpha, beta, gamma = service.lab.nodes
    alpha.ctl_ok("snapshot", "create", "data,wal", "before")
    alpha.ctl_ok("services", "stop", "data")
    alpha.ctl_ok("switch", "wal", "--to", "gamma")
    for node in (beta, alpha):
        node.kill()
    rollback = ("snapshot", "rollback", "wal", "before", "--confirm", "wal")
    wait_for(lambda: ctl(gamma, *rollback), DEADLINE_S, "gamma rolls wal back by itself")
    for node in (beta, gamma):
        service.lab.kill_voter(node)
    for node in (alpha, beta):
        node.start()
    wait_for(lambda: ctl(alpha, "promote", "data"), DEADLINE_S, "alpha is primary")
    expect_wait_for_an_operator(service)


def test_services_wait_when_a_split_brain_undoes_a_fork_that_etcd_never_saw(service):
    alpha, beta, gamma = service.lab.nodes
    service.wait_wal_on(alpha)
    alpha.ctl_ok("services", "stop", "data")
    gamma.ctl_ok("volume", "stop", "wal")
    alpha.ctl_ok("services", "start", "data")
    service.commit_on(alpha)
    alpha.ctl_ok("switch", "data", "--to", "beta")
    beta.ctl_ok("services", "stop", "data")
    for node in (beta, gamma):
        service.lab.kill_voter(node)
    alpha.ctl_ok("volume", "stop", "wal")
    gamma.ctl_ok("volume", "start", "wal")
    wait_for(lambda: ctl(gamma, "promote", "wal", "--lose-data", "wal"), DEADLINE_S)
    beta.ctl_ok("services", "start", "data")
    beta.machine.call("sh", "-c", "echo later | tee /srv/wal/later /srv/db/later")
    beta.ctl_ok("services", "stop", "data")

    gamma.ctl_ok("demote", "wal")
    alpha.ctl_ok("volume", "start", "wal")
    resolve = ("splitbrain", "resolve", "wal", "--keep", "alpha", "--confirm", "wal")
    wait_for(lambda: ctl(gamma, *resolve), DEADLINE_S, "the split-brain is resolved")
    wait_for(lambda: ctl(alpha, "promote", "wal"), DEADLINE_S, "alpha serves wal")
    beta.ctl_ok("demote", "data")
    alpha.ctl("promote", "data")
    expect_wait_for_an_operator(service)


def test_no_first_start_goes_unrecorded(service):
    alpha, beta, gamma = service.lab.nodes
    alpha.ctl_ok("set", "data", "start=mount:/srv/db")
    alpha.ctl_ok("services", "stop", "data")
    alpha.ctl_ok("set", "data", f"start+={WAL}")
    for node in (beta, gamma):
        service.lab.kill_voter(node)
    alpha.ctl("services", "start", "data")
    assert "/srv/wal" not in mounts_on(alpha)


def test_running_services_outlast_an_outage_of_the_other_volume_or_give_it_up(service):
    alpha, _beta, gamma = service.lab.nodes

    def stop_wal() -> None:
        for node in (gamma, alpha):
            node.ctl_ok("volume", "stop", "wal", "--drop-clients")
        wait_for(lambda: ("data", "SERVICES_WAITING") in blockers(alpha, "data"), DEADLINE_S)

    stop_wal()
    assert refusal(alpha, "switch", "data")["code"] == "SERVICES_WAITING"
    for node in (alpha, gamma):
        node.ctl_ok("volume", "start", "wal")
    service.wait_ready()
    service.commit_on(alpha)
    assert "SERVICE_STOPPED" not in alpha.ctl_ok("events", "data")

    stop_wal()
    alpha.ctl_ok("services", "stop", "data")
    assert refusal(alpha, "services", "start", "data")["code"] == "SERVICES_WAITING"
    for node in (alpha, gamma):
        node.ctl_ok("volume", "start", "wal")
    service.commit_on(alpha)

    service.wait_ready()
    stop_wal()
    alpha.ctl_ok("set", "data", "start=mount:/srv/db")
    assert mounts_on(alpha) == {"/srv/db"}


def test_the_service_returns_after_a_restart_while_failover_is_paused(service):
    service.wait_wal_on(service.alpha)
    service.alpha.ctl_ok("failover", "pause")
    service.alpha.stop()
    service.alpha.start()
    service.commit_on(service.alpha)


def test_no_failover_is_promised_while_the_two_survivors_cannot_reach_each_other(service):
    service.wait_wal_on(service.alpha)
    service.wait_ready()
    service.lab.cut(service.beta, service.gamma, replication_only=True)
    wait_for(lambda: ("data", "GROUP_NOT_READY") in blockers(service.alpha, "data"), DEADLINE_S)
    service.lab.mend()
    service.wait_ready()


def test_the_advice_leads_to_the_rollback_of_a_volume_that_a_dead_node_holds(service):
    alpha, beta, gamma = service.lab.nodes
    alpha.ctl_ok("snapshot", "create", "wal", "before")
    alpha.ctl_ok("failover", "pause", "data")
    service.lab.power_off(alpha)
    service.wait_wal_on(gamma)
    rollback = ("snapshot", "rollback", "wal", "before", "--confirm", "wal")
    command = "replctl attach wal --take-over && replctl detach wal"
    assert command in refusal(beta, *rollback)["next"]
    beta.ctl_ok("attach", "wal", "--take-over", "--confirm", "wal")
    beta.ctl_ok("detach", "wal")
    beta.ctl_ok(*rollback)


def test_no_request_takes_the_volumes_apart_unasked(service):
    alpha, beta, gamma = service.lab.nodes
    assert "mounted by data" in gamma.ctl_ok("list", "wal")
    alpha.ctl_ok("clone", "data", "copy")
    # Another holder would draw the primary to itself, and for a moment no node would serve.
    service.lab.node(listed(alpha, "copy")["primary"]).ctl_ok("attach", "copy", "--hold")
    typo = 'start+={ service = "mount:/srv/more", volume = "copy" }'
    assert refusal(gamma, "set", "data", typo)["code"] == "VOLUME_IN_USE"
    alpha.ctl_ok("create", "blank", "16MiB")
    assert refusal(gamma, "set", "data", typo.replace("copy", "blank"))["code"] == "SERVICES_KEPT"
    gamma.ctl_ok("set", "data", "start-=mount:/srv/more")
    alpha.ctl_ok("services", "start", "data")
    wait_for(lambda: ctl(alpha, "switch", "data", "--to", "alpha"), DEADLINE_S)
    alpha.ctl_ok("delete", "blank", "--confirm", "blank")

    alpha.ctl_ok("snapshot", "create", "wal", "before")
    rollback = ("snapshot", "rollback", "wal", "before")
    assert "services stop data" in refusal(gamma, *rollback, "--confirm", "wal")["next"]
    assert "services stop data" in refusal(alpha, "services", "stop", "wal")["next"]
    alpha.ctl_ok("services", "stop", "data")
    assert "also uses data" in unconfirmed(gamma, *rollback)
    assert "also uses data" in gamma.ctl(*rollback, "--confirm", "wal").stderr
    assert refusal(gamma, "delete", "wal", "--confirm", "wal")["code"] == "VOLUME_IN_GROUP"
    assert refusal(gamma, "rename", "wal", "log")["code"] == "VOLUME_IN_GROUP"

    alpha.ctl_ok("rename", "data", "db")
    alpha.ctl_ok("services", "start", "db")
    wait_for(lambda: "/srv/wal" in mounts_on(alpha) | mounts_on(beta), DEADLINE_S, "a start")
    alpha.ctl_ok("delete", "db", "--confirm", "db")
    alpha.ctl_ok("undelete", "db", "--as", "data")
    assert alpha.volume("wal")["holder"] is None
    alpha.ctl_ok("set", "data", f"start+={WAL}", f"start+={APP}")
    service.commit_on(alpha if alpha.volume("data")["serving"] else beta)


@pytest.mark.parametrize("state", ["stopped", "cut_off"])
def test_the_services_start_past_a_replica_that_was_last_reported_as_primary(service, state):
    alpha, beta, gamma = service.lab.nodes
    alpha.ctl_ok("switch", "data", "--to", "beta")
    beta.ctl_ok("services", "stop", "data")
    alpha.ctl_ok("switch", "wal", "--to", "alpha")
    wait_for(lambda: listed(beta, "wal")["primary"] == "alpha", DEADLINE_S)
    for node in (beta, gamma):
        service.lab.kill_voter(node)
    alpha.ctl_ok("switch", "wal", "--to", "gamma")
    alpha.ctl_ok("volume", "stop", "wal")
    if state == "cut_off":
        service.lab.cut(alpha, gamma, replication_only=True)
        alpha.ctl_ok("volume", "start", "wal")
    beta.ctl_ok("services", "start", "data")
    service.commit_on(beta)


@pytest.mark.parametrize("command", ["volume stop", "disconnect"])
def test_the_services_start_past_their_own_nodes_replica_of_the_other_volume(service, command):
    alpha, beta, gamma = service.lab.nodes
    beta.ctl_ok("volume", "stop", "data")
    alpha.ctl_ok("services", "stop", "data")
    alpha.ctl_ok("switch", "wal", "--to", "gamma")
    alpha.ctl_ok(*command.split(), "wal")
    # The node has a hold without a device, as after a crash. No new device may get that number.
    left = Client(str(gamma.control)).run(Acquire(node="alpha"), "wal")["number"]
    alpha.ctl_ok("services", "start", "data")
    service.commit_on(alpha)
    assert gamma.volume("wal")["holder"]["number"] > left
    alpha.ctl_ok("services", "stop", "data")
    assert gamma.volume("wal")["holder"] is None


def test_a_volume_that_is_taken_out_is_released_past_a_stopped_replica(service):
    alpha, beta, gamma = service.lab.nodes
    beta.ctl_ok("volume", "stop", "data")
    alpha.ctl_ok("services", "stop", "data")
    alpha.ctl_ok("switch", "wal", "--to", "gamma")
    alpha.ctl_ok("volume", "stop", "wal")
    alpha.ctl_ok("services", "start", "data")
    alpha.machine.write_file("/run/slow", str(RECENT_S + 1))
    alpha.ctl("set", "data", "start=mount:/srv/db")  # it cannot take effect on beta
    wait_for(lambda: mounts_on(alpha) == {"/srv/db"}, DEADLINE_S, "wal is unmounted")
    wait_for(lambda: gamma.volume("wal")["holder"] is None, DEADLINE_S, "wal is released")


def test_the_services_of_a_salvaged_leader_wait_for_an_operator(service):
    alpha = service.alpha
    store = service.lab.folder / "store"
    alpha.ctl_ok("backup", "init", store, "--no-key")
    alpha.machine.call("sh", "-c", "head -c 4M /dev/urandom > /srv/db/table")
    backup = ctl(alpha, "backup", "create", "data", str(store))["id"]
    max(store.glob("chunks/*/*"), key=lambda each: each.stat().st_size).unlink()
    service.commit_on(alpha)
    alpha.ctl_ok("services", "stop", "data")
    lose_the_disks_of_the_leader(service)
    restore = ("backup", "restore", store, backup, "--volume", "data", "--if-lost", "--salvage")
    assert alpha.ctl(*restore).returncode == 10
    service.wait_state(alpha, "waiting")
