"""Seeds with stored digests: their steps, and the drill that ends each."""

from __future__ import annotations

import contextlib
import os
import random
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import TYPE_CHECKING
from unittest import mock

from repl.core import actions
from repl.core.model.verify_jobs import VerifyOrder
from repl.core.model.verify_results import Results
from repl.core.verify import background, checked_reads, digests, hot_extents, sweep
from tests.sim.actions import ACTIONS, action
from tests.sim.client import Client
from tests.sim.disk import BLOCK_BYTES, SECTOR_BYTES
from tests.sim.healing.checker import blocks_in, disk_of, work_of
from tests.sim.healing.disk import block_of
from tests.sim.healing.work import FILE_NAME, KEEPS, OFF, OLDER
from tests.sim.ledger import Op, OpKind
from tests.sim.plan import AIMS, NODE_NAMES, Plan, Step
from tests.sim.verifying.seeds import any_replica, are_alike, run_order, stop_verify
from tests.sim.violation import Rule, Violation

if TYPE_CHECKING:
    from tests.sim.node import Node
    from tests.sim.scenario import Scenario

#: How long the drill waits for each thing that must happen without faults.
DRILL_S = 90.0
#: Data must first go cold, which takes a minute, and may then just miss a background pass.
COVERED_S = 120.0
_FAULTS = (
    *("crash", "power", "fuse", "power-both", "cut", "stall", "hang", "stop", "blink"),
    *("demote", "switch", "promote", "burst", "new-disk", "digests-rot", "digests-fail"),
    *("digests-lost", "full-resync"),
)
_READ_CHECKS = ("heal", "heal", "strict", "strict", "off")
_CRASHES = ("crash", "power", "crash-both", "power-both")
_CHECKS = ("check", "check", "heal-damage", "heal-damage", "self-check", "keep-replica")


def with_digests(plan: Plan) -> Plan:
    """Return the plan with episodes among its steps: data, rest, damage, checks and faults."""
    choice = random.Random(f"digests {plan.seed}")
    early = random.Random(f"checked reads {plan.seed}")
    read_check = early.choice(_READ_CHECKS)
    overwrites = random.Random(f"overwritten damage {plan.seed}")

    def step(name: str, wait_s: float, node: str = "") -> Step:
        return Step(name, node or choice.choice(NODE_NAMES), wait_s, ACTIONS[name].draw(choice))

    def episode() -> list[Step]:
        steps = [step("write-cold", 0.1), step("rest", 0.0), step("rot", 1.1)]
        if choice.random() < 0.35:
            steps += [step("self-check", 1.0)] * (choice.random() < 0.5)
            back = [step("return", 2 * choice.random()), step(choice.choice(checks), 1.0)]
            return [step("lose-secondary", 0.0), *steps, *back]
        if choice.random() < 0.25:
            steps += [step("check", 1.0), *[step("lose-secondary", 0.0)] * (choice.random() < 0.6)]
            return [*steps, step("crash-beside-damage", 0.1), step("return", 1.0)]
        for _ in range(choice.randint(1, 3)):
            steps.append(step(choice.choice(checks), choice.choice((0.01, 0.1, 1.0, 1.0))))
            steps.append(step("read-damage", choice.random() * 0.2))
        for _ in range(choice.randint(0, 2)):
            fault = step(choice.choice(_FAULTS), choice.random())
            steps.insert(choice.randint(2, len(steps)), fault)
        return steps

    def with_early_reads(steps: list[Step]) -> list[Step]:
        """Let a client meet the damage before any check has listed it."""
        if read_check != "off" and early.random() < 0.7:
            after_rot = [each.action for each in steps].index("rot") + 1
            read = Step("read-damage", NODE_NAMES[0], early.choice((0.0, 0.003, 0.2)), ())
            steps.insert(after_rot + early.choice((0, 0, 1)), read)
        if overwrites.random() < 0.25:
            after_rot = [each.action for each in steps].index("rot") + 1
            overwrite = Step("overwrite-damage", NODE_NAMES[0], 0.0, _draw_seed(overwrites))
            steps.insert(after_rot, overwrite)
        return steps

    if plan.geometry.size_bytes > 8 << 20:
        # The checkers hash the whole volume often.
        plan = replace(plan, geometry=replace(plan.geometry, size_bytes=(4 << 20) + 512))
    # An operator's choice excuses much, so most seeds go without one.
    checks = _CHECKS if choice.random() < 0.3 else _CHECKS[:-1]
    modes = [KEEPS, choice.choice((KEEPS,) * 8 + (OLDER, OFF))]
    choice.shuffle(modes)
    rounds = []
    for steps in map(list, plan.rounds):
        del steps[AIMS + 5 :]
        for place in (choice.randint(0, len(steps)), 0):
            steps[place:place] = with_early_reads(episode())
        rounds.append(tuple(steps))
    # These seeds last long in virtual time. A lighter load keeps them as cheap as the others.
    load = replace(plan.load, pause_s=0.1, depth=min(plan.load.depth, 4))
    plan = replace(plan, load=load, rounds=tuple(rounds), rounds_wanted=1, digests=tuple(modes))
    return replace(plan, read_check=read_check)


