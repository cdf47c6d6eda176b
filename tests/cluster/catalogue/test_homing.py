"""The rule by which a primary moves to its holder's node."""

from dataclasses import replace

import pytest

from repl.cluster.catalogue.model.entries import NodeState
from repl.cluster.catalogue.placement.homing import FORGET_S, STEADY_MAX_S, Homing, Sight, may_take
from tests.cluster.catalogue.test_rebuilding import Cluster

HOME = Sight("alpha", 1, is_primary=False, is_chosen=False, is_ready=True)
AWAY = replace(HOME, generation=2, is_primary=True)
DOWN = replace(AWAY, is_ready=False)
CHOSEN = replace(AWAY, is_chosen=True)
MIGRATED = replace(AWAY, has_migrated=True)
AGAIN = replace(AWAY, number=1)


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
    "attached on the secondary": ({0: AWAY, 2: HOME}, [1]),
    "a failover": ({0: HOME, 1: DOWN, 10: AWAY, 12: HOME}, [11]),
    "attached beside a resync": ({0: DOWN, 10: AWAY, 12: HOME}, [11]),
    "never ready": ({0: HOME, 1: DOWN}, []),
    "no attempt works": ({0: AWAY}, [1, 62, 183]),
    "unsteady": ({at: AWAY if at % 25 else DOWN for at in range(200)}, [2]),
    "a second failover": ({0: AWAY, 2: HOME, 50: AWAY, 111: HOME}, [1, 110]),
    "a new hold after a crash": ({0: AWAY, 2: HOME, 9: DOWN, 20: AGAIN, 81: HOME}, [1, 80]),
    "a new hold after an orderly end": ({0: AWAY, 2: HOME, 9: None, 20: AGAIN, 22: HOME}, [1, 21]),
    "a choice outlasts an absence": ({0: HOME, 1: CHOSEN, 2: DOWN, 9: AWAY}, []),
    "a choice ends with the role": ({0: CHOSEN, 1: HOME, 10: AWAY, 12: HOME}, [11]),
    "a choice ends with the hold": ({0: CHOSEN, 10: AGAIN, 12: HOME}, [11]),
    "released": ({0: DOWN, 1: AWAY, 2: None}, []),
    "migrated to the secondary": ({0: None, 10: MIGRATED, 12: HOME}, [11]),
    "a choice after a migration": ({0: MIGRATED, 1: replace(MIGRATED, is_chosen=True)}, []),
}
BESIDE_AN_OLDER_NODE = {
    "attached on the secondary": ({0: AWAY}, []),
    "a failover": ({0: HOME, 1: DOWN, 10: AWAY, 41: HOME}, [40]),
    "one between two looks": ({0: HOME, 1: AWAY, 32: HOME}, [31]),
    "a second failover": ({0: DOWN, 1: AWAY, 32: HOME, 50: AWAY, 111: HOME}, [31, 110]),
    "migrated to the secondary": ({0: None, 10: MIGRATED, 41: HOME}, [40]),
    "a further migration begins": ({0: MIGRATED, 20: None}, []),
    "another holder": ({0: DOWN, 1: replace(AWAY, holder="gamma")}, []),
}


@pytest.mark.parametrize(("sights", "expected"), CASES.values(), ids=CASES)
def test_a_primary_follows_its_holder_at_once_and_then_ever_later(sights, expected):
    assert attempts(sights) == expected


@pytest.mark.parametrize("case", BESIDE_AN_OLDER_NODE)
def test_beside_an_older_node_only_a_displaced_primary_returns_after_a_steady_time(case):
    sights, expected = BESIDE_AN_OLDER_NODE[case]
    older = {at: each and replace(each, has_older_node=True) for at, each in sights.items()}
    assert attempts(older) == expected


def test_the_wait_has_a_limit_and_is_forgotten():
    late_s = 20_000 + int(FORGET_S)
    *_, one, two, last = attempts({0: DOWN, 1: AWAY, 20_000: HOME, late_s: AWAY}, late_s + 40)
    assert (two - one, last) == (STEADY_MAX_S + 1, late_s + 1)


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
