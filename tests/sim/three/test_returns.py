"""What one of three nodes does and advises when it returns from an outage."""

import pytest

from repl.core.membership.promotion import PromoteRequest
from repl.core.model.states import Phase
from tests.sim.three.cases import FAILOVER_S, in_sync

pytestmark = pytest.mark.slow


def test_a_lone_member_is_not_advised_a_setting_that_three_replicas_refuse():
    with in_sync() as three:
        for node in (three.a, three.b, three.c):
            three.power_off(node)
        three.hide_etcd(three.a)
        three.a.start()
        three.run(FAILOVER_S)
        assert "serve_after_outage_s" not in three.a.core.status()["next"]


def test_a_frozen_primary_names_two_dead_nodes_in_a_sentence():
    with in_sync() as three:
        three.hide_etcd(three.a)
        three.power_off(three.b)
        three.power_off(three.c)
        op = three.submit(three.a)
        three.run(FAILOVER_S)
        three.world.promote(three.a, PromoteRequest(peer_dead="beta,gamma"))
        three.until(lambda: op.acked, 60.0)
        assert any("beta and gamma are stopped" in line for line in three.world.log)


def test_a_target_of_a_promoted_node_does_not_turn_to_the_secondary_of_that_node():
    with in_sync() as three:
        a, b, c = three.a, three.b, three.c
        three.power_off(a)
        three.power_off(b)
        three.run(FAILOVER_S)
        three.world.promote(c, PromoteRequest(peer_dead="alpha,beta"))
        three.write(c)
        b.start()
        three.until(lambda: b.phase_towards(c) is Phase.ESTABLISHED)
        three.part(a, b)
        a.start()
        three.until(lambda: a.phase_towards(c) is Phase.TARGET_STARTING)
        three.delay(c, a, 1.5)
        three.rejoin(a, b)
        three.until(lambda: a.peer != c.name or a.core.record.is_follower)
        assert a.peer == c.name
        three.recover()
