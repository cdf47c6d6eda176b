"""A node that has missed a deletion keeps the volume in use, and a new volume has its name."""

import contextlib
import time

import pytest

from repl.api.client import Client
from repl.api.jobs import MakeBackup
from repl.backup.taking.run import back_up_for_daemon
from repl.messages.errors import Refused
from tests.e2e.cluster.test_backups_of_three import cluster
from tests.e2e.cluster.test_namesakes import create, read
from tests.e2e.snapshots import steps
from tests.support import libnbd
from tests.support.daemon import wait_for
from tests.support.listing import cluster_of, ctl, error_of, listed, wait_healthy

pytestmark = pytest.mark.slow


@contextlib.contextmanager
def reused_name(store):
    """Yield the nodes, and the reader of a snapshot that keeps the former `db` on beta."""
    with cluster(store, 2) as nodes, contextlib.ExitStack() as reader:
        alpha, beta = nodes["alpha"], nodes["beta"]
        create(nodes, "db")
        wait_healthy(alpha, "db")
        ctl(alpha, "switch", "db", "--to", "alpha")
        ctl(alpha, "snapshot", "create", "db", "monday")
        wait_for(lambda: steps.holders(alpha, "db") == {"monday": steps.BOTH})
        reader.enter_context(steps.connected(beta, "db@monday"))
        beta.freeze()
        try:
            wait_for(lambda: not all(each["up"] for each in cluster_of(alpha)["nodes"]))
            ctl(alpha, "delete", "db", "--confirm", "db", exit_status=6)
            ctl(alpha, "create", "db", "4MiB", "--allow-degraded")
        finally:
            beta.thaw()
        wait_for(lambda: "earlier volume" in listed(alpha, "db")["why"])
        yield nodes, reader


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    with reused_name(tmp_path_factory.mktemp("former") / "store") as (made, _reader):
        yield made


@pytest.fixture
def beta(nodes):
    return nodes["beta"]


def test_the_status_marks_the_former_volume(beta):
    assert "a former volume of this name" in beta.ctl("status").stdout


def test_the_check_names_the_former_volume(beta):
    assert "the earlier db" in ctl(beta, "status", "--check", exit_status=10)["sentence"]


@pytest.mark.parametrize("node", ["alpha", "beta"])
@pytest.mark.parametrize("words", ["status", "status db", "--json status", "failover status"])
def test_no_node_advises_to_discard_a_replica(nodes, node, words):
    shown = nodes[node].ctl(*words.split()).stdout
    assert "db" in shown
    assert "--discard" not in shown


def test_the_status_by_name_is_that_of_the_present_volume(nodes, beta):
    (shown,) = ctl(beta, "status", "db")["volumes"]
    assert shown["entry_id"] == listed(beta, "db")["id"]


def test_the_route_of_a_volume_has_the_present_one(beta):
    assert Client(str(beta.control)).volume("db")["entry_id"] == listed(beta, "db")["id"]


@pytest.mark.parametrize(
    "words",
    [
        "volume adopt db --discard --confirm db",
        "promote db",
        "connect db",
        "volume remove db --confirm db",
        "backup create db far --here",
        "attach db",
    ],
)
def test_a_command_for_the_local_replica_is_refused(beta, words):
    assert error_of(beta, *words.split())["code"] == "FORMER_VOLUME"


def test_a_backup_has_the_present_volume(nodes, beta, tmp_path):
    content = steps.write(nodes["alpha"], (0, 4096), volume="db")
    ctl(beta, "backup", "create", "db", "far")
    ctl(beta, "backup", "restore", "far", "db@latest", str(tmp_path / "image"))
    assert (tmp_path / "image").read_bytes() == content


def test_a_scheduled_turn_does_not_apply_its_rules_to_the_present_volume(nodes, beta):
    ctl(nodes["alpha"], "backup", "create", "db", "far")
    now_s = int(time.time())
    job = MakeBackup(
        "db", "run", "far", None, None, every_s=now_s - 3600, keep={"last": 1}, now_s=now_s
    )
    with pytest.raises(Refused, match="no replica of the present db"):
        back_up_for_daemon(Client(str(beta.control)), job)


def test_a_new_client_does_not_get_a_snapshot_of_the_former_volume(beta):
    with pytest.raises(libnbd.load().Error):
        steps.read(beta, "db@monday")


def test_a_restore_onto_the_former_volume_is_refused(nodes, beta):
    ctl(nodes["alpha"], "backup", "create", "db", "far")
    words = ("backup", "restore", "far", "db@latest", "--volume", "db", "--confirm", "db")
    assert error_of(beta, *words)["code"] == "FORMER_VOLUME"


def test_the_present_volume_gets_its_replica_when_the_reader_ends(tmp_path):
    with reused_name(tmp_path / "store") as (nodes, reader):
        content = steps.write(nodes["alpha"], (0, 4096), volume="db")
        reader.close()
        wait_healthy(nodes["beta"], "db")
        ctl(nodes["beta"], "switch", "db", "--to", "beta")
        assert read(nodes, "db") == content
