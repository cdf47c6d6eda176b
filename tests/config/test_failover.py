"""`[failover]` and `prefer`: what is accepted, and which key each mistake is reported under."""

import json

import pytest

from repl.cli.main import main
from tests.config.test_settings import NBD, NODE, PEER, VOLUME, load, problems, write
from tests.support.certificates import make_certificates


def endpoints(*hosts, scheme="https"):
    return f"endpoints = {[f'{scheme}://{host}' for host in hosts]}"


def config(*failover, volume=""):
    return "\n".join([NODE, NBD, PEER, VOLUME, volume, "[failover]", *failover, ""])


ETCD, CERTIFICATES = 'engine = "etcd"', 'certificates = "voter"'
PACEMAKER = 'engine = "pacemaker"'
HOSTS = [f"10.0.0.{number}:7791" for number in range(1, 9)]
THREE = endpoints(*HOSTS[:3])
LOOPBACK = endpoints("127.0.0.1:1", "127.0.0.1:2", "127.0.0.1:3", scheme="http")
USER = 'user = "repl"'
GOOD = (ETCD, THREE, CERTIFICATES)


@pytest.fixture
def folder(tmp_path):
    make_certificates(tmp_path / "voter", "alpha")
    passwords = {"password": b"p w\n", "empty": b"\n", "lines": b"p\nw", "binary": b"\xff"}
    for name, data in passwords.items():
        (tmp_path / name).write_bytes(data)
    return tmp_path


@pytest.mark.parametrize(
    "text",
    [
        config(),
        config(*GOOD),
        config(*GOOD, "lease_s = 0.5", 'prefix = "/site-2/repl"', volume='prefer = "beta"'),
        config(ETCD, CERTIFICATES, endpoints(*HOSTS[:7])),
        config(ETCD, CERTIFICATES, endpoints(*HOSTS[:4], "10.0.0.1:7792")),
        config(ETCD, CERTIFICATES, endpoints("[fd00::1]:7791", "b.example:7791", HOSTS[0])),
        config(ETCD, LOOPBACK),
        config(*GOOD, USER, 'password_file = "password"'),
        config(PACEMAKER, "lease_s = 1", "fence_after_s = 30"),
        # Switching the engine off takes one line.
        config('engine = "manual"', THREE, 'certificates = "gone"', volume='prefer = "alpha"'),
    ],
)
def test_accepted(folder, text):
    assert bool(load(folder, text).failover.arbiter_id) == (ETCD in text or PACEMAKER in text)


