"""The evidence that a starting daemon gathers about its machine, which is made up here."""

import asyncio
import socket
from dataclasses import replace

import pytest

from repl.cluster.setup import home
from repl.cluster.setup.description import Machine, new_id
from repl.cluster.setup.standing import Standing
from repl.config.addresses import Address
from repl.config.settings import load_config
from repl.node.supervisor.admission.examiner import Examiner
from repl.system import machine
from repl.system.machine import Hardware
from tests.node.supervisor.services.stage import until

CONFIGURATION = """
[node]
name = "alpha"
state_dir = "{folder}"
control = "/run/repl-test/control.sock"
listen = "0.0.0.0:7790"
insecure = true

[nbd]
socket = "/run/repl-test/nbd.sock"

[peers.beta]
address = "beta.example:7790"

[volumes.r0]
size = "1MiB"
backing = "{folder}/r0.img"
peers = ["beta"]
"""


@pytest.fixture
def config(tmp_path):
    path = tmp_path / "repld.toml"
    path.write_text(CONFIGURATION.format(folder=tmp_path))
    return load_config(path)


@pytest.fixture
def start(config, monkeypatch):
    """Return a function that judges a machine with a network card and an IP address."""
    beta = (socket.AF_INET, socket.SOCK_STREAM, 0, "", ("192.0.2.2", 7790))
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_name, **_options: [beta])

    def start(card, own_host):
        monkeypatch.setattr(machine, "read_hardware", lambda: Hardware(cards=(card,)))
        monkeypatch.setattr(machine, "has_host", lambda host, _scope=0: host == own_host)
        monkeypatch.setattr(machine, "source_host", lambda _host, _scope=0: own_host)
        return asyncio.run(Examiner(config, lambda: None).examine())

    return start


def test_a_new_card_makes_no_stranger_of_a_node_that_knows_its_peer_by_name(start):
    start("old", "192.0.2.1")
    assert start("new", "192.0.2.1") is Standing.NODE


def test_a_clone_of_a_node_that_knows_its_peer_by_name_is_a_stranger(start):
    start("old", "192.0.2.1")
    assert start("new", "192.0.2.4") is Standing.STRANGER


@pytest.mark.parametrize("content", [b"", b"\0" * 200, b"[]", b'{"format": 1, "node": 7}'])
def test_a_damaged_record_makes_no_stranger(start, tmp_path, content):
    start("old", "192.0.2.1")
    (tmp_path / "machine.json").write_bytes(content)
    assert start("old", "192.0.2.1") is Standing.NODE


def test_a_bundle_that_a_running_node_has_joined_is_recorded_at_the_reload(config, monkeypatch):
    """Otherwise it would count as new if the machine returned after its replacement."""
    config = replace(config, node=replace(config.node, listen=Address("192.0.2.1", 7790)))
    bundles = [Machine("alpha", "192.0.2.1", new_id())]
    monkeypatch.setattr(home, "joined_as", lambda _config: bundles[-1])
    monkeypatch.setattr(machine, "has_host", lambda _host, _scope=0: True)

    async def run():
        examiner = Examiner(config, lambda: None)
        await examiner.examine()
        following = asyncio.create_task(examiner.follow())
        bundles.append(Machine("alpha", "192.0.2.1", new_id()))
        examiner.reconfigure(config)
        await until(lambda: home.load(config).installation_id == bundles[-1].voter_id)
        following.cancel()

    asyncio.run(run())
