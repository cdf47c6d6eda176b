"""The cluster's catalogue on real daemons and a real etcd: its commands, and what it outlasts."""

from __future__ import annotations

import os
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress

import pytest

from repl.api.client import Client
from repl.api.cluster_commands import ClusterSet
from tests.support import libnbd
from tests.support.daemon import MIB, VolumeSpec, wait_for
from tests.support.ledger import Ledger
from tests.support.ledger_client import LedgerClient, judge_over_nbd
from tests.support.listing import (
    code_of,
    ctl,
    files_on,
    is_healthy,
    listed,
    wait_all_up,
    wait_healthy,
    wait_listed,
)
from tests.support.nodes import Nodes
from tests.support.pair import is_in_sync

DATA = b"kept" * 1024


def start(nodes):
    nodes.start()
    wait_all_up(nodes.all)
    return nodes.all


def transfer(node, name, data=None):
    client = libnbd.load().NBD()
    client.connect_uri(node.uri(name))
    if data is not None:
        client.pwrite(data, 0, libnbd.load().CMD_FLAG_FUA)
    found = bytes(client.pread(len(DATA), 0))
    client.shutdown()
    return found


def first_read(nodes, name):
    for node in nodes:
        with suppress(libnbd.load().Error):
            return transfer(node, name)
    return None


def files_of(nodes):
    return {node.name for node in nodes if files_on(node)}


def wait_files(nodes, *names):
    wait_for(lambda: files_of(nodes) == set(names), what=f"only {names} have replicas")


def names_on(node):
    return [each["name"] for each in node.status()["volumes"]]


def test_a_volume_is_created_changed_and_deleted_from_any_node():
    with Nodes.make(3) as nodes:
        alpha, beta, gamma = start(nodes)
        create = ("create", "db", "8MiB", "--nodes", "alpha,beta")
        entry = ctl(gamma, *create)["entry"]
        assert (entry["nodes"], entry["primary"]) == (["alpha", "beta"], "alpha")
        assert transfer(alpha, "db", DATA) == DATA
        assert ctl(beta, *create)["entry"]["id"] == entry["id"]
        worker = alpha.worker_pid("db")
        ctl(gamma, "set", "db", "resync_rate_limit=1MiB/s")
        for node in (alpha, beta):
            node.wait_volume(lambda v: v["resync_order"]["rate_limit_bytes_per_s"] == MIB, "", "db")
        assert alpha.worker_pid("db") == worker
        ctl(gamma, "delete", "db", "--confirm", "db")
        assert not files_of(nodes) and not listed(alpha) and not names_on(alpha)


@pytest.mark.slow
def test_a_wrong_order_gets_its_code_and_leaves_nothing(tmp_path):
    with Nodes.make(3) as nodes:
        nodes["beta"].cluster = nodes["gamma"].cluster = ('zone = "east"',)
        for node in nodes:
            node.write_config()
        alpha, _beta, _gamma = start(nodes)
        (used := tmp_path / "used").write_bytes(b"data" + bytes(9 * MIB))
        ctl(alpha, "create", "db", "8MiB")
        for code, arguments in (
            ("VOLUME_EXISTS", "create db 16MiB"),
            ("VOLUME_EXISTS", "create db 8MiB --mkfs ext4"),
            ("VOLUME_EXISTS", f"create db 8MiB --backing alpha={used}"),
            ("NO_PLACE", "volume grow db 60TiB"),
            ("SETTING_REFUSED", f"create new 8MiB snapshot_dir={tmp_path / 'none'}"),
            ("NO_SUCH_NODE", "create new 8MiB --nodes alpha,omega"),
            ("NO_PLACE", "create new 8MiB --nodes beta,gamma"),
            ("NO_PLACE", "create new 60TiB"),
            ("USAGE", "create new"),
            ("USAGE", "create new --from db"),
            ("NO_SUCH_VOLUME", "create new --from none@then"),
            ("NO_SUCH_SNAPSHOT", "create new --from db@then"),
            ("USAGE", "create new 8MiB --nodes alpha,beta,gamma"),
            ("USAGE", "create new 8MiB colour=red"),
            ("BACKING_UNKNOWN", f"create new 8MiB --backing beta={used}"),
            ("SETTING_REFUSED", "set db start+=command:/bin/true"),
            ("USAGE", "set db size=1G"),
            ("USAGE", "set db cache=sometimes"),
            ("NO_SUCH_VOLUME", "delete new2 --confirm new2"),
            ("NOT_CONFIRMED", "delete db"),
            ("NAME_IN_BOTH", "volume remove db --confirm db"),
            ("NODE_IN_USE", "node remove alpha"),
        ):
            assert code_of(alpha, *arguments.split()) == code, arguments
        assert list(listed(alpha)) == ["db"]
        wait_for(lambda: sum(len(list(node.backings.glob("[!.]*"))) for node in nodes) == 2)
        assert used.read_bytes().startswith(b"data")


