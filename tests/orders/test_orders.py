"""The orders keep their promises under random faults."""

import pytest

from tests.orders.bad_day import BadDay
from tests.orders.renames import RenameWorld, ThreeRenameWorld
from tests.orders.scenes import SCENES
from tests.orders.three_world import ThreeWorld
from tests.orders.world import World, simulate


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


@pytest.mark.parametrize("scene", dict.fromkeys(SCENES.values()), ids=lambda each: each.__name__)
def test_a_scene_passes_with_every_fix(scene):
    world = simulate(1, kind=scene)
    assert world.failure is None, "\n".join(world.trace)
