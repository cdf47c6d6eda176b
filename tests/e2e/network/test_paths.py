"""A pair without etcd, whose files give the peer two addresses."""

import json

import pytest

from tests.support.daemon import PORTS, ROOT, wait_for
from tests.support.pair import Pair
from tests.support.released import RELEASE_0_5, released_tree
from tests.support.web import get, with_page
from tests.support.wire import CountingProxy

pytestmark = pytest.mark.slow


def paths(node):
    return [(each["state"], each["volumes"]) for each in node.status()["paths"]]


def prefer(pair, port):
    """Give alpha a better address for beta. Beta cannot dial, so alpha knows the path in use."""
    pair.beta.peer = ("alpha", PORTS.take())
    pair.beta.write_config()
    direct = f'"127.0.0.1:{pair.beta.peer_port}"'
    both = f'addresses = ["127.0.0.1:{port}", {direct}]'
    pair.alpha.write_config(pair.alpha.config_path.read_text().replace(f"address = {direct}", both))


@pytest.mark.parametrize("is_old", [False, True])
def test_a_dead_path_is_reported_and_used_again_after_its_repair(is_old):
    port = PORTS.take()
    with Pair.make() as pair, CountingProxy(port, pair.beta.peer_port) as wire:
        pair.beta.root = released_tree(RELEASE_0_5) if is_old else ROOT
        pair.alpha.timeouts = {"peer_timeout_s": 1, "ping_interval_s": 0.2}
        pair.alpha.write_config()
        prefer(pair, port)
        pair.start_in_sync()
        wait_for(lambda: paths(pair.alpha) == [("up", ["r0"]), ("up", [])])
        wire.part()
        wait_for(lambda: paths(pair.alpha) == [("down", []), ("up", ["r0"])])
        assert pair.alpha.ctl("status", "--check").returncode == 10
        wire.heal()
        wait_for(lambda: paths(pair.alpha) == [("up", ["r0"]), ("up", [])], 60)


def test_the_page_shows_each_path():
    with Pair.make() as pair:
        url = with_page(pair.alpha)
        prefer(pair, PORTS.take())
        pair.start_in_sync()
        wait_for(lambda: paths(pair.alpha) == [("down", []), ("up", ["r0"])])
        with get(f"{url}live") as response:
            view = next(each["view"] for each in map(json.loads, response) if "view" in each)
        assert [row["level"] for row in view["paths"]["rows"]] == ["degraded", "ok"]
        assert "r0" in view["paths"]["rows"][1]["cells"][-1]
