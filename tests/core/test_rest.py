"""When an idle volume rests, and what ends that."""

from dataclasses import replace
from unittest import mock

import pytest

from repl.core.actions import Acquire
from repl.core.model.holder import Hold, Ticket
from repl.core.replication import checkpoint
from tests.core.failover.conftest import ready, script  # noqa: F401


@pytest.fixture
def resting(ready):  # noqa: F811
    ready.play("rest alpha beta", "expect alpha rests yes", "expect beta rests yes", "run 9s")
    return ready


def test_a_rest_takes_few_turns_and_the_status_stays_healthy(resting):
    alpha = resting.world.alpha
    turns, said = alpha.turns, len(resting.world.log)
    resting.play("run 120s", "expect ready")
    status = alpha.core.status()
    assert alpha.core.state.lease.reads_wait
    assert (status["failover"]["has_lease"], status["frozen"]) == (True, False)
    assert alpha.turns - turns < 1.5 * 120
    assert not [line for line in resting.world.log[said:] if "NODE_" in line or "PEER_" in line]


def test_no_node_rests_beside_one_that_does_not_offer_it(ready):  # noqa: F811
    ready.play("rest alpha", "run 60s", "expect not alpha rests yes")


@pytest.mark.parametrize(
    "line",
    ["alpha flush f1", "alpha write 0 4k v1", "beta pause", "hint beta 0s", "crash alpha"],
)
def test_whatever_one_node_meets_wakes_the_other(resting, line):
    resting.play(line, "run 0.1s", "expect not beta rests yes")


@pytest.mark.parametrize("line", ["etcd down beta", "etcd silent beta", "etcd wipe"])
def test_trouble_with_the_arbiter_ends_a_rest(resting, line):
    resting.play(line, "run 4.5s", "expect not beta rests yes")


@pytest.mark.parametrize(
    ("dead", "alive", "silent_s", "claim_s"),
    [
        ("alpha", "beta", 1, 2),
        ("alpha", "beta", 60, 1),
        ("beta", "alpha", 0, 2),
        ("beta", "alpha", 60, 1),
    ],
)
def test_a_woken_node_waits_for_an_answer_before_it_claims(resting, dead, alive, silent_s, claim_s):
    resting.play(f"power {dead}", f"hint {alive} {silent_s}s", f"run {claim_s - 0.1}s")
    resting.play(f"expect not claim {alive}", "run 0.6s")
    assert any("CLAIM_GRANTED" in line for line in resting.world.log)


def test_the_time_of_the_last_contact_follows_a_long_rest(resting):
    resting.play("run 300s", "crash alpha", "run 0.5s")
    core = resting.world.beta.core
    assert core.state.wall_clock_s - core.status()["peers"][0]["contact_lost_time_s"] <= 15


def test_a_verify_that_has_no_sweep_left_keeps_the_volume_awake(resting):
    rest, verification = resting.world.alpha.core.rest, resting.world.alpha.core.verification
    with mock.patch.object(type(verification.results), "running", object()):
        assert not rest.light_tick()
    resting.play("expect not alpha rests yes")


def test_a_resting_primary_admits_its_holder_and_gives_no_other_a_final_answer(ready):  # noqa: F811
    alpha = ready.world.alpha
    alpha.command(Acquire("gamma"), lambda _verdict: None)
    ready.play("run 1s", "rest alpha beta", "expect alpha rests yes", "run 9s")
    record = alpha.core.record
    ticket = Ticket(record.hold, record.volume_id, record.generation.counter)
    assert alpha.core.state.lease.reads_wait and alpha.core.holding.judge_client(ticket).ok
    for other in (replace(ticket, hold=Hold("delta", 1)), replace(ticket, counter=99)):
        assert alpha.core.holding.judge_client(other).code == "VOLUME_BUSY"
    ready.play("etcd silent alpha", "power beta", "hint alpha 60s", "run 1.5s")
    assert alpha.core.holding.judge_client(ticket).code == "VOLUME_BUSY"


def test_wide_intents_are_cleared_within_a_few_rounds_at_rest(ready):  # noqa: F811
    core = ready.world.alpha.core
    ready.play("rest alpha beta", "alpha write 0 4k v1", "run 0.1s")
    core.state.intents._widen()
    # The simulator skips fewer checkpoints than the product.
    with mock.patch.object(checkpoint, "WIDE_CHECKPOINT_ONE_IN", 15):
        ready.play("expect alpha rests yes")
        assert core.maps.intents.count
        ready.play("run 90s")
    assert not core.maps.intents.count
