"""The node that leaves in a move takes over, or an operator promotes it after it has left.

`python -m tests.sim.move_cases NAME` plays one case for the hunt of a mutant.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable

from repl.core import queries
from repl.core.membership.promotion import PromoteRequest
from tests.sim import actions
from tests.sim.arbiter import Path
from tests.sim.arbiter_log import Restore
from tests.sim.directed import Directed, quiet_scenario
from tests.sim.scenario import Scenario
from tests.sim.violation import Rule, Violation

LOSE_DATA = PromoteRequest(lose_data=True)
#: Long enough for a resume, an automatic promotion or a takeover.
FAILOVER_S = 15.0


class Moving(Directed):
    """A pair in sync and a spare node. No outcome of a move ever reaches the settings."""

    def __init__(self, scenario: Scenario) -> None:
        super().__init__(scenario)
        self.staying = self.world.primary()
        self.leaving = self.world.other(self.staying)
        self.newcomer = self.world.mover.spare
        self.world.mover.is_reconciling = False

    def move(self, *, is_replacement: bool = False) -> None:
        """Move the replica, and write to the new pair."""
        self.world.mover.begin(self.staying, is_replacement=is_replacement, is_zeroes=True)
        self.until(lambda: self.staying.core.query(queries.move, "")["state"] == "done", 60.0)
        self.write(self.staying, 0)
        self.flush(self.staying)

    def begin_swap(self) -> None:
        """The new pair stores the provisional generation, and from then on does not reach etcd."""
        self.write(self.staying, 0)
        self.hide_etcd(self.newcomer)
        self.world.mover.begin(self.staying, is_replacement=False, is_zeroes=True)
        self.until(lambda: self.staying.core.record.generation.former, 60.0)
        self.hide_etcd(self.staying)
        self.until(lambda: self.newcomer.is_armed)

    def let_leaving_node_take_over(self) -> None:
        """The primary dies in the provisional generation, and the newcomer does not reach etcd."""
        self.begin_swap()
        self.power_off(self.staying)
        self.until(lambda: self.leaving.core.state.is_changing_role)
        self.hide_etcd(self.leaving)
        self.write(self.leaving)

    def kill_pair(self) -> None:
        self.power_off(self.staying)
        self.power_off(self.newcomer)

    def start_pair(self) -> None:
        self.staying.start()
        self.newcomer.start()

    def force_leaving_node(self) -> None:
        """Kill the new pair, promote the node that has left, and write to it."""
        self.kill_pair()
        if not self.leaving.running:
            self.leaving.start()
        self.run(FAILOVER_S)
        self.world.mover.overrule(self.leaving)
        self.world.promote(self.leaving, LOSE_DATA)
        self.write(self.leaving)
        self.run(3.0)

    def expect_no_primary(self) -> None:
        """Neither time nor a plain `promote` makes a node of the new pair primary."""
        pair = (self.staying, self.newcomer)

        def primaries() -> list[str]:
            return [node.name for node in pair if node.core.is_primary]

        clock = self.world.clock
        clock.run_until(clock.now_s + FAILOVER_S, primaries)
        for node in pair:
            self.world.promote(node)
            clock.run_until(clock.now_s + 1.0, primaries)
        if found := primaries():
            raise Violation(Rule.TWO_PRIMARIES, f"{found[0]} serves beside {self.leaving.name}")


CASES: dict[str, Callable[[Moving], None]] = {}


def case(play: Callable[[Moving], None]) -> Callable[[Moving], None]:
    CASES[play.__name__] = play
    return play


@case
def etcd_shows_the_claim_of_the_node_that_left(moving: Moving) -> None:
    moving.move()
    moving.run(3.0)  # etcd learns of the swap
    moving.force_leaving_node()
    moving.start_pair()
    moving.expect_no_primary()


@case
def etcd_shows_the_generation_of_the_node_that_left(moving: Moving) -> None:
    register = moving.world.register
    moving.hide_etcd(moving.staying)
    moving.move()
    moving.force_leaving_node()
    moving.hide_etcd(moving.newcomer)
    moving.start_pair()
    moving.run(1.0)  # they meet before either can mark itself outdated
    for node in (moving.staying, moving.newcomer):
        register.set_path(node.name, Path.UP)
    moving.expect_no_primary()


@case
def etcd_shows_the_claim_of_a_node_that_was_replaced(moving: Moving) -> None:
    moving.power_off(moving.leaving)
    moving.move(is_replacement=True)
    moving.force_leaving_node()
    moving.start_pair()
    moving.expect_no_primary()


@case
def the_pair_can_be_chosen_while_the_promoted_node_is_dead(moving: Moving) -> None:
    staying = moving.staying
    moving.hide_etcd(staying)
    moving.move()
    moving.force_leaving_node()
    moving.power_off(moving.leaving)
    moving.world.register.set_path(staying.name, Path.UP)
    moving.start_pair()
    moving.expect_no_primary()
    if "replctl promote" not in (advice := staying.core.status()["next"]):
        raise Violation(Rule.CONVERGENCE, f"{staying.name} advises: {advice}")
    moving.power_off(moving.newcomer)
    moving.run(FAILOVER_S)
    moving.world.promote(staying, LOSE_DATA)
    moving.write(staying)
    moving.power_off(staying)
    staying.start()
    moving.write(staying)


@case
def the_chosen_pair_replicates_and_fails_over_again(moving: Moving) -> None:
    staying = moving.staying
    newcomer = moving.newcomer
    moving.move()
    moving.run(3.0)  # etcd learns of the swap
    moving.force_leaving_node()
    moving.power_off(moving.leaving)
    moving.start_pair()
    moving.expect_no_primary()
    moving.world.promote(staying, LOSE_DATA)
    moving.write(staying)
    moving.until(lambda: moving.world.established() and newcomer.is_armed)
    moving.run(3.0)
    moving.power_off(staying)
    moving.write(newcomer)


@case
def a_takeover_of_the_newcomer_is_not_blamed_on_the_node_that_left(moving: Moving) -> None:
    staying = moving.staying
    moving.move()
    moving.until(lambda: moving.newcomer.is_armed)
    moving.power_off(staying)
    moving.write(moving.newcomer)
    moving.run(3.0)
    moving.power_off(moving.newcomer)
    staying.start()
    moving.run(FAILOVER_S)
    if "--cancel" in (advice := staying.core.status()["next"]):
        raise Violation(Rule.CONVERGENCE, f"{staying.name} advises: {advice}")


@case
def the_pair_resumes_at_once_if_nobody_was_promoted(moving: Moving) -> None:
    moving.move()
    moving.kill_pair()
    moving.start_pair()
    moving.until(lambda: moving.staying.serving or moving.newcomer.serving, 2.0)


@case
def the_pair_resumes_without_etcd(moving: Moving) -> None:
    moving.move()
    moving.kill_pair()
    moving.hide_etcd(moving.staying)
    moving.hide_etcd(moving.newcomer)
    moving.start_pair()
    moving.until(lambda: moving.staying.serving or moving.newcomer.serving, FAILOVER_S)


@case
def the_staying_node_follows_a_leaving_node_that_has_taken_over(moving: Moving) -> None:
    world, staying = moving.world, moving.staying
    moving.let_leaving_node_take_over()
    staying.start()
    moving.until(lambda: staying.peer == moving.leaving.name and world.established())
    for node in world.every.values():
        world.register.set_path(node.name, Path.UP)
    actions.switch(moving.scenario, staying, (0.2,))
    moving.until(lambda: staying.core.query(queries.move, "")["state"] == "done", 60.0)
    moving.write(staying)


@case
def the_newcomer_does_not_take_over_in_a_restored_etcd(moving: Moving) -> None:
    register = moving.world.register
    moving.let_leaving_node_take_over()
    register.restore(len(register.history) - 2, Restore.NEW_TOKEN)
    register.set_path(moving.newcomer.name, Path.UP)
    moving.run(FAILOVER_S)
    if moving.newcomer.core.is_primary:
        raise Violation(Rule.TWO_PRIMARIES, f"{moving.newcomer.name} serves too")


def _force_newcomer_without_etcd(moving: Moving) -> None:
    """The staying node is down. The leaving node runs, and is the first to reach etcd again."""
    world = moving.world
    moving.run(FAILOVER_S)
    world.promote(moving.newcomer, PromoteRequest(peer_dead=moving.staying.name))
    moving.run(FAILOVER_S)
    if moving.newcomer.serving:
        moving.write(moving.newcomer)
    world.register.set_path(moving.leaving.name, Path.UP)
    moving.write(moving.leaving)


@case
def peer_dead_on_the_newcomer_does_not_rule_out_the_leaving_node(moving: Moving) -> None:
    moving.begin_swap()
    moving.hide_etcd(moving.leaving)
    moving.power_off(moving.staying)
    _force_newcomer_without_etcd(moving)


@case
def a_promotion_grant_does_not_rule_out_the_leaving_node(moving: Moving) -> None:
    moving.begin_swap()
    moving.hide_etcd(moving.leaving)
    moving.staying.stop()
    moving.until(lambda: moving.newcomer.core.record.holds_release)
    _force_newcomer_without_etcd(moving)


@case
def a_forced_leaving_node_and_a_cut_off_newcomer_both_keep_their_writes(moving: Moving) -> None:
    world = moving.world
    sides = (moving.leaving, moving.newcomer)
    moving.begin_swap()
    moving.hide_etcd(moving.leaving)
    moving.power_off(moving.staying)
    moving.run(FAILOVER_S)
    world.promote(moving.leaving, PromoteRequest(peer_dead=moving.staying.name))
    moving.write(moving.leaving)
    world.register.set_path(moving.newcomer.name, Path.UP)
    moving.write(moving.newcomer)
    images = [bytes(node.data.image) for node in sides]
    world.register.heal()
    moving.staying.start()
    moving.run(2 * FAILOVER_S)
    if [bytes(node.data.image) for node in sides] != images:
        raise Violation(Rule.KEPT, "one side is overwritten without an operator")


@case
def lose_data_promotes_the_newcomer_without_etcd(moving: Moving) -> None:
    moving.begin_swap()
    moving.power_off(moving.staying)
    moving.power_off(moving.leaving)
    moving.run(FAILOVER_S)
    moving.world.promote(moving.newcomer, LOSE_DATA)
    moving.write(moving.newcomer)


@case
def peer_dead_on_the_newcomer_works_if_etcd_records_it(moving: Moving) -> None:
    world = moving.world
    world.was_paused = True
    moving.staying.pause_failover(True, lambda _verdict: None)
    moving.run(3.0)
    moving.begin_swap()
    moving.power_off(moving.staying)
    world.register.heal()
    moving.run(FAILOVER_S)
    world.promote(moving.newcomer, PromoteRequest(peer_dead=moving.staying.name))
    moving.write(moving.newcomer)


@case
def the_newcomer_serves_if_its_primary_is_demoted_in_the_swap(moving: Moving) -> None:
    moving.begin_swap()
    moving.staying.demote(lambda _verdict: None)
    moving.write(moving.newcomer)


@case
def a_demotion_in_the_swap_does_not_rule_out_the_leaving_node(moving: Moving) -> None:
    world = moving.world
    moving.begin_swap()
    world.network.isolated.add(moving.leaving.name)
    moving.staying.demote(lambda _verdict: None)
    moving.until(lambda: moving.leaving.core.state.is_changing_role)
    moving.hide_etcd(moving.leaving)
    moving.write(moving.leaving)
    moving.expect_no_primary()


@case
def a_restarted_primary_names_the_node_for_which_it_waits(moving: Moving) -> None:
    staying = moving.staying
    moving.begin_swap()
    moving.power_off(moving.leaving)
    staying.crash()
    staying.start()
    moving.run(FAILOVER_S)
    if f"--peer-dead {moving.leaving.name}" not in (advice := staying.core.status()["next"]):
        raise Violation(Rule.CONVERGENCE, f"{staying.name} advises: {advice}")
    moving.world.promote(staying, PromoteRequest(peer_dead=moving.leaving.name))
    moving.write(staying)


@case
def a_swap_that_only_the_crashed_primary_has_stored_is_taken_back(moving: Moving) -> None:
    staying, mover = moving.staying, moving.world.mover
    mover.begin(staying, is_replacement=False, is_zeroes=True)
    moving.until(lambda: staying.core.record.move_generation, 60.0)
    moving.newcomer.crash()
    moving.until(lambda: staying.laws.record.move_generation)
    for node in (staying, moving.leaving):
        node.crash()
    for node in (staying, moving.leaving, moving.newcomer):
        node.start()
    moving.newcomer.held.add("transfers")
    moving.run(2.0)
    if staying.peer != moving.leaving.name:
        raise Violation(Rule.MOVE, f"{staying.name} keeps a peer that has never joined")
    moving.write(staying)


def play(name: str, *, verbose: bool = False) -> None:
    """Play a case. Raises `Violation`."""
    with quiet_scenario(("etcd", "moves"), verbose=verbose) as scenario:
        try:
            CASES[name](Moving(scenario))
        except Violation as error:
            error.add_note("\n".join(scenario.world.log[-120:]))
            raise


def main(name: str) -> int:
    """Print the outcome as the simulator's `--json` does."""
    failures = []
    try:
        play(name)
    except Violation as error:
        failures.append({"rule": error.rule.value, "failure": str(error)})
    print(json.dumps({"seeds": 1, "failures": failures}))
    return len(failures)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))
