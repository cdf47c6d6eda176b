"""Renewing certificates and changing the CA, judged by `openssl verify`."""

import datetime
import json
import shutil
import stat
import subprocess

import pytest

from repl.cli.main import main
from repl.system.tls.ca import names_of_pem, split_pem, validity_of_pem
from repl.system.tls.files import Contexts, TlsFiles, problem_of
from tests.support import cluster
from tests.support.certificates import (
    make_authority,
    make_certificates,
    make_client,
    make_released_certificates,
)
from tests.support.cluster import contents

CERTIFICATES = ("alpha.crt", "beta.crt", "backup/client-cert.pem")


@pytest.fixture
def tls(capsys):
    def run(*words):
        capsys.readouterr()
        main(["--json", "tls", *map(str, words)])
        result = json.loads(capsys.readouterr().out)
        return result["error"]["code"] if "error" in result else result

    return run


@pytest.fixture
def folder(tmp_path):
    made = make_certificates(tmp_path / "pki", "alpha", "beta")
    make_client(made, "backup")
    return made


def verifies(authority, *certificates, strict=True):
    command = ["openssl", "verify", *["-x509_strict"] * strict, "-CAfile", authority]
    return subprocess.run([*command, *certificates], capture_output=True).returncode == 0


def until(path):
    return validity_of_pem(path.read_bytes())[1]


def test_renewal_keeps_the_names_and_changes_the_keys(folder, tls):
    before = contents(folder)
    names = names_of_pem((folder / "alpha.crt").read_bytes())[0]
    made = tls("renew", folder, "--host", "alpha=10.0.0.9")
    after = contents(folder)
    assert sum(after[name] != data for name, data in before.items()) == len(made["files"]) == 6
    assert verifies(folder / "ca.crt", *(folder / name for name in CERTIFICATES))
    shown = tls("show", folder / "alpha.crt")
    assert shown["names"] == [*names, "10.0.0.9"]
    assert shown["fingerprint"] == made["fingerprints"]["alpha"]
    assert b"Alternative" not in subprocess.check_output(
        ["openssl", "x509", "-text", "-in", folder / "backup/client-cert.pem"]
    ), "a client must not become a node"
    for key in ("alpha.key", "backup/client-key.pem"):
        assert stat.S_IMODE((folder / key).stat().st_mode) == 0o600
    assert [each["file"] for each in tls("show", folder)["certificates"]] == [
        "ca.crt",
        *CERTIFICATES,
    ]


@pytest.mark.parametrize(
    "words",
    [("gamma",), ("alpha", "../x"), ("alpha", "--host", "alpha=beta"), ("--host", "backup=a")],
)
def test_invalid_renewal_changes_nothing(folder, tls, words):
    before = contents(folder)
    assert tls("renew", folder, *words) == "USAGE"
    assert contents(folder) == before


@pytest.mark.covers("field/expired-authority")
def test_authority_outlives_its_certificates(tmp_path, tls):
    tls("init", tmp_path / "new", "alpha", "--days", 1)
    tls("renew", tmp_path / "new")
    margin = until(tmp_path / "new/ca.crt") - until(tmp_path / "new/alpha.crt")
    assert margin > datetime.timedelta(days=3000)
    ending = make_authority(tmp_path / "ending", days_left=50)
    tls("init", ending, "alpha")
    assert until(ending / "alpha.crt") == until(ending / "ca.crt")


@pytest.mark.covers("field/expired-authority")
def test_expired_authority_is_refused_and_can_be_replaced(folder, tls):
    make_authority(folder, days_left=-1)
    before = contents(folder)
    for words in (("init", folder, "gamma"), ("client", folder, "ann"), ("renew", folder)):
        assert tls(*words) == "TLS_AUTHORITY_EXPIRED"
    assert contents(folder) == before
    tls("rotate", folder)
    tls("renew", folder)
    assert verifies(folder / "ca.crt", *(folder / name for name in CERTIFICATES))


