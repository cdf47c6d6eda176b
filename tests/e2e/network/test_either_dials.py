"""One working direction is enough to connect, and the last release is not disturbed by that."""

import pytest

from tests.e2e.judging import assert_no_error_reached, assert_promises_kept
from tests.support.certificates import make_released_certificates
from tests.support.daemon import PORTS, VolumeSpec, wait_for
from tests.support.ledger_client import LedgerClient
from tests.support.pair import Pair
from tests.support.released import released_tree

slow = pytest.mark.slow


def configure(pair, has_tls):
    folder = make_released_certificates(pair.folder / "tls", "alpha", "beta") if has_tls else None
    for node in pair.nodes:
        node.tls_folder = folder
        node.write_config()


def connections(node):
    return len(node.events("PEER_CONNECTED") + node.events("PEER_REFUSED"))


@pytest.mark.parametrize(
    ("moved", "has_tls"),
    [
        ("beta", True),
        pytest.param("beta", False, marks=slow),
        pytest.param("alpha", True, marks=slow),
    ],
)
@pytest.mark.covers("field/moved-node")
def test_node_at_a_new_address_replicates_and_forwards(ledger, moved, has_tls):
    with Pair.make((VolumeSpec(options=('export = "any"',)),)) as pair:
        node = getattr(pair, moved)
        node.peer_port = PORTS.take()
        configure(pair, has_tls)
        primary = pair.other(node)
        pair.start_in_sync(primary=primary)
        with LedgerClient(ledger, node.uri(), flush_every=50) as client:
            client.wait_acknowledged(200)
        assert_no_error_reached(client)
        assert_promises_kept(pair, primary, ledger)
        assert [each.peer_of()["link_problem"] for each in pair.nodes] == [None, None]


@slow
@pytest.mark.parametrize(
    ("old", "has_tls"), [("alpha", False), ("beta", True), (None, False), (None, True)]
)
def test_each_restart_costs_one_connection(pair, ledger, old, has_tls):
    if old is not None:
        getattr(pair, old).root = released_tree()
    configure(pair, has_tls)
    pair.start_in_sync()
    for node in pair.nodes:
        other = pair.other(node)
        before = connections(other)
        node.kill()
        other.wait_alone()
        absent = "connecting" if other is pair.alpha else "disconnected"  # as in release 0.1.0
        other.wait_volume(lambda v, s=absent: v["peers"][0]["connection_state"] == s, absent)
        node.start()
        pair.wait_in_sync()
        assert connections(other) == before + 1
    pair.alpha.promote()
    with LedgerClient(ledger, pair.alpha.uri(), flush_every=50) as client:
        client.wait_acknowledged(200)
    assert_promises_kept(pair, pair.alpha, ledger)


@slow
@pytest.mark.parametrize("has_tls", [False, True])
def test_release_that_takes_no_offer_is_named_and_connects_once_corrected(pair, has_tls):
    pair.alpha.root, right = released_tree(), pair.alpha.peer
    pair.alpha.peer = ("beta", PORTS.take())
    configure(pair, has_tls)
    pair.start()
    wait_for(lambda: pair.beta.link_code() == "LINK_CLOSED", what="alpha closes beta's offers")
    pair.alpha.stop()
    pair.alpha.peer = right
    pair.alpha.write_config()
    pair.alpha.start()
    pair.wait_in_sync()
