"""An interrupted rollback to the image of a resync target."""

from __future__ import annotations

from repl.core.membership.promotion import PromoteRequest
from repl.core.model.verdict import Verdict
from repl.messages.steps import Advice
from tests.sim.node import Node
from tests.sim.scenario import Scenario
from tests.sim.snapshots import seeds
from tests.sim.snapshots.test_deleting import scenario  # noqa: F401

# The tests take the imported fixture as their argument.
# ruff: noqa: F811


def interrupt_rollback(scenario: Scenario) -> tuple[Node, Node, bytes]:
    """Leave both nodes secondary and in sync, amid a rollback to the image of one of them.

    Return that node, its peer and the content of the image.
    """
    world = scenario.world
    source = world.primary()
    owner = world.other(source)
    owner.crash()
    world.let_go_on(source)
    scenario.run(8.0)
    scenario.pause_clients(1000.0)
    scenario.run(0.5)
    whole = bytes(owner.data.image)
    owner.start()
    scenario.run_until(5.0, lambda: owner.laws.record.inconsistent and owner.data.image != whole)
    source.crash()
    scenario.run(0.5)
    world.promote(owner, PromoteRequest(lose_data=True))
    scenario.run_until(5.0, lambda: owner.core.is_primary)
    demote(scenario, owner)
    source.discard()
    source.start()
    scenario.run(20.0)
    assert world.established() and source.core.record.generation.rollback_to
    assert source.data.image != whole
    return owner, source, whole


def demote(scenario: Scenario, node: Node) -> None:
    verdicts: list[Verdict] = []
    node.demote(verdicts.append)
    scenario.run(1.0)
    assert [each.ok for each in verdicts] == [True]


def promote(scenario: Scenario, node: Node) -> None:
    verdicts = scenario.world.promote(node)
    scenario.run(30.0)
    assert [each.ok for each in verdicts] == [True]


def names(node: Node) -> list[str]:
    return [each.name for each in node.core.snapshots.index.snapshots]


def test_next_primary_fetches_the_image_and_finishes_the_rollback(scenario: Scenario) -> None:
    owner, peer, whole = interrupt_rollback(scenario)

    promote(scenario, peer)

    assert peer.serving
    assert peer.data.image == owner.data.image == whole
    assert names(peer) == names(owner) == ["s1"]
    scenario.world.snapshots.check()


def test_secondary_spends_no_space_on_the_image(scenario: Scenario) -> None:
    owner, peer, _whole = interrupt_rollback(scenario)

    assert (names(owner), names(peer)) == (["s1", ""], ["s1"])


def test_primary_that_cannot_fetch_advises_a_switch_that_ends_the_rollback(
    scenario: Scenario,
) -> None:
    owner, peer, whole = interrupt_rollback(scenario)
    scenario.world.snapshots.excused.add(peer.name)
    peer.turn(lambda: peer.core.snapshots.configure(0))
    promote(scenario, peer)
    advice = Advice.from_json(peer.core.snapshots.rollback.status()["problem"])
    assert "replctl switch r0" in [step.command for step in advice]

    demote(scenario, peer)
    promote(scenario, owner)

    assert owner.serving
    assert peer.data.image == owner.data.image == whole


def get_stuck(scenario: Scenario) -> tuple[Node, bytes]:
    """Promote the node with the image while it cannot read that. Return it and the image."""
    owner, _peer, whole = interrupt_rollback(scenario)
    scenario.world.snapshots.excused.add(owner.name)
    owner.snapshots.place.failing.add("read")
    scenario.world.promote(owner)
    scenario.run(1.0)
    owner.snapshots.place.failing.clear()
    assert owner.core.snapshots.rollback.status()["problem"]
    return owner, whole


def test_stuck_rollback_to_the_image_can_be_replaced_by_another(scenario: Scenario) -> None:
    owner, _whole = get_stuck(scenario)
    wanted = scenario.world.snapshots.truth[owner.core.snapshots.find("s1").id]

    verdicts = seeds.roll_back(owner, "s1")
    scenario.run(3.0)

    assert [each.ok for each in verdicts] == [True]
    assert owner.serving and owner.data.image == wanted
    assert "" not in names(owner)


def test_image_outlasts_another_rollback_that_is_refused(scenario: Scenario) -> None:
    owner, whole = get_stuck(scenario)
    owner.snapshots.place.failing.add("read")

    verdicts = seeds.roll_back(owner, "s1")
    scenario.run_until(1.0, lambda: bool(verdicts))
    owner.snapshots.place.failing.clear()
    scenario.run(10.0)

    assert [each.code for each in verdicts] == ["SNAPSHOT_FAILED"]
    assert owner.serving and owner.data.image == whole
