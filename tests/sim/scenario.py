"""One seed: a random installation under load and faults, then calm, in which it must converge."""

from __future__ import annotations

import traceback
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import lru_cache, partial
from unittest import mock

from repl.core.failover.register import READ_INTERVAL_S, REQUEST_TIMEOUT_S
from repl.core.model.states import ChangeKind, Role, Task
from repl.core.model.verdict import Verdict
from repl.disk.replica.metadata import recovery
from tests.sim import (
    actions,
    failover,
    growth,
    holders,
    moves,
    pacing,
    resting,
    sick_disks,
    unfit,
)
from tests.sim.bad_sectors import BadSectors
from tests.sim.cells import Coverage, Row
from tests.sim.client import Client
from tests.sim.clones.creation import Creation
from tests.sim.cover import Cover
from tests.sim.features import plan_of
from tests.sim.forwarding import seeds as forwarding
from tests.sim.geometry import applied
from tests.sim.healing import seeds as healing
from tests.sim.healing.checker import Checker as DigestChecker
from tests.sim.lane import seeds as lanes
from tests.sim.ledger import Op, OpKind, sector_bytes
from tests.sim.marks import Marks
from tests.sim.network import Link
from tests.sim.node import Node
from tests.sim.operators import Operators
from tests.sim.overlaps import Overlaps, Pair
from tests.sim.plan import Plan, Step
from tests.sim.resuming import Resuming
from tests.sim.snapshots import restores, suspects
from tests.sim.snapshots import seeds as snapshots
from tests.sim.three import seeds as three
from tests.sim.verifying import seeds as verifying
from tests.sim.verifying.damage import Damage
from tests.sim.violation import Rule, Violation
from tests.sim.world import World

#: Virtual time in which everything must be well again once the faults stop; longer where a person
#: has to find out and act.
CONVERGENCE_S = 60.0
WITH_PEOPLE_S = 240.0
#: How often an operator tries to adopt the first copy.
ADOPTIONS_MAX = 60
#: A seed counts only with at least this much of each.
ACKED_WRITES_MIN = 200
LIVE_FAULTS_MIN = 3


@dataclass(slots=True)
class Outcome:
    """What a seed did; `failure` is empty when it ran clean."""

    seed: int
    features: tuple[str, ...] = ()
    #: How many rounds were begun.
    rounds: int = 0
    overlaps: set[Pair] = field(default_factory=set)
    acked_writes: int = 0
    acked_flushes: int = 0
    faults: int = 0
    live_faults: int = 0
    turns: int = 0
    virtual_s: float = 0.0
    #: How often a copy was forced to go on by itself, and how often one of two was chosen.
    forced: int = 0
    chosen: int = 0
    #: The broken rule's name, or the type of the exception that nobody foresaw.
    rule: str = ""
    failure: str = ""
    #: In a seed with stored digests: how often each situation has come about.
    reached: Counter[str] = field(default_factory=Counter)
    #: How often the lanes have done each thing.
    lane_counts: Counter[str] = field(default_factory=Counter)
    #: The requests that have passed an I/O limit.
    limited_requests: int = 0
    log: list[str] = field(default_factory=list)
    coverage: Coverage = field(default_factory=Coverage)

    @property
    def counts(self) -> bool:
        """Whether enough happened for the seed to say something."""
        return self.acked_writes >= ACKED_WRITES_MIN and self.live_faults >= LIVE_FAULTS_MIN