@contextlib.contextmanager
def small_pauses(plan: Plan) -> Iterator[None]:
    """Scale the times and sizes of stored digests down to the simulated volume."""
    choice = random.Random(f"digest sizes {plan.seed}")
    values = (
        (background, "PAUSE_S", choice.choice((0.3, 1.5))),
        (checked_reads, "RETRY_S", 2.0),
        (digests, "BATCH_OFFERS", choice.choice((2, 256))),
        (digests, "BATCH_WAIT_S", choice.choice((0.1, 2.0))),
        (digests, "OFFER_KEPT_S", 3.0),
        (sweep, "REST_S_MAX", 0.05),
        (sweep, "UNIT_BYTES", choice.choice((256 << 10, 1 << 20))),
        (hot_extents, "WAIT_S", choice.choice((0.0, 2.0))),
        (hot_extents, "WAIT_S_MAX", 10.0),
        (digests, "BUSY_WAIT_FACTOR", choice.choice((1, 2))),
        (os, "posix_fadvise", lambda *_: None),
    )
    with contextlib.ExitStack() as stack:
        for module, name, value in values if plan.digests else ():
            stack.enter_context(mock.patch.object(module, name, value))
        yield


def without_background_passes() -> contextlib.AbstractContextManager[object]:
    """Let no further block get a digest unless a verify gives it one."""
    return mock.patch.object(background, "PAUSE_S", 1e9)


def _draw_seed(choice: random.Random):
    return (choice.getrandbits(30),)


def ask(scenario: Scenario, ops: list[tuple[OpKind, int, int]], seconds: float) -> list[Op]:
    """Send requests as a new client, and wait for their answers at most so long."""
    world, primary = scenario.world, scenario.world.primary()
    if primary is None or not primary.serving or primary.ghosts:
        return []
    client = Client(world, replace(scenario.plan.load, rides=0.0, resend=False))
    client.attach_to(primary)
    size_bytes = primary.core.served_bytes
    sent = [
        Op(world.next_version(), kind, offset, min(length, size_bytes - offset), False)
        for kind, offset, length in ops
        if offset < size_bytes and (kind is OpKind.READ or not scenario.has_devices)
    ]
    for op in sent:
        client.submit(op)
    scenario.run_until(seconds, lambda: client.idle)
    client.leave()
    return sent


@action("write-cold", _draw_seed, own_seeds=True)
def write_cold(scenario: Scenario, _node: Node, values) -> None:
    """A client writes a few ranges anywhere, which then go cold."""
    if (primary := scenario.world.primary()) is not None:
        choice, blocks = random.Random(values[0]), primary.core.served_bytes // BLOCK_BYTES
        offsets = [choice.randrange(blocks) * BLOCK_BYTES for _ in range(3)]
        ask(scenario, [(OpKind.WRITE, offset, 16 << 10) for offset in offsets], 2.0)


@action("rest", lambda choice: (choice.choice((0.5, 4.0, 7.0)),), own_seeds=True)
def rest(scenario: Scenario, _node: Node, values) -> None:
    """The clients pause, so that the background pass finds their data cold."""
    scenario.pause_clients(values[0] + 1.5)
    scenario.run(values[0])


def _draw_rot(choice: random.Random):
    return (choice.choice((1, 3, 8)), choice.getrandbits(30))