@pytest.mark.parametrize(
    ("text", "key"),
    [
        (config('engine = "zookeeper"'), "failover.engine"),
        (config(*GOOD, USER), "failover.password_file"),
        (config(*GOOD, 'password_file = "password"'), "failover.user"),
        (config(*GOOD, 'user = ""', 'password_file = "password"'), "failover.user"),
        *(
            (config(*GOOD, USER, f'password_file = "{name}"'), "failover.password_file")
            for name in ("missing", "empty", "lines", "binary")
        ),
        (config(PACEMAKER, USER), "failover.user"),
        (config(ETCD), "failover.endpoints"),
        (config(ETCD, CERTIFICATES, endpoints(*HOSTS[:2])), "failover.endpoints"),
        (config(ETCD, CERTIFICATES, endpoints(*HOSTS)), "failover.endpoints"),
        (config(ETCD, CERTIFICATES, endpoints(*HOSTS[:2], HOSTS[0])), "failover.endpoints"),
        (config(ETCD, CERTIFICATES, endpoints(*HOSTS[:2], HOSTS[0] + "/")), "failover.endpoints"),
        (config(ETCD, CERTIFICATES, endpoints(*HOSTS[:2], "10.0.0.1:1")), "failover.endpoints"),
        (config(ETCD, CERTIFICATES, endpoints(*HOSTS[:3], "10.0.0.1:1")), "failover.endpoints"),
        (
            config(ETCD, CERTIFICATES, endpoints("127.0.0.1:1", "127.0.0.2:1", HOSTS[0])),
            "failover.endpoints",
        ),
        (config(ETCD, endpoints(*HOSTS[:3], scheme="http")), "failover.endpoints"),
        (config(ETCD, endpoints(*HOSTS[:3], scheme="grpc")), "failover.endpoints"),
        (config(ETCD, f"endpoints = {HOSTS[:3]}"), "failover.endpoints"),
        (config(ETCD, endpoints("10.0.0.1", "10.0.0.2", "10.0.0.3")), "failover.endpoints"),
        (config(ETCD, CERTIFICATES, endpoints(*HOSTS[:2], "0.0.0.0:1")), "failover.endpoints"),
        (config(ETCD, CERTIFICATES, endpoints(*HOSTS[:2], "u@h:1/v3")), "failover.endpoints"),
        (config(ETCD, CERTIFICATES, 'endpoints = "https://10.0.0.1:7791"'), "failover.endpoints"),
        (config(ETCD, "endpoints = [1, 2, 3]"), "failover.endpoints"),
        (config(ETCD, THREE), "failover.certificates"),
        (config(ETCD, THREE, 'certificates = "gone"'), "failover.certificates"),
        (config(*GOOD, "lease_s = 0.1"), "failover.lease_s"),
        (config(*GOOD, "lease_s = 31"), "failover.lease_s"),
        (config(*GOOD, "lease_s = nan"), "failover.lease_s"),
        (config(*GOOD, "lease = 2"), "failover.lease"),
        (config(*GOOD, 'prefix = ""'), "failover.prefix"),
        (config(*GOOD, 'prefix = "a b"'), "failover.prefix"),
        (config(*GOOD, volume='prefer = "witness"'), "volumes.r0.prefer"),
        (config(*GOOD, volume='alone = "ask"'), "volumes.r0.alone"),
        (config(*GOOD, "fence_after_s = 5"), "failover.fence_after_s"),
        (config(PACEMAKER, "fence_after_s = 0"), "failover.fence_after_s"),
        (config(PACEMAKER, THREE), "failover.endpoints"),
        (config(PACEMAKER, 'prefix = "/repl"'), "failover.prefix"),
        (config(PACEMAKER, volume='prefer = "alpha"'), "volumes.r0.prefer"),
        (config(PACEMAKER, volume='start = ["unit:nfs"]'), "volumes.r0.start"),
        (config(PACEMAKER, volume='alone = "ask"'), "volumes.r0.alone"),
    ],
)
def test_mistake_is_reported_under_its_key(folder, text, key):
    assert {line.partition(":")[0] for line in problems(folder, text)} == {key}


@pytest.mark.parametrize(
    ("lines", "is_same"),
    [
        ((endpoints(*reversed(HOSTS[:3])),), True),
        ((endpoints(*(f"{host}/" for host in HOSTS[:3])), 'prefix = "/repl/"'), True),
        ((THREE, "lease_s = 5"), True),
        ((THREE, 'prefix = "/other"'), False),
        ((endpoints(*HOSTS[1:4]),), False),
    ],
)
def test_nodes_share_an_arbiter_if_they_name_the_same_records(folder, lines, is_same):
    first, second = load(folder, config(*GOOD)), load(folder, config(ETCD, CERTIFICATES, *lines))
    assert (first.failover.arbiter_id == second.failover.arbiter_id) == is_same


@pytest.mark.parametrize(
    ("lines", "warnings"),
    [
        (GOOD, 0),
        ((ETCD, LOOPBACK), 1),
        ((THREE, CERTIFICATES), 1),  # the engine was forgotten
    ],
)
def test_config_check_warns_of_voters_that_protect_nothing(folder, capsys, lines, warnings):
    text = config(*lines).replace("/srv/repl", str(folder))
    capsys.readouterr()
    assert main(["--json", "config", "check", str(write(folder, text))]) == 0
    found = json.loads(capsys.readouterr().out)["warnings"]
    assert sum(each.startswith("failover") for each in found) == warnings
