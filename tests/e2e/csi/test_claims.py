"""A volume keeps its claim through the wastebasket, a backup, and a node of release 0.3."""

import pytest

from repl.api.schema import ClusterStatus, conform
from repl.node.http.web.cluster import view_of_cluster
from tests.e2e.cluster.test_commands import DATA, start, transfer
from tests.support.csi import BLOCK, driver_on
from tests.support.daemon import MIB, wait_for
from tests.support.listing import cluster_of, code_of, ctl, listed, wait_listed
from tests.support.nodes import Nodes
from tests.support.released import RELEASE_0_3, released_tree

pytestmark = [pytest.mark.timeout(900)]


def provision(node, name, claim, capability=BLOCK):
    """Call the driver as the provisioner does with `--extra-create-metadata`."""
    about = {"pvc/namespace": "default", "pvc/name": claim, "pv/name": name}
    with driver_on(node) as driver:
        driver.until_done(
            "CreateVolume",
            name=name,
            capacity_range={"required_bytes": 8 * MIB},
            volume_capabilities=[capability],
            parameters={f"csi.storage.k8s.io/{key}": value for key, value in about.items()},
        )


def printed(node, *names):
    specs = (each["spec"] for each in ctl(node, "persistent-volumes", *names)["items"])
    return {each["claimRef"]["name"]: each["csi"]["volumeHandle"] for each in specs}


def test_an_undeleted_volume_has_its_claim_and_an_operator_chooses_between_two():
    with Nodes.make(2) as nodes:
        alpha, beta = start(nodes)
        provision(alpha, "old", "db")
        page = view_of_cluster(conform(ClusterStatus, cluster_of(beta)))["volumes"]
        assert page["rows"][0]["cells"][page["heads"].index("CLAIM")] == "default/db"
        assert "default/db" in beta.ctl_ok("list")
        ctl(alpha, "delete", "old", "--confirm=old")
        wait_for(lambda: "default/db" in beta.ctl_ok("list", "--deleted"))
        provision(alpha, "new", "db")
        ctl(beta, "undelete", "old")
        assert code_of(beta, "persistent-volumes") == "PVC_AMBIGUOUS"
        assert printed(beta, "old") == {"db": "old"}
        ctl(alpha, "set", "new", "--claim=")
        assert printed(beta) == {"db": "old"}
        assert code_of(beta, "persistent-volumes", "new") == "PVC_UNKNOWN"


@pytest.mark.slow
def test_a_blank_cluster_gets_the_claims_from_the_backups(tmp_path):
    store = str(tmp_path / "store")
    with Nodes.make(2) as nodes:
        alpha, _beta = start(nodes)
        provision(alpha, "pvc-1", "db")
        transfer(nodes[listed(alpha, "pvc-1")["primary"]], "pvc-1", DATA)
        ctl(alpha, "backup", "init", store, "--no-key")
        ctl(alpha, "backup", "create", "pvc-1", store)
        before = ctl(alpha, "persistent-volumes")
    with Nodes.make(2) as nodes:
        alpha, beta = start(nodes)
        assert "default/db" in alpha.ctl_ok("backup", "list", store)
        ctl(alpha, "backup", "restore", "--all", store)
        assert ctl(beta, "persistent-volumes") == before and transfer(alpha, "pvc-1") == DATA


@pytest.mark.slow
def test_a_node_of_release_0_3_loses_no_claim_and_forbids_a_degraded_creation():
    with Nodes.make(2) as nodes:
        nodes["beta"].root = released_tree(RELEASE_0_3)
        alpha, beta = start(nodes)
        provision(alpha, "a", "first")
        provision(beta, "b", "unknown")
        ctl(beta, "set", "a", "snapshots.daily=3")
        wait_listed(alpha, "a", lambda each: each["settings"])
        assert printed(alpha) == {"first": "a"}
        store = str(nodes.folder / "store")
        ctl(beta, "backup", "init", store, "--no-key")
        assert ctl(alpha, "backup", "create", "a", store, "--here")["pvc"]
        assert len(ctl(beta, "backup", "list", store)["backups"]) == 1
        beta.kill()
        assert code_of(alpha, "create", "c", "4MiB", "--allow-degraded") == "PEER_TOO_OLD"
        ctl(alpha, "set", "b", "--claim=default/second,block")
        assert printed(alpha) == {"first": "a", "second": "b"}