@pytest.mark.slow
def test_two_operators_at_once_make_one_volume_of_a_name():
    with Nodes.make(3) as nodes, ThreadPoolExecutor() as pool:
        alpha, beta, gamma = start(nodes)
        runs = [
            pool.submit(n.ctl, "create", "db", size) for n, size in ((alpha, "8M"), (beta, "9M"))
        ]
        assert sorted(each.result().returncode for each in runs) == [0, 5]
        keys = ((alpha, "snapshots.hourly=2"), (beta, "snapshots.daily=3"), (gamma, "spin=false"))
        for each in [pool.submit(ctl, node, "set", "db", key) for node, key in keys]:
            each.result()
        wanted = {"snapshots": {"hourly": 2, "daily": 3}, "spin": False}
        assert listed(alpha, "db")["settings"] == wanted


@pytest.mark.slow
def test_nodes_serve_without_etcd_and_rebuild_an_empty_or_restored_one(tmp_path):
    with Nodes.make(3) as nodes:
        alpha, beta, gamma = start(nodes)
        ctl(alpha, "create", "old", "8MiB", "--nodes", "alpha,gamma")
        nodes.voters.etcdctl("snapshot", "save", str(tmp_path / "backup"))
        gamma.stop()
        assert code_of(alpha, "delete", "old", "--confirm", "old") == "NODE_LAGS"
        ctl(alpha, "create", "db", "8MiB", "--nodes", "alpha,beta")
        transfer(alpha, "db", DATA)
        nodes.voters.kill()
        for node in (alpha, beta):
            node.kill()
        nodes.start(alpha, beta)
        alpha.wait_volume(lambda v: v["serving"], "serves", "db")
        assert transfer(alpha, "db") == DATA
        assert ctl(alpha, "list")["stale"]
        assert code_of(alpha, "set", "db", "spin=false") == "CATALOGUE_UNAVAILABLE"
        for snapshot in (None, tmp_path / "backup"):
            nodes.voters.wipe(snapshot)
            gamma.start()
            wait_for(
                lambda: list(listed(gamma)) == ["db"] and not names_on(gamma), what="caught up"
            )
            gamma.wipe()
        assert files_of([alpha, beta]) == {"alpha", "beta"} and transfer(alpha, "db") == DATA


@pytest.mark.slow
def test_an_order_that_is_recorded_is_not_refused_when_etcd_then_fails():
    with Nodes.make(3) as nodes, ThreadPoolExecutor() as pool:
        alpha, beta, _gamma = start(nodes)
        ctl(alpha, "create", "db", "8MiB", "--nodes", "alpha,beta")
        beta.freeze()
        order = ClusterSet(name="db", settings="spin=false", wait_s=20)
        reply = pool.submit(Client(str(alpha.control)).run, order)
        wait_listed(alpha, "db", lambda each: "spin" in each["settings"])
        nodes.voters.kill()
        assert not reply.result()["done"]
        (lag,) = reply.result()["waiting"]
        assert lag["code"] == "CATALOGUE_UNAVAILABLE" and lag["next"] and not lag["is_stuck"]
        beta.thaw()
        nodes.voters.start()
        again = ("--json", "set", "db", "spin=false")
        wait_for(lambda: alpha.ctl(*again).returncode == 0, what="the order is in effect")


