"""A cluster forgets deleted volumes, and an old node or an old etcd brings none of them back."""

import shutil

import pytest

from repl.cluster.catalogue.model import encoding
from repl.cluster.catalogue.model.forgetting import TOMBSTONES_KEPT
from repl.cluster.etcd.client import PAGE_KEYS_MAX
from repl.node.supervisor.catalogue import stored
from tests.e2e.cluster.test_commands import DATA, start, transfer
from tests.e2e.cluster.test_wastebasket import create, delete
from tests.support.daemon import wait_for
from tests.support.deletions import ENTRIES, add_deletions, count_deletions, keys_in, publish
from tests.support.listing import cluster_of, code_of, ctl, follow, kept_by, listed, wait_listed
from tests.support.nodes import Nodes

pytestmark = pytest.mark.slow


def stored_on(node):
    return stored.load(str(node.state_dir))


def wait_forgotten(nodes, asked, others):
    """Wait until only the newest tombstones are left, beside this many other entries."""

    def is_done():
        counts = [count_deletions(nodes.voters), *(len(stored_on(n).volumes) for n in asked)]
        assert max(counts) <= TOMBSTONES_KEPT + others, counts
        return True

    wait_for(is_done, what="the tombstones are gone", deadline_s=120)


def forget(nodes, asked, name):
    """Purge a volume, and let so many later deletions follow that it is forgotten."""
    ctl(asked[0], "delete", name, f"--confirm={name}", "--purge")
    add_deletions(nodes.voters, 3 * TOMBSTONES_KEPT, at_s=1 << 40)
    wait_forgotten(nodes, asked, len(listed(asked[0])))


def wait_stray(node):
    (stray,) = wait_for(lambda: cluster_of(node)["strays"], what="a stray is listed", deadline_s=60)
    return stray


def test_tombstones_go_once_every_node_has_them_and_an_empty_etcd_is_refilled():
    with Nodes.make(3, lease_s=2) as nodes:
        alpha, beta, gamma = start(nodes)
        create(alpha)
        create(alpha, "kept")
        transfer(alpha, "kept", DATA)
        delete(alpha, "kept")
        gamma.kill()
        add_deletions(nodes.voters, count := PAGE_KEYS_MAX + 200, at_s=1 << 40)
        wait_for(lambda: len(stored_on(alpha).volumes) == count + 2, deadline_s=60)
        wait_for(lambda: not cluster_of(alpha)["nodes"][2]["up"], deadline_s=60)
        assert count_deletions(nodes.voters) == count + 2
        gamma.start()
        wait_forgotten(nodes, nodes.all, 2)

        nodes.voters.wipe()
        wait_for(lambda: not cluster_of(beta)["stale"], deadline_s=60)
        wait_for(lambda: "horizon" in keys_in(nodes.voters, ENTRIES), deadline_s=60)
        wait_listed(beta, "db", lambda volume: volume["level"] == "ok")
        assert not delete(beta, "kept")["changed"]
        back = ctl(beta, "undelete", "kept")["entry"]
        assert transfer(nodes[back["primary"]], "kept") == DATA
        assert not cluster_of(beta)["strays"]


def test_an_old_etcd_brings_no_volume_back(tmp_path):
    with Nodes.make(2, lease_s=2) as nodes:
        alpha, beta = start(nodes)
        volume_id = create(alpha)["id"]
        nodes.voters.etcdctl("snapshot", "save", tmp_path / "etcd")
        forget(nodes, nodes.all, "db")
        nodes.voters.wipe(tmp_path / "etcd")
        stray = wait_stray(beta)
        assert (stray["name"], stray["id"]) == ("db", volume_id) and not listed(beta)
        assert stray["next"] in beta.ctl_ok("list") and beta.ctl("list", "--check").returncode == 10
        assert create(alpha)["id"] != volume_id
        assert code_of(alpha, "undelete", "db", f"--id={volume_id}") == "STRAY_ENTRY"
        transfer(alpha, "db", DATA)
        follow(nodes, stray["next"], 2)
        assert not cluster_of(alpha)["strays"] and transfer(alpha, "db") == DATA
        assert [len(list(node.backings.glob("db.*"))) for node in nodes] == [1, 1]


@pytest.mark.parametrize("is_wanted", [True, False])
def test_a_restored_node_keeps_the_replica_of_a_forgotten_volume(tmp_path, is_wanted):
    with Nodes.make(2, lease_s=2) as nodes:
        alpha, beta = start(nodes)
        create(alpha)
        transfer(alpha, "db", DATA)
        folders = beta.state_dir, beta.backings
        for node in nodes:
            node.stop()
        for number, folder in enumerate(folders):
            shutil.copytree(folder, tmp_path / str(number))
        start(nodes)
        ctl(alpha, "delete", "db", "--confirm=db", "--purge")
        (tombstone,) = stored_on(alpha).volumes
        forget(nodes, nodes.all, "db")
        beta.stop()
        for number, folder in enumerate(folders):
            shutil.copytree(tmp_path / str(number), folder, dirs_exist_ok=True)
        beta.start()
        stray = wait_stray(alpha)
        beta.stop()
        beta.start()

        def problems():
            return [each["code"] for each in beta.status()["cluster"]["problems"]]

        # Until its first read of etcd, the node also reports CATALOGUE_UNAVAILABLE.
        wait_for(lambda: problems() == ["STRAY_ENTRY"])
        assert not (alpha.status()["volumes"] or beta.status()["volumes"])
        (file,) = beta.backings.glob("db.*")
        assert file.read_bytes().startswith(DATA)

        if is_wanted:
            ctl(alpha, "undelete", "db", f"--id={stray['id']}")
            wait_listed(alpha, "db", lambda volume: "--lose-data" in volume["next"])
            ctl(beta, "promote", "db", "--lose-data", "db")
        else:
            follow(nodes, stray["next"], 2)
            assert [each["node"] for each in kept_by(alpha, "db")] == ["beta"]
            ctl(alpha, "undelete", "db", "--lose-data")
        volume = wait_listed(alpha, "db", lambda volume: volume["level"] == "ok")
        assert transfer(nodes[volume["primary"]], "db") == DATA
        assert not cluster_of(alpha)["strays"]

        # A removed node that returns publishes the purge that the others have forgotten.
        publish(nodes.voters, {ENTRIES + tombstone.key: encoding.encode(tombstone)})
        assert listed(beta, "db") and transfer(nodes[volume["primary"]], "db") == DATA
