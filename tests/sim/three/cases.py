"""Three quiet replicas, and situations on them that the checkers alone judge.

Each case is a test of the product as it is. `python -m tests.sim.three.cases NAME` plays one for
the hunt of a mutant.
"""

from __future__ import annotations

import contextlib
import json
import sys
from collections.abc import Callable, Iterator
from dataclasses import replace
from unittest import mock

from repl.core import actions as commands
from repl.core.membership.promotion import PromoteRequest
from repl.core.model.states import Phase
from repl.core.resync import recovery
from tests.sim.arbiter import Path
from tests.sim.client import Client, Load
from tests.sim.directed import AT, Directed, quiet_scenario
from tests.sim.disk import BLOCK_BYTES, Loss
from tests.sim.geometry import MIB, Geometry
from tests.sim.lane.habits import Habits
from tests.sim.ledger import Op, OpKind
from tests.sim.node import Node
from tests.sim.scenario import Scenario
from tests.sim.violation import Rule, Violation

#: Long enough for a takeover, or for a primary to leave another node behind.
FAILOVER_S = 15.0
#: Long enough for the write intents of an idle volume to be cleared.
IDLE_S = 12.0


class Three(Directed):
    """Three replicas in sync without load: `a` is primary, `b` secondary, and `c` the follower."""

    def __init__(self, scenario: Scenario) -> None:
        super().__init__(scenario)
        self.a = self.world.primary()
        self.b = self.world.other(self.a)
        self.c = self.world.trio.third
        #: The case ends in a split-brain, from which only an operator could recover.
        self.is_split = False

    def crowd_intents(self, node: Node) -> None:
        """Send writes to more extents than have a slot, without letting time pass."""
        client = Client(self.world, Load(vanish=0.0))
        client.attach_to(node)
        self.scenario.clients.append(client)
        for offset in range(0, node.core.size_bytes, 1 << Geometry().extent_shift):
            client.submit(Op(self.world.next_version(), OpKind.WRITE, offset, BLOCK_BYTES, False))

    def try_to_write(self, node: Node) -> None:
        """Give a node the chance to acknowledge a write that it must not."""
        if node.serving:
            self.submit(node)
        self.run(FAILOVER_S)

    def part(self, node: Node, *others: Node) -> None:
        """Break the links between one node and others."""
        for other in others:
            self.world.fault("link", f"between {node.name} and {other.name} is lost")
            self.world.trio.parted.add(frozenset((node.name, other.name)))
            self.world.network.reset(self.world.network.between(node.name, other.name))

    def rejoin(self, node: Node, other: Node) -> None:
        self.world.trio.parted.discard(frozenset((node.name, other.name)))

    def delay(self, sender: Node, receiver: Node, seconds: float) -> None:
        """Hold back what one node sends to another on their present connection."""
        for each in self.world.network.between(sender.name, receiver.name):
            if each.owner == receiver.name:
                self.world.network.delay(each.incoming, seconds)

    def stop(self, node: Node) -> None:
        node.stop()
        self.until(lambda: not node.running)

    def await_pair(self, primary: Node, secondary: Node) -> None:
        """Wait until these two are the members, and a failover would work."""
        members = tuple(sorted((primary.node_id, secondary.node_id)))
        self.until(lambda: primary.serving and primary.core.record.generation.members == members)
        self.until(lambda: primary.is_armed and secondary.is_armed)

    def recover(self) -> None:
        """End all faults. The three replicas must become equal, and have every write."""
        if self.is_split:
            return
        for client in self.scenario.clients:
            client.leave()
        self.scenario.clients[:] = [Client(self.world, Load(vanish=0.0))]
        self.scenario.clients[0].start()
        self.world.trio.parted.clear()
        self.scenario.calm()


@contextlib.contextmanager
def in_sync(*, verbose: bool = False, snapshot_bytes: int = 0) -> Iterator[Three]:
    with quiet_scenario(("three",), verbose=verbose, snapshot_bytes=snapshot_bytes) as scenario:
        yield Three(scenario)


