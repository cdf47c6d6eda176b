"""The holder rule in single scenarios, on two simulated nodes."""

from dataclasses import replace

import pytest

from repl.core.actions import Acquire, Fence, Mark, Release
from repl.core.handshake import hello
from repl.core.membership.promotion import PromoteRequest
from repl.core.model.holder import Hold, Ticket
from tests.sim.world import World


class Pair:
    """alpha is primary and in sync."""

    def __init__(self):
        self.world = World(1)
        self.alpha, self.beta = self.world.alpha, self.world.beta
        for node in (self.alpha, self.beta):
            node.make_metadata(known_zeroes=True)
            node.start()
        self.wait(self.world.established)
        self.world.promote(self.alpha)
        self.wait(lambda: self.alpha.serving)

    def wait(self, condition):
        assert self.world.clock.run_until(self.world.clock.now_s + 60, condition)

    def tell(self, node, action):
        verdicts = []
        node.command(action, verdicts.append)
        self.wait(lambda: verdicts)
        return verdicts[0].code

    def acquire(self, name="gamma", **options):
        assert self.tell(self.alpha, Acquire(name, **options)) == ""
        record = self.alpha.core.record
        return Ticket(record.holds.of(name), record.volume_id, record.generation.counter)

    def judge(self, node, ticket):
        """Return the first verdict's code that is not a passing one."""
        self.wait(
            lambda: node.serving and node.core.holding.judge_client(ticket).code != "VOLUME_BUSY"
        )
        return node.core.holding.judge_client(ticket).code

    def promote(self, node, request=None):
        node.promote(request or PromoteRequest(), lambda _verdict: None)


@pytest.fixture
def pair():
    return Pair()


def test_one_node_holds_at_a_time_and_only_a_new_holder_raises_the_number(pair):
    alpha, first = pair.alpha, pair.acquire()
    assert first.hold == pair.beta.stored_facts().hold == Hold("gamma", 1)
    assert pair.acquire() == first
    assert pair.tell(alpha, Acquire("delta")) == pair.judge(alpha, None) == "VOLUME_HELD"
    assert pair.tell(pair.beta, Acquire("delta", force=True)) == "NOT_PRIMARY"
    assert pair.judge(alpha, first) == ""

    again = pair.acquire(stale=1)
    assert again.hold == pair.acquire(stale=1).hold == Hold("gamma", 2)
    taken = pair.acquire("delta", force=True)
    assert [pair.judge(alpha, each) for each in (first, again, taken)] == [*["HOLD_LOST"] * 2, ""]

    for other in (Release("gamma"), Release("delta", only=2)):
        assert (pair.tell(alpha, other), alpha.core.record.hold) == ("", taken.hold)
    assert pair.tell(alpha, Release("delta")) == pair.judge(alpha, None) == ""
    assert pair.judge(alpha, taken) == "HOLD_LOST"
    assert pair.acquire().hold.number == 4


def test_a_fence_ends_only_the_hold_that_it_names_and_keeps_its_node_out(pair):
    alpha, ticket = pair.alpha, pair.acquire()
    fence = Fence(ticket.volume_id, ticket.hold)
    for other, code in (
        (Fence(ticket.volume_id ^ 1, ticket.hold), "FENCE_OUTDATED"),
        (Fence(ticket.volume_id, Hold("gamma", 0)), "FENCE_OUTDATED"),
        (Fence(ticket.volume_id, Hold("delta", 1)), ""),
    ):
        assert (pair.tell(alpha, other), pair.judge(alpha, ticket)) == (code, "")
    assert pair.tell(pair.beta, fence) == "NOT_PRIMARY"
    for action in (fence, fence, Release("gamma")):
        assert (pair.tell(alpha, action), pair.judge(alpha, ticket)) == ("", "HOLD_LOST")
        assert pair.beta.stored_facts().hold == Hold("fenced:gamma", 2)
        assert pair.tell(alpha, Acquire("gamma")) == "VOLUME_HELD"
    assert pair.tell(alpha, Release("fenced:gamma")) == ""
    assert pair.tell(alpha, Acquire("gamma", stale=1)) == "HOLD_LOST"
    again = pair.acquire()
    assert (pair.tell(alpha, fence), pair.judge(alpha, again)) == ("FENCE_OUTDATED", "")


