"""Round after round until the time is over: load, faults, mending, and the judge.

Owns the command line and the clock of a round; decides nothing that the plan has not decided.
"""

from __future__ import annotations

import argparse
import contextlib
import heapq
import itertools
import math
import random
import re
import secrets
import shutil
import signal
import sys
import time
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path

from tests.support.daemon import ROOT, Node, wait_for
from tests.support.ledger_client import LedgerClient
from tests.torture import cluster, io_limits, lane, priorities
from tests.torture.demand import demand_service
from tests.torture.faults import FAULTS, nothing_to_mend
from tests.torture.io_limits import LimitChange
from tests.torture.lane import LaneSwitch, LaneWatch
from tests.torture.plan import (
    KINDS,
    SICKNESSES,
    Job,
    Kind,
    Order,
    RoundPlan,
    Strike,
    Verb,
    plan_round,
)
from tests.torture.restore import Restore
from tests.torture.rollback import Rollback
from tests.torture.rot import Rot
from tests.torture.rules import VOLUME
from tests.torture.scene import Mend, Scene, can_mount, can_sicken

#: Where a failed round's logs, metadata and copies are kept.
KEPT = ROOT / ".cache" / "torture"
#: Writes before the first fault and after the last one is mended: the volume is in use.
WARM_UP_WRITES = 30
WRITES_AFTER = 30
#: The share of the rounds whose replicas restart in turn under the clients, before the faults.
RESTARTED_SHARE = 0.2
DURATION = re.compile(r"(\d+)([smh]?)")
SECONDS = {"": 1, "s": 1, "m": 60, "h": 3600}

Command = Order | Job | LaneSwitch | LimitChange


@dataclass
class Tally:
    """What the rounds so far amount to."""

    rounds: int = 0
    acknowledged: int = 0
    flushes: int = 0
    struck: Counter[Kind] = field(default_factory=Counter)
    longest_outage_s: float = 0.0
    #: Rounds in which the fit node could not serve without the sick one.
    waived: int = 0
    snapshots: Counter[str] = field(default_factory=Counter)
    backups: Counter[str] = field(default_factory=Counter)
    damaged_blocks: Counter[str] = field(default_factory=Counter)
    lane: LaneWatch = field(default_factory=LaneWatch)
    lane_switches: int = 0
    limit_changes: int = 0
    restarts: int = 0

    def __str__(self) -> str:
        faults = ", ".join(f"{kind.value} {count}" for kind, count in self.struck.most_common())
        snapshots = ", ".join(f"{what} {count}" for what, count in self.snapshots.items())
        backups = ", ".join(f"{what} {count}" for what, count in self.backups.items())
        damage = ", ".join(f"{what} {count}" for what, count in self.damaged_blocks.items())
        return (
            f"{self.rounds} rounds, {self.acknowledged} writes and {self.flushes} flushes "
            f"acknowledged, service after {self.longest_outage_s:.1f} s at most "
            f"(not due in {self.waived} rounds), {self.struck.total()} faults: {faults}; "
            f"snapshots: {snapshots}; backups: {backups or 'none'}; "
            f"damaged blocks: {damage or 'none'}; "
            f"I/O limits: changed {self.limit_changes} times; "
            f"restarts in turn: {self.restarts}; "
            f"lane: switched {self.lane_switches} times, {self.lane}"
        )


def possible_kinds(engine: str, sicken: bool) -> frozenset[Kind]:
    """The faults that this machine can make."""
    kinds = KINDS[engine] - (frozenset() if can_mount() else {Kind.FILL_DISK})
    return kinds if sicken else kinds - SICKNESSES


def play_round(scene: Scene, plan: RoundPlan, tally: Tally) -> None:
    """Play one round on a pair that is well, and leave it well and judged.

    Raises an AssertionError with what is wrong.
    """
    snapshots, preferred = scene.snapshots, scene.pair.nodes[plan.preferred]
    dice = random.Random(f"priorities {plan.strikes}")
    for node in scene.pair.nodes:
        lane.write_setting(node, is_on=True)  # the reload for the priority applies it
        priorities.draw(node, dice)
    clients = _start_writing(scene, plan)
    wait_for(lambda: snapshots.create(scene.primary), what="a pair that is well takes a snapshot")
    if random.Random(f"restart {plan.strikes}").random() < RESTARTED_SHARE:
        tally.restarts += scene.order(preferred, "volume", "restart", VOLUME, "--drop-clients")
        scene.become_well(preferred)
    rot = Rot(scene, plan) if plan.rotten else None
    if rot is not None:
        scene.become_well(preferred)
        rot.begin()
    # On a busy machine, the warm-up can outlast the secondary's short lease. The first fault would
    # then strike the only good replica.
    scene.become_well(preferred)
    tally.lane.look(scene.pair.nodes)
    if plan.orders and plan.orders[0].verb is Verb.ROLLBACK:
        _finish_writing(scene, clients, tally)
        rollback = (Restore if plan.orders[0].is_restore else Rollback)(scene, plan.orders[0])
        rollback.begin()
        _strike_and_mend(scene, plan.strikes, (), tally)
        rollback.judge(preferred)
        clients = _start_writing(scene, plan)
    else:
        commands = (*plan.orders, *plan.jobs, *lane.plan_switches(plan.strikes))
        commands += io_limits.plan_changes(plan.strikes)
        sick, cure = _strike_and_mend(scene, plan.strikes, commands, tally)
        outage_s = demand_service(scene, plan, sick)
        tally.longest_outage_s = max(tally.longest_outage_s, outage_s or 0.0)
        tally.waived += outage_s is None
        cure()
        scene.become_well(preferred)
        snapshots.await_commands()
        scene.backups.await_commands()
        if rot is not None:
            tally.damaged_blocks += rot.judge()
    _finish_writing(scene, clients, tally, preferred if plan.jobs else None)
    snapshots.thin_out(preferred, plan.orders[0].share if plan.orders else 0.0)
    tally.lane.judge()
    tally.rounds += 1
    tally.snapshots = snapshots.counts.copy()
    tally.backups = scene.backups.counts.copy()


