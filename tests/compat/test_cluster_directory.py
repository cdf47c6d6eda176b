"""The cluster directories that the releases wrote still serve the `replctl cluster` commands.

The commands see a clock that a test sets, so the real date does not matter.
"""

import datetime
import subprocess
from types import SimpleNamespace

import pytest

from repl.cluster.setup import bundle, directory, files, join, pki
from repl.config.settings import load_config
from repl.system.tls.ca import check_issued, names_of_pem, validity_of_pem
from tests.compat.make_stored import CLUSTERS, cluster_archive
from tests.support.cluster import contents, done, refusal
from tests.support.released import RELEASE_0_2, RELEASE_0_3, RELEASE_0_4, RELEASE_0_5

NODES = ("alpha", "beta")


@pytest.fixture(params=[RELEASE_0_2, RELEASE_0_3, RELEASE_0_4, RELEASE_0_5])
def unpack(request, tmp_path, monkeypatch):
    """Return a function that unpacks a stored directory, so many days after it was written."""

    def unpack(name, days=1):
        archive = cluster_archive(request.param, name)
        subprocess.run(["tar", "--no-same-owner", "-xpf", archive, "-C", tmp_path], check=True)
        folder = tmp_path / "cluster"
        written, _ = validity_of_pem((folder / "nodes/ca.crt").read_bytes())
        clock = SimpleNamespace(now=lambda _zone: written + datetime.timedelta(days=days))
        stand_in = SimpleNamespace(**vars(datetime) | {"datetime": clock})
        for module in (directory, join, pki):
            monkeypatch.setattr(module, "datetime", stand_in)
        return folder

    return unpack


def credentials(folder, name):
    return bundle.unpack((folder / f"{name}.tgz").read_bytes()).credentials


def assert_bundles_install(folder, root, *options):
    """Join every bundle into an image, and check what the nodes get."""
    for path in folder.glob("*.tgz"):
        assert done("join", path, "--root", root / path.stem, *options)["machine"] == path.stem
    for name, peer in (NODES, NODES[::-1]):
        config = load_config(root / name / files.CONFIGURATION)
        assert config.node.name == name and config.volumes["r0"].peers == (peer,)
        assert config.failover.engine == ("etcd" if (folder / "voters").exists() else "manual")
        certificate, key, _ = files.tls_names(files.NODE_TLS, name)
        own, peers = contents(root / name), contents(root / peer)
        trusted = peers[files.tls_names(files.NODE_TLS, peer)[2]]
        check_issued(own[certificate], own[key], trusted, name)
        assert "storage.example" in names_of_pem(own[certificate])[0]


@pytest.mark.parametrize("name", CLUSTERS)
def test_stored_bundles_install_and_their_renewal_installs_over_them(unpack, tmp_path, name):
    folder = unpack(name)
    assert_bundles_install(folder, tmp_path / "root")
    before = contents(folder)
    done("renew", "--dir", folder)
    after = contents(folder)
    assert after["nodes/ca.crt"] == before["nodes/ca.crt"]
    assert after["nodes/alpha.crt"] != before["nodes/alpha.crt"]
    assert_bundles_install(folder, tmp_path / "root", "--overwrite")


@pytest.mark.parametrize("name", CLUSTERS)
@pytest.mark.parametrize("days", [1, 36500], ids=["valid", "expired"])
def test_stored_authorities_are_rotated(unpack, tmp_path, name, days):
    folder = unpack(name, days)
    if days > 1:
        assert refusal("renew", "--dir", folder) == "TLS_AUTHORITY_EXPIRED"
    old = (folder / "nodes/ca.crt").read_bytes()
    for command in (["rotate"], ["renew"], ["rotate", "--finish"]):
        done(*command, "--dir", folder)
    assert old not in (folder / "nodes/ca.crt").read_bytes()
    assert_bundles_install(folder, tmp_path / "root")


def test_voters_of_a_stored_cluster_are_rebuilt(unpack, tmp_path):
    folder = unpack("witness")
    alpha, witness = credentials(folder, "alpha"), credentials(folder, "witness")
    done("rebuild", "witness=192.0.2.4", "--dir", folder)
    assert credentials(folder, "alpha") == alpha and credentials(folder, "witness") != witness
    assert_bundles_install(folder, tmp_path / "root")
    config = load_config(tmp_path / "root/alpha" / files.CONFIGURATION)
    assert config.failover.lease_s == 3 and "192.0.2.4" in str(config.failover.endpoints)


def test_node_of_a_stored_cluster_is_replaced(unpack, tmp_path):
    folder = unpack("manual")  # with a witness, the command would contact the voters
    alpha, beta = credentials(folder, "alpha"), credentials(folder, "beta")
    assert list(done("replace", "beta", "--dir", folder)["bundles"]) == ["beta"]
    assert credentials(folder, "alpha") == alpha and credentials(folder, "beta") != beta
    assert_bundles_install(folder, tmp_path / "root")
