"""A block that a rollback to an image has lost is lost on each replica, whenever that joins."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any
from unittest import mock

import pytest

from repl.core.membership.promotion import PromoteRequest
from repl.core.model.procedure import Steps
from repl.core.snapshots.rollback import Rollback
from tests.sim.disk import BLOCK_BYTES
from tests.sim.healing import seeds
from tests.sim.healing.cases import AT, MIB, paired
from tests.sim.healing.checker import disk_of
from tests.sim.healing.test_condemned import list_damage_of_the_secondary
from tests.sim.ledger import OpKind
from tests.sim.node import Node
from tests.sim.scenario import Scenario
from tests.sim.three import damage_cases


@contextlib.contextmanager
def rollbacks_delayed() -> Iterator[None]:
    """Keep each rollback from its first block, as a slow disk would."""
    is_over = False
    restore = Rollback._restore

    def restore_later(rollback: Rollback, *arguments: Any) -> Steps:
        yield lambda: is_over
        yield from restore(rollback, *arguments)

    with mock.patch.object(Rollback, "_restore", restore_later):
        yield
    is_over = True


def roll_back_beside_new_disks(
    scenario: Scenario, target: Node, others: list[Node], joining_s: float
) -> None:
    """Lose the other disks amid a resync. Their successors have so long before the rollback."""
    world = scenario.world
    target.start()
    assert world.clock.run_until(
        world.clock.now_s + 30.0, lambda: not disk_of(target).in_range(AT, BLOCK_BYTES)
    )
    for node in others:
        node.crash()
    scenario.run(10.0)
    for node in others:
        world.replace_disk(node, blank=True)
    with rollbacks_delayed():
        world.promote(target, PromoteRequest(lose_data=True))
        assert world.clock.run_until(world.clock.now_s + 60.0, lambda: target.core.is_primary)
        for node in others:
            node.start()
        scenario.run(joining_s)
    scenario.run(60.0)
    assert target.serving


def condemning(*nodes: Node) -> list[Node]:
    return [node for node in nodes if node.core.coverage.condemned.within(AT, BLOCK_BYTES)]


JOINING_S = [0.0, 0.3, 1.0, 30.0]


@pytest.mark.parametrize("joining_s", JOINING_S)
def test_a_peer_that_joins_during_the_rollback_condemns_the_block(joining_s: float) -> None:
    with paired(8 * MIB) as pair:
        source, target = pair.primary, pair.secondary
        list_damage_of_the_secondary(pair)
        pair.lose_secondary()
        seeds.ask(pair.scenario, [(OpKind.WRITE, AT, BLOCK_BYTES)], 30.0)
        roll_back_beside_new_disks(pair.scenario, target, [source], joining_s)
        assert condemning(source, target) == [source, target]


@pytest.mark.parametrize("joining_s", JOINING_S)
def test_all_of_three_replicas_condemn_the_block(joining_s: float) -> None:
    with damage_cases.with_digests(snapshot_bytes=8 * MIB) as three:
        three.rot(three.c)
        three.verify()
        three.lose_follower()
        three.write(three.a)
        roll_back_beside_new_disks(three.scenario, three.c, [three.a, three.b], joining_s)
        assert condemning(*three.nodes) == list(three.nodes)
