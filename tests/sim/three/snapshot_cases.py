"""Three quiet replicas with snapshots, of which some copies are lost.

`python -m tests.sim.three.snapshot_cases NAME` plays one case for the hunt of a mutant.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable
from unittest import mock

from tests.sim.node import Node
from tests.sim.snapshots import seeds
from tests.sim.three.cases import Three, in_sync
from tests.sim.violation import Violation

#: Long enough for an anchor, a fetch and its retry.
FETCH_S = 30.0

CASES: dict[str, Callable[[Three], None]] = {}


def case(play: Callable[[Three], None]) -> Callable[[Three], None]:
    CASES[play.__name__] = play
    return play


def take(three: Three, name: str) -> None:
    """Take a snapshot, and then change the block that was written before it."""
    primary = three.world.primary()
    three.write(primary)
    verdicts = seeds.take(primary, name)
    three.until(lambda: verdicts)
    assert verdicts[0].ok, verdicts[0]
    three.write(primary)


def leave(three: Three, node: Node) -> None:
    """Stop a node, and wait until the two others are the members."""
    three.stop(node)
    others = [each for each in three.world.every.values() if each is not node]
    members = tuple(sorted(each.node_id for each in others))
    three.until(
        lambda: any(
            each.serving and each.core.record.generation.members == members for each in others
        )
    )
    three.run(2.0)


def come_back(three: Three, node: Node) -> None:
    node.start()
    three.until(lambda: three.world.trio.is_in_sync)


def lose_snapshots(three: Three, node: Node) -> None:
    """Restart a node with a damaged snapshot index. Its replica stays current."""
    three.world.snapshots.excused.add(node.name)
    three.world.snapshots.rotten.add(node.name)
    node.crash()
    for file in node.snapshots.place.files():
        file.data[:] = bytes(len(file.data))
    node.start()
    three.until(lambda: node.core.snapshots.keeper.losses)
    three.until(three.world.primary)
    three.until(lambda: three.world.primary().serving)


def names_on(node: Node) -> list[str]:
    return [each.name for each in node.core.snapshots.index.snapshots if each.name]


def leave_only_on_third(three: Three, name: str) -> None:
    """End with `a` and `b` as the members, and a snapshot that only the stopped `c` holds."""
    leave(three, three.b)
    take(three, name)
    three.stop(three.c)
    lose_snapshots(three, three.a)
    three.b.start()
    three.await_pair(three.a, three.b)
    assert name not in names_on(three.a) + names_on(three.b)


@case
def the_members_fetch_a_snapshot_that_only_the_follower_holds(three: Three) -> None:
    leave_only_on_third(three, "monday")
    come_back(three, three.c)
    three.run(FETCH_S)


@case
def a_snapshot_may_be_lost_with_its_last_copy_on_the_third_replica(three: Three) -> None:
    leave_only_on_third(three, "monday")
    three.world.replace_disk(three.c, blank=True)
    come_back(three, three.c)


@case
def a_snapshot_that_only_the_follower_holds_can_be_deleted_on_the_primary(three: Three) -> None:
    leave_only_on_third(three, "monday")
    three.a.snapshots.hangs_until_s = three.world.clock.now_s + 3.0
    come_back(three, three.c)
    three.run(0.5)
    verdicts = seeds.delete(three.a, "monday")
    three.until(lambda: verdicts)
    assert verdicts[0].ok, verdicts[0]


@case
def a_primary_that_never_held_a_snapshot_passes_its_deletion_to_the_follower(three: Three) -> None:
    a = three.a
    b = three.b
    c = three.c
    leave(three, a)
    take(three, "monday")
    three.stop(c)
    verdicts = seeds.delete(b, "monday")
    three.until(lambda: verdicts)
    assert verdicts[0].ok, verdicts[0]
    a.start()
    three.await_pair(b, a)
    three.stop(b)
    three.until(lambda: a.serving)
    b.start()
    three.await_pair(a, b)
    come_back(three, c)
    three.run(FETCH_S)


@case
def the_older_snapshot_is_renamed_if_only_the_follower_holds_the_newer(three: Three) -> None:
    a, b, c = three.a, three.b, three.c
    # Only b keeps the older one.
    leave(three, c)
    take(three, "monday")
    three.stop(b)
    lose_snapshots(three, a)
    c.start()
    three.await_pair(a, c)
    # Only c keeps the newer one.
    take(three, "monday")
    three.stop(c)
    lose_snapshots(three, a)
    b.start()
    three.await_pair(a, b)
    three.until(lambda: names_on(a) == ["monday"])
    come_back(three, c)
    three.run(FETCH_S)


def play(name: str) -> None:
    """Play a case. All three replicas must then hold the same snapshots. Raises `Violation`."""
    with seeds.small_steps(), in_sync(snapshot_bytes=1 << 40) as three:
        try:
            CASES[name](three)
            three.recover()
        except Violation as error:
            error.add_note("\n".join(three.world.log[-60:]))
            raise


@case
def a_cut_tells_its_own_id_although_a_replica_brings_a_namesake(three: Three) -> None:
    primary = three.a
    leave(three, three.b)
    # A clock that is ahead sorts c's `monday` after the primary's next snapshot.
    later_s = primary.core.state.wall_clock_s + 3600
    with mock.patch.object(primary.core.snapshots.exchange, "next_order", return_value=later_s):
        take(three, "monday")
    three.stop(three.c)
    lose_snapshots(three, primary)
    three.run(2.0)

    # The cut waits for the primary's disk. Meanwhile c returns, and is slow to rename its snapshot.
    now_s = three.world.clock.now_s
    primary.snapshots.hangs_until_s = now_s + 4.0
    verdicts = seeds.take(primary, "monday")
    three.run(0.5)
    three.c.start()
    three.until(lambda: three.c.core.snapshots.index.snapshots)
    three.c.snapshots.hangs_until_s = now_s + 8.0
    three.until(lambda: verdicts)
    assert verdicts[0].ok, verdicts[0]
    assert primary.core.snapshots.find("monday").id != verdicts[0].snapshot_id
    come_back(three, three.b)
    three.run(FETCH_S)


@case
def a_cut_ends_although_the_follower_becomes_the_secondary_before_it_answers(three: Three) -> None:
    three.write(three.a)
    three.c.snapshots.hangs_until_s = three.world.clock.now_s + 6.0
    verdicts = seeds.take(three.a, "monday")
    three.run(1.0)
    leave(three, three.b)
    three.until(lambda: verdicts)
    assert verdicts[0].ok, verdicts[0]
    come_back(three, three.b)
    three.run(FETCH_S)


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