CASES: dict[str, Callable[[Three], None]] = {}


def case(play: Callable[[Three], None]) -> Callable[[Three], None]:
    CASES[play.__name__] = play
    return play


@case
def idle_replicas_keep_their_connections(three: Three) -> None:
    three.write(three.a)
    before = [each.connection_number for each in three.a.core.state.others()]
    three.run(80.0)
    if [each.connection_number for each in three.a.core.state.others()] != before:
        raise Violation(Rule.LIVENESS, "a connection has ended without a fault")


@case
def a_resync_of_the_third_replica_has_the_priority_of_the_volume(three: Three) -> None:
    a, c = three.a, three.c
    three.stop(c)
    three.write(a)
    c.start()
    session = a.core.parts.sessions[c.name]
    three.until(lambda: session.source)
    if session.source.pace.priority is not a.core.state.throttle.own.priority:
        raise Violation(Rule.LIVENESS, "the resync ignores resync_priority")


# Who decides.


@case
def a_write_waits_for_the_follower(three: Three) -> None:
    three.delay(three.a, three.c, 1.0)
    three.write(three.a)


@case
def a_flush_waits_for_the_follower(three: Three) -> None:
    three.write(three.a)
    three.delay(three.a, three.c, 1.0)
    three.flush(three.a)


@case
def a_flush_in_the_lane_waits_for_the_follower(three: Three) -> None:
    a = three.a
    a.lane_habits = Habits()
    a.crash()
    a.start()
    three.until(lambda: a.serving and three.world.trio.is_in_sync)
    three.write(a)
    three.c.held.add("syncs")
    three.write(a)
    flush = three.submit(a, OpKind.FLUSH)
    three.c.release()
    three.until(lambda: flush.acked)


@case
def a_write_that_waits_for_the_follower_is_synced_if_the_secondary_is_lost(three: Three) -> None:
    a, b, c = three.a, three.b, three.c
    three.write(a)
    a.held.add("syncs")  # or a background sync would make the write durable by chance
    three.delay(a, c, 1.0)
    op = three.submit(a)
    if op.acked or b.data.image[AT : AT + BLOCK_BYTES] != op.payload:
        raise Violation(Rule.LIVENESS, "the write does not wait for the follower alone")
    three.power_off(b, Loss.ALL)
    three.part(a, b)
    three.run(1.5)
    a.release()
    three.until(lambda: op.acked)


@case
def a_follower_that_is_cut_off_stays_passive(three: Three) -> None:
    three.power_off(three.b)
    three.power_off(three.a)
    three.run(2 * FAILOVER_S)


@case
def a_former_primary_is_not_promoted_beside_the_follower(three: Three) -> None:
    three.part(three.b, three.a, three.c)
    three.hide_etcd(three.a)
    three.a.crash()
    three.write(three.b)
    three.a.start()
    three.run(6.0)
    three.world.promote(three.a)
    three.run(3.0)
    three.try_to_write(three.a)


@case
def a_clean_stop_releases_only_the_secondary(three: Three) -> None:
    three.part(three.b, three.c)
    three.stop(three.a)
    three.write(three.b)
    three.world.promote(three.c)
    three.run(3.0)


def _replace_the_primary_unseen(three: Three) -> None:
    """Let `b` take over, while `a` reaches only the follower."""
    three.hide_etcd(three.a)
    three.part(three.b, three.a, three.c)
    three.write(three.b)


@case
def a_primary_that_reaches_only_the_follower_serves_nothing(three: Three) -> None:
    _replace_the_primary_unseen(three)
    three.submit(three.a, OpKind.READ)
    three.try_to_write(three.a)


@case
def the_follower_does_not_arm_a_replaced_primary(three: Three) -> None:
    _replace_the_primary_unseen(three)
    three.hide_etcd(three.b)
    three.world.register.wipe(None)
    three.world.register.set_path(three.a.name, Path.UP)
    three.run(FAILOVER_S)
    three.try_to_write(three.a)