@pytest.mark.parametrize("make", [make_certificates, make_released_certificates])
def test_every_step_of_a_rotation_accepts_the_step_before(tmp_path, tls, make):
    folder = make(tmp_path / "pki", "alpha", "beta")
    make_client(folder, "backup")
    old = shutil.copytree(folder, tmp_path / "old")
    olds, news = ([each / name for name in CERTIFICATES] for each in (old, folder))
    (folder / "ca.key").unlink()
    tls("rotate", folder)
    begun = contents(folder)
    tls("rotate", folder)
    assert tls("rotate", folder, "--finish") == "TLS_ROTATION_UNFINISHED"
    assert contents(folder) == begun
    tls("renew", folder)
    for trusted in (folder / "ca.crt", folder / "backup/ca-cert.pem"):
        assert verifies(trusted, *olds, strict=False)
        assert verifies(trusted, *news)
    tls("rotate", folder, "--finish")
    for trusted in (folder / "ca.crt", folder / "backup/ca-cert.pem"):
        assert not verifies(trusted, olds[0], strict=False)
        assert verifies(trusted, *news)


def test_rotation_that_was_interrupted_before_its_key_can_be_repeated(folder, tls):
    key = (folder / "ca.key").read_bytes()
    tls("rotate", folder)
    (folder / "ca.key").write_bytes(key)
    tls("rotate", folder)
    assert len(split_pem((folder / "ca.crt").read_bytes())) == 2
    tls("renew", folder)
    assert tls("rotate", folder, "--finish")["files"]


def test_file_that_is_being_copied_is_refused_and_the_last_context_stays(folder, tls):
    tls("rotate", folder)
    files = TlsFiles(*(str(folder / name) for name in ("alpha.crt", "alpha.key", "ca.crt")))
    contexts = Contexts(files)
    whole = (folder / "ca.crt").read_bytes()
    second = whole.rindex(b"-----BEGIN")
    for name, data in [
        ("alpha.key", (folder / "beta.key").read_bytes()),
        ("alpha.key", b""),
        ("alpha.crt", (folder / "alpha.crt").read_bytes()[:300]),
        *(("ca.crt", whole[:size]) for size in (0, second + 3, second + 100, len(whole) - 3)),
    ]:
        good, before = contexts.get(server=True), (folder / name).read_bytes()
        (folder / name).write_bytes(data)
        assert problem_of(files) is not None, (name, len(data))
        assert contexts.get(server=True) is good
        (folder / name).write_bytes(before)
    tls("renew", folder)
    assert contexts.get(server=True) is not good


def test_cluster_keeps_its_floating_addresses_through_every_new_certificate(tmp_path):
    folder, machines = tmp_path / "c", ("alpha=10.0.0.1", "beta=10.0.0.2", "w=10.0.0.3")
    for host in ("beta", "a b", ""):
        assert cluster.refusal("init", folder, *machines, "--host", host) == "USAGE"
    cluster.done("init", folder, *machines, "--host", "10.0.0.9")
    old = shutil.copytree(folder, tmp_path / "old")
    cluster.done("rotate", "--dir", folder)
    assert cluster.refusal("rotate", "--finish", "--dir", folder) == "TLS_ROTATION_UNFINISHED"
    cluster.done("renew", "--dir", folder, "--host", "nas.example")
    cluster.done("rotate", "--finish", "--dir", folder)
    cluster.done("rebuild", "beta=10.0.0.4", "--dir", folder)
    names = {
        name: set(names_of_pem((folder / f"{name}.crt").read_bytes())[0])
        for name in ("nodes/beta", "voters/beta")
    }
    assert names == {
        "nodes/beta": {"beta", "10.0.0.4", "10.0.0.9", "nas.example"},
        "voters/beta": {"10.0.0.4"},
    }
    for place in ("nodes", "voters"):
        assert verifies(folder / place / "ca.crt", *(folder / place).glob("*.crt"))
        assert not verifies(folder / place / "ca.crt", old / place / "alpha.crt")


def test_client_renewed_in_a_cluster_directory_is_told_to_finish_both_cas(tmp_path, capsys):
    directory = tmp_path / "cluster"
    nodes = str(directory / "nodes")
    machines = ("alpha=10.0.0.1", "beta=10.0.0.2", "witness=10.0.0.3")
    main(["cluster", "init", str(directory), *machines])
    main(["tls", "client", nodes, "backup"])
    main(["cluster", "rotate", "--dir", str(directory)])
    capsys.readouterr()
    main(["tls", "renew", nodes, "backup"])
    said = "".join(capsys.readouterr())
    assert f"replctl cluster rotate --dir {directory} --finish" in said
    assert "tls rotate" not in said
