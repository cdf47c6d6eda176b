"""A daemon of a pair without etcd decides at its start whether its machine is the node."""

import json

import pytest

from tests.support.cloning import held_back, running_clone
from tests.support.daemon import PORTS, wait_for
from tests.support.pair import Pair


@pytest.fixture
def pair():
    with Pair.make() as pair:
        pair.start_in_sync(primary=pair.alpha)
        yield pair


def pretend_other_hardware(node):
    """Change the record, so that this machine is not the one on which the node has run."""
    path = node.state_dir / "machine.json"
    record = json.loads(path.read_text())
    # In a container, no other hardware makes a stranger.
    record["is_elsewhere"] = not record["hardware"]["cards"]
    record["hardware"] = {"product_id": "former", "cards": ["02:00:00:00:00:00"]}
    path.write_text(json.dumps(record))


def test_a_clone_stays_held_back_when_its_original_dies(pair):
    with running_clone(pair.alpha) as clone:
        for node in pair.nodes:
            wait_for(lambda node=node: node.status()["strangers"], what="the clone is named")
        pair.alpha.kill()
        assert clone.stop() == 0
        clone.start()
        assert held_back(clone) == "STRANGER"
        assert not clone.nbd_socket.exists()


@pytest.mark.slow
def test_a_node_with_an_edited_address_is_no_stranger(pair):
    pair.beta.stop()
    pair.beta.peer_port = PORTS.take()
    pair.beta.write_config()
    pair.beta.start()
    assert held_back(pair.beta) is None


@pytest.mark.slow
def test_a_node_on_other_hardware_at_another_address_starts_when_its_peer_dials_it(pair):
    pair.beta.stop()
    pretend_other_hardware(pair.beta)
    pair.beta.peer_port = PORTS.take()
    pair.beta.write_config()
    pair.beta.start()
    assert held_back(pair.beta) == "STRANGER"
    pair.alpha.peer = ("beta", pair.beta.peer_port)
    pair.alpha.write_config()
    pair.alpha.ctl_ok("config", "reload")
    wait_for(lambda: held_back(pair.beta) is None)
    pair.wait_in_sync()


@pytest.mark.slow
def test_a_stranger_starts_when_a_reload_gives_it_the_address_back(pair):
    pair.beta.stop()
    pretend_other_hardware(pair.beta)
    right = pair.beta.config_text()
    pair.beta.write_config(right.replace(f":{pair.beta.peer_port}", f":{PORTS.take()}"))
    pair.beta.start()
    assert held_back(pair.beta) == "STRANGER"
    pair.beta.write_config(right)
    pair.beta.ctl_ok("config", "reload")
    wait_for(lambda: held_back(pair.beta) is None)
    pair.wait_in_sync()


@pytest.mark.slow
def test_an_address_from_a_reload_is_recorded(pair):
    pair.beta.peer_port = PORTS.take()
    pair.beta.write_config()
    pair.beta.ctl_ok("config", "reload")
    wait_for(
        lambda: f":{pair.beta.peer_port}" in (pair.beta.state_dir / "machine.json").read_text()
    )