@case
def replies_wait_until_the_secondary_has_stored_the_drop(three: Three) -> None:
    three.write(three.a)
    three.c.crash()
    three.submit(three.a)
    three.until(lambda: not three.a.core.record.generation.follower)
    three.delay(three.a, three.b, 1.0)
    three.run(3.0)


def _lose_the_second_before_it_confirms(three: Three, first: Node, second: Node) -> None:
    """Requests wait for `first`. `second` has them, and dies as the primary drops `first`."""
    a = three.a
    three.write(a)
    generation_id = a.core.record.generation.id
    three.power_off(first)
    write = three.submit(a)
    flush = three.submit(a, OpKind.FLUSH)
    three.until(lambda: a.core.record.generation.id != generation_id)
    three.power_off(second)
    three.until(lambda: a.core.record.alone)
    three.until(lambda: write.acked and flush.acked)


@case
def replies_go_on_when_the_follower_dies_before_it_confirms_the_swap(three: Three) -> None:
    _lose_the_second_before_it_confirms(three, three.b, three.c)


@case
def replies_go_on_when_the_secondary_dies_before_it_confirms_the_drop(three: Three) -> None:
    _lose_the_second_before_it_confirms(three, three.c, three.b)


@case
def the_secondary_syncs_before_it_stores_the_drop(three: Three) -> None:
    three.b.held.add("syncs")
    three.c.crash()
    three.submit(three.a)
    three.until(lambda: not three.a.core.record.generation.follower)
    three.run(1.0)
    three.b.release()


@case
def a_demotion_does_not_swap_the_follower_in(three: Three) -> None:
    three.hide_etcd(three.a)
    three.hide_etcd(three.c)
    three.part(three.b, three.a, three.c)
    three.submit(three.a)
    three.a.demote(lambda _verdict: None)
    three.write(three.b)
    three.run(FAILOVER_S)
    three.world.promote(three.a)
    three.run(3.0)
    three.try_to_write(three.a)


@case
def an_idle_volume_is_served_again_after_a_cut_join_and_a_demotion(three: Three) -> None:
    a, b, c = three.a, three.b, three.c
    three.write(a)
    three.stop(c)
    three.stop(a)
    three.until(lambda: b.serving)
    c.start()
    three.until(lambda: b.peer == c.name)
    b.held.add("syncs")  # the join stops short of its generation
    three.part(b, c)
    three.run(0.5)
    b.release()
    three.run(0.5)
    b.demote(lambda _verdict: None)
    three.until(lambda: not b.core.is_primary)
    a.start()
    three.rejoin(b, c)
    three.until(lambda: b.serving or c.serving)


@case
def a_blank_secondary_may_have_passed_the_volume_on(three: Three) -> None:
    three.hide_etcd(three.a)
    three.part(three.a, three.b, three.c)
    three.await_pair(three.b, three.c)
    three.write(three.b)
    three.flush(three.b)
    three.power_off(three.b)
    three.write(three.c)
    three.world.replace_disk(three.b, blank=True)
    three.part(three.b, three.c)
    three.rejoin(three.a, three.b)
    three.b.start()
    three.try_to_write(three.a)


@case
def the_follower_takes_the_place_of_a_dead_secondary(three: Three) -> None:
    three.power_off(three.b)
    three.write(three.a)
    three.await_pair(three.a, three.c)


@case
def a_takeover_acknowledges_nothing_on_one_disk(three: Three) -> None:
    three.part(three.b, three.c)
    three.power_off(three.a)
    three.until(lambda: three.b.serving)
    op = three.submit(three.b)
    three.rejoin(three.b, three.c)
    three.until(lambda: op.acked)
    if three.b.ledger.acked_alone:
        raise Violation(Rule.FOLLOWER, "after one failure, a write is acknowledged on one disk")


@case
def an_exchange_needs_no_etcd(three: Three) -> None:
    for node in (three.a, three.b, three.c):
        three.hide_etcd(node)
    three.a.command(commands.Exchange())
    three.until(lambda: three.b.core.record.is_follower)
    three.write(three.a)


