"""`cluster init`, and what `replace` and `rebuild` do without etcd."""

import ssl
import stat
import subprocess
import tarfile

import pytest

from repl.cli.main import main
from repl.cluster.setup import bundle, files
from repl.cluster.setup.voter import election_timeout_ms
from repl.config.settings import load_config
from repl.system.tls.ca import check_issued
from tests.cluster.setup.conftest import MACHINES
from tests.support.cluster import contents, done, refusal

PAIR = MACHINES[:2]


def extracted(folder, name, root):
    """Unpack a bundle as a machine without this project would."""
    root.mkdir(exist_ok=True)
    subprocess.run(["tar", "-xf", folder / f"{name}.tgz", "-C", root], check=True)
    return root


@pytest.mark.parametrize(
    "machines",
    [
        MACHINES,
        ("db.example=fd00::1", "db_2=[FD00:0::2]", "3=fd00::3"),
        ("witness=127.0.0.1", "b=127.0.0.2", "alpha=127.0.0.3"),
    ],
)
def test_both_nodes_get_a_valid_configuration_with_one_arbiter(tmp_path, machines):
    names = [each.partition("=")[0] for each in machines]
    made = done("init", tmp_path / "c", *machines, "--volume", "r.0=1GiB", "--lease", "500ms")
    assert list(made["bundles"]) == names
    first, second = (
        load_config(extracted(tmp_path / "c", name, tmp_path / name) / files.CONFIGURATION)
        for name in names[:2]
    )
    for node, peer in ((first, second), (second, first)):
        assert node.tls is not None and not node.node.insecure
        assert node.peers[peer.node.name].addresses == (peer.node.listen,)
        assert node.volumes["r.0"].peers == (peer.node.name,)
        assert (node.failover.engine, node.failover.lease_s) == ("etcd", 0.5)
    assert first.failover.arbiter_id == second.failover.arbiter_id


def test_two_machines_are_a_manual_pair_with_tls(tmp_path, root):
    assert done("init", tmp_path / "c", *PAIR)["engine"] == "manual"
    config = load_config(extracted(tmp_path / "c", "beta", root) / files.CONFIGURATION)
    assert config.failover.engine == "manual" and config.tls is not None
    assert not [name for name in contents(root) if "voter" in name]


def test_witness_gets_only_its_voter(folder, root):
    installed = contents(extracted(folder, "witness", root))
    assert all("voter" in name for name in installed.keys() - {files.DESCRIPTION})


def test_keys_are_private_and_no_bundle_holds_another_key_than_its_own(folder):
    keys = {path: path.read_bytes() for path in folder.rglob("*.key")}
    assert len(keys) == 3 + 4
    for path in (*keys, *folder.glob("*.tgz")):
        assert stat.S_IMODE(path.stat().st_mode) == 0o600
    for name in ("alpha", "beta", "witness"):
        with tarfile.open(folder / f"{name}.tgz") as archive:
            held = {archive.extractfile(each).read(): each.mode for each in archive}
        secret = {data: mode for data, mode in held.items() if b"PRIVATE KEY" in data}
        assert secret == {data: 0o600 for path, data in keys.items() if path.stem == name}


def test_certificate_for_replication_is_worthless_to_the_voters(folder):
    held = contents(folder)
    own = held["nodes/alpha.crt"], held["nodes/alpha.key"]
    check_issued(*own, held["nodes/ca.crt"], "10.0.0.1")
    with pytest.raises(ValueError, match="another CA"):
        check_issued(*own, held["voters/ca.crt"], "10.0.0.1")


def test_voters_certificate_passes_strict_verification(folder):
    client = ssl.create_default_context(cafile=folder / "voters/ca.crt")
    client.verify_flags |= ssl.VERIFY_X509_STRICT
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server.load_cert_chain(folder / "voters/beta.crt", folder / "voters/beta.key")
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    asking = client.wrap_bio(down, up, server_hostname="10.0.0.2")
    for side in (asking, server.wrap_bio(up, down, server_side=True)):
        with pytest.raises(ssl.SSLWantReadError):
            side.do_handshake()
    asking.do_handshake()
    assert ("IP Address", "10.0.0.2") in asking.getpeercert()["subjectAltName"]


