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
import sys
import traceback
from collections.abc import Callable, Iterator
from dataclasses import asdict, dataclass
from functools import partial
from itertools import product
from pathlib import Path

from tests.sim.sweep.operations import OPERATIONS
from tests.sim.sweep.stage import Fault, Operation, Stage, Victim, staged
from tests.sim.violation import Violation

_ALL_NODES = ("alpha", "beta", "gamma")


@dataclass(frozen=True)
class Case:
    stop: int
    step: str
    victim: Victim
    fault: Fault


@dataclass
class Result:
    """The outcome of one case. `failure` is empty if it has passed."""

    waited_s: float = 0.0
    #: How things stood when the volume served again.
    situation: str = ""
    rule: str = ""
    failure: str = ""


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
        if options.list:
            print(f"{operation.name} with {operation.replicas} replicas:")
        results = []
        for case, result in _sweep(operation, options):
            results.append(result)
            if result.failure:
                failures.append(_describe(operation, case, result, options))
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
    parser.add_argument(
        "--every", action="store_true", help="skip no case or return that repeats another"
    )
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


def _sweep(operation: Operation, options: argparse.Namespace) -> Iterator[tuple[Case, Result]]:
    older = _ALL_NODES if "all" in options.older else tuple(options.older)
    choice = random.Random(f"sample {options.seed} {operation.name} {operation.replicas}")
    recovered: set[str] = set()
    with staged(operation, options.seed, older, verbose=options.verbose) as stage:
        for case in _cases(stage, options):
            if choice.random() < options.sample:
                play = partial(_play, stage, case, recovered, is_traced=options.trace)
                result = _in_child(play)
                if not (result.failure or options.every):
                    recovered.add(result.situation)
                yield case, result


def _cases(stage: Stage, options: argparse.Namespace) -> Iterator[Case]:
    """Yield each chosen case while the operation stands at its stop point."""
    seen: set[tuple[str, str]] = set()
    for stop, step in enumerate(stage.stops(), 1):
        moment = step, stage.situation()
        if moment in seen and not options.every:
            continue  # such as the next piece of a copy
        seen.add(moment)
        if options.list:
            print(f"{stop:4} {step}")
        elif options.stop is None or stop in options.stop:
            for victim, fault in product(map(Victim, options.victim), map(Fault, options.fault)):
                case = Case(stop, step, victim, fault)
                if stage.can_strike(victim, fault) and (options.every or _is_new(stage, case)):
                    yield case


def _is_new(stage: Stage, case: Case) -> bool:
    """Whether the step is the victim's own, or the arrival of one of its messages.

    Any other step also happens if the victim is lost just before it, which is an earlier case.
    """
    is_own = stage.node_of(case.victim).name in case.step
    is_delayed = case.fault is Fault.LATE and "sends an update" in case.step
    return is_own or is_delayed or case.stop == 1


def _in_child(play: Callable[[], Result]) -> Result:
    """Play a case in a copy of this process, so that the operation can go on here."""
    reader, writer = os.pipe()
    sys.stdout.flush()
    if (child := os.fork()) == 0:
        try:
            gc.disable()  # a collection would copy every page
            os.write(writer, json.dumps(asdict(play())).encode())
        finally:
            os._exit(0)
    os.close(writer)
    with open(reader) as pipe:
        text = pipe.read()
    os.waitpid(child, 0)
    if not text:
        return Result(rule="died", failure="the process of this case has died")
    return Result(**json.loads(text))


def _play(stage: Stage, case: Case, recovered: set[str], *, is_traced: bool) -> Result:
    """Lose the node, and play its return unless an earlier case has led to the same situation."""
    result = Result()
    try:
        result.waited_s = stage.strike(case.victim, case.fault)
        result.situation = f"{case.victim} {case.fault} {stage.situation()}"
        if result.situation not in recovered:
            stage.recover()
    except Violation as error:
        result.rule = error.rule.value
        result.failure = str(error)
    except Exception as error:  # a crash of the product is the failure of this one case
        last = traceback.extract_tb(error.__traceback__)[-1]
        result.rule = type(error).__name__
        result.failure = f"{result.rule}: {error} (at {Path(last.filename).name}:{last.lineno})"
    if is_traced:
        print("\n".join(stage.world.log), flush=True)
    return result


def _describe(
    operation: Operation, case: Case, result: Result, options: argparse.Namespace
) -> dict[str, str]:
    words = [
        f"--operation {operation.name} --replicas {operation.replicas} --stop {case.stop}",
        f"--victim {case.victim.value} --fault {case.fault.value} --seed {options.seed} --every",
    ]
    if options.older:
        words.append(f"--older {','.join(options.older)}")
    return {
        "case": f"{operation.name} FAILED after stop {case.stop} ({case.step})",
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
