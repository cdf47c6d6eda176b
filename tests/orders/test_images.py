"""Imports and clones keep their promises under random faults."""

import asyncio

import pytest

from repl.api import cluster_commands as orders
from repl.api.commands import SnapshotCreate
from repl.cluster.catalogue.placement import clones
from repl.node.supervisor.catalogue.seeds import Seeds
from tests.orders.images_world import SLOW_SEED_S, ImagesWorld
from tests.orders.scenes import NAME, Scene
from tests.orders.world import simulate


@pytest.mark.parametrize(
    "seed", [1, *(pytest.param(each, marks=pytest.mark.slow) for each in range(2, 13))]
)
def test_no_client_gets_a_half_imported_volume_and_no_leftover_stays(seed):
    failure = simulate(seed, kind=ImagesWorld).failure
    assert failure is None, f"python -m tests.orders --kind images --seeds {seed}: {failure!r}"


class SlowClone(Scene, ImagesWorld):
    """No command waits for a clone whose seeds take longer than its request holds."""

    given = (("seed_times_s", (SLOW_SEED_S,)), ("is_calm", True))

    async def begin_clone(self):
        await self.create_and_write()
        await self.operator._run("n2", SnapshotCreate(name="then"), NAME)
        await self.operator._run(
            "n2", orders.ClusterCreate(name="new", source=f"{NAME}@then", wait_s=0)
        )

    async def script(self):
        await self.begin_clone()
        await asyncio.sleep(2 * SLOW_SEED_S)
        if not self.seen["client of a copy"]:
            self.checks.fail("finished", "the clone has no client")


def request_is_not_renewed(_world):
    yield clones, "renewed", lambda *_arguments: None


def test_a_slow_clone_outlasts_the_time_of_its_request():
    assert simulate(1, kind=SlowClone).failure is None
    assert simulate(1, request_is_not_renewed, SlowClone).failure.rule == "finished"


class DeletedClone(SlowClone):
    """A clone is deleted while its seeds are being built."""

    def seed_files(self):
        disks = (disk for node in self.nodes.values() for disk in node.disks)
        return [path for disk in disks for path in disk.glob(".*.seed")]

    async def script(self):
        await self.begin_clone()
        await asyncio.sleep(SLOW_SEED_S / 4)
        assert self.seed_files()
        await self.operator._run("n2", orders.ClusterDelete(name="new", wait_s=0))
        await asyncio.sleep(SLOW_SEED_S / 2)
        if self.seed_files():
            self.checks.fail("removed", "the seed of the deleted clone stays")


def seed_of_a_deleted_clone_stays(_world):
    async def discard(_seeds, _entry, _replica):
        pass

    yield Seeds, "discard", discard


@pytest.mark.slow
def test_the_deletion_of_a_clone_removes_its_seeds():
    assert simulate(1, kind=DeletedClone).failure is None
    assert simulate(1, seed_of_a_deleted_clone_stays, DeletedClone).failure.rule == "removed"