@pytest.mark.parametrize("lease_s", [0.5, 0.7, 1, 2, 30])
def test_two_rounds_of_an_election_fit_into_the_wait_before_a_takeover(lease_s):
    assert 2 * 2 * election_timeout_ms(lease_s) <= 1000 * (lease_s + min(1, lease_s))


@pytest.mark.parametrize(
    "arguments",
    [
        (),
        MACHINES[:1],
        (*MACHINES, "fourth=10.0.0.4"),
        *(
            (*PAIR, witness)
            for witness in (
                *("alpha=10.0.0.3", "Alpha=10.0.0.3", "w=10.0.0.1", "w=::ffff:10.0.0.1"),
                *("w", "w=", "=10.0.0.3", "../w=10.0.0.3", "w;id=10.0.0.3", "wü=10.0.0.3"),
                *("ca=10.0.0.3", "10.0.0.3=10.0.0.3", "w=example.org", "w=10.0.0.3:7790"),
                *("w=0.0.0.0", "w=224.0.0.1", "w=fe80::1", "w=fd00::1%eth0", "w=127.0.0.1"),
            )
        ),
        *((*MACHINES, "--lease", lease) for lease in ("0.1", "31", "nan", "soon")),
        (*PAIR, "--lease", "1s"),
        *((*PAIR, "--volume", each) for each in ("r0", "r0=1", "r0=1Q", "r0=65TiB", "a/b=1GiB")),
        (*PAIR, "--volume", "r0=1GiB", "--volume", "r0=2GiB"),
        *(
            (*PAIR, "--volume", "r0=1GiB", "--mount", each)
            for each in ("r1=/srv", "r0=srv", "r0=/", "r0=/srv/../..", "r0=/a\nb")
        ),
    ],
    ids=" ".join,
)
def test_invalid_arguments_write_nothing(tmp_path, arguments):
    assert refusal("init", tmp_path / "c", *arguments) == "USAGE"
    assert not (tmp_path / "c").exists()


def test_directory_in_use_is_left_alone(folder):
    before = contents(folder)
    assert refusal("init", folder, *PAIR) == "CLUSTER_EXISTS"
    assert refusal("init", folder / "nodes", *PAIR) == "CLUSTER_EXISTS"
    assert refusal("init", folder / "alpha.tgz", *PAIR) == "CLUSTER_FILE"
    with files.locked(folder):
        assert refusal("rebuild", "--dir", folder) == "CLUSTER_BUSY"
    assert contents(folder) == before


@pytest.mark.parametrize(
    "arguments",
    [
        ("replace", "gamma"),
        ("replace", "beta=10.0.0.1"),
        ("replace", "beta=nowhere"),
        ("rebuild", "gamma=10.0.0.4"),
        ("rebuild", "beta"),
    ],
    ids=" ".join,
)
def test_invalid_renewal_changes_nothing(folder, arguments):
    before = contents(folder)
    assert refusal(*arguments, "--dir", folder) == "USAGE"
    assert contents(folder) == before


@pytest.mark.parametrize("name", ["cluster.json", "voters/ca.key", "nodes/alpha.crt"])
@pytest.mark.parametrize("is_missing", [True, False])
def test_damaged_directory_is_refused(folder, name, is_missing):
    (folder / name).write_text("damaged")
    if is_missing:
        (folder / name).unlink()
    before = contents(folder)
    assert refusal("rebuild", "beta=10.0.0.4", "--dir", folder) == "CLUSTER_DIRECTORY"
    assert contents(folder) == before


def test_replacing_a_node_names_the_files_that_its_bundle_may_lack(tmp_path, capsys):
    done("init", tmp_path, *PAIR)
    assert main(["cluster", "replace", "beta", "--dir", str(tmp_path)]) == 0
    assert files.FRAGMENTS in capsys.readouterr().err


def test_replacing_a_node_of_a_manual_pair_renews_only_its_certificate(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    done("init", ".", *PAIR)

    def credentials(name):
        return bundle.unpack((tmp_path / f"{name}.tgz").read_bytes()).credentials

    alpha, beta = credentials("alpha"), credentials("beta")
    assert list(done("replace", "beta")["bundles"]) == ["beta"]
    assert credentials("alpha") == alpha and credentials("beta") != beta
    assert list(done("replace", "beta=10.0.0.4")["bundles"]) == ["beta", "alpha"]
    assert refusal("rebuild") == "USAGE"
