"""One file for both nodes: each finds itself, or refuses to guess."""

from __future__ import annotations

from pathlib import Path

import pytest

from repl.config.settings import Config, load_config
from repl.messages.errors import ConfigInvalid
from tests.config.test_settings import NBD, load, write
from tests.support.daemon import ROOT

SHARED = f"""{NBD}
[peers.alpha]
address = "127.0.0.1"
[peers.beta]
address = "127.0.0.2"
[volumes.r0]
size = "1G"
backing = {{ alpha = "/dev/sdb", beta = "/dev/vdb" }}
cache.beta = "writeback"
peers = ["alpha", "beta"]
"""
BETA = f"""{NBD}
[node]
name = "beta"
listen = "127.0.0.2:7790"
[peers.alpha]
address = "127.0.0.1:7790"
[volumes.r0]
size = "1GiB"
backing = "/dev/vdb"
cache = "writeback"
peers = ["alpha"]
"""


def named(name: str) -> str:
    return f'{SHARED}[node]\nname = "{name}"\n'


@pytest.fixture
def load_on(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    def load_on(host: str, text: str, node: str | None = None) -> Config:
        monkeypatch.setattr("socket.gethostname", lambda: host)
        return load_config(write(tmp_path, text), node)

    return load_on


@pytest.mark.parametrize(
    ("host", "text", "node"),
    [
        ("beta", SHARED, None),
        ("Beta.example.org", SHARED, None),
        ("db7", SHARED, "beta"),
        ("alpha", SHARED, "beta"),
        ("db7", named("beta"), None),
        ("db7", named("alpha"), "beta"),
        ("alpha", BETA, None),
        ("alpha", BETA, "beta"),
    ],
)
@pytest.mark.covers("field/one-file")
def test_node_gets_what_its_own_file_would_say(tmp_path, load_on, host, text, node) -> None:
    assert load_on(host, text, node) == load(tmp_path, BETA)


def test_value_for_one_node_leaves_the_other_its_default(load_on) -> None:
    volume = load_on("alpha", SHARED).volumes["r0"]
    assert (volume.backing, volume.cache, volume.peers) == ("/dev/sdb", "direct", ("beta",))


def test_node_with_two_addresses_listens_on_all(load_on) -> None:
    text = SHARED.replace('address = "127.0.0.2"', 'addresses = ["10.0.0.2", "10.1.0.2"]')
    config = load_on("beta", text.replace("127.0.0.1", "10.0.0.1") + "[node]\ninsecure = true")
    assert str(config.node.listen) == "[::]:7790"


@pytest.mark.parametrize(
    ("host", "text", "node", "key"),
    [
        ("db7", SHARED, None, "node.name"),
        ("beta", SHARED, "gamma", "node.name"),
        ("beta", named("alpha"), None, "node.name"),
        ("beta", BETA, "alpha", "node.name"),
        ("beta", SHARED.replace('["alpha", "beta"]', '"beta"'), None, "volumes.r0.peers"),
        ("beta", SHARED.replace('"alpha", "beta"', '"beta", "beta"'), None, "volumes.r0.peers"),
        ("beta", SHARED.replace('beta = "/dev', 'bta = "/dev'), None, "volumes.r0.backing.bta"),
    ],
)
def test_doubt_is_refused(load_on, host, text, node, key) -> None:
    with pytest.raises(ConfigInvalid) as refusal:
        load_on(host, text, node)
    assert f": {key}: " in refusal.value.why


@pytest.mark.parametrize(("node", "peer"), [("alpha", "beta"), ("beta", "alpha")])
def test_example_describes_the_pair_of_the_single_examples(node: str, peer: str) -> None:
    examples = ROOT / "deploy" / "examples"
    shared, single = (
        load_config(examples / "both.toml", node),
        load_config(examples / f"{node}.toml"),
    )
    assert (shared.peers, shared.volumes) == (single.peers, single.volumes)
    assert (shared.node.listen,) == load_config(examples / "both.toml", peer).peers[node].addresses