@action("rot", _draw_rot, own_seeds=True)
def rot(scenario: Scenario, node: Node, values) -> None:
    """Damage sectors, most of them with data. Some blocks are damaged on both nodes."""
    world, checker, choice = scenario.world, scenario.digests, random.Random(values[1])
    node = any_replica(scenario, node if node.running else world.other(node), values[1])
    if not node.running:
        return
    size_bytes, other = node.core.coverage.uncovered.size_bytes, world.other(node)
    written = sorted(world.exactness.written) or [0]
    dirty = [block for block in written if _is_dirty(node, block * BLOCK_BYTES)]
    for _ in range(values[0]):
        block = choice.choice(choice.choice((written, dirty or written, range(size_bytes >> 12))))
        place = block * BLOCK_BYTES + choice.randrange(8) * SECTOR_BYTES
        place, pattern = min(place, size_bytes - SECTOR_BYTES), choice.getrandbits(12)
        share = choice.random()
        victims = [node, other] if share < 0.15 else [node]
        if share < 0.05 and world.trio is not None:
            victims = list(world.replicas.values())
        for each in victims:
            if not each.running or place >= each.core.coverage.uncovered.size_bytes:
                continue
            if choice.random() < 0.1:
                checker.spoil(each, place)
            else:
                checker.plant(each, place, pattern + choice.randrange(2))


def _is_dirty(node: Node, offset: int) -> bool:
    dirty = node.core.maps.dirty[node.peer]
    return offset < dirty.size_bytes and dirty.any_in(offset, 1)


@action("lose-secondary", lambda choice: (choice.random() < 0.5,), own_seeds=True)
def lose_secondary(scenario: Scenario, _node: Node, values) -> None:
    """The primary goes on alone, and no operator starts its peer until the step `return`."""
    world = scenario.world
    if (primary := world.primary()) is not None and world.established():
        ACTIONS["power" if values[0] else "stop"].do(scenario, world.other(primary), ())
        world.may_replicate = False
        scenario.run(0.1)
        scenario.pause_clients(world.timeouts.peer_timeout_s)
        scenario.run(world.timeouts.peer_timeout_s + world.timeouts.reconnect_grace_s)
        world.let_go_on(primary)


@action("return", own_seeds=True)
def come_back(scenario: Scenario, _node: Node, _values) -> None:
    scenario.world.may_replicate = True
    scenario.start_somebody(0.0)


def _order(scenario: Scenario, node: Node, order: VerifyOrder) -> None:
    """Give an order, and repeat it, as the command does while the peer has not answered."""

    def give() -> None:
        if node.running and not node.stopping and work_of(node).mode != OLDER:
            node.command(actions.StartVerify(order), lambda _: None)

    node.say(f"verify: {order}")
    give()
    scenario.world.clock.after(0.1, give)


@action("check", lambda choice: (choice.choice((0, 0, 300 << 10)),), own_seeds=True)
def check(scenario: Scenario, node: Node, values) -> None:
    _order(scenario, node, VerifyOrder(offset=values[0]))


@action("heal-damage", own_seeds=True)
def heal_damage(scenario: Scenario, node: Node, _values) -> None:
    _order(scenario, node, VerifyOrder(heals=True))


@action("self-check", own_seeds=True)
def self_check(scenario: Scenario, node: Node, _values) -> None:
    _order(scenario, node, VerifyOrder(is_alone=True))


@action("keep-replica", lambda choice: (choice.choice(NODE_NAMES),), own_seeds=True)
def keep_replica(scenario: Scenario, node: Node, values) -> None:
    """`replctl verify --repair --from`, from the damaged node as often as from the other."""
    scenario.digests.on_choice()
    source = any_replica(scenario, scenario.world.at(values[0]), int(scenario.world.clock.now_s))
    _order(scenario, node, VerifyOrder(source=source.name))


@action("read-damage", own_seeds=True)
def read_damage(scenario: Scenario, _node: Node, _values, seconds: float = 0.05) -> list[Op]:
    """A client reads the primary's damaged blocks."""
    if (primary := scenario.world.primary()) is None:
        return []
    blocks = sorted({block_of(at) for at in (*disk_of(primary).flaws, *disk_of(primary).bad)})
    return ask(scenario, [(OpKind.READ, at, 2 * BLOCK_BYTES) for at in blocks[:16]], seconds)