@pytest.mark.slow
def test_a_blank_machine_fetches_its_volumes_and_two_make_no_empty_one():
    with Nodes.make(3) as nodes:
        alpha, beta, gamma = start(nodes)
        ctl(alpha, "create", "db", "8MiB", "--nodes", "alpha,beta")
        transfer(alpha, "db", DATA)
        beta.wipe()
        nodes.voters.kill()
        beta.start()
        assert beta.status()["health"]["level"] != "ok"
        nodes.voters.start()
        wait_for(lambda: names_on(beta) == ["db"], what="beta has it")
        beta.wait_volume(lambda v: v["disk_state"] == "up-to-date", "is in sync", "db")
        assert next(beta.backings.glob("[!.]*")).read_bytes().startswith(DATA)
        for node in (alpha, beta):
            node.wipe()
        nodes.start(alpha, beta)
        wait_for(lambda: names_on(alpha) == names_on(beta) == ["db"], what="both have it")
        found = alpha.wait_volume(
            lambda v: any(p.get("last_handshake") for p in v["peers"]), "met", "db"
        )
        assert not found["generation"]["counter"] and listed(gamma, "db")["level"] == "critical"


@pytest.mark.slow
def test_a_primary_that_returns_blank_before_a_takeover_fetches_its_volume():
    with Nodes.make(3, lease_s=2) as nodes:
        alpha, beta, gamma = start(nodes)
        ctl(alpha, "create", "db", "8MiB", "--nodes", "alpha,beta")
        transfer(alpha, "db", DATA)
        wait_listed(gamma, "db", lambda v: v["level"] == "ok")
        nodes.voters.send_signal(signal.SIGSTOP)
        catalogue = (alpha.state_dir / "catalogue.json").read_bytes()
        alpha.wipe()
        alpha.state_dir.mkdir()
        (alpha.state_dir / "catalogue.json").write_bytes(catalogue)
        alpha.start()
        beta.wait_volume(
            lambda v: v["peers"][0]["connection_state"] == "refused", "has met the blank node", "db"
        )
        nodes.voters.send_signal(signal.SIGCONT)
        beta.wait_volume(lambda v: v["serving"] and is_in_sync(v), "has taken over", "db")
        assert next(alpha.backings.glob("[!.]*")).read_bytes().startswith(DATA)


@pytest.mark.slow
def test_a_new_volume_is_a_copy_of_a_snapshot():
    with Nodes.make(3) as nodes:
        alpha, _beta, gamma = start(nodes)
        ctl(alpha, "create", "db", "8MiB", "--nodes", "alpha,beta")
        transfer(alpha, "db", DATA)
        ctl(alpha, "snapshot", "create", "db", "then")
        transfer(alpha, "db", b"late" * 1024)
        assert code_of(gamma, "create", "new", "4MiB", "--from", "db@then") == "USAGE"
        assert code_of(gamma, "create", "db", "--from", "db@then") == "VOLUME_EXISTS"
        assert code_of(gamma, "switch", "db", "--to", "gamma") == "NO_SUCH_PEER"
        with ThreadPoolExecutor(1) as thread:
            order = thread.submit(ctl, gamma, "create", "new", "--from=db@then", "--nodes=gamma")
            # The first client that gets in must find the whole copy.
            assert wait_for(lambda: first_read(nodes, "new"), deadline_s=60) == DATA
        entry = order.result()["entry"]
        assert entry["size_bytes"] == 8 * MIB and "gamma" in entry["nodes"]
        assert transfer(nodes[entry["primary"]], "new") == DATA
        assert next(gamma.backings.glob("[!.]*")).read_bytes().startswith(DATA)
        wait_for(lambda: not ctl(gamma, "snapshot", "list", "new")["snapshots"])


