"""The verify that follows a creation from two seeds makes way, and is not forgotten."""

import contextlib

import pytest

from repl.core import actions
from repl.core.model.verify_jobs import VerifyOrder
from repl.core.model.verify_results import RunState
from tests.sim.clones.cases import creation
from tests.sim.clones.creation import OTHER_SEED, SEED
from tests.sim.disk import BLOCK_BYTES

OTHER_CLONE = 12345


class Clone:
    """A new clone, whose verify waits as long as another clone has the turn on each node."""

    def __init__(self, it, scenario):
        self.scenario = scenario
        self.world = scenario.world
        self.is_behind_another = True
        self.world.on_start.append(self._keep_turn)
        it.start()
        it.finish()
        scenario.run(3.0)

    def _keep_turn(self, node):
        if self.is_behind_another:
            node.core.budget.take_verify_turn(node.core.now, OTHER_CLONE)
            node.later(0.5, lambda: self._keep_turn(node))

    def take_turn(self):
        self.is_behind_another = False
        self.scenario.run(10.0)

    def command(self, action):
        verdicts = []
        self.world.beta.command(action, verdicts.append)
        self.scenario.run(3.0)
        assert verdicts[0].ok, verdicts

    @property
    def results(self):
        return self.world.alpha.core.verification.results


@contextlib.contextmanager
def clone_of(*kinds):
    with creation(*kinds) as made:
        yield Clone(*made)


@pytest.fixture
def clone():
    with clone_of(SEED, SEED) as made:
        yield made


def test_it_reads_nothing_while_another_clone_has_the_turn(clone):
    run = clone.world.alpha.core.verification.status()["run"]
    assert (run["state"], run["done_bytes"], run["is_automatic"]) == ("running", 0, True)
    assert run["reason"]


def test_it_outlives_a_power_cut_of_both_nodes(clone):
    clone.world.power_loss(*clone.world.nodes.values())
    clone.scenario.wait_until_served()
    clone.take_turn()
    assert clone.results.verified_s


def test_it_runs_once(clone):
    clone.take_turn()
    clone.scenario.run(30.0)
    assert (clone.results.number, clone.results.run.state) == (1, RunState.FINISHED)


def test_an_operators_verify_does_not_wait_and_heals_in_its_place(clone):
    clone.command(actions.StartVerify(VerifyOrder()))
    assert clone.results.verified_s
    assert (clone.results.run.heals, clone.results.run.rate_bytes_per_s) == (True, 0)


def test_it_begins_anew_after_an_operators_verify_of_a_range(clone):
    clone.command(actions.StartVerify(VerifyOrder(length=BLOCK_BYTES)))
    assert not clone.results.verified_s
    clone.take_turn()
    assert clone.results.verified_s


def test_an_operators_stop_holds(clone):
    clone.command(actions.StopVerify(""))
    clone.take_turn()
    assert clone.results.run.state is RunState.STOPPED


def test_it_follows_no_full_resync():
    with clone_of(SEED, OTHER_SEED) as clone:
        clone.take_turn()
        assert clone.results.run is None


@pytest.mark.slow
def test_it_is_repeated_for_a_third_replica_that_was_not_in_sync():
    with creation(SEED, SEED, SEED) as (it, scenario):
        world = scenario.world
        world.network.isolated.add("gamma")
        it.start()
        it.finish()
        scenario.run(20.0)
        verification = world.alpha.core.verification
        assert (verification.results.number, verification.results.run.left_out) == (1, ("gamma",))
        world.network.isolated.clear()
        scenario.wait_until_served()
        scenario.run(10.0)
        assert verification.results.verified_s
