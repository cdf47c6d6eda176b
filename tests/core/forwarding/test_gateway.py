"""The rules of docs/internals/forwarding.md, one interleaving at a time."""

import pytest

from repl.core.forwarding.gateway import GatewayRoute
from repl.core.forwarding.messages import Forward, Heard, Reply
from repl.core.model.lineage import Origin
from repl.core.wire import PeerError
from tests.core.forwarding.two_gateways import FLUSH, Gateways


@pytest.fixture
def both():
    return Gateways()


def test_kept_requests_go_to_the_next_primary_in_arrival_order(both):
    alpha, beta = both.sides
    beta.request("b", "write", 1)
    beta.request("b", "read", 2, writes=False)
    both.deliver()
    alpha.demote()
    both.deliver()
    beta.request("b", "later", 3)
    assert beta.gateway.route is GatewayRoute.WAITING
    both.switch(alpha, beta)
    both.run()
    assert beta.executed == beta.answered == ["write", "read", "later"]
    assert beta.gateway.replayed_total == 1


def test_write_waits_until_the_other_node_has_the_reply_to_an_overlapping_one(both):
    alpha, beta = both.sides
    beta.request("b", "old", 1)
    both.deliver()
    alpha.finish()
    alpha.request("a", "new", 1)
    alpha.request("a", "elsewhere", 2)
    assert alpha.executed == ["old", "elsewhere"]
    both.link()  # the reply is lost
    both.run()
    assert alpha.executed == ["old", "elsewhere", "old", "new"]
    assert not beta.closed


@pytest.mark.parametrize("first", ["alpha", "beta"])
def test_of_two_overlapping_writes_the_started_one_is_replayed_first(both, first):
    alpha, beta = both.sides
    for side, client in ((alpha, "a"), (beta, "b"))[:: 1 if first == "alpha" else -1]:
        side.request(client, "started" if not alpha.jobs else "queued", 1)
        both.deliver()
    both.switch(alpha, beta)
    both.run()
    assert beta.executed == ["started", "queued"]
    assert not alpha.closed and not beta.closed


def test_new_link_is_answered_only_when_the_old_ones_requests_are_finished(both):
    alpha, beta = both.sides
    beta.request("b", "slow", 1, writes=False)
    both.deliver()
    both.link()
    assert beta.gateway.route is GatewayRoute.WAITING
    alpha.finish()
    both.deliver()
    assert alpha.executed == ["slow", "slow"] and not beta.answered


def test_requests_of_a_departed_client_are_never_replayed(both):
    alpha, beta = both.sides
    beta.request("b", "sent", 1)
    beta.request("b", "queued", 1)
    beta.disconnect("b")
    assert beta.released == ["queued"]
    both.link()
    both.run()
    assert beta.released == ["queued", "sent"] and not alpha.executed


def test_first_write_waits_for_the_other_node(both):
    alpha = both.alpha
    alpha.connect("new")
    alpha.request("new", "read", 1, writes=False)
    alpha.request("new", "write", 1)
    assert alpha.executed == ["read"]
    both.cut()
    alpha.wait(10)
    assert alpha.executed == ["read"] and alpha.gateway.is_held_for_peer
    both.link()
    assert alpha.executed == ["read", "write"] and not both.beta.closed


def test_primary_removes_a_lost_member_before_it_goes_on_without_its_gateway(both):
    alpha = both.alpha
    both.cut()
    alpha.see(peer_forwards=None)
    alpha.connect("new")
    alpha.request("new", "write", 1)
    assert alpha.executed == [FLUSH]
    alpha.extend(alone=True)
    assert alpha.executed == [FLUSH, "write"]


def test_generation_that_the_peer_knows_does_not_cover_its_absence(both):
    alpha = both.alpha
    alpha.extend(alone=True, peer_forwards=None)
    alpha.connect("new")
    alpha.request("new", "write", 1)
    alpha.wait(1.4)
    assert alpha.wants_generation and not alpha.executed and not alpha.gateway.is_linked
    alpha.extend(alone=True)
    assert alpha.executed == ["write"]