@pytest.mark.slow
def test_a_volume_of_the_files_is_imported_while_it_is_in_use():
    with Nodes.make(3) as nodes:
        alpha, beta, gamma = nodes
        nodes.share(alpha, beta, VolumeSpec())
        start(nodes)
        primary = nodes[wait_healthy(gamma, "r0")["primary"]]
        assert code_of(gamma, "set", "r0", "spin=false") == "NOT_IN_CATALOGUE"
        assert code_of(gamma, "create", "r0", "8MiB") == "VOLUME_EXISTS"
        client, old_text = libnbd.load().NBD(), beta.config_path.read_text()
        client.connect_uri(primary.uri())
        assert ctl(gamma, "import", "r0")["entry"]["id"]
        client.pwrite(DATA, 0)
        client.shutdown()
        assert not any("[volumes.r0]" in each.config_path.read_text() for each in nodes)
        ctl(alpha, "config", "reload")
        beta.stop()
        beta.config_path.write_text(old_text)
        beta.start()
        assert transfer(nodes[wait_healthy(gamma, "r0")["primary"]], "r0") == DATA


@pytest.mark.slow
def test_a_drained_node_gives_up_its_primaries_and_gets_no_replica():
    with Nodes.make(3) as nodes:
        alpha, beta, gamma = start(nodes)
        ctl(alpha, "create", "db", "8MiB", "--nodes", "alpha,beta")
        ctl(gamma, "node", "drain", "alpha")
        assert beta.volume("db")["serving"]
        assert "alpha" not in ctl(alpha, "create", "new", "8MiB")["entry"]["nodes"]
        ctl(beta, "node", "resume", "alpha")
        ctl(alpha, "create", "third", "8MiB", "--nodes", "alpha")


def writing(ledger, nodes, name):
    uris = [node.uri(name) for node in nodes]
    return LedgerClient(ledger, uris, depth=2, flush_every=8, reconnect=True)


@pytest.mark.slow
def test_a_replica_moves_with_its_snapshots_under_a_writer():
    with Nodes.make(3) as nodes:
        alpha, beta, gamma = start(nodes)
        ctl(alpha, "create", "db", "8MiB", "--nodes", "alpha,beta")
        ctl(gamma, "snapshot", "create", "db", "before")
        ledger = Ledger(2048, seed=1, block_bytes=4096)
        with writing(ledger, [alpha], "db") as client:
            client.wait_acknowledged(50)
            moved = ctl(beta, "move", "db", "--from", "beta", "--to", "gamma")
            client.wait_acknowledged(50)
        assert (client.connections, client.error_replies) == (1, [])
        assert moved["entry"]["nodes"] == ["alpha", "gamma"]
        wait_files(nodes, "alpha", "gamma")
        ctl(beta, "node", "drain", "alpha", "--replicas")
        wait_files(nodes, "beta", "gamma")
        assert [each["name"] for each in ctl(beta, "snapshot", "list", "db")["snapshots"]] == [
            "before"
        ]
        judge_over_nbd(ledger, nodes[wait_healthy(beta, "db")["primary"]].uri("db"))


@pytest.mark.slow
def test_no_move_strands_a_client_of_the_leaving_node():
    with Nodes.make(3) as nodes:
        alpha, beta, gamma = start(nodes)
        ctl(alpha, "create", "db", "8MiB", "--nodes", "alpha,beta", "export=any")
        transfer(beta, "db", DATA)
        ctl(alpha, "resync", "db", "pause")
        ctl(alpha, "move", "db", "--from", "beta", "--background")
        wait_for(lambda: names_on(gamma), what="the newcomer runs")
        ctl(gamma, "snapshot", "create", "db", "meanwhile")
        late = libnbd.load().NBD()
        late.connect_uri(beta.uri("db"))
        ctl(alpha, "resync", "db", "resume")
        ctl(alpha, "move", "db", "--from", "beta")
        wait_files(nodes, "alpha", "gamma")
        with pytest.raises(libnbd.load().Error):
            late.pread(512, 0)
        assert transfer(gamma, "db") == DATA


@pytest.mark.slow
def test_a_deletion_removes_the_snapshots_from_where_the_volume_has_kept_them(tmp_path):
    with Nodes.make(3) as nodes:
        alpha, _beta, _gamma = start(nodes)
        (new := tmp_path / "new").mkdir()
        (old := tmp_path / "old").mkdir()
        ctl(alpha, "create", "db", "8MiB", f"snapshot_dir={old}")
        ctl(alpha, "snapshot", "create", "db", "then")
        change = ("set", "db", "--confirm=db")
        assert code_of(alpha, *change, f"snapshot_dir={new}/none") == "SETTING_REFUSED"
        assert ctl(alpha, *change, f"snapshot_dir={new}")["notes"] and any(old.iterdir())
        ctl(alpha, "delete", "db", "--confirm", "db", "--purge")
        assert not any(old.iterdir())


