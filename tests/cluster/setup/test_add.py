"""`cluster add`, and the other commands on a cluster with more than two nodes."""

import json

import pytest

from repl.cluster.setup import files, membership
from repl.config import disk_marks
from repl.config.settings import load_config
from tests.cluster.setup.conftest import MACHINES
from tests.cluster.setup.test_join import EXISTING, configure, give_voter_data
from tests.support.cluster import contents, done, refusal


def joined(folder, name, root, *options):
    done("join", folder / f"{name}.tgz", "--root", root, *options)
    return load_config(root / files.CONFIGURATION)


def format_of(folder):
    return json.loads((folder / "cluster.json").read_text())["format"]


def test_a_further_node_is_only_a_client_of_the_voters(folder, tmp_path, root):
    alpha = joined(folder, "alpha", tmp_path / "alpha")
    assert format_of(folder) == 1
    added = done("add", "gamma=10.0.0.4", "--zone", "b", "--dir", folder)
    assert list(added["bundles"]) == ["gamma"] and format_of(folder) == 2
    gamma = joined(folder, "gamma", root)
    assert gamma.cluster.zone == "b" and (root / gamma.cluster.backings[1:]).is_dir()
    assert disk_marks.check(str(root), "gamma", str(root / "srv/repl"))[0] == disk_marks.OK
    assert not gamma.peers and not gamma.volumes
    assert gamma.failover.arbiter_id == alpha.failover.arbiter_id
    assert files.VOTER_SCRIPT not in contents(root)
    assert done("join", folder / "alpha.tgz", "--root", tmp_path / "alpha")["written"] == []
    done("add", "gamma=10.0.0.4", "--dir", folder)
    assert done("join", folder / "gamma.tgz", "--root", root)["written"] == []


def test_init_can_make_the_third_machine_a_node_that_votes(tmp_path, root):
    folder = tmp_path / "three"
    done("init", folder, *MACHINES, "--three-nodes", "--zone", "witness=c", "--volume", "r0=1GiB")
    third = joined(folder, "witness", root)
    assert third.cluster.zone == "c" and not third.volumes
    assert disk_marks.check(str(root), "witness", str(root / "srv/repl"))[0] == disk_marks.OK
    assert files.VOTER_SCRIPT in contents(root)
    alpha = joined(folder, "alpha", tmp_path / "alpha")
    assert third.failover.arbiter_id == alpha.failover.arbiter_id


def test_three_nodes_need_three_machines(tmp_path):
    assert refusal("init", tmp_path / "two", *MACHINES[:2], "--three-nodes") == "USAGE"
    assert not (tmp_path / "two").exists()


def test_a_new_cluster_gets_five_voters_before_any_machine_joins(tmp_path, monkeypatch):
    async def no_voter_answers(*_arguments):
        return []

    monkeypatch.setattr(membership, "_members_or_none", no_voter_answers)
    folder = tmp_path / "five"
    done("init", folder, *MACHINES, "--three-nodes")
    done("add", "gamma=10.0.0.4", "--dir", folder)
    done("add", "delta=10.0.0.5", "--dir", folder)
    done("rebuild", "--voter", "gamma", "--voter", "delta", "--dir", folder)
    for name in ("alpha", "witness", "delta"):
        (tmp_path / name).mkdir()
        assert len(joined(folder, name, tmp_path / name).failover.endpoints) == 5
        assert files.VOTER_SCRIPT in contents(tmp_path / name)


def test_the_witness_becomes_a_node_and_keeps_its_voter(folder, root):
    done("join", folder / "witness.tgz", "--root", root)
    give_voter_data(root)
    before = {name: data for name, data in contents(root).items() if "voter" in name}
    done("add", "witness", "--dir", folder)
    assert joined(folder, "witness", root).cluster is not None
    assert before.items() <= contents(root).items()


@pytest.mark.parametrize(
    "arguments",
    [
        ("add", "gamma"),
        ("add", "gamma=10.0.0.3"),
        ("add", "beta=10.0.0.4"),
        ("add", "Beta=10.0.0.4"),
        ("add", "../gamma=10.0.0.4"),
        ("add", "gamma=127.0.0.4"),
        ("add", "gamma=10.0.0.4", "--zone", "a b"),
        ("rebuild", "--voter", "gamma"),
    ],
    ids=" ".join,
)
def test_invalid_addition_changes_nothing(folder, arguments):
    before = contents(folder)
    assert refusal(*arguments, "--dir", folder) == "USAGE"
    assert contents(folder) == before


def test_a_pair_without_voters_gets_no_third_node_and_no_zone(tmp_path):
    assert refusal("init", tmp_path, *MACHINES[:2], "--zone", "alpha=a") == "USAGE"
    done("init", tmp_path, *MACHINES[:2])
    assert refusal("add", "gamma=10.0.0.4", "--dir", tmp_path) == "USAGE"


def test_no_node_gets_a_name_that_the_others_certificates_have(tmp_path):
    done("init", tmp_path, *MACHINES, "--host", "gamma")
    assert refusal("add", "gamma=10.0.0.4", "--dir", tmp_path) == "USAGE"


def test_join_keeps_the_operators_keys_of_the_cluster_table(folder, root):
    configure(root, EXISTING + '[cluster]\nzone = "mine"\nbackings = "/data"\n')
    cluster = joined(folder, "alpha", root, "--overwrite").cluster
    assert (cluster.zone, cluster.backings, cluster.address.host) == ("mine", "/data", "10.0.0.1")
    done("rebuild", "alpha=10.0.0.9", "--dir", folder)
    assert joined(folder, "alpha", root, "--overwrite").cluster.address.host == "10.0.0.9"


def test_a_further_node_is_replaced_renewed_and_rebuilt(folder, root):
    done("add", "gamma=10.0.0.4", "--zone", "b", "--dir", folder)
    assert list(done("replace", "gamma=10.0.0.5", "--dir", folder)["bundles"]) == ["gamma"]
    for command in (["rotate"], ["renew"], ["rotate", "--finish"], ["rebuild"]):
        assert len(done(*command, "--dir", folder)["bundles"]) == 4
        gamma = joined(folder, "gamma", root, "--overwrite")
        assert (gamma.node.listen.host, gamma.cluster.zone) == ("10.0.0.5", "b")
        assert len(gamma.failover.endpoints) == 3