class Scenario:
    """A run of one plan."""

    def __init__(self, plan: Plan, *, verbose: bool = False) -> None:
        self.plan = plan
        self.lying = actions.lies_in(plan)
        self.world = World(
            plan.seed,
            plan.geometry,
            link=plan.link,
            timeouts=plan.timeouts,
            verbose=verbose,
            swap_ids=plan.swap_ids,
            alone_asks=plan.alone_asks,
            moves=plan.moves,
            three=plan.three,
            is_paced=plan.is_paced,
            is_limited=plan.is_limited,
        )
        world = self.world
        for node, factor in zip(world.nodes.values(), plan.slow, strict=True):
            world.set_slow(node, factor)
        for index, node in enumerate(world.nodes.values()):
            node.configured, node.clock_rate = plan.policies[index], plan.clock_rates[index]
        if plan.three:
            world.every["gamma"].configured = plan.policies[0]
        for name in plan.older:
            world.every[name].failover_level = 0
        if plan.has_engine:
            world.register.set_habits(plan.seed)
            probe = partial(failover.probe_replaced_primary, world)
            world.on_change.append(lambda: world.clock.after(0.0, probe))
        if plan.load.rides:
            world.export_any(*world.nodes.values())
        if plan.verifies:
            self.damage = Damage(world)
        if plan.digests:
            self.digests = DigestChecker(world, plan.digests, plan.read_check)
        if plan.bad_sectors:
            self.bad_sectors = BadSectors(self)
        if plan.snapshot_bytes:
            snapshots.enable(world, plan.snapshot_bytes, self.digests if plan.digests else None)
        if plan.marks:
            self.marks = Marks(world)
        if plan.rests:
            resting.Supervisors(world)
        lanes.enable(world, plan)
        self.clients = [Client(world, plan.load) for _ in range(plan.clients)]
        self.operators = Operators(self)
        self._cover = Cover(world, is_sparing=plan.drills is not None or bool(plan.digests))
        #: When an aimed fault struck last; 0 before the first.
        self.struck_s = 0.0
        #: While a drill runs, the timer of an earlier fault must not end the drill's own.
        self.is_drilling = False
        #: The volume may have a holder, so no other client may write.
        self.has_devices = False

    def execute(self) -> Outcome:
        """Run to the end of the plan, or to the first broken promise."""
        outcome, overlaps = Outcome(self.plan.seed, self.plan.features), Overlaps(self.world)
        try:
            self._begin()
            for number, steps in enumerate(self.plan.rounds):
                if number >= self.plan.rounds_wanted + self.plan.holders and self._counts:
                    break
                outcome.rounds += 1
                if self.plan.holders and number == 1:
                    holders.Holders(self).play(steps)
                else:
                    self._faults(steps)
                self.calm()
            for name, drill in self._drills().items():
                if self.plan.drills is None or name in self.plan.drills:
                    drill()
        except Violation as error:
            outcome.rule, outcome.failure = error.rule.value, str(error)
        except Exception as error:
            # Whatever breaks is this seed's failure, and the swarm goes on with the next one.
            last = traceback.extract_tb(error.__traceback__)[-1]
            place = f"{last.filename.rsplit('/', 1)[-1]}:{last.lineno}"
            outcome.rule = type(error).__name__
            outcome.failure = f"{type(error).__name__}: {error} (at {place})"
        world = self.world
        if outcome.failure:
            world.say("FAIL", outcome.failure)
        outcome.acked_writes, outcome.acked_flushes = world.acked_writes, world.acked_flushes
        outcome.faults, outcome.live_faults = world.faults, world.live_faults
        outcome.turns = sum(node.turns for node in world.every.values())
        outcome.virtual_s = world.clock.now_s
        outcome.forced, outcome.chosen = len(world.lines.all) - 1, world.lines.granted
        outcome.log, outcome.coverage, outcome.overlaps = world.log, world.coverage, overlaps.pairs
        outcome.lane_counts = world.lane_counts
        outcome.limited_requests = world.limited_requests
        if self.plan.digests:
            outcome.reached = self.digests.reached
        return outcome

    def _drills(self) -> dict[str, Callable[[], None]]:
        """Return the drills of the plan's features, by the names that `Plan.drills` has."""
        plan = self.plan

        def calmed(*drills: Callable[[Scenario], None]) -> None:
            for drill in drills:
                drill(self)
                self.calm()

        found = {
            "moves": plan.moves and partial(moves.drill, self),
            "three": plan.three and partial(three.drill, self),
            "tampering": plan.sick_disks and sick_disks.Drill(self).run,
            "verify": plan.verifies and partial(calmed, _read_bad_sectors, verifying.drill),
            "digests": plan.digests and partial(calmed, healing.drill),
            "growth": plan.geometry.first_bytes and partial(calmed, growth.drill),
            "engine": plan.drill and partial(self._drill, plan.drill, failover.DRILLS),
            "rest": plan.rests and partial(self._drill, "rest", {"rest": resting.drill}),
            "fitness": plan.fitness_drill
            and partial(self._drill, plan.fitness_drill, unfit.DRILLS),
            "forwarding": plan.load.rides and partial(calmed, forwarding.drill),
            "snapshots": plan.snapshot_bytes and partial(snapshots.drill, self),
            "restores": plan.restores and partial(restores.drill, self),
            "suspects": plan.snapshot_bytes and partial(suspects.drill, self),
        }
        return {name: drill for name, drill in found.items() if drill}

    @property
    def _counts(self) -> bool:
        world = self.world
        return world.acked_writes >= ACKED_WRITES_MIN and world.live_faults >= LIVE_FAULTS_MIN

    # Phases.

    def _begin(self) -> None:
        world = self.world
        if self.plan.seeded:
            Creation(self).play()
            self._open()
        else:
            self._create()
        self._wait_until_well()
        world.excuses.clear()
        self._until_primary()
        for client in self.clients:
            client.start()
        self.run(0.5)
        self._cover.start()
        if world.mover is not None:
            Resuming(world, self._cover).start()
        if world.trio is not None:
            world.trio.keep_asking(self._cover)

    def _create(self) -> None:
        world, images = self.world, self.plan.image_on
        for node in world.replicas.values():
            node.make_metadata(known_zeroes=node.name not in images)
        self._open()
        for name in images:
            self._make_image(world.nodes[name])
        for node in world.replicas.values():
            node.start()
        if images:
            # Let them meet first, where neither knows which copy is the one.
            self.run(2.0 if len(images) > 1 else 0.0)
            self._adopt(world.nodes[images[0]])

    def _open(self) -> None:
        for step in self.plan.opening:
            actions.ACTIONS[step.action].do(self, self.world.alpha, step.values)

    def _make_image(self, node: Node) -> None:
        choice, size_bytes = self.world.dice.world, self.plan.geometry.size_bytes
        for _ in range(8):
            sector = choice.randrange(size_bytes // 512)
            node.data.write(sector * 512, sector_bytes(self.world.next_version(), sector))
        node.data.sync()

    def _adopt(self, node: Node) -> None:
        """Declare the copy of this node the one, as soon as it runs."""
        for _ in range(ADOPTIONS_MAX):
            self.heal()
            self.operators.repair()
            if node.running and not node.stopping:
                if node.core.record.lineage:
                    return
                node.adopt(lambda _verdict: None)
            self.run(1.0)
        raise Violation(Rule.CONVERGENCE, f"{node.name} cannot be adopted: {self._state()}")

    def _faults(self, steps: tuple[Step, ...]) -> None:
        world, choice, plan = self.world, self.world.dice.world, self.plan
        world.network.link = plan.link
        world.sheltered = False
        for number, step in enumerate(steps):
            actions.ACTIONS[step.action].do(self, world.at(step.node), step.values)
            self.run(step.wait_s)
            if step.action in actions.AIMS:
                continue
            self.start_somebody(plan.restart_eager)
            if choice.random() < plan.attention:
                self.operators.attend()
            if choice.random() < 0.3:
                self.heal()
            self._cover.check_apart()
            if plan.snapshot_bytes and number % 3 == 0:
                world.snapshots.check()

    def calm(self) -> None:
        """End all faults, wait until the pair is well, and compare the replicas."""
        self.settle()
        self._quiet()
        if self.plan.snapshot_bytes:
            snapshots.settle(self)

    def settle(self) -> None:
        """End all faults, and wait until the pair is well and has a primary."""
        world = self.world
        world.say("world", "the faults stop")
        self.heal()
        world.register.heal()
        world.may_replicate = True
        if world.dialer is not None:
            world.dialer.is_blocked, world.may_replicate = False, True
        for node in world.every.values():
            world.set_slow(node, 1.0)
        world.network.link = Link(split=self.plan.link.split)
        self.operators.repair()
        if world.trio is not None:
            world.trio.place_all()
        if self.plan.moves:
            moves.settle(self)
        self.wait_until_served()

    def wait_until_served(self) -> None:
        """Wait until the pair is well, and has a primary."""
        self._wait_until_well()
        self._until_primary()
        if self.plan.snapshot_bytes:
            self._wait_until_well()  # the new primary may have a rollback to finish

    # covers: field/stuck-resync
    def _drill(self, name: str, drills: dict[str, Callable[[Scenario, Node, Node], None]]) -> None:
        """Cause one fault in a pair that is ready for it, and require the failover in time."""
        world = self.world
        self.prepare_drill()
        primary = world.primary()
        assert primary is not None
        world.fault("world", f"drill: {name}")
        self.is_drilling = True
        drills[name](self, primary, world.other(primary))
        self.is_drilling = False
        for node in world.nodes:
            world.network.release(node)
        self.calm()

    def prepare_drill(self) -> None:
        """Wait until the nodes are well, and ready for a failover."""
        # An aim may have struck the arbiter after the other faults had stopped.
        self.world.register.heal()
        # The nodes may not have read the last wipe or restore yet.
        self.pause_clients(READ_INTERVAL_S + REQUEST_TIMEOUT_S)
        self.run(READ_INTERVAL_S + REQUEST_TIMEOUT_S)
        self._wait_until_well()

    def _wait_until_well(self) -> None:
        """What was aimed may still strike; the time counts from the last fault."""
        world = self.world
        begun_s = world.clock.now_s
        while not self._well():
            limit_s = WITH_PEOPLE_S if world.excuses else CONVERGENCE_S
            if world.clock.now_s - max(begun_s, self.struck_s) > limit_s:
                text = f"the copies do not get in sync: {self._state()}"
                raise Violation(Rule.CONVERGENCE, text)
            self.heal()
            self.operators.repair()
            if self.plan.has_engine:
                world.register.heal()
                failover.undo_commands(self)
            self.run(1.0)
        # From here on nothing happens that was not ordered; what was aimed strikes no more.
        world.on_seen.clear()
        world.on_message.clear()
        world.sheltered = True
        self.operators.repair()

    def _well(self) -> bool:
        world = self.world
        if not world.established() or (self.plan.has_engine and not failover.is_ready(world)):
            return False
        if world.trio is not None and not world.trio.is_in_sync:
            return False
        return not any(
            node.stopping
            or node.unanswered
            or node.core.state.health.report.ailments
            or node.core.state.is_changing_role
            or (node.core.state.is_withheld and node.core.is_primary)
            or node.core.state.is_changing_generation
            for node in world.nodes.values()
        )

    def _until_primary(self) -> None:
        world = self.world
        deadline_s = world.clock.now_s + CONVERGENCE_S
        verdicts: list[Verdict] = []
        while world.primary() is None:
            if world.clock.now_s > deadline_s:
                reason = verdicts[-1].reason if verdicts else ""
                text = f"nobody can be promoted: {reason}; {self._state()}"
                raise Violation(Rule.CONVERGENCE, text)
            asked = world.promote(world.dice.world.choice((world.alpha, world.beta)))
            self.run(1.0)
            verdicts += asked

    # covers: drbd/suspend-resume-io
    def _quiet(self) -> None:
        """Let every request end, flush, and compare."""
        world = self.world
        for client in self.clients:
            client.stop()
        self._wait("all requests to be answered", self._idle, CONVERGENCE_S)
        if world.primary() is None:
            # A write that began on a slow disk has outlasted the fault, and the primary gave way.
            self._wait_until_well()
            self._until_primary()
        primary = world.primary()
        assert primary is not None
        self._wait("no ghosts", lambda: not primary.ghosts, CONVERGENCE_S)
        for client in self.clients:
            client.leave()
        client = self.clients[0]
        self._wait("the export to be served", lambda: primary.serving, CONVERGENCE_S)
        client.attach_to(primary)
        # A part of a lost block takes no write, and nor does a neighbour that shares its bit.
        bit_bytes = 1 << primary.core.coverage.uncovered.block_shift
        last_bytes = max(4096, bit_bytes) if self.plan.digests else 512
        last = Op(world.next_version(), OpKind.WRITE, 0, last_bytes, False)
        client.submit(last)
        self._wait("a last write", self._idle, CONVERGENCE_S)
        client.submit(Op(world.next_version(), OpKind.FLUSH, 0, 0, False))
        self._wait("a last flush", self._idle, CONVERGENCE_S)
        if not last.acked:
            raise Violation(Rule.CONVERGENCE, "the last write was not answered")
        self._wait("sync again", world.established, CONVERGENCE_S)
        if world.trio is not None:
            self._wait("the follower", lambda: world.trio.is_in_sync, CONVERGENCE_S)
        if world.dialer is not None:
            self._wait_until_drained()
        if any(node.client_port.in_flight for node in world.nodes.values()):
            raise Violation(Rule.OPS, f"a request was lost: {self._state()}")
        world.check_equal()
        world.check_durable(*world.replicas.values())
        world.alpha.ledger.narrow(world.alpha.data.image)
        world.excuses.clear()
        client.leave()
        for client in self.clients:
            client.start()

    def _wait_until_drained(self) -> None:
        ports = [node.client_port for node in self.world.nodes.values()]
        self.run_until(CONVERGENCE_S, lambda: all(port.is_drained for port in ports))
        if not all(port.is_drained for port in ports):
            raise Violation(
                Rule.KEPT_REQUESTS, "no client waits, and a gateway still keeps requests"
            )

    def _idle(self) -> bool:
        return all(client.idle for client in self.clients)

    # What steps do.

    def run(self, seconds: float) -> None:
        """Let virtual time pass."""
        self.world.clock.run_until(self.world.clock.now_s + seconds)

    def run_until(self, seconds: float, until: Callable[[], bool]) -> None:
        """Let virtual time pass until something is so, at most so long."""
        self.world.clock.run_until(self.world.clock.now_s + seconds, until)

    def start_somebody(self, eager: float) -> None:
        """Start a node that is down, as often as `eager` says (0: always)."""
        choice = self.world.dice.world
        if eager and choice.random() >= eager:
            return
        down = [node for node in self.world.every.values() if node.started and not node.running]
        if down:
            node = choice.choice(down)
            node.say("starts")
            node.start()

    def heal(self) -> None:
        """The link is well again."""
        network = self.world.network
        if network.cut or network.stalled:
            self.world.say("link", "healed")
            network.heal()

    def pause_clients(self, seconds: float) -> None:
        """The clients send nothing for a while."""
        for client in self.clients:
            client.pause(seconds)

    def in_row(self, node: Node, row: Row) -> bool:
        """Whether a node is in a state of the coverage table now."""
        volume = node.volume
        if volume is None:
            return False
        if isinstance(row, ChangeKind):
            return volume.state.generation_change is row
        if isinstance(row, Task):
            return volume.state.role_task is row
        role = Role.PRIMARY if volume.is_primary else Role.SECONDARY
        return row == (volume.state.peers[node.peer].phase, role)

    def _wait(self, what: str, until: object, limit_s: float) -> None:
        assert callable(until)
        if not self.world.clock.run_until(self.world.clock.now_s + limit_s, until):
            raise Violation(Rule.CONVERGENCE, f"waited {limit_s:g} s for {what}: {self._state()}")

    def _state(self) -> str:
        parts = []
        for node in self.world.replicas.values():
            volume = node.volume
            if volume is None:
                parts.append(f"{node.name} down")
                continue
            session = volume.state.peers[node.peer]
            rule = session.decision.rule if session.decision is not None else ""
            parts.append(
                f"{node.name} {volume.state.role_text} {volume.state.disk_state_text}"
                f" {node.peer}: {session.phase.value} ({rule})"
                f" changes={volume.state.generation_change} task={volume.state.role_task}"
                f" pending={volume.parts.writes.pending}"
                f" freezes={sorted(volume.parts.writes.freezes.reasons)}"
                f" blockers={failover.blockers(node)}"
            )
        return "; ".join(parts)


def _read_bad_sectors(scenario: Scenario) -> None:
    if scenario.plan.bad_sectors:
        scenario.bad_sectors.drill()


def run_plan(plan: Plan, *, verbose: bool = False) -> Outcome:
    """Run one plan to its end."""
    # The checkers read the same records again and again.
    decode = lru_cache(maxsize=32)(recovery.decode_superblock)
    with (
        applied(plan.geometry),
        mock.patch.object(recovery, "decode_superblock", decode),
        verifying.small_units(plan),
        healing.small_pauses(plan),
        snapshots.small_steps(),
        moves.small_lag(plan),
        pacing.from_the_first_byte(plan),
        resting.soon(plan),
    ):
        return Scenario(plan, verbose=verbose).execute()


def run_seed(seed: int, features: Iterable[str] | None = None, *, verbose: bool = False) -> Outcome:
    """Run one seed to its end, with exactly these features or else with its own."""
    return run_plan(plan_of(seed, features), verbose=verbose)
