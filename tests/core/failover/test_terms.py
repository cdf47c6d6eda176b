"""The fields that version 3 of the peer protocol added to HELLO and STATUS."""

import pytest

from repl.core.handshake import hello as hellos
from repl.core.wire import PeerError, Type, encode_body
from tests.core.pair_of_cores import Pair


def manual_hello():
    return hellos.to_json(Pair().alpha.session._build_hello())


def test_a_manual_node_sends_neither_field():
    assert not {"arbiter", "lease_ms"} & manual_hello().keys()


@pytest.mark.parametrize(
    ("fields", "arbiter", "lease_ms"),
    [
        ({"protocol": 2}, "", 0),
        ({"lease_ms": 100}, "", 100),
        ({"arbiter": "etcd:1", "lease_ms": 600_000}, "etcd:1", 600_000),
    ],
)
def test_the_terms_of_a_hello_are_read_and_written(fields, arbiter, lease_ms):
    body = manual_hello() | fields
    hello = hellos.from_json(body)
    assert (hello.arbiter, hello.lease_ms) == (arbiter, lease_ms)
    assert hellos.to_json(hello) == body


@pytest.mark.parametrize(
    "fields",
    [
        {"arbiter": "etcd:1"},
        {"arbiter": 7, "lease_ms": 2000},
        {"arbiter": "x" * 101, "lease_ms": 2000},
        {"lease_ms": 99},
        {"lease_ms": 600_001},
        {"lease_ms": 2000.0},
    ],
)
def test_impossible_terms_are_the_peers_error(fields):
    with pytest.raises(PeerError):
        hellos.from_json(manual_hello() | fields)


@pytest.mark.parametrize(
    "change",
    [
        {"blockers": "none"},
        {"blockers": [{"code": "X"}]},
        {"blockers": [{"code": "X", "why": "", "next": ""}] * 17},
        {"stands_back": 1},
        {"failover_paused": None},
        {"notice": "x" * 4001},
    ],
)
def test_an_impossible_report_is_the_peers_error(ready, change):
    def feed(body):
        ready.world.alpha.core.peer_frames(
            "beta", [(Type.STATUS, 0, 0, 0, 0, 0, encode_body(body))]
        )

    body = {"role": "secondary", "disk_state": "up-to-date", "blockers": []}
    body |= {"stands_back": False, "failover_paused": False}
    feed(body)
    with pytest.raises(PeerError):
        feed(body | change)


def test_a_pause_of_failover_is_no_pause_of_resyncs(ready):
    ready.play("beta pause", "expect granted", "run 3s")
    for node in ready.world.nodes.values():
        assert not node.core.state.peers[node.peer].status.throttle.paused


@pytest.mark.parametrize(("alpha_s", "beta_s"), [(0.5, 3.0), (3.0, 0.5)])
def test_the_primary_goes_by_the_lease_that_its_peer_gives(script, alpha_s, beta_s):
    script.play(f"engine alpha lease={alpha_s}", f"engine beta lease={beta_s}")
    script.play("start alpha beta", "expect ready", "etcd down alpha beta", "cut")
    script.play("run 1s", "alpha read 0 4k r1", "run 0.1s")
    assert script.ops["r1"].acked == (beta_s == 3.0)