def _start_writing(scene: Scene, plan: RoundPlan) -> list[LedgerClient]:
    scene.start_clients(plan)
    for client in scene.clients:
        client.wait_acknowledged(WARM_UP_WRITES)
    return scene.clients


def _finish_writing(
    scene: Scene, clients: list[LedgerClient], tally: Tally, backs_up: Node | None = None
) -> None:
    """Stop the clients after some more writes, and judge the volume and its snapshots.

    With `backs_up`, also judge the backups, and a further one of that node.
    """
    for client in clients:
        client.wait_acknowledged(WRITES_AFTER)
    scene.stop_clients()
    tally.lane.look(scene.pair.nodes)
    scene.judge()
    if backs_up is not None:
        scene.backups.judge(scene.primary, backs_up)
    scene.snapshots.judge()
    tally.acknowledged += sum(client.acknowledged for client in clients)
    tally.flushes += sum(client.flushes for client in clients)


def _give(scene: Scene, order: Order | Job) -> None:
    """Give a command in the background."""
    snapshots, node = scene.snapshots, scene.primary if order.at_primary else scene.secondary
    if isinstance(order, Job):
        scene.backups.start(order, node)
    elif order.verb is Verb.CREATE:
        snapshots.start(lambda: snapshots.create(node))
    elif (name := snapshots.choose(order.share)) is not None:
        snapshots.expected[name].exists = None  # so that no second command chooses it
        snapshots.start(lambda: snapshots.delete(node, name))


def _switch_lane(scene: Scene, switch: LaneSwitch) -> bool:
    """Change a node's setting, and return whether it has applied that while it runs."""
    node = scene.primary if switch.at_primary else scene.secondary
    lane.write_setting(node, switch.is_on)
    return scene.answers(node) and scene.order(node, "config", "reload")


def _change_limits(scene: Scene, change: LimitChange) -> int:
    """Change both nodes' limits, and return how many have applied that while they run."""
    applied = 0
    for node in scene.pair.nodes:
        io_limits.write_settings(node, change.limits)
        applied += scene.answers(node) and scene.order(node, "config", "reload")
    return applied


def _strike_and_mend(
    scene: Scene, strikes: tuple[Strike, ...], orders: tuple[Command, ...], tally: Tally
) -> tuple[Node | None, Mend]:
    """Begin and end the faults, and give the commands, in the order of the plan's times.

    Return the node whose sickness lasts, if any, and what ends it. All else is mended.
    """
    lasting: tuple[Node | None, Mend] = (None, nothing_to_mend)
    begun_s = time.monotonic() - min((each.at_s for each in (*strikes, *orders)), default=0.0)
    order = itertools.count()
    due: list[tuple[float, int, Strike | Command, Mend | None]] = [
        (each.at_s, next(order), each, None) for each in (*strikes, *orders)
    ]
    heapq.heapify(due)
    at_work = 0
    while due:
        at_s, _, strike, mend = heapq.heappop(due)
        # The moment is what is tested: this pause waits for nothing.
        time.sleep(max(0.0, begun_s + at_s - time.monotonic()))
        if isinstance(strike, LaneSwitch):
            tally.lane_switches += _switch_lane(scene, strike)
            continue
        if isinstance(strike, LimitChange):
            tally.limit_changes += _change_limits(scene, strike)
            continue
        if isinstance(strike, Order | Job):
            _give(scene, strike)
            continue
        if mend is not None:
            mend()
            at_work -= 1
            continue
        scene.calm = at_work == 0
        node = scene.primary if strike.at_primary else scene.secondary
        mend = FAULTS[strike.kind](scene, node)
        if mend is not None:
            at_work += 1
            tally.struck[strike.kind] += 1
            ends_s = time.monotonic() - begun_s + strike.lasts_s
            if math.isinf(ends_s):
                lasting = (node, mend)
            else:
                heapq.heappush(due, (ends_s, next(order), strike, mend))
    return lasting


