"""The rule by which a primary returns to its holder's node."""

from dataclasses import replace

import pytest

from repl.cluster.catalogue.entries import NodeState
from repl.cluster.catalogue.homing import FORGET_S, STEADY_MAX_S, Homing, Sight, may_take
from tests.cluster.catalogue.test_rebuilding import Cluster

HOME = Sight("alpha", 1, is_primary=False, is_chosen=False, is_ready=True)
AWAY = replace(HOME, generation=2, is_primary=True)
DOWN = replace(AWAY, is_ready=False)
CHOSEN = replace(AWAY, is_chosen=True)
MIGRATED = replace(AWAY, has_migrated=True)


def attempts(sights, until_s=200):
    """Return the seconds of all attempts. Each sight lasts until the next, and no attempt works."""
    homing, sight, found = Homing(), None, []
    for now_s in range(until_s):
        sight = sights.get(now_s, sight)
        if homing.observe(now_s, sight):
            homing.on_attempt(now_s)
            found.append(now_s)
    return found


CASES = {
    "a failover": ({0: HOME, 1: DOWN, 10: AWAY, 41: HOME}, [40]),
    "one between two looks": ({0: HOME, 1: AWAY, 32: HOME}, [31]),
    "attached beside a resync": ({0: DOWN, 10: AWAY, 41: HOME}, [40]),
    "attached on the secondary": ({0: AWAY}, []),
    "never ready": ({0: HOME, 1: DOWN}, []),
    "unsteady": ({at: AWAY if at % 25 else DOWN for at in range(200)}, []),
    "a second failover": ({0: DOWN, 1: AWAY, 32: HOME, 50: AWAY, 111: HOME}, [31, 110]),
    "a choice outlasts an absence": ({0: HOME, 1: CHOSEN, 2: DOWN, 9: AWAY}, []),
    "a choice ends with the role": ({0: CHOSEN, 1: HOME, 10: AWAY, 41: HOME}, [40]),
    "a choice ends with the hold": ({0: CHOSEN, 1: None, 2: DOWN, 10: AWAY, 41: HOME}, [40]),
    "released": ({0: DOWN, 1: AWAY, 20: None}, []),
    "migrated to the secondary": ({0: None, 10: MIGRATED, 41: HOME}, [40]),
    "a further migration begins": ({0: MIGRATED, 20: None}, []),
    "a choice after a migration": ({0: MIGRATED, 5: replace(MIGRATED, is_chosen=True)}, []),
    "another holder": ({0: DOWN, 1: replace(AWAY, holder="gamma")}, []),
}


@pytest.mark.parametrize(("sights", "expected"), CASES.values(), ids=CASES)
def test_a_primary_returns_only_after_a_steady_time(sights, expected):
    assert attempts(sights) == expected


def test_the_wait_has_a_limit_and_is_forgotten():
    late_s = 20_000 + int(FORGET_S)
    *_, one, two, last = attempts({0: DOWN, 1: AWAY, 20_000: HOME, late_s: AWAY}, late_s + 40)
    assert (two - one, last) == (STEADY_MAX_S + 1, late_s + 30)


def test_only_an_active_node_with_a_replica_takes_a_volume_that_nothing_else_places():
    cluster = Cluster(3, 1, 3)
    (volume,) = cluster.catalogue.live
    home, away = volume.nodes
    assert {n for n in cluster.reports if may_take(cluster.view, volume, n)} == {home, away}
    assert may_take(cluster.view, replace(volume, settings={"prefer": home}), home)
    for settings in ({"prefer": away}, {"start": ["unit:db.service"]}):
        assert not may_take(cluster.view, replace(volume, settings=settings), home)
    cluster.write(replace(cluster.catalogue.nodes[home], state=NodeState.DRAINED))
    cluster.silent_s[away] = 600
    assert not any(may_take(cluster.view, volume, node) for node in volume.nodes)