def test_a_device_refuses_an_older_lineage_and_another_volume(pair):
    ticket = pair.acquire()
    for other in (replace(ticket, counter=ticket.counter + 1), replace(ticket, volume_id=1)):
        assert pair.judge(pair.alpha, other) == "HOLD_LOST"


def test_a_lone_primary_grants_only_what_cannot_be_rewound_and_a_join_carries_it(pair):
    pair.beta.crash()
    ticket = pair.acquire()
    assert pair.alpha.stored_facts().generation.answered
    pair.beta.start()
    pair.wait(pair.world.established)
    assert pair.beta.stored_facts().hold == ticket.hold


@pytest.mark.parametrize(
    ("names", "is_degraded", "code"),
    [
        (["alpha"], False, ""),
        (["beta"], False, ""),
        (["alpha"], True, "HOLD_LOST"),
        (["alpha", "beta"], False, "HOLD_LOST"),
    ],
)
def test_a_power_loss_ends_the_hold_only_if_no_replica_has_kept_its_cache(
    pair, names, is_degraded, code
):
    if is_degraded:
        pair.beta.crash()
    ticket = pair.acquire()
    pair.world.power_loss(*(pair.world.nodes[name] for name in names))
    for node in (pair.alpha, pair.beta):
        if not node.running:
            node.start()
    pair.wait(pair.world.established)
    assert pair.judge(pair.alpha, ticket) == code
    assert pair.beta.stored_facts().hold == pair.alpha.core.record.hold
    assert pair.judge(pair.alpha, pair.acquire()) == ""


@pytest.mark.parametrize("request_", [PromoteRequest("alpha"), PromoteRequest("", True)])
def test_a_forced_promotion_ends_the_hold(pair, request_):
    ticket = pair.acquire()
    pair.alpha.crash()
    pair.wait(lambda: not pair.beta.core.state.peers["alpha"].connected)
    pair.promote(pair.beta, request_)
    assert pair.judge(pair.beta, ticket) == "HOLD_LOST"


def test_a_peer_that_would_forget_the_holder_is_no_member_of_a_held_volume(pair, monkeypatch):
    build = hello.build
    monkeypatch.setattr(hello, "build", lambda **it: replace(build(**it), voided_holder=None))
    pair.beta.crash()
    pair.acquire()
    pair.beta.start()
    pair.world.clock.run_until(pair.world.clock.now_s + 5)
    assert pair.alpha.core.record.alone
    assert pair.tell(pair.alpha, Release("gamma")) == ""
    pair.wait(pair.world.established)
    assert pair.tell(pair.alpha, Acquire("gamma")) == "PEER_TOO_OLD"
    assert pair.judge(pair.alpha, None) == ""


@pytest.mark.parametrize("holder", ["", "gamma"])
def test_a_mark_is_stored_on_both_members_and_keeps_the_holds(holder):
    pair = Pair()
    if holder:
        assert pair.tell(pair.alpha, Acquire(holder)) == ""
    before = pair.alpha.core.record
    pair.alpha.laws.allows_marks = pair.beta.laws.allows_marks = True
    assert pair.tell(pair.alpha, Mark()) == ""
    for node in (pair.alpha, pair.beta):
        assert node.core.record.generation.overwrite_id != before.generation.overwrite_id
        assert node.core.record.holds == before.holds


def test_only_the_primary_marks():
    pair = Pair()
    assert pair.tell(pair.beta, Mark()) == "NOT_PRIMARY"