def torture(
    seed: int,
    rounds: range | itertools.count[int],
    ends_s: float,
    keep: Path,
    engine: str = "manual",
    *,
    sicken: bool = False,
) -> Tally:
    """Play rounds until they are over or the monotonic clock shows `ends_s`; print each.

    Raises what a round fails with, after it has kept the evidence in `keep` and printed how to
    repeat it.
    """
    tally = Tally()
    with Scene.make(seed, engine, sicken=sicken) as scene:
        for number in rounds:
            if time.monotonic() >= ends_s and tally.rounds:
                break
            plan = plan_round(seed, number, possible_kinds(engine, sicken))
            begun_s = time.monotonic()
            try:
                play_round(scene, plan, tally)
            except KeyboardInterrupt:
                print(f"before round {number}, every promise was kept; {tally}", flush=True)
                raise
            except BaseException:
                _keep_evidence(scene, plan, seed, _command(seed, engine, sicken), keep)
                raise
            faults = "; ".join(plan.steps)
            print(f"round {number}, {time.monotonic() - begun_s:.1f} s: {faults}", flush=True)
    return tally


def _keep_evidence(scene: Scene, plan: RoundPlan, seed: int, command: str, keep: Path) -> None:
    """Copy both nodes' folders (logs, metadata, copies) and say what was done to them."""
    place = keep / f"seed-{seed}-round-{plan.number}"
    shutil.rmtree(place, ignore_errors=True)
    scene.cure(*scene.pair.nodes)
    for node in scene.pair.nodes:
        ignored = shutil.ignore_patterns("*.sock", "filler", "device", "*.ext4")
        # A file that a daemon has replaced meanwhile must not hide the failure.
        with contextlib.suppress(shutil.Error):
            shutil.copytree(node.folder, place / node.name, ignore=ignored)
    with contextlib.suppress(shutil.Error):
        shutil.copytree(scene.backups.folder, place / "backups")
    print(f"round {plan.number} FAILED; logs, metadata and both copies: {place}")
    for load in plan.loads:
        print(f"  {load}")
    for step in plan.steps:
        print(f"  {step}")
    print(
        f"repeat this round (or, with --rounds, many like it):\n"
        f"  {command} --first-round {plan.number} --rounds 1\n"
        f"repeat all that led to it:\n"
        f"  {command} --rounds {plan.number}",
        flush=True,
    )


def _command(seed: int, engine: str, sicken: bool) -> str:
    options = "" if engine == "manual" else f" --engine {engine}"
    options += "" if sicken else " --no-sickness"
    return f"python -m tests.torture --seed {seed}{options}"


def parse_duration(text: str) -> int:
    """Return the seconds of `90`, `90s`, `10m` or `2h`; raises argparse.ArgumentTypeError."""
    match = DURATION.fullmatch(text)
    if match is None:
        raise argparse.ArgumentTypeError(f"{text!r} is no duration like 90, 90s, 10m or 2h")
    return int(match[1]) * SECONDS[match[2]]


def main(argv: list[str] | None = None) -> int:
    """Run until the time is over; return 0 if every promise was kept, 1 otherwise."""
    parser = argparse.ArgumentParser(prog="python -m tests.torture", description=__doc__)
    parser.add_argument("--duration", type=parse_duration, help="90, 10m, 2h: until stopped")
    parser.add_argument("--rounds", type=int, help="play so many rounds, however long they take")
    parser.add_argument("--seed", type=int, help="what decides the faults: drawn if not given")
    parser.add_argument("--first-round", type=int, default=1, help="begin with this one's plan: 1")
    parser.add_argument("--keep", type=Path, default=KEPT, help="folder for a failure's evidence")
    parser.add_argument(
        "--engine",
        choices=(*KINDS, "cluster"),
        default="manual",
        help="etcd: no operator; cluster: four nodes",
    )
    parser.add_argument("--no-sickness", action="store_true", help="fast disks, and no service")
    arguments = parser.parse_args(argv)
    sicken = not arguments.no_sickness and can_sicken()
    seed = arguments.seed if arguments.seed is not None else secrets.randbelow(10**9)
    first = arguments.first_round
    rounds: range | itertools.count[int] = itertools.count(first)
    ends_s = time.monotonic() + (arguments.duration or float("inf"))
    if arguments.rounds is not None:
        rounds, ends_s = range(first, first + arguments.rounds), float("inf")
    # A stopped run takes its nodes down as an interrupted one does, also one in the background,
    # which a shell starts with SIGINT ignored.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    print(f"seed {seed}: {_command(seed, arguments.engine, sicken)} repeats this plan", flush=True)
    if not can_mount():
        print("without root no disk is filled up", flush=True)
    if not sicken and not arguments.no_sickness:
        print("without root, FUSE, loop devices and namespaces no node gets sick", flush=True)
    try:
        if arguments.engine == "cluster":
            tally = cluster.torture(seed, rounds, ends_s)
        else:
            tally = torture(seed, rounds, ends_s, arguments.keep, arguments.engine, sicken=sicken)
    except KeyboardInterrupt:
        print("interrupted", file=sys.stderr)
        return 130
    print(f"seed {seed}: every promise kept; {tally}")
    return 0