@action("overwrite-damage", _draw_seed, own_seeds=True)
def overwrite_damage(scenario: Scenario, _node: Node, values) -> None:
    """A client overwrites the primary's damaged blocks, and reads them at the same time."""
    if (primary := scenario.world.primary()) is None:
        return
    choice = random.Random(values[0])
    blocks = sorted({block_of(at) for at in disk_of(primary).flaws})
    ops = [(kind, at, BLOCK_BYTES) for at in blocks[:4] for kind in (OpKind.WRITE, OpKind.READ)]
    choice.shuffle(ops)
    ask(scenario, ops, choice.choice((0.001, 0.05)))


@action("crash-beside-damage", lambda choice: (choice.choice(_CRASHES),), own_seeds=True)
def crash_beside_damage(scenario: Scenario, node: Node, values) -> None:
    """A client writes near each listed range, and the primary or both nodes crash."""
    node = scenario.world.primary() or node
    ends = [end + -end % (32 << 10) for _, end, _ in node.core.state.listed] if node.running else []
    ask(scenario, [(OpKind.WRITE, at, BLOCK_BYTES) for at in ends[:8]], 1.0)
    ACTIONS[values[0]].do(scenario, node, ())


@action("full-resync", own_seeds=True)
def full_resync(scenario: Scenario, node: Node, _values) -> None:
    if node.running and not node.backlog.frozen:
        scenario.world.compare_all(node)


@action("digests-rot", _draw_seed, own_seeds=True)
def digests_rot(scenario: Scenario, node: Node, values) -> None:
    """Flip a bit in the header or in a table."""
    choice, file = random.Random(values[0]), work_of(node).folder.files.get(FILE_NAME)
    if file is not None and (places := [at for at, byte in enumerate(file.data) if byte]):
        scenario.world.fault(node.name, "a bit of its digest file flips")
        scenario.digests.on_file_fault(node)
        file.data[choice.choice(places)] ^= 1 << choice.randrange(8)


def _draw_failure(choice: random.Random):
    return choice.choice(("read", "write", "sync")), choice.choice((0.05, 1.0, 5.0))


@action("digests-fail", _draw_failure, own_seeds=True)
def digests_fail(scenario: Scenario, node: Node, values) -> None:
    scenario.world.fault(node.name, f"its digest file fails each {values[0]}")
    failing = work_of(node).place.failing
    scenario.digests.on_file_fault(node)
    failing.add(values[0])
    scenario.world.clock.after(values[1], failing.clear)


@action("digests-lost", lambda choice: (choice.random() < 0.6,), own_seeds=True)
def digests_lost(scenario: Scenario, node: Node, values) -> None:
    """While the node is down, its digest file is removed, or put back to an earlier state."""
    files = work_of(node).folder.files
    if (file := files.get(FILE_NAME)) is None:
        return
    older = bytearray(file.data)
    write_cold(scenario, node, (len(older),))
    rest(scenario, node, (4.0,))
    ACTIONS["crash"].do(scenario, node, ())
    scenario.world.fault(node.name, f"its digest file is {'put back' if values[0] else 'lost'}")
    scenario.digests.on_file_fault(node)
    if values[0]:
        file.data[:] = older
        file._undo, file._sizes = [], [len(older)]
        files[FILE_NAME] = file
    else:
        files.pop(FILE_NAME, None)


def drill(scenario: Scenario) -> None:
    """Without faults, data becomes covered, damage is found and healed, and all comes to rest."""
    world, checker = scenario.world, scenario.digests
    choice = random.Random(f"digests drill {scenario.plan.seed}")
    nodes = list(world.replicas.values())
    # A sector that becomes readable by itself releases no block that was condemned for it.
    condemned = {at for node in nodes for at in blocks_in(node.core.coverage.condemned.ranges)}
    lost = [place for node in nodes for place in disk_of(node).bad if block_of(place) in condemned]
    for node in nodes:
        stop_verify(scenario, node, ())
        work_of(node).place.failing.clear()
        disk_of(node).bad.clear()
        node.core.verification.state.sectors._error_times_s.clear()  # an hour passes
    _come_to_rest(scenario, lost)
    if any(work_of(node).mode == OLDER for node in nodes):
        run_order(scenario, nodes[:1], VerifyOrder())
        return
    # A verify notices the tables that are damaged, and replaces them.
    run_order(scenario, nodes[:1], VerifyOrder())
    _wait(scenario, Rule.COVERED, lambda: _uncovered(nodes, lost))
    for node in nodes:
        rot(scenario, node, (4, choice.getrandbits(30)))
    for node in nodes:
        disk_of(node).bad.clear()
    for client in scenario.clients:
        client.start()
    scenario.run(1.1)
    _check_listed(nodes, run_order(scenario, [choice.choice(nodes)], VerifyOrder()))
    if not all(op.acked for op in read_damage(scenario, nodes[0], (), DRILL_S)):
        raise Violation(Rule.CONVERGENCE, "a read of a damaged block does not end")
    run_order(scenario, [choice.choice(nodes)], VerifyOrder(heals=True))
    for node in nodes:
        for place, flaw in disk_of(node).flaws.items():
            others = (disk_of(each) for each in checker.others_of(node))
            is_good_there = not all(each.in_range(block_of(place), BLOCK_BYTES) for each in others)
            if is_good_there and not flaw.is_exposed:
                raise Violation(Rule.UNHEALED, f"the heal has left byte {place} of {node.name}")
    _come_to_rest(scenario, lost)
    for node in nodes:
        checker.check_digests(node)
    for client in scenario.clients:
        client.start()


