"""The directed cases of clones, and the conditions that only back another one up."""

import pytest

from repl.core.model.coverage import EXTENT_BYTES
from repl.disk.replica.digests import TABLES_OFFSET
from tests.sim.clones.cases import AT, CASES, creation, source
from tests.sim.clones.creation import BLANK, SEED, SNAPSHOT_IDS
from tests.sim.disk import BLOCK_BYTES
from tests.sim.healing.work import FILE_NAME


@pytest.mark.parametrize("name", CASES)
def test_case(name):
    CASES[name]()


def test_a_sound_snapshot_gives_a_seed_with_a_digest_for_each_block():
    with source() as it:
        seed = it.build()
    assert seed.is_finished
    assert seed.digests.valid == (1 << len(seed.data) // BLOCK_BYTES) - 1


def test_the_space_of_a_larger_seed_is_covered_as_zeroes():
    with source() as it:
        seed = it.build(extra_bytes=2 * EXTENT_BYTES)
    assert seed.digests.valid >> EXTENT_BYTES // BLOCK_BYTES & 1


def test_a_damaged_snapshot_gives_no_seed():
    with source() as it:
        snapshots = it.node.core.snapshots
        snapshots.on_damage(it.snapshot.id, "a wrong checksum")
        assert snapshots.seed_refusal(it.snapshot.id).name == "seed-damaged"


def test_a_condemned_block_that_no_result_lists_gives_no_seed():
    with source() as it:
        core = it.node.core
        it.node.turn(lambda: core.verification.digests.condemn([(AT, BLOCK_BYTES)]))
        assert core.snapshots.seed_refusal(it.snapshot.id).name == "seed-differs"


def test_a_newcomer_gives_no_seed_before_it_has_stored_its_doubt():
    with source() as it:
        snapshots = it.node.core.snapshots
        snapshots.exchange._doubts_all = True
        assert snapshots.seed_refusal(it.snapshot.id).name == "seed-unverified"


def test_a_block_that_changes_unsaved_during_the_copy_inherits_no_digest():
    with source() as it:
        builder = it.begin(pause_s=1.0)
        it.scenario.run(0.5)
        it.node.core.coverage.on_repair(AT, BLOCK_BYTES)
        it.pair.until(lambda: builder.has_ended)
    assert not builder.digests.valid >> AT // BLOCK_BYTES & 1


def test_a_damaged_table_gives_no_digest():
    with source() as it:
        it.node.digests.folder.open(FILE_NAME).write([b"rot"], TABLES_OFFSET)
        assert not it.build().digests.valid


def test_a_seed_that_is_distrusted_is_not_offered():
    with creation(SEED, SEED) as (_it, scenario):
        assert not scenario.world.alpha.stored_facts().invalidate().unused_seed_id


def test_a_seed_with_a_generation_is_not_offered():
    with creation(SEED, SEED) as (it, scenario):
        it.start()
        it.finish()
        assert not scenario.world.alpha.stored_facts().unused_seed_id


def test_equal_seeds_need_no_transfer():
    with creation(SEED, SEED) as (it, scenario):
        it.start()
        it.finish()
        assert it.reports() == dict.fromkeys(("alpha", "beta"), SNAPSHOT_IDS[SEED])
        assert not scenario.world.resync_bytes


def test_the_report_outlives_a_power_cut_and_its_recovery():
    with creation(SEED, SEED) as (it, scenario):
        it.start()
        it.finish()
        scenario.world.power_loss(*scenario.world.nodes.values())
        scenario.wait_until_served()
        assert it.reports().keys() == {"alpha", "beta"}


def test_only_the_adopted_seed_is_reported():
    with creation(SEED, BLANK) as (it, _scenario):
        it.start()
        it.finish()
        assert it.reports().keys() == {"alpha"}


@pytest.mark.slow
def test_a_seeded_third_replica_gets_no_data():
    with creation(SEED, SEED, SEED) as (it, scenario):
        it.start()
        it.finish()
        scenario.wait_until_served()
        assert scenario.world.trio.is_in_sync
        assert scenario.world.resync_bytes < BLOCK_BYTES  # only digests
