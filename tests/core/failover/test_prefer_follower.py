"""`prefer` on a volume with three replicas."""

from dataclasses import replace

from repl.core.failover.automatic import LONG_VACANCY_S, VACANCY_S
from tests.sim.three.cases import in_sync


def test_the_last_primary_keeps_its_head_start_while_the_preferred_node_is_the_follower():
    with in_sync() as three:
        engines = [node.core.parts.failover for node in (three.a, three.b)]
        for engine in engines:
            engine.policy = replace(engine.policy, prefer=three.c.name)
        assert [engine._turn_s() for engine in engines] == [VACANCY_S, LONG_VACANCY_S]
