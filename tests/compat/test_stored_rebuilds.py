"""The rebuilds that release 0.5 has left unfinished end under today's code."""

import pytest

from repl.api.client import Client
from tests.compat.stored_rebuilds import SIZE_BYTES, VOLUMES, content_of, restored, snapshot_of
from tests.e2e.snapshots import steps
from tests.support.daemon import wait_for
from tests.support.listing import DEADLINE_S, kept_by, listed, wait_all_up, wait_healthy
from tests.support.released import RELEASE_0_5
from tests.support.three_replicas import backings_of, wait_serving

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("name", VOLUMES)]


@pytest.fixture(scope="module")
def rebuilt():
    """The nodes after both rebuilds, with beta still dead, and each volume's new node."""
    with restored(RELEASE_0_5) as (nodes, targets):
        alpha, _beta, gamma, delta = nodes
        for name, target in targets.items():
            assert next(nodes[target].backings.glob(f"{name}.*")).read_bytes() != content_of(name)
        nodes.start(alpha, gamma, delta)
        wait_all_up([alpha, gamma, delta])
        for name in VOLUMES:
            wait_serving(nodes, name)
            done = alpha.ctl("set", name, "resync_rate_limit=", deadline_s=DEADLINE_S)
            assert done.returncode in (0, 6), done.stderr  # 6 while the entry still names beta
        for name in VOLUMES:
            wait_healthy(alpha, name, DEADLINE_S)
        yield nodes, targets


def test_the_new_replica_takes_the_dead_ones_place_with_all_data(rebuilt, name):
    nodes, targets = rebuilt
    backings = backings_of(nodes, name)
    assert set(backings) == {*VOLUMES[name], targets[name]} - {"beta"}
    for path in backings.values():
        assert path.read_bytes() == content_of(name)


def test_the_copy_continues_where_it_was(rebuilt, name):
    nodes, targets = rebuilt
    events = Client(str(wait_serving(nodes, name).control)).events(None, name, follow=False)
    copies = [each["fields"] for each in events if each["code"] == "RESYNC_STARTED"]
    started = [each for each in copies if each["peer"] == targets[name]][-1]
    assert started["rule"] == "copy-resumes"
    assert started["bytes"] < SIZE_BYTES


def test_every_replica_has_the_snapshot(rebuilt, name):
    nodes, _targets = rebuilt
    for node in listed(nodes["alpha"], name)["nodes"]:
        assert steps.read(nodes[node], f"{name}@monday") == snapshot_of(name)


def test_the_dead_node_returns_and_puts_its_replica_into_the_wastebasket(rebuilt, name):
    nodes, _targets = rebuilt
    nodes.start()
    kept = wait_for(lambda: kept_by(nodes["alpha"], name), DEADLINE_S, "the old replica is kept")
    assert [each["node"] for each in kept] == ["beta"]
