"""How much a replica has to catch up: after a takeover, and when a move takes it back.

`python -m tests.sim.three.catching_up_cases NAME` plays one case for the hunt of a mutant.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable

from repl.core import actions as commands
from repl.core.follower.levels import BUSY_FRAMES
from repl.core.membership.promotion import PromoteRequest
from repl.core.model.states import Phase
from tests.sim.client import Client, Load
from tests.sim.disk import BLOCK_BYTES, Loss
from tests.sim.geometry import MIB
from tests.sim.lane.habits import Habits
from tests.sim.ledger import Op, OpKind
from tests.sim.node import Node
from tests.sim.three.cases import IDLE_S, Three, in_sync
from tests.sim.violation import Rule, Violation

#: The newcomer of a move. Its node never connects.
NEWCOMER = "delta"

CASES: dict[str, Callable[[Three], None]] = {}


def case(play: Callable[[Three], None]) -> Callable[[Three], None]:
    CASES[play.__name__] = play
    return play


def _resync_bytes(three: Three, source: Node, target: Node) -> int:
    """Wait for the next resync between two nodes, and return how much it covers."""

    def find() -> int | None:
        peers = source.core.state.others() if source.running else []
        found = [each for each in peers if each.name == target.name and each.phase is Phase.SOURCE]
        return found[0].source.remaining_bytes if found else None

    three.until(lambda: find() is not None)
    return find()


def _expect_resync(three: Three, source: Node, target: Node, blocks_max: int) -> None:
    blocks = _resync_bytes(three, source, target) // BLOCK_BYTES
    if blocks > blocks_max:
        text = f"{source.name} resyncs {blocks} blocks to {target.name}, not {blocks_max} at most"
        raise Violation(Rule.LIVENESS, text)


def _write_deeply(three: Three, node: Node, blocks: int) -> None:
    """Write so many different blocks, 16 every 10 ms."""
    client = Client(three.world, Load(vanish=0.0))
    client.attach_to(node)
    three.scenario.clients.append(client)
    for block in range(blocks):
        offset = block * BLOCK_BYTES
        op = Op(three.world.next_version(), OpKind.WRITE, offset, BLOCK_BYTES, False)
        client.submit(op)
        if block % 16 == 15:
            three.run(0.01)
    three.until(lambda: op.acked)


def _await_level(three: Three) -> None:
    """Return just after a LEVEL, on a volume whose checkpoints have nothing to do for a while."""
    three.run(IDLE_S)
    three.write(three.a, MIB)
    three.run(0.5)


def _restart(node: Node) -> None:
    node.crash()
    node.start()


# A takeover.


@case
def a_takeover_compares_only_the_last_of_many_writes(three: Three) -> None:
    three.a.core.state.intents.limit = 4096  # freeing slots would send LEVEL too
    _await_level(three)
    _write_deeply(three, three.a, 480)
    three.power_off(three.a)
    _expect_resync(three, three.b, three.c, BUSY_FRAMES + 32)


@case
def a_takeover_compares_no_write_that_both_have_applied(three: Three) -> None:
    three.write(three.a)
    three.c.held.add("syncs")
    three.write(three.a)
    three.run(2.5)
    three.power_off(three.a)
    three.c.release()
    _expect_resync(three, three.b, three.c, 0)


@case
def beside_an_older_release_a_level_waits_for_the_sync(three: Three) -> None:
    three.b.failover_level = 0
    _restart(three.b)
    three.until(lambda: three.world.trio.is_in_sync)
    three.run(IDLE_S)
    three.write(three.a)
    three.c.held.add("syncs")
    three.write(three.a, MIB)
    three.run(2.5)
    three.power_off(three.a)
    three.c.release()
    if not _resync_bytes(three, three.b, three.c):
        raise Violation(Rule.DIRTY, "the older release has forgotten a write that was not durable")


@case
def the_follower_loses_power_after_a_level(three: Three) -> None:
    three.write(three.a)
    three.c.held.add("syncs")
    three.write(three.a, MIB)
    three.run(2.5)
    three.power_off(three.a)
    three.power_off(three.c, Loss.ALL)
    three.c.release()
    three.c.start()
    three.await_pair(three.b, three.c)


@case
def the_follower_loses_power_while_a_former_primary_resyncs_it(three: Three) -> None:
    """That primary once knew every block in which the two replicas could differ."""
    a, b, c = three.a, three.b, three.c
    a.demote(lambda _verdict: None)
    three.write(b)
    three.until(lambda: three.world.trio.is_in_sync)
    three.run(IDLE_S)
    three.write(b)
    c.held.add("syncs")
    three.write(b, MIB)
    three.run(2.5)
    three.power_off(b)
    three.until(lambda: c.phase_towards(a) is Phase.TARGET)
    three.power_off(c, Loss.ALL)
    c.release()
    c.start()
    three.await_pair(a, c)


# A move.


def _unlink_on(three: Three, member: Node, other: Node) -> None:
    three.world.trio.place(member, (other.name, NEWCOMER), three.c.name)


def _exclude_follower(three: Three) -> None:
    """Give the place of `c` to the newcomer, as a move does, once it has met both members."""
    a, b = three.a, three.b
    three.write(a)
    three.run(IDLE_S)
    _unlink_on(three, a, b)
    _unlink_on(three, b, a)
    three.until(lambda: a.core.extra_name == NEWCOMER)


def _take_back(three: Three) -> None:
    for member, other in ((three.a, three.b), (three.b, three.a)):
        three.world.trio.place(member, (other.name, three.c.name), NEWCOMER)


@case
def a_cancelled_move_resyncs_only_the_changes(three: Three) -> None:
    _exclude_follower(three)
    three.write(three.a, MIB)
    three.run(IDLE_S)
    _take_back(three)
    _expect_resync(three, three.a, three.c, 1)


@case
def the_leaving_replica_takes_the_place_of_a_dead_secondary(three: Three) -> None:
    _exclude_follower(three)
    three.power_off(three.b)
    three.write(three.a, MIB)
    _take_back(three)
    _expect_resync(three, three.a, three.c, 1)
    three.await_pair(three.a, three.c)


@case
def the_leaving_replica_returns_after_a_takeover(three: Three) -> None:
    _exclude_follower(three)
    three.write(three.a, MIB)
    three.power_off(three.a)
    three.write(three.b)
    _take_back(three)
    _expect_resync(three, three.b, three.c, 2)
    three.await_pair(three.b, three.c)


@case
def the_lane_marks_its_writes_for_the_leaving_replica(three: Three) -> None:
    for node in (three.a, three.b):
        node.lane_habits = Habits()
        _restart(node)
        three.until(lambda: three.a.serving and three.world.trio.is_in_sync)
    _exclude_follower(three)
    for block in range(4):
        three.write(three.a, MIB + block * BLOCK_BYTES)
    _take_back(three)
    _expect_resync(three, three.a, three.c, 4)


@case
def marks_for_the_leaving_replica_outlive_the_intents_and_a_power_cut(three: Three) -> None:
    a, b = three.a, three.b
    _exclude_follower(three)
    for member, other in ((a, b), (b, a)):
        three.world.trio.place(member, (other.name,), three.c.name)  # an extra node stores all maps
    three.write(a, MIB)
    three.run(IDLE_S)
    for node in (a, b):
        three.power_off(node, Loss.ALL)
    for node in (a, b):
        node.start()
    three.until(lambda: a.serving)
    _take_back(three)
    _expect_resync(three, a, three.c, 1)


@case
def the_intents_of_a_crash_count_for_the_leaving_replica(three: Three) -> None:
    _exclude_follower(three)
    three.write(three.a, MIB)
    _restart(three.a)
    three.until(lambda: three.a.serving)
    three.run(IDLE_S)
    _take_back(three)
    _expect_resync(three, three.a, three.c, MIB // BLOCK_BYTES // 2)


@case
def the_secondary_keeps_its_second_log_for_the_leaving_replica(three: Three) -> None:
    a, b, c = three.a, three.b, three.c
    three.write(a)
    three.run(IDLE_S)
    three.delay(a, c, 60.0)
    three.submit(a, offset=MIB)
    _unlink_on(three, b, a)
    three.power_off(a)
    three.until(lambda: b.serving)
    _take_back(three)
    three.await_pair(b, c)


@case
def a_write_that_waits_for_its_intent_is_marked_for_the_leaving_replica(three: Three) -> None:
    a, b, c = three.a, three.b, three.c
    three.stop(c)
    three.write(a)
    three.run(IDLE_S)
    a.held.add("commits")
    write = three.submit(a, offset=MIB)
    _unlink_on(three, a, b)
    a.release()
    three.until(lambda: write.acked)
    three.run(IDLE_S)
    c.start()
    _take_back(three)
    _expect_resync(three, a, c, 2)


@case
def a_level_keeps_the_marks_from_the_time_without_a_link(three: Three) -> None:
    a, b, c = three.a, three.b, three.c
    _await_level(three)
    three.write(a, MIB)  # its LEVEL waits for the interval
    three.run(0.3)
    three.world.trio.place(b, (a.name,), c.name)
    three.delay(a, c, 60.0)
    three.submit(a)
    three.until(lambda: b.data.image != c.data.image)
    three.world.trio.place(b, (a.name, c.name))
    three.run(2.0)
    three.power_off(a)
    three.await_pair(b, c)


@case
def a_retired_replica_is_compared_in_full(three: Three) -> None:
    a, b = three.a, three.b
    _exclude_follower(three)
    three.world.trio.place(a, (b.name, NEWCOMER))
    three.write(a, MIB)
    _take_back(three)
    if _resync_bytes(three, a, three.c) != a.core.size_bytes:
        raise Violation(Rule.DIRTY, "changes were still marked for a replica that is retired")


@case
def a_member_that_was_overwritten_compares_everything(three: Three) -> None:
    a, b, c = three.a, three.b, three.c
    _exclude_follower(three)
    b.command(commands.StartFullResync(a.name, "operator"))
    three.until(lambda: b.core.record.inconsistent)
    three.await_pair(a, b)
    three.power_off(a)
    three.until(lambda: b.serving)
    _take_back(three)
    if _resync_bytes(three, b, c) != b.core.size_bytes:
        raise Violation(Rule.DIRTY, "a replica of unknown former content has kept its bitmap")


@case
def a_forced_promotion_compares_everything(three: Three) -> None:
    a, b, c = three.a, three.b, three.c
    _exclude_follower(three)
    three.hide_etcd(b)
    three.power_off(a)
    three.run(IDLE_S)
    three.world.promote(b, PromoteRequest(lose_data=True))
    three.until(lambda: b.serving)
    _take_back(three)
    if _resync_bytes(three, b, c) != b.core.size_bytes:
        raise Violation(Rule.DIRTY, "a forced promotion has kept the bitmap")


@case
def the_copy_to_a_newcomer_resumes_after_a_time_without_a_link(three: Three) -> None:
    a, b, c = three.a, three.b, three.c
    _write_deeply(three, a, 480)
    three.stop(c)
    three.run(IDLE_S)
    three.world.replace_disk(c, blank=True)
    c.start()
    third = a.core.state.third
    three.until(lambda: third.phase is Phase.SOURCE and third.source.remaining_bytes < MIB)
    _unlink_on(three, a, b)
    three.write(a, 0)
    three.run(IDLE_S)
    _take_back(three)
    _expect_resync(three, a, c, MIB // BLOCK_BYTES + 1)


def play(name: str) -> None:
    """Play a case, and let the replicas recover. Raises `Violation`."""
    with in_sync() as three:
        try:
            CASES[name](three)
            three.recover()
        except Violation as error:
            error.add_note("\n".join(three.world.log[-120:]))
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