# Who talks to whom.


@case
def the_secondary_does_not_resync_the_follower(three: Three) -> None:
    three.part(three.a, three.c)
    three.write(three.a)
    three.run(5.0)


@case
def the_follower_leaves_a_replaced_primary(three: Three) -> None:
    three.hide_etcd(three.a)
    three.part(three.a, three.b)
    three.write(three.b)
    three.try_to_write(three.a)


@case
def a_rewound_generation_on_the_follower_is_no_split_brain(three: Three) -> None:
    a, b, c = three.a, three.b, three.c
    three.stop(c)
    three.write(a)
    c.start()
    three.until(lambda: a.core.record.generation.follower)
    three.delay(a, b, 60.0)
    three.until(lambda: c.core.record.is_follower and c.phase_towards(a) is Phase.ESTABLISHED)
    three.part(c, a, b)
    three.power_off(a)
    three.part(a, b)
    three.write(b)
    three.rejoin(a, b)
    a.start()
    three.await_pair(b, a)
    three.stop(b)
    three.write(a)
    three.rejoin(a, c)
    three.await_pair(a, c)


def _expect_no_promotion(three: Three, node: Node, dead: Node) -> None:
    three.world.promote(node, PromoteRequest(peer_dead=dead.name))
    three.run(2 * FAILOVER_S)
    if node.serving:
        raise Violation(Rule.TWO_PRIMARIES, f"{node.name} is promoted beside the third node")


def _pass_the_volume_to_the_follower(three: Three) -> None:
    """`b` is left behind unawares, and `c` takes over from `a`."""
    three.hide_etcd(three.b)
    three.part(three.b, three.a, three.c)
    three.await_pair(three.a, three.c)
    three.run(3.0)  # etcd learns of the new pair
    three.power_off(three.a)
    three.write(three.c)


@case
def peer_dead_waits_for_a_third_node_that_is_cut_off(three: Three) -> None:
    _pass_the_volume_to_the_follower(three)
    _expect_no_promotion(three, three.b, three.a)


@case
def peer_dead_is_refused_beside_a_third_node_that_serves(three: Three) -> None:
    """`c` is the secondary of a dead primary, and will take over once it reaches etcd."""
    three.hide_etcd(three.b)
    three.part(three.b, three.a)
    three.await_pair(three.a, three.c)
    three.hide_etcd(three.c)
    three.power_off(three.a)
    _expect_no_promotion(three, three.b, three.a)


@case
def peer_dead_needs_an_answer_that_is_newer_than_the_command(three: Three) -> None:
    a, b, c = three.a, three.b, three.c
    b.core.set_timeouts(replace(b.core.timeouts, meeting_s=120.0))
    for node in (a, b):
        three.hide_etcd(node)
    three.part(a, b)
    three.until(lambda: b.core.state.third.absence.sighting)
    three.part(b, c)
    three.world.register.set_path(a.name, Path.UP)
    three.await_pair(a, c)
    three.run(3.0)
    three.power_off(a)
    three.write(c)
    _expect_no_promotion(three, b, a)


@case
def a_secondary_is_promoted_beside_a_running_follower(three: Three) -> None:
    three.write(three.a)
    for node in (three.b, three.c):
        three.hide_etcd(node)
    three.power_off(three.a)
    three.run(FAILOVER_S)
    three.world.promote(three.b, PromoteRequest(peer_dead=three.a.name))
    three.until(lambda: three.b.serving, 60.0)
    three.until(lambda: three.c.node_id in three.b.core.record.generation.members)


@case
def a_frozen_primary_is_given_the_follower_by_an_operator(three: Three) -> None:
    three.hide_etcd(three.a)
    three.power_off(three.b)
    op = three.submit(three.a)
    three.run(FAILOVER_S)
    three.world.promote(three.a, PromoteRequest(peer_dead=three.b.name))
    three.until(lambda: op.acked, 60.0)
    three.until(lambda: three.c.node_id in three.a.core.record.generation.members)