@pytest.mark.parametrize(
    ("client", "block", "restarts", "closed"),
    [
        ("a", 2, False, {}),
        ("a", 1, False, {"b": "overwritten"}),
        ("new", 2, False, {"b": "superseded", "c": "superseded"}),
        ("a", 2, True, {"b": "superseded", "c": "superseded"}),
    ],
)
@pytest.mark.parametrize("returns_as", ["forwarder", "host"])
def test_node_that_was_away_replays_only_what_is_safe(
    both, client, block, restarts, closed, returns_as
):
    alpha, beta = both.sides
    beta.connect("idle")
    beta.connect("c")
    beta.request("c", "read", 1, writes=False)
    beta.request("b", "old", 1)
    both.deliver()
    alpha.finish()
    both.part()
    if client == "new":
        alpha.connect(client)
    alpha.request(client, "new", block)
    alpha.finish()
    assert "new" in alpha.answered
    if restarts:
        alpha.restart()
        alpha.see(serving=True)
    if returns_as == "host":
        alpha.extend(alone=False, origin=Origin.JOINED, peer_forwards=True)
        beta.see(peer_forwards=True)
        both.switch(alpha, beta)
    both.link()
    both.run()
    assert beta.closed == closed
    assert ("old" in beta.answered, "old" in beta.released) == (not closed, bool(closed))


def test_lone_primary_syncs_before_it_shows_the_peer_a_write(both):
    alpha, beta = both.sides
    alpha.extend(alone=True)
    for side, client in ((beta, "b"), (alpha, "a")):
        side.request(client, "write", 1)
        both.deliver()
        alpha.finish()
        beta.request("b", "read", 1, writes=False)
        both.deliver()
        alpha.finish("read")
        both.deliver()
        assert not beta.answered and [job.op for job in alpha.jobs] == [None]
        both.run()
        assert "read" in beta.answered
        beta.answered = []
    beta.request("b", "clean read", 1, writes=False)
    both.run()
    assert alpha.executed[-1] == "clean read"


@pytest.mark.parametrize(
    ("answered", "origin", "closed"),
    [
        (True, Origin.PEER_DEAD, {"b": "history-lost"}),
        (False, Origin.PEER_DEAD, {}),
        (False, Origin.DATA_LOST, {"b": "data-lost"}),
    ],
)
def test_client_is_closed_if_the_primary_lacks_what_it_saw(both, answered, origin, closed):
    alpha, beta = both.sides
    beta.connect("idle")
    alpha.extend(alone=True, answered=answered)
    beta.request("b", "read", 1, writes=False)
    both.run()
    both.cut()
    beta.extend(alone=True, origin=origin, serving=True, peer_forwards=None)
    assert beta.closed == closed and beta.gateway.route is GatewayRoute.HERE


def test_pinned_client_never_leaves_the_primary(both):
    alpha, beta = both.sides
    alpha.connect("mount", pinned=True)
    beta.connect("mount", pinned=True)
    alpha.request("mount", "write", 1)
    both.deliver()
    both.switch(alpha, beta)
    both.run()
    assert alpha.closed == beta.closed == {"mount": "not-primary"}
    assert alpha.released == ["write"] and not beta.executed


def test_peer_without_a_gateway_holds_up_no_client_and_takes_none(both):
    alpha = both.alpha
    both.cut()
    alpha.see(peer_forwards=False)
    alpha.connect("new")
    alpha.request("new", "write", 1)
    assert alpha.executed == ["write"]
    alpha.demote()
    assert alpha.closed == {"a": "cannot-forward", "new": "cannot-forward"}


@pytest.mark.parametrize("other", [{"volume_id": 8}, {"size_bytes": 1 << 21}])
def test_another_volume_is_declined(both, other):
    both.beta.see(**other)
    both.link()
    assert both.beta.gateway.has_declined and both.beta.gateway.route is GatewayRoute.WAITING
    both.alpha.extend(alone=True)
    both.alpha.connect("new")
    both.alpha.request("new", "write", 1)
    assert both.alpha.executed == ["write"]


def test_impossible_messages_are_the_peers_error(both):
    both.beta.request("b", "write", 1)
    (forward,) = both.beta.outgoing
    both.deliver()
    twice = Forward(forward.number, "again", True, 0, 512)
    for side, message in (
        (both.alpha, twice),
        (both.alpha, Heard(9)),
        (both.beta, Reply(99, None)),
    ):
        with pytest.raises(PeerError):
            side.gateway.receive(message)
