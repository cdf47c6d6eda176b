"""The `cluster` commands for nodes with several addresses."""

import pytest

from repl.cluster.setup import bundle, files
from repl.cluster.setup.plan import make_plan
from repl.config.settings import load_config
from repl.messages.errors import ConfigInvalid
from tests.cluster.setup.test_add import format_of, joined
from tests.support.cluster import contents, done, refusal

PAIR = ("alpha=10.0.1.1,10.0.0.1", "beta=10.0.1.2,10.0.0.2")


def hosts(addresses):
    return [each.host for each in addresses]


def test_etcd_uses_the_last_address(tmp_path, root):
    done("init", tmp_path / "two", *PAIR, "witness=10.0.0.3")
    alpha = joined(tmp_path / "two", "alpha", root)
    assert hosts(alpha.node.addresses) == ["10.0.1.1", "10.0.0.1"]
    assert alpha.failover.endpoints[0].address.host == alpha.node.listen.host == "10.0.0.1"


def test_a_further_address_restarts_nothing(folder, root):
    joined(folder, "alpha", root)
    done("add", "alpha=10.0.0.1,10.0.1.1", "--dir", folder)
    plan = make_plan(bundle.unpack((folder / "alpha.tgz").read_bytes()), root, lambda: None)
    assert plan.reloads and not any(plan.units.values())
    assert list(plan.writes) == [files.CONFIGURATION]


def test_a_cluster_without_further_addresses_has_its_old_format_again(folder):
    done("add", PAIR[0], "--dir", folder)
    assert format_of(folder) == 3
    done("add", "alpha=10.0.0.1", "--dir", folder)
    assert format_of(folder) == 1


def test_a_pair_without_etcd_has_the_peers_addresses_in_its_files(tmp_path, root):
    folder = tmp_path / "pair"
    done("init", folder, *PAIR)
    assert hosts(joined(folder, "alpha", root).peers["beta"].addresses) == ["10.0.1.2", "10.0.0.2"]
    done("add", "beta=10.0.0.2", "--dir", folder)
    assert hosts(joined(folder, "alpha", root, "--overwrite").peers["beta"].addresses) == [
        "10.0.0.2"
    ]


def test_a_new_main_address_keeps_the_others(folder, root):
    done("add", PAIR[0], "--dir", folder)
    done("rebuild", "alpha=10.0.0.9", "--dir", folder)
    assert hosts(joined(folder, "alpha", root).node.addresses) == ["10.0.1.1", "10.0.0.9"]


@pytest.mark.parametrize(
    "machine",
    [
        "beta=10.0.1.1,10.0.0.2",
        "gamma=10.0.1.1",
        "beta=10.0.1.2,10.0.2.2",
        "beta=10.0.0.2,10.0.0.2",
        "beta=10.0.0.2,",
        "beta=127.0.0.2,10.0.0.2",
        "beta=10.0.4.2,10.0.3.2,10.0.2.2,10.0.1.2,10.0.0.2",
    ],
)
def test_a_bad_list_changes_nothing(folder, machine):
    done("add", PAIR[0], "--dir", folder)
    before = contents(folder)
    assert refusal("add", machine, "--dir", folder)
    assert contents(folder) == before


def test_a_witness_has_one_address(tmp_path):
    assert refusal("init", tmp_path / "two", *PAIR, "witness=10.0.1.3,10.0.0.3")


@pytest.mark.parametrize(
    "addresses",
    [["10.0.1.1"], ["10.0.0.1", "10.0.0.2"], ["10.0.0.1", "0.0.0.0"], ["10.0.0.1", "10.0.0.1"]],
)
def test_a_bad_list_in_the_file_is_refused(folder, root, addresses):
    joined(folder, "alpha", root)
    path = root / files.CONFIGURATION
    path.write_text(path.read_text().replace("[node]\n", f"[node]\naddresses = {addresses}\n"))
    with pytest.raises(ConfigInvalid) as caught:
        load_config(path)
    assert "node.addresses" in caught.value.why