@case
def a_follower_is_not_promoted_beside_a_running_member(three: Three) -> None:
    for node in (three.b, three.c):
        three.hide_etcd(node)
    three.power_off(three.a)
    three.run(FAILOVER_S)
    three.world.promote(three.c, PromoteRequest(peer_dead=f"{three.a.name},{three.b.name}"))
    three.run(2 * FAILOVER_S)
    if three.c.serving:
        raise Violation(Rule.FOLLOWER, "the follower is promoted beside a member that runs")


@case
def a_split_brain_with_the_third_node_is_reported_on_both_sides(three: Three) -> None:
    three.part(three.c, three.a, three.b)
    three.write(three.a, 0)
    three.hide_etcd(three.c)
    three.run(FAILOVER_S)
    _promote_the_follower(three)
    three.world.trio.parted.clear()
    three.run(5.0)
    for node in (three.a, three.c):
        if "--discard" not in node.core.status()["next"]:
            raise Violation(Rule.CONVERGENCE, f"{node.name} does not report the split-brain")
    three.is_split = True


# The settings.


@case
def a_follower_that_is_removed_has_every_write_until_it_is_dropped(three: Three) -> None:
    three.write(three.a)
    three.delay(three.a, three.c, 1.0)
    three.world.trio.place(three.a, (three.b.name,))
    three.write(three.a)


@case
def replies_go_on_when_the_secondary_stores_a_removal_late(three: Three) -> None:
    a, b = three.a, three.b
    three.delay(a, b, 1.0)
    three.world.trio.place(a, (b.name,))
    three.write(a)
    three.until(lambda: not a.core.extra_name)


@case
def a_member_that_is_removed_stays_until_it_has_made_way(three: Three) -> None:
    a, b, c = three.a, three.b, three.c
    three.hide_etcd(a)
    three.world.trio.place(a, (c.name,))
    three.world.trio.place(c, (a.name,))
    three.run(FAILOVER_S)
    if a.core.peer_names != (b.name,):
        raise Violation(Rule.FOLLOWER, "the settings have replaced a member")
    a.command(commands.Exchange())
    three.until(lambda: a.core.peer_names == (c.name,) and not a.core.extra_name)
    three.write(a)


@case
def a_primary_that_is_alone_replaces_a_dead_peer(three: Three) -> None:
    a, b, c = three.a, three.b, three.c
    three.power_off(c)
    three.until(lambda: not a.core.record.generation.follower)
    three.power_off(b)
    three.write(a)
    three.world.trio.place(a, (c.name,))
    three.until(lambda: a.core.peer_names == (c.name,) and not a.core.extra_name)


@case
def an_outdated_member_returns_to_the_primary_that_the_settings_had_dropped(three: Three) -> None:
    a, b, c = three.a, three.b, three.c
    three.power_off(c)
    three.until(lambda: not a.core.record.generation.follower)
    three.write(a)
    three.hide_etcd(a)
    b.stop()
    three.until(lambda: b.core.state.commits.stored.outdated)
    three.power_off(a)
    three.until(lambda: not b.running)
    three.world.trio.place(b, (c.name,))
    three.world.trio.place(c, (b.name,))
    for node in (b, c):
        node.start()
    three.until(lambda: c.core.record.inconsistent)
    three.world.trio.place_all()
    three.world.register.heal()
    a.start()
    three.until(lambda: a.serving or b.serving, 60.0)


