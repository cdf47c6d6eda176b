"""A cluster on two networks loses either, under clients that keep writing."""

import contextlib
import time
from pathlib import Path

import pytest

from repl.cluster.catalogue.placement.dropouts import DROPOUTS_MIN, SAME_DROPOUT_S
from tests.e2e.cluster.test_clones import clone_of
from tests.e2e.holder.scene import DeviceWriter
from tests.e2e.judging import assert_no_error_reached
from tests.support.attached import BY_FUSE
from tests.support.daemon import wait_for
from tests.support.lab_cluster import ClusterLab
from tests.support.lab_machine import MANAGEMENT, REPLICATION
from tests.support.ledger import Ledger
from tests.support.ledger_client import LedgerClient
from tests.support.listing import cluster_of, code_of, ctl, judge_cluster, listed
from tests.support.released import RELEASE_0_5, released_tree

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

BOTH = (REPLICATION, MANAGEMENT)
#: A path that has failed once then recovers for 18 s.
TIMEOUTS = "[timeouts]\npeer_timeout_s = 1.5\nping_interval_s = 0.3\n"


@contextlib.contextmanager
def cluster(*settings, networks=BOTH, nodes="alpha,beta", timeouts=TIMEOUTS):
    """Yield three nodes with the volume r0, whose primary is alpha."""
    with ClusterLab.make(node_count=3, lease_s=2, second_network=True, networks=networks) as lab:
        for node in lab.nodes:
            (node.config_path.parent / "conf.d/timeouts.toml").write_text(timeouts)
            ctl(node, "config", "reload")
        ctl(lab.alpha, "create", "r0", "16MiB", f"--nodes={nodes}", "prefer=alpha", *settings)
        wait_ok(lab)
        yield lab


@contextlib.contextmanager
def writing(lab, node):
    """Write through one connection, which must last. Then judge the replicas and the resyncs."""
    earlier = len(lab.alpha.events("RESYNC_STARTED"))
    with LedgerClient(lab.ledger, node.uri(), region=range(256), depth=2, flush_every=20) as client:
        client.wait_acknowledged(30)
        yield client
        client.wait_acknowledged(30)
    assert_no_error_reached(client)
    judge_cluster(lab.nodes, {"r0": lab.ledger})
    assert all(each["bytes"] < 16 << 20 for each in lab.alpha.events("RESYNC_STARTED")[earlier:])


def wait_ok(lab):
    wait_for(lambda: lab.alpha.ctl_ok("list", "--check"), what="the cluster is OK")


def wait_on(node, network, count=1):
    """Wait until r0 is in sync, with so many connections, all on this network."""

    def is_there(volume):
        networks = [each["remote"].rpartition(".")[0] for each in volume.get("connections", ())]
        return networks == [network] * count and volume["peers"][0]["in_sync"]

    node.wait_volume(is_there, f"uses {network}", deadline_s=60)


def wait_path(lab, state):
    """Return alpha's preferred path to beta, once it has this state."""
    return wait_for(lambda: (path := lab.alpha.status()["paths"][0])["state"] == state and path)


def codes(status):
    return [each["code"] for each in status["findings"]]


def give_addresses(lab, node, networks):
    ctl(node, "cluster", "add", lab.argument(node, networks), f"--dir={lab.directory}")
    ctl(node, "cluster", "join", "--overwrite", str(lab.directory / f"{node.name}.tgz"))
    ctl(node, "config", "reload")


def run_on(machine, *command):
    done = machine.call(*command)
    assert done.returncode == 0, done.stderr


@pytest.mark.covers("field/failed-path")
def test_replication_and_forwarding_leave_a_dead_network_and_return():
    with cluster("export=any") as lab, writing(lab, lab.beta) as client:
        wait_on(lab.alpha, REPLICATION, 2)
        lab.cut_network(REPLICATION)
        wait_on(lab.alpha, MANAGEMENT, 2)
        client.wait_acknowledged(30)
        wait_path(lab, "down")
        lab.mend()
        wait_on(lab.alpha, REPLICATION, 2)


