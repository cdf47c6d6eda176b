"""The orders keep their promises under random faults, and the checks notice a missing fix."""

import pytest

from tests.orders.bad_day import BadDay
from tests.orders.checks import Violation
from tests.orders.mutants import MUTANTS, OF_BAD_DAYS, OF_RENAMES, OF_THREE_REPLICAS
from tests.orders.renames import RenameWorld, ThreeRenameWorld
from tests.orders.scenes import SCENES
from tests.orders.three_world import ThreeWorld
from tests.orders.world import World, simulate

#: Where the hunt for each mutant begins. It goes on from there if the code has changed.
FIRST_SEEDS = {
    "copies_are_ranked_by_their_label": 2,
    "purge_takes_any_id": 5,
    "adoption_continues_the_backups": 14,
    "advice_knows_only_the_pair": 1,
    "silence_ends_a_move": 4,
    "undo_trusts_the_flag": 34,
    "adoption_asks_no_node": 12,
    "tombstone_comes_first": 39,
    "replicas_meet_by_name": 18,
    "proof_is_from_the_retirement": 3,
    "only_a_failed_disk_is_lost": 58,
    "switch_is_repeated_on_a_timer": 20,
    "no_wait_ends": 3,
    "horizon_asks_no_node": 8,
    "strays_are_volumes": 100,
    "nothing_is_forgotten": 2,
    "maker_is_known_by_name": 75,
    "one_replica_admits_at_once": 5,
    "second_waits_for_its_node": 40,
    "shrink_keeps_the_dead": 3,
    "pair_in_sync_is_success": 2,
    "third_is_never_rebuilt": 5,
    "rename_is_not_stored": 4,
}
#: Only every so many seeds play what these mutants need. `World` derives that from the seed.
STRIDES = {
    "switch_is_repeated_on_a_timer": 10,
    "horizon_asks_no_node": 2,
    "strays_are_volumes": 2,
    "nothing_is_forgotten": 2,
    "maker_is_known_by_name": 7,
    "one_replica_admits_at_once": 7,
    "second_waits_for_its_node": 7,
}
HUNTED_MAX = 150
SCENE_SEEDS = range(1, 21)


def assert_passes(seed, kind=World):
    world = simulate(seed, kind=kind)
    assert world.failure is None, (
        f"python -m tests.orders --seeds {seed} --trace: {world.failure!r}"
    )
    return world


@pytest.mark.parametrize(
    "seed", [*range(1, 3), *(pytest.param(each, marks=pytest.mark.slow) for each in range(3, 100))]
)
def test_no_order_destroys_data(seed):
    assert_passes(seed)


@pytest.mark.parametrize(
    "seed", [*range(1, 6), *(pytest.param(each, marks=pytest.mark.slow) for each in range(6, 150))]
)
def test_the_advice_leads_to_the_newest_data_that_is_left(seed):
    assert_passes(seed, BadDay)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(1, 13))
def test_no_request_takes_a_needed_copy_from_three_replicas(seed):
    assert_passes(seed, ThreeWorld)


@pytest.mark.parametrize(
    "seed", [1, *(pytest.param(each, marks=pytest.mark.slow) for each in range(2, 40))]
)
def test_a_rename_leaves_one_volume_with_all_its_files(seed):
    assert_passes(seed, RenameWorld)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(1, 7))
def test_three_replicas_follow_a_rename(seed):
    assert_passes(seed, ThreeRenameWorld)


def test_a_seed_repeats_its_run():
    assert simulate(7).trace == simulate(7).trace != []


def is_found(mutant, seeds, kind):
    failures = (simulate(seed, mutant, kind).failure for seed in seeds)
    return any(isinstance(each, Violation) and each.rule in MUTANTS[mutant] for each in failures)


def is_found_by_chance(mutant):
    first = FIRST_SEEDS.get(mutant.__name__, 1)
    stride = STRIDES.get(mutant.__name__, 1)
    seeds = range(first, first + HUNTED_MAX * stride, stride)
    kind = BadDay if mutant in OF_BAD_DAYS else World
    kind = ThreeWorld if mutant in OF_THREE_REPLICAS else kind
    kind = RenameWorld if mutant in OF_RENAMES else kind
    return is_found(mutant, seeds, kind)


@pytest.mark.slow
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda each: each.__name__)
def test_a_fix_that_is_taken_out_is_noticed(mutant):
    if mutant in SCENES:
        assert is_found(mutant, SCENE_SEEDS, SCENES[mutant])
    else:
        assert is_found_by_chance(mutant)


@pytest.mark.parametrize("scene", dict.fromkeys(SCENES.values()), ids=lambda each: each.__name__)
def test_a_scene_passes_with_every_fix(scene):
    world = simulate(SCENE_SEEDS[0], kind=scene)
    assert world.failure is None, "\n".join(world.trace)


@pytest.mark.slow
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("mutant", SCENES, ids=lambda each: each.__name__)
def test_random_seeds_find_what_a_scene_does(mutant):
    assert is_found_by_chance(mutant)