@pytest.mark.slow
def test_a_replaced_replica_is_kept_if_it_has_the_only_good_copy_of_a_block():
    with Nodes.make(3, lease_s=2) as nodes:
        alpha, beta, gamma = start(nodes)
        ctl(alpha, "create", "db", "8MiB", "--nodes", "alpha,beta")
        transfer(alpha, "db", DATA * 512)
        ctl(alpha, "verify", "db")
        for node in (alpha, beta):
            node.wait_volume(lambda v: v["digests"]["covered_share"] == 1, "is covered", "db")
        beta.kill()
        with next(alpha.backings.glob("[!.]*")).open("r+b", buffering=0) as image:
            os.pwrite(image.fileno(), b"rot", MIB + (128 << 10))
            os.fsync(image.fileno())
        wait_for(lambda: "beta" in [n["name"] for n in ctl(gamma, "list")["nodes"] if not n["up"]])
        ctl(gamma, "node", "remove", "beta")
        beta.start()
        wait_for(
            lambda: "REPLICA_KEPT" in [p["code"] for p in beta.status()["cluster"]["problems"]]
        )
        assert next(beta.backings.glob("[!.]*")).read_bytes().startswith(DATA * 512)
        ctl(gamma, "delete", "db", "--former-on", "beta", "--confirm", "db")
        wait_files(nodes, "alpha", "gamma")


@pytest.mark.slow
def test_every_volume_is_redundant_again_after_a_node_has_died_for_good():
    places = {"a": "alpha,beta", "b": "beta,alpha", "c": "gamma,beta"}
    with Nodes.make(3, cluster=("replace_after = 2",), lease_s=2) as nodes, ExitStack() as stack:
        alpha, beta, gamma = start(nodes)
        ledgers = {name: Ledger(2048, seed=ord(name), block_bytes=4096) for name in places}
        for name, pair in places.items():
            ctl(alpha, "create", name, "8MiB", "--nodes", pair)
            wait_listed(alpha, name, lambda v: v["level"] == "ok")
        clients = [stack.enter_context(writing(ledgers[name], nodes, name)) for name in places]
        for client in clients:
            client.wait_acknowledged(50)
        beta.kill()
        for name in places:
            wait_listed(gamma, name, lambda v: v["in_sync"] and "beta" not in v["nodes"], 120)
        for client in clients:
            client.wait_acknowledged(50)
        stack.close()
        for name, ledger in ledgers.items():
            judge_over_nbd(ledger, nodes[wait_healthy(alpha, name)["primary"]].uri(name))
        beta.start()
        wait_for(lambda: files_of(nodes) == {"alpha", "gamma"}, what="its replicas are removed")


@pytest.mark.slow
def test_a_standby_is_listed_drained_and_rebuilt_like_any_volume(tmp_path):
    with Nodes.make(3, cluster=("replace_after = 1",)) as nodes:
        alpha, _beta, gamma = start(nodes)
        for name in ("db", "far"):
            ctl(alpha, "create", name, "4MiB", "--nodes", "alpha,beta")
        transfer(alpha, "db", DATA)
        ctl(alpha, "backup", "init", str(store := tmp_path / "store"), "--no-key")
        ctl(alpha, "backup", "create", "db", str(store))
        ctl(alpha, "backup", "follow", str(store), "db", "far")
        ctl(alpha, "set", "far", "spin=false")
        assert wait_healthy(gamma, "far")["level"] == "ok"
        ctl(gamma, "node", "drain", "alpha")
        assert wait_healthy(gamma, "far")["primary"] == "beta"
        alpha.kill()
        wait_listed(gamma, "far", lambda each: "gamma" in each["nodes"] and is_healthy(each), 120)
        ctl(gamma, "switch", "far", "--to", "gamma")
        assert wait_for(lambda: first_read([gamma], "far")) == DATA