@case
def an_outdated_member_stays_outdated_beside_an_equal_follower(three: Three) -> None:
    a, b, c = three.a, three.b, three.c
    three.write(a)
    three.hide_etcd(a)
    three.part(a, b, c)
    three.part(b, c)
    three.submit(a)
    three.until(lambda: b.serving, 60.0)
    three.write(b)
    three.world.register.heal()
    three.until(lambda: a.core.state.commits.stored.outdated, 60.0)
    three.power_off(b)
    three.world.trio.place(a, (c.name,))
    three.world.trio.place(c, (a.name,))
    three.world.trio.parted.clear()
    three.until(lambda: a.core.state.peers[c.name].source is not None, 60.0)
    three.run(5.0)
    if not a.core.record.outdated:
        raise Violation(Rule.LEDGER, f"{a.name} passes for up-to-date without {b.name}'s write")
    three.world.trio.place_all()
    b.start()
    three.until(lambda: a.serving or b.serving, 60.0)


@case
def an_inconsistent_member_returns_to_the_source_that_the_settings_had_dropped(
    three: Three,
) -> None:
    a, b, c = three.a, three.b, three.c
    three.power_off(c)
    three.until(lambda: not a.core.record.generation.follower)
    three.write(a)
    for node in (a, b):
        three.power_off(node)
    with mock.patch.object(recovery, "LONG_RECOVERY_BYTES", 0):
        for node in (a, b):
            node.start()
        three.until(lambda: b.core.state.commits.stored.inconsistent)
    three.power_off(a)
    three.world.trio.place(b, (c.name,))
    three.world.trio.place(c, (b.name,))
    c.start()
    three.until(lambda: b.core.peer_names == (c.name,))
    three.world.trio.place_all()
    a.start()
    three.until(lambda: a.serving or b.serving, 60.0)


def _promote_the_follower(three: Three, offset: int = AT) -> None:
    names = f"{three.a.name},{three.b.name}"
    three.world.promote(three.c, PromoteRequest(peer_dead=names))
    three.write(three.c, offset)


@case
def a_forced_follower_does_not_overwrite_the_last_copy(three: Three) -> None:
    three.part(three.c, three.a, three.b)
    three.write(three.a, 0)
    three.flush(three.a)
    three.power_off(three.a)
    three.power_off(three.b)
    three.hide_etcd(three.b)
    three.hide_etcd(three.c)
    three.run(FAILOVER_S)
    _promote_the_follower(three)
    three.b.start()
    three.rejoin(three.b, three.c)
    three.run(5.0)
    if three.b.data.image[:BLOCK_BYTES] != three.a.data.image[:BLOCK_BYTES]:
        raise Violation(Rule.KEPT, "the last copy of an acknowledged write is overwritten")
    three.is_split = True


def _lose_both_members_and_etcd(three: Three, offset: int = AT) -> None:
    for node in (three.a, three.b, three.c):
        three.hide_etcd(node)
    three.power_off(three.a)
    three.power_off(three.b)
    three.run(FAILOVER_S)
    _promote_the_follower(three, offset)


def _return_both_members(three: Three) -> None:
    three.part(three.c, three.a, three.b)
    three.a.start()
    three.b.start()
    three.run(1.0)
    three.world.trio.parted.clear()
    for _ in range(50):
        for node in (three.a, three.b):
            if node.serving:
                three.submit(node, OpKind.READ)
        three.run(0.1)


@case
def members_that_return_follow_the_promoted_follower(three: Three) -> None:
    _lose_both_members_and_etcd(three)
    _return_both_members(three)


@case
def members_that_return_follow_a_follower_that_was_promoted_and_demoted(three: Three) -> None:
    _lose_both_members_and_etcd(three)
    three.c.demote(lambda _verdict: None)
    three.run(1.0)
    _return_both_members(three)


# What may differ.


@case
def an_extra_node_becomes_the_peer_while_intent_slots_are_freed(three: Three) -> None:
    a, c = three.a, three.c
    three.stop(c)
    three.write(a)
    three.stop(three.b)
    three.run(IDLE_S)
    c.start()
    third = a.core.state.third
    # The join waits until a round that does not include the third replica is freeing slots.
    with mock.patch.object(a.core.parts.generations, "join"):
        three.until(lambda: third.source is not None and third.source.is_complete)
        three.delay(a, c, 2.0)
        three.crowd_intents(a)
        three.until(lambda: a.core.parts.checkpoints._slots_barrier is not None)
    three.run(0.5)
    three.power_off(a)


