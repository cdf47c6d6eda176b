"""The advised steps make two survivors one pair again, with no split-brain and no needless loss."""

from dataclasses import replace

import pytest

from repl.core.handshake.decision import Action, decide
from repl.core.membership.promotion import PromoteRequest
from tests.sim.three.advised_cases import CASES, join_the_follower_unknown_to_the_secondary, play
from tests.sim.three.cases import FAILOVER_S, in_sync


@pytest.mark.slow
@pytest.mark.parametrize("name", CASES)
def test_no_checker_objects(name):
    play(name)


@pytest.fixture(scope="module")
def hellos():
    """The HELLO of a forced secondary, and of a follower with a generation that it never stored."""
    with in_sync() as three:
        b, c = three.b, three.c
        join_the_follower_unknown_to_the_secondary(three)
        three.part(b, c)
        three.run(FAILOVER_S)
        three.world.promote(b, PromoteRequest(peer_dead=f"{three.a.name},{c.name}"))
        three.write(b)
        ends = ((b, c), (c, b))
        return [node.core.parts.sessions[other.name]._build_hello() for node, other in ends]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "action"),
    [
        ({}, Action.AWAIT_YIELD),
        ({"tokens": (1,)}, Action.SPLIT_BRAIN),
        ({"failover_level": 0}, Action.SPLIT_BRAIN),
    ],
    ids=["as it is", "restored from an image", "of an older release"],
)
def test_a_member_that_lacks_a_generation_proves_it_unused(hellos, change, action):
    forced, follower = hellos
    assert decide(replace(forced, **change), follower).action is action
