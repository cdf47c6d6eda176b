"""`replctl` on a node without a replica of the volume, and on one that lacks a peer's volume."""

import json

import pytest

from repl.api.client import Client
from repl.api.commands import Connect
from repl.messages.errors import ReplError
from tests.e2e.cluster.test_commands import start
from tests.support.daemon import MIB, VolumeSpec, wait_for
from tests.support.etcd import wait_ready
from tests.support.nodes import Nodes
from tests.support.pair import Pair

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def running():
    with Nodes.make(3, tls=True, lease_s=2) as nodes:
        done(start(nodes)[2], "create", "r0", "8MiB", "--nodes", "alpha,beta")
        yield nodes


@pytest.fixture
def nodes(running):
    running.start()
    wait_ready(Pair(running.folder, running["alpha"], running["beta"]))
    return running


def result(node, *arguments):
    return json.loads(node.ctl("--json", *map(str, arguments)).stdout)


def done(node, *arguments):
    return json.loads(node.ctl_ok("--json", *map(str, arguments)))


def test_status_and_wait_show_a_node_with_a_replica(nodes):
    gamma = nodes["gamma"]
    status = done(gamma, "status", "r0")
    assert status["node"] in ("alpha", "beta")
    assert [each["name"] for each in status["volumes"]] == ["r0"]
    assert done(gamma, "status")["volumes"] == []
    done(gamma, "status", "r0", "--check")
    done(gamma, "failover", "status", "r0")
    done(gamma, "wait", "r0", "--for", "in-sync")
    assert result(gamma, "status", "r9")["error"]["code"] == "NO_SUCH_VOLUME"


def test_grow_snapshots_verify_and_switch_work(nodes):
    alpha, beta, gamma = nodes
    done(gamma, "volume", "grow", "r0", "+4MiB")
    assert alpha.volume()["size_bytes"] == beta.volume()["size_bytes"] == 12 * MIB
    done(gamma, "snapshot", "create", "r0", "one")
    assert [each["name"] for each in done(gamma, "snapshot", "list", "r0")["snapshots"]] == ["one"]
    done(gamma, "snapshot", "rollback", "r0", "one", "--confirm", "r0")
    done(gamma, "snapshot", "delete", "r0", "one")
    assert done(gamma, "verify", "r0")["complete"]
    repair = result(gamma, "verify", "r0", "--repair", "--from", "alpha", "--confirm", "r0")
    assert repair["error"]["code"] == "NOTHING_TO_REPAIR"
    for node in (beta, alpha):
        assert done(gamma, "switch", "r0", "--to", node.name)["primary"] == node.name
        assert node.volume()["serving"]


@pytest.mark.parametrize(
    "command",
    [
        "promote r0",
        "promote r0 --peer-dead alpha --lose-data r0",
        "demote r0",
        "volume stop r0",
        "volume adopt r0 --discard --confirm r0",
        "volume remove r0 --confirm r0",
        "resync r0 --full --from alpha",
        "verify r0 --alone",
        "undo list r0",
        "events r0",
        "wait r0 --for primary",
    ],
)
def test_a_command_for_this_nodes_replica_is_refused(nodes, command):
    error = result(nodes["gamma"], *command.split())["error"]
    assert error["code"] == "NO_REPLICA_HERE"
    assert "alpha" in error["next"] and "beta" in error["next"]


def test_a_backup_is_made_by_the_secondary_or_else_by_the_primary(nodes, tmp_path):
    alpha, beta, gamma = nodes
    done(gamma, "switch", "r0", "--to", "alpha")
    done(gamma, "backup", "init", tmp_path / "store", "--no-key")
    create = ("backup", "create", "r0", tmp_path / "store")
    wait_ready(Pair(nodes.folder, alpha, beta))
    assert done(gamma, *create)["node"] == "beta"
    assert result(gamma, *create, "--here")["error"]["code"] == "NO_REPLICA_HERE"
    beta.stop()
    assert done(gamma, *create)["node"] == "alpha"


def test_relayed_advice_names_the_node_that_gives_it(nodes):
    gamma = nodes["gamma"]
    done(nodes["beta"], "volume", "stop", "r0")
    done(nodes["alpha"], "volume", "stop", "r0")
    try:
        status = done(gamma, "status", "r0")
        refusal = result(gamma, "snapshot", "list", "r0")["error"]
        timeout = result(gamma, "wait", "r0", "--for", "in-sync", "--timeout", "1s")["error"]
        text = gamma.ctl_ok("status", "r0")
    finally:
        done(nodes["alpha"], "volume", "start", "r0")
        done(nodes["beta"], "volume", "start", "r0")
    for each in (status["volumes"][0], refusal, timeout):
        step = each["next_steps"][0]
        assert step["command"] == "replctl volume start r0"
        assert step["node"] in ("alpha", "beta")
    assert f"on {status['node']}:  replctl volume start r0" in text


def test_the_next_node_answers_for_a_dead_one(nodes):
    alpha, beta, gamma = nodes
    alpha.kill()
    beta.wait_primary()
    assert Client(str(gamma.control)).volume("r0")["answered_by"] == "beta"
    done(gamma, "snapshot", "create", "r0", "alone")
    beta.kill()
    assert result(gamma, "snapshot", "list", "r0")["error"]["code"] == "NODE_UNREACHABLE"
    with pytest.raises(ReplError) as refusal:
        Client(str(gamma.control)).run(Connect(), "r0")
    assert refusal.value.code == "NO_REPLICA_HERE"


def test_a_node_is_not_ok_while_it_lacks_a_volume_of_its_peer():
    with Pair.make((VolumeSpec("r0", MIB), VolumeSpec("r1", MIB))) as pair:
        pair.beta.volumes, both = pair.beta.volumes[:1], pair.beta.volumes
        pair.beta.write_config()
        pair.start_in_sync(pair.alpha)
        (problem,) = wait_for(lambda: pair.beta.status()["missing_volumes"])
        assert problem["code"] == "LINK_UNKNOWN_VOLUME" and "r1" in problem["why"]
        assert pair.beta.ctl("status", "--check").returncode == 10
        pair.beta.volumes = both
        pair.beta.write_config()
        pair.beta.ctl_ok("config", "reload")
        assert not pair.beta.status()["missing_volumes"]