@case
def a_follower_joins_while_intent_slots_are_freed(three: Three) -> None:
    three.stop(three.c)
    three.write(three.a)
    three.run(IDLE_S)
    three.c.start()
    third = three.a.core.state.third
    three.until(lambda: third.source is not None and third.source.waits_for_own_sync)
    three.crowd_intents(three.a)
    three.until(lambda: third.phase is Phase.JOINING)
    three.delay(three.a, three.c, 1.0)
    three.until(lambda: third.is_in_sync)


def _write_only_to(three: Three, receiver: Node, other: Node) -> None:
    """Have a write reach one receiver and not the other."""
    three.delay(three.a, other, 60.0)
    version = bytes(receiver.data.image[AT : AT + BLOCK_BYTES])
    three.submit(three.a)
    three.until(lambda: receiver.data.image[AT : AT + BLOCK_BYTES] != version)


@case
def a_takeover_sends_the_follower_the_last_write(three: Three) -> None:
    _write_only_to(three, three.b, three.c)
    three.power_off(three.a)
    three.await_pair(three.b, three.c)


@case
def a_node_passes_on_what_a_resync_has_brought(three: Three) -> None:
    three.stop(three.c)
    three.stop(three.b)
    three.write(three.a)
    three.b.start()
    three.await_pair(three.a, three.b)
    three.power_off(three.a)
    three.c.start()
    three.await_pair(three.b, three.c)


@case
def marks_for_an_absent_follower_outlive_the_intents(three: Three) -> None:
    three.stop(three.c)
    three.write(three.a)
    three.run(IDLE_S)
    three.b.crash()
    three.b.start()
    three.run(5.0)


@case
def a_level_waits_for_the_follower(three: Three) -> None:
    _write_only_to(three, three.b, three.c)
    three.run(2.8)
    three.power_off(three.a)
    three.await_pair(three.b, three.c)


@case
def a_level_keeps_the_marks_of_later_writes(three: Three) -> None:
    a, b, c = three.a, three.b, three.c
    for _ in range(2):  # the second LEVEL waits for its interval
        three.write(a, MIB)
        three.flush(a)
        three.run(0.3)
    _write_only_to(three, b, c)
    # A log that has overflowed is marked as a whole when any of its intents is cleared.
    b.turn(b.core.parts.sessions[a.name].receiver.mark_for_third)
    three.run(2.0)
    three.power_off(a)
    three.await_pair(b, c)


@case
def a_secondary_that_crashes_compares_its_intents_with_the_follower(three: Three) -> None:
    _write_only_to(three, three.b, three.c)
    three.power_off(three.a)
    three.b.crash()
    three.b.start()
    three.await_pair(three.b, three.c)


@case
def a_primary_that_crashes_compares_its_intents_with_the_follower(three: Three) -> None:
    _write_only_to(three, three.b, three.c)
    three.a.crash()
    three.part(three.a, three.c)
    three.rejoin(three.a, three.c)
    three.a.start()
    three.run(FAILOVER_S)


@case
def a_change_of_peer_keeps_the_intents_for_the_former_one(three: Three) -> None:
    _write_only_to(three, three.c, three.b)
    _lose_both_members_and_etcd(three, MIB)
    three.a.start()
    three.until(lambda: len(three.c.core.record.generation.members) == 2)
    three.run(IDLE_S)


@case
def a_swap_stores_the_marks_for_the_former_secondary(three: Three) -> None:
    a, b, c = three.a, three.b, three.c
    three.part(b, a, c)
    three.hide_etcd(b)
    three.submit(a)
    three.until(lambda: c.node_id in a.laws.record.generation.members)
    three.power_off(a)
    three.run(FAILOVER_S)


def play(name: str, *, verbose: bool = False) -> None:
    """Play a case, and let the replicas recover. Raises `Violation`."""
    with in_sync(verbose=verbose) as three:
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
