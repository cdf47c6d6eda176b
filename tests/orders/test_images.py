"""Imports and clones keep their promises under random faults, and the checks notice a bug."""

import pytest

from repl.cluster.catalogue.entries import VolumeEntry
from repl.node.supervisor.catalogue import imports
from repl.node.supervisor.snapshots import temporaries
from tests.orders.checks import Violation
from tests.orders.images_world import ImagesWorld
from tests.orders.world import simulate


@pytest.mark.parametrize(
    "seed", [1, *(pytest.param(each, marks=pytest.mark.slow) for each in range(2, 13))]
)
def test_no_client_gets_a_half_imported_volume_and_no_leftover_stays(seed):
    failure = simulate(seed, kind=ImagesWorld).failure
    assert failure is None, f"python -m tests.orders --kind images --seeds {seed}: {failure!r}"


def daemon_ends_the_creation(_world):
    yield VolumeEntry, "awaited_image", ""


def abandoned_import_stays(_world):
    yield imports, "ABANDONED_S", float("inf")


def snapshot_goes_during_its_copy(_world):
    yield temporaries, "may_be_copied", lambda _copy, _snapshot_id: False


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mutant", "rule"),
    [
        (daemon_ends_the_creation, "whole"),
        (abandoned_import_stays, "removed"),
        (snapshot_goes_during_its_copy, "source"),
    ],
)
def test_a_rule_that_is_taken_out_is_noticed(mutant, rule):
    failures = (simulate(seed, mutant, ImagesWorld).failure for seed in range(1, 30))
    assert any(isinstance(each, Violation) and each.rule == rule for each in failures)
