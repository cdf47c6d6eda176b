"""Stop each planned operation after each of its steps, and lose each node there.

python -m tests.sim.sweep                               every case
python -m tests.sim.sweep --operation move,exchange     only these operations
python -m tests.sim.sweep --sample 0.1                  a tenth of the cases, chosen by the seed
python -m tests.sim.sweep --operation move --list       the stop points, without any fault
python -m tests.sim.sweep --operation exchange --older all      under the rules of release 0.5
"""

from __future__ import annotations

import argparse
import gc
import json
import os
import random
import traceback
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import product

from tests.sim.sweep.operations import OPERATIONS
from tests.sim.sweep.stage import Fault, Operation, Stage, Victim, staged
from tests.sim.violation import Violation

_ALL_NODES = ("alpha", "beta", "gamma")


@dataclass(frozen=True)
class Result:
    """The outcome of one case. `failure` is empty if it has passed."""

    stop: int
    step: str
    victim: Victim
    fault: Fault
    waited_s: float
    rule: str
    failure: str


def main(argv: list[str] | None = None) -> int:
    """Run the chosen cases. Return 0 if all have passed, and 1 otherwise."""
    parser = _parser()
    options = parser.parse_args(argv)
    chosen = [
        each
        for each in OPERATIONS
        if each.name in options.operation and options.replicas in (None, each.replicas)
    ]
    cases = 0
    failures = []
    for operation in chosen:
        results = []
        for result in _sweep(operation, options):
            results.append(result)
            if result.failure:
                failures.append(_describe(operation, result, options))
                if not options.json:
                    print("{case}: {failure}\n  replay: {replay}".format(**failures[-1]))
                if options.first:
                    break
        cases += len(results)
        if not (options.json or options.list):
            print(_summary(operation, results), flush=True)
    if not (cases or options.list):
        parser.error("no case matches these options; --list shows the stop points")
    if options.json:
        print(json.dumps({"seeds": cases, "failures": failures}))
    return 1 if failures else 0


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m tests.sim.sweep",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    for option, names in (
        ("--operation", list(dict.fromkeys(each.name for each in OPERATIONS))),
        ("--victim", [each.value for each in Victim]),
        ("--fault", [each.value for each in Fault]),
    ):
        parser.add_argument(option, type=_some_of(names), default=names, help=", ".join(names))
    parser.add_argument("--replicas", type=int, choices=(2, 3), help="at the operation's beginning")
    parser.add_argument("--stop", type=_stops, help="a stop point, or a range A..B")
    parser.add_argument("--seed", type=int, default=1, help="for the delays, losses and the sample")
    parser.add_argument("--sample", type=float, default=1.0, help="the share of the cases to run")
    parser.add_argument(
        "--older", type=_some_of(["all", *_ALL_NODES]), default=[], help="nodes of release 0.5"
    )
    parser.add_argument("--every", action="store_true", help="also lose a node at others' steps")
    parser.add_argument("--first", action="store_true", help="leave an operation at a failure")
    parser.add_argument("--list", action="store_true", help="only print the stop points")
    parser.add_argument("--trace", action="store_true", help="print everything that happened")
    parser.add_argument("--verbose", action="store_true", help="with --trace: every frame too")
    parser.add_argument("--json", action="store_true", help="print one object, as a swarm does")
    return parser


def _some_of(names: list[str]) -> Callable[[str], list[str]]:
    def parse(text: str) -> list[str]:
        if unknown := [name for name in text.split(",") if name not in names]:
            raise argparse.ArgumentTypeError(f"{unknown[0]!r} is none of {', '.join(names)}")
        return text.split(",")

    return parse


def _stops(text: str) -> range:
    first, _, last = text.partition("..")
    if not (first.isdecimal() and (last or first).isdecimal()):
        raise argparse.ArgumentTypeError("give a number, or a range A..B")
    return range(int(first), int(last or first) + 1)


def _sweep(operation: Operation, options: argparse.Namespace) -> Iterator[Result]:
    older = _ALL_NODES if "all" in options.older else tuple(options.older)
    choice = random.Random(f"sample {options.seed} {operation.name} {operation.replicas}")
    with staged(operation, options.seed, older, verbose=options.verbose) as stage:
        gc.freeze()  # a collection in a child would copy every page
        for stop, step in enumerate(stage.stops(), 1):
            if options.list:
                print(f"{operation.name} {operation.replicas} {stop:4} {step}")
                continue
            if options.stop is not None and stop not in options.stop:
                continue
            for victim, fault in product(map(Victim, options.victim), map(Fault, options.fault)):
                if not stage.can_strike(victim, fault):
                    continue
                if not (options.every or _concerns(stage, step, victim, fault)):
                    continue
                if choice.random() < options.sample:
                    outcome = _in_child(stage, victim, fault, is_traced=options.trace)
                    yield Result(stop, step, victim, fault, *outcome)


def _concerns(stage: Stage, step: str, victim: Victim, fault: Fault) -> bool:
    """Whether the step is the victim's own, or the arrival of one of its messages.

    Any other step also happens if the victim is lost just before it, which is an earlier case.
    """
    name = stage.node_of(victim).name
    return name in step or (fault is Fault.LATE and "sends an update" in step)


def _in_child(stage: Stage, victim: Victim, fault: Fault, *, is_traced: bool) -> list:
    """Play the case in a copy of this process, so that the operation can go on here."""
    reader, writer = os.pipe()
    print(end="", flush=True)
    if (child := os.fork()) == 0:
        try:
            outcome = _play(stage, victim, fault)
            if is_traced:
                print("\n".join(stage.world.log), flush=True)
            os.write(writer, json.dumps(outcome).encode())
        finally:
            os._exit(0)
    os.close(writer)
    with open(reader) as pipe:
        text = pipe.read()
    os.waitpid(child, 0)
    return json.loads(text) if text else [0.0, "died", "the process of this case has died"]


def _play(stage: Stage, victim: Victim, fault: Fault) -> tuple[float, str, str]:
    try:
        return stage.strike(victim, fault), "", ""
    except Violation as error:
        return 0.0, error.rule.value, str(error)
    except Exception as error:
        last = traceback.extract_tb(error.__traceback__)[-1]
        place = f"{os.path.basename(last.filename)}:{last.lineno}"
        return 0.0, type(error).__name__, f"{type(error).__name__}: {error} (at {place})"


def _describe(operation: Operation, result: Result, options: argparse.Namespace) -> dict[str, str]:
    words = [
        f"--operation {operation.name} --replicas {operation.replicas} --stop {result.stop}",
        f"--victim {result.victim.value} --fault {result.fault.value} --seed {options.seed}",
    ]
    if options.every:
        words.append("--every")
    if options.older:
        words.append(f"--older {','.join(options.older)}")
    return {
        "case": f"{operation.name} FAILED after stop {result.stop} ({result.step})",
        "rule": result.rule,
        "failure": result.failure,
        "replay": f"python -m tests.sim.sweep {' '.join(words)} --trace",
    }


def _summary(operation: Operation, results: list[Result]) -> str:
    failed = sum(bool(each.failure) for each in results)
    longest_s = max((each.waited_s for each in results), default=0.0)
    return (
        f"{operation.name} with {operation.replicas} replicas: {len(results)} cases, "
        f"{failed} failed, clients waited up to {longest_s:.1f} s"
    )