def test_a_dead_network_is_one_finding_and_commands_still_reach_the_primary():
    with cluster() as lab:
        lab.cut_network(REPLICATION)
        wait_for(lambda: all(codes(node.status()) == ["PATH_DOWN"] for node in lab.nodes))
        wait_for(lambda: all(each["problem"] for each in cluster_of(lab.alpha)["nodes"]))
        wait_for(lambda: codes(cluster_of(lab.alpha)) == ["PATH_DOWN"])
        assert "10.0.0.1:7790: up, in use by r0" in lab.beta.ctl("status").stdout
        ctl(lab.node("gamma"), "snapshot", "create", "r0")
        lab.mend()
        wait_ok(lab)


@pytest.mark.parametrize("is_preferred", [False, True])
def test_the_loss_of_the_network_of_etcd_needs_no_operator(is_preferred):
    with cluster() as lab:
        if is_preferred:
            for node in lab.nodes:
                give_addresses(lab, node, (MANAGEMENT, REPLICATION))
            wait_on(lab.alpha, MANAGEMENT)
        with writing(lab, lab.alpha) as client:
            lab.cut_network(MANAGEMENT)
            wait_for(lambda: {"PATH_DOWN", "CATALOGUE_UNAVAILABLE"} <= {*codes(lab.alpha.status())})
            wait_on(lab.alpha, REPLICATION)
            client.wait_acknowledged(30)
            lab.mend()


@pytest.mark.parametrize(
    ("order", "lost"), [(BOTH, REPLICATION), (BOTH, MANAGEMENT), (BOTH[::-1], MANAGEMENT)]
)
def test_a_mount_is_in_service_after_the_loss_of_a_network_with_the_default_timeouts(order, lost):
    def has_file(node):
        command = "test -e /srv/db/kept && echo more >> /srv/db/kept && sync /srv/db/kept"
        return node.machine.call("sh", "-c", command).returncode == 0

    with cluster(timeouts="") as lab:
        for node in lab.nodes if order != BOTH else ():
            give_addresses(lab, node, order)
        wait_on(lab.alpha, order[0])
        placement = ("--nodes=alpha,beta", "prefer=alpha")
        ctl(lab.alpha, "create", "db", "64MiB", *placement, "--mount=/srv/db", "--mkfs=ext4")
        wait_ok(lab)
        run_on(lab.alpha.machine, "sh", "-c", "touch /srv/db/kept && sync -f /srv/db")
        lab.cut_network(lost)
        wait_for(lambda: "PATH_DOWN" in codes(lab.alpha.status()))
        wait_for(lambda: any(map(has_file, lab.nodes)))


def test_a_primary_that_alone_loses_the_network_of_etcd_keeps_serving():
    with cluster() as lab, writing(lab, lab.alpha) as client:
        lab.cut_network(MANAGEMENT, at=lab.alpha)
        wait_for(lambda: cluster_of(lab.beta)["nodes"][0].get("answers_at"))
        wait_for(lambda: listed(lab.beta, "r0")["level"] == "degraded")
        assert "node remove" not in lab.beta.ctl("list").stdout
        client.wait_acknowledged(30)
        lab.mend()


def test_a_node_that_loses_the_network_of_etcd_for_long_keeps_its_replicas_and_its_move():
    keys = {"replace_after": "10s"}
    with ClusterLab.make(lease_s=2, second_network=True, cluster=keys) as lab:
        ctl(lab.alpha, "create", "three", "16MiB", "replicas=3", "--nodes=alpha,delta,beta")
        ctl(lab.alpha, "create", "r0", "16MiB", "--nodes=alpha,beta", "resync_rate_limit=400KiB/s")
        with LedgerClient(lab.ledger, lab.alpha.uri()) as client:
            client.wait_acknowledged(8000)
        ctl(lab.alpha, "move", "r0", "--from=beta", "--to=delta", "--background")
        wait_for(lambda: listed(lab.alpha, "r0")["percent"])
        lab.cut_network(MANAGEMENT, at="delta")
        wait_for(lambda: any(each.get("answers_at") for each in cluster_of(lab.alpha)["nodes"]))
        wait_for(lambda: listed(lab.alpha, "three")["in_sync"])
        wait_for(lambda: listed(lab.alpha, "r0")["percent"] in (None, 100), 90)
        lab.mend()
        ledgers = {"r0": lab.ledger, "three": Ledger(lab.ledger.block_count, seed=1)}
        assert judge_cluster(lab.nodes, ledgers)["r0"]["nodes"] == ["alpha", "delta"]
        assert not lab.alpha.events("REPLICA_REBUILDING")