def _check_listed(nodes: list[Node], results: Results) -> None:
    for node in nodes:
        listed = blocks_in(results.damage_of(node.node_id).ranges)
        for place, flaw in disk_of(node).flaws.items():
            if not flaw.is_exposed and block_of(place) not in listed:
                text = f"the verify does not name {node.name} for byte {place}"
                raise Violation(Rule.MISSED_DIFFERENCE, text)


def _uncovered(nodes: list[Node], lost: list[int]) -> str:
    """Name a block of the bitmaps without a digest that is neither lost nor flawed on a node."""
    flawed = [*lost, *(place for node in nodes for place in disk_of(node).flaws)]
    for node in nodes:
        if work_of(node).has_gateway:
            # Here no partial write is rejected. One can replace the flaw, but releases no block.
            for start, end, _ in node.core.coverage.condemned.ranges:
                flawed += range(start, end, BLOCK_BYTES)
    for node in nodes:
        uncovered = node.core.coverage.uncovered
        excused = {place >> uncovered.block_shift for place in flawed}
        for first, end in uncovered.runs():
            if left := set(range(first, end)) - excused:
                return f"byte {min(left) << uncovered.block_shift} of {node.name} gets no digest"
    return ""


def _come_to_rest(scenario: Scenario, lost: list[int]) -> None:
    """The clients stop. The results become equal and stay so, and nothing is left open."""
    nodes, reached = list(scenario.world.replicas.values()), scenario.digests.reached
    for client in scenario.clients:
        client.stop()
    if all(work_of(node).mode == KEEPS for node in nodes):
        _wait(scenario, Rule.COVERED, lambda: _uncovered(nodes, lost))
    last = [-1, scenario.world.clock.now_s]

    def unrest() -> str:
        now_s = scenario.world.clock.now_s
        if last[0] != reached["results sent"]:
            last[:] = reached["results sent"], now_s
        first, *others = (replace(e.core.verification.results, has_news=False) for e in nodes)
        if not all(are_alike(scenario, first, other) for other in others):
            return f"the results stay different: {first}, {others}"
        return "the results are sent again and again" if now_s - last[1] < 5.0 else ""

    _wait(scenario, Rule.CONVERGENCE, unrest)
    with mock.patch.object(background, "PAUSE_S", float("inf")):
        _wait(scenario, Rule.CONVERGENCE, lambda: _left_open(nodes))


def _left_open(nodes: list[Node]) -> str:
    for node in nodes:
        writes, verification = node.core.parts.writes, node.core.verification
        if node.core.coverage.is_watched:
            return f"{node.name} keeps a watch"
        if writes.pending or any(verification._all_checks):
            return f"{node.name} keeps a reservation"
        if verification.is_active or verification.replica._jobs or verification.urgent._postponed:
            return f"{node.name} keeps a check open"
    return ""


def _wait(scenario: Scenario, rule: Rule, problem: Callable[[], str]) -> None:
    limit_s = COVERED_S if rule is Rule.COVERED else DRILL_S
    until_s = scenario.world.clock.now_s + limit_s
    while text := problem():
        if scenario.world.clock.now_s > until_s:
            raise Violation(rule, text)
        scenario.run(0.5)
