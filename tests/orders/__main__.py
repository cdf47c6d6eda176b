"""`python -m tests.orders [--seeds 1..100] [--kind KIND] [--mutant NAME] [--trace]`.

It runs until a seed fails.
"""

import argparse
import itertools
import secrets
import sys
import traceback
from collections import Counter

from tests.orders.kinds import KINDS
from tests.orders.mutants import MUTANTS
from tests.orders.world import simulate


def main():
    mutants = {each.__name__: each for each in MUTANTS}
    parser = argparse.ArgumentParser(prog="python -m tests.orders")
    parser.add_argument("--seeds", metavar="FIRST[..LAST]", help="by default new ones, for ever")
    parser.add_argument("--kind", choices=KINDS, help="by default each seed plays all")
    parser.add_argument("--mutant", choices=mutants)
    parser.add_argument("--trace", action="store_true", help="print what has happened")
    options, seen = parser.parse_args(), Counter()
    seeds = itertools.count(secrets.randbelow(1 << 30))
    if options.seeds:
        first, _, last = options.seeds.partition("..")
        seeds = range(int(first), int(last or first) + 1)
    mutant = mutants.get(options.mutant, lambda _world: ())
    kinds = [options.kind] if options.kind else KINDS
    for seed, kind in ((seed, kind) for seed in seeds for kind in kinds):
        world = simulate(seed, mutant, KINDS[kind])
        seen += world.seen + Counter(seed=1)
        print(*world.trace if options.trace else (), sep="\n", end="\n" * options.trace)
        if isinstance(world.failure, BaseException):
            traceback.print_exception(world.failure)
        if world.failure:
            option = f" --mutant {options.mutant}" if options.mutant else ""
            sys.exit(f"python -m tests.orders --seeds {seed} --kind {kind}{option} --trace")
    print(", ".join(f"{count} × {what}" for what, count in sorted(seen.items())))


if __name__ == "__main__":
    main()