def test_three_replicas_change_the_network_and_return():
    with cluster("replicas=3", nodes="alpha,beta,gamma") as lab, writing(lab, lab.alpha):
        lab.cut_network(REPLICATION, at=lab.alpha)
        wait_on(lab.alpha, MANAGEMENT, 2)
        lab.mend()
        wait_on(lab.alpha, REPLICATION, 2)


def test_a_flapping_link_is_left_once():
    with cluster() as lab, writing(lab, lab.alpha):
        lab.cut_network(REPLICATION)
        wait_on(lab.alpha, MANAGEMENT)
        for _flap in range(3):
            lab.cut_network(REPLICATION)
            wait_path(lab, "down")
            lab.mend()
            assert wait_path(lab, "recovering")["volumes"] == []
        assert codes(lab.alpha.status()) == ["PATH_DOWN"]
        assert not lab.alpha.events("PATH_UP")


def test_repeated_changes_of_path_are_not_blamed_on_a_node():
    with cluster(timeouts="") as lab:
        ctl(lab.alpha, "create", "three", "16MiB", "replicas=3")
        for _flap in range(DROPOUTS_MIN):
            wait_on(lab.alpha, REPLICATION)
            wait_ok(lab)
            lab.cut_network(REPLICATION)
            wait_on(lab.alpha, MANAGEMENT)
            time.sleep(SAME_DROPOUT_S)
            # A path that is configured anew does not wait for minutes before it is used.
            for node in lab.nodes:
                give_addresses(lab, node, [MANAGEMENT])
            wait_for(lambda: not any(node.status()["paths"] for node in lab.nodes))
            lab.mend()
            for node in lab.nodes:
                give_addresses(lab, node, BOTH)
        assert not any(node.events("REPLICA_UNSTABLE") for node in lab.nodes)


def test_a_link_that_drops_only_jumbo_frames_is_named_and_avoided():
    with cluster() as lab:
        lab.use_jumbo_frames(REPLICATION)
        lab.cut_network(REPLICATION, above_bytes=4000)
        assert wait_path(lab, "down")["ping_bytes"] == 8972
        wait_on(lab.alpha, MANAGEMENT)
        with writing(lab, lab.alpha):
            lab.mend()
            wait_on(lab.alpha, REPLICATION)
            lab.cut_network(REPLICATION, above_bytes=4000)
            wait_on(lab.alpha, MANAGEMENT)


@pytest.mark.parametrize("above_bytes", [0, 4000])
def test_a_holder_changes_the_network_and_returns(above_bytes):
    def busiest_network():
        def sent():
            lines = Path(f"/proc/{gamma.machine.pid}/net/dev").read_text().splitlines()
            return next(int(line.split()[9]) for line in lines if "eth1:" in line)

        before = sent()
        writer.wait_acknowledged(200)
        return REPLICATION if sent() - before > 200 * 4096 else MANAGEMENT

    with cluster() as lab:
        lab.use_jumbo_frames(REPLICATION)
        gamma = lab.node("gamma")
        name = gamma.ctl_ok("attach", "r0", *BY_FUSE).strip()
        device = gamma.machine.call("realpath", name).stdout.strip()
        with DeviceWriter(device, 1) as writer:
            assert busiest_network() == REPLICATION
            lab.cut_network(REPLICATION, above_bytes=above_bytes)
            writer.wait_acknowledged()
            assert busiest_network() == MANAGEMENT
            lab.mend()
            wait_for(lambda: busiest_network() == REPLICATION, 60)
        writer.ledger.judge_file(Path(device))
        gamma.ctl_ok("detach", "r0")


