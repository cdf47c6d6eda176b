"""What three nodes advise after a handshake that two of them have declined."""

import pytest

from repl.core.membership.promotion import PromoteRequest
from repl.core.model.states import Phase
from tests.sim.three.cases import FAILOVER_S, in_sync

pytestmark = pytest.mark.slow


def advice_of(node):
    return node.core.status()["next"]


def break_two_resyncs(three):
    """`a` resyncs both others. They lose it, and find each other inconsistent."""
    a, b, c = three.a, three.b, three.c
    three.part(a, b, c)
    three.write(a)
    a.held.add("reads")
    three.world.trio.parted.clear()
    three.until(lambda: b.core.record.inconsistent and c.core.record.inconsistent)
    three.part(a, b, c)
    three.until(lambda: all("Both replicas" in node.core.status()["why"] for node in (b, c)), 60.0)


def resume_two_resyncs(three):
    break_two_resyncs(three)
    a, b, c = three.a, three.b, three.c
    three.part(b, c)
    three.rejoin(a, b)
    three.rejoin(a, c)
    three.until(lambda: b.phase_towards(a) is c.phase_towards(a) is Phase.TARGET)
    three.run(0.5)


def test_two_targets_of_a_primary_do_not_advise_to_accept_a_half_copied_replica():
    with in_sync() as three:
        resume_two_resyncs(three)
        assert not [node for node in (three.b, three.c) if "--lose-data" in advice_of(node)]


def test_a_refusal_between_two_targets_is_forgotten_once_they_are_in_sync():
    with in_sync() as three:
        resume_two_resyncs(three)
        three.a.release()
        three.until(lambda: three.world.trio.is_in_sync)
        three.part(three.c, three.a)
        three.run(1.0)
        assert "--accept-half-copied" not in advice_of(three.c)


def test_a_split_brain_is_forgotten_once_the_discarded_node_is_the_follower():
    with in_sync() as three:
        a, b, c = three.a, three.b, three.c
        three.part(a, b, c)
        three.write(a)
        three.run(FAILOVER_S)
        three.world.promote(b, PromoteRequest(lose_data=True))
        three.write(b)
        three.await_pair(b, c)
        three.world.trio.parted.clear()
        three.until(lambda: "--discard" in advice_of(c))
        a.demote(lambda _verdict: None)
        three.run(1.0)
        three.part(a, c)
        a.discard()
        a.start()
        three.until(lambda: three.world.trio.is_in_sync, 60.0)
        assert "--discard" not in advice_of(c)


def test_the_source_of_a_broken_resync_is_named_before_any_loss_of_data():
    with in_sync() as three:
        break_two_resyncs(three)
        assert advice_of(three.b).startswith(f"start repld on {three.a.name}")
