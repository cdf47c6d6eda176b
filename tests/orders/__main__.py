"""`python -m tests.orders [--seeds 1..100] [--kind KIND] [--mutant NAME] [--trace]`.

It runs until a seed fails.
"""

import argparse
import itertools
import secrets
import sys
import traceback
from collections import Counter

from tests.orders.bad_day import BadDay
from tests.orders.full_disks import FullDisksWorld
from tests.orders.groups import GroupsWorld
from tests.orders.images_world import ImagesWorld
from tests.orders.interrupted_move import InterruptedMove
from tests.orders.mutants import MUTANTS, OF_NAMES
from tests.orders.names.world import NamesWorld
from tests.orders.renames import RenameWorld, ThreeRenameWorld
from tests.orders.three_bad_day import ThreeBadDay
from tests.orders.three_world import ThreeWorld
from tests.orders.world import World, simulate

KINDS = {
    "storm": World,
    "bad-day": BadDay,
    "three": ThreeWorld,
    "three-bad-day": ThreeBadDay,
    "interrupted-move": InterruptedMove,
    "images": ImagesWorld,
    "rename": RenameWorld,
    "three-rename": ThreeRenameWorld,
    "groups": GroupsWorld,
    "full-disks": FullDisksWorld,
    "names": NamesWorld,
}


def main():
    mutants = {each.__name__: each for each in (*MUTANTS, *OF_NAMES)}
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