def test_the_copy_of_a_move_changes_the_network_and_returns():
    with cluster("resync_rate_limit=128KiB/s") as lab:
        with LedgerClient(lab.ledger, lab.alpha.uri()) as client:
            client.wait_acknowledged(8000)
        ctl(lab.alpha, "move", "r0", "--from=beta", "--to=gamma", "--background")
        wait_on(lab.alpha, REPLICATION, 2)
        ctl(lab.alpha, "resync", "r0", "pause")
        lab.cut_network(REPLICATION, at="gamma")
        wait_for(lambda: lab.alpha.status()["paths"][3]["volumes"])
        lab.mend()
        wait_on(lab.alpha, REPLICATION, 2)
        ctl(lab.alpha, "resync", "r0", "resume")
        ctl(lab.alpha, "set", "r0", "resync_rate_limit=1GiB/s")
        assert judge_cluster(lab.nodes, {"r0": lab.ledger})["r0"]["nodes"] == ["alpha", "gamma"]


def test_a_running_cluster_gains_a_network_and_gives_it_up():
    with cluster(networks=[MANAGEMENT]) as lab, writing(lab, lab.alpha):
        for node in (lab.alpha, lab.beta):
            give_addresses(lab, node, BOTH)
        wait_on(lab.alpha, REPLICATION)
        wait_ok(lab)
        for node in (lab.alpha, lab.beta):
            give_addresses(lab, node, [MANAGEMENT])
        wait_on(lab.alpha, MANAGEMENT)


@pytest.mark.parametrize("lost", BOTH)
def test_a_node_that_boots_without_one_network_is_no_stranger(lost):
    with cluster() as lab:
        lab.power_off(lab.beta)
        wait_for(lambda: not listed(lab.alpha, "r0")["in_sync"])
        machine = lab.beta.machine
        machine.boot()
        run_on(machine, "ip", "address", "flush", "to", f"{lost}.2")
        run_on(machine, "mkdir", "-p", "/run/repl")
        lab.beta.start()
        wait_on(lab.alpha, next(each for each in BOTH if each != lost))
        assert not any(node.events("STRANGER") for node in lab.nodes)


def test_a_clone_is_refused_while_the_main_network_is_down():
    with cluster() as lab, clone_of(lab, lab.beta, 12) as clone:
        lab.cut_network(MANAGEMENT)
        (clone.state_dir / "machine.json").unlink()  # so that only its peer can tell
        clone.start()
        wait_for(lambda: any("10.0.1.12" in it["why"] for it in lab.alpha.status()["strangers"]))
        assert lab.alpha.status()["paths"][0]["volumes"] == ["r0"]


def test_a_node_cannot_take_the_address_of_another():
    with cluster(networks=[MANAGEMENT]) as lab:
        text = lab.beta.config_path.read_text().replace('listen = "10.0.0.2:', 'listen = "0.0.0.0:')
        lab.beta.write_config(text.replace("\n[cluster]\n", '\n[cluster]\naddress = "10.0.0.1"\n'))
        assert code_of(lab.beta, "config", "reload") == "ADDRESS_TAKEN"
        lab.beta.stop()
        lab.beta.start()
        wait_for(lambda: "ADDRESS_TAKEN" in codes(cluster_of(lab.alpha)))
        assert len({each["address"] for each in cluster_of(lab.alpha)["nodes"]}) == 3


def test_a_node_of_the_last_release_works_beside_nodes_on_two_networks():
    with cluster(networks=[MANAGEMENT]) as lab:
        old = lab.node("gamma")
        old.stop()
        old.root = released_tree(RELEASE_0_5)
        old.start()
        for node in (lab.alpha, lab.beta):
            give_addresses(lab, node, BOTH)
        wait_on(lab.alpha, REPLICATION)
        # It rewrites that node's entry without the addresses.
        ctl(old, "node", "drain", "beta")
        ctl(old, "node", "resume", "beta")
        wait_for(lambda: len(cluster_of(lab.alpha)["nodes"][1]["addresses"]) == 2)
        ctl(old, "move", "r0", "--from=beta", "--to=gamma")
        wait_on(lab.alpha, MANAGEMENT)
        wait_ok(lab)
