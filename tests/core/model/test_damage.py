"""The damage of a replica: its counts, its episodes, and what a merge keeps of it."""

from dataclasses import replace
from itertools import product

import pytest

from repl.core.model import verify_results
from repl.core.model.damage import EPISODE_GAP_S, EPISODES_KEPT_S, Damage, Seen
from repl.core.model.verify_results import Results, merge
from tests.core.model.test_differences import AHEAD, FINISHED, RUN

BLOCK = 4096
ALPHA, BETA = 1, 2
NOW_S = 1_700_000_000


def seen(damaged=(), healed=(), node_ids=(ALPHA, BETA)):
    """Return a check of eight blocks, with these blocks of the first node damaged or healed."""
    left, done = ([(n * BLOCK, BLOCK) for n in each] for each in (damaged, healed))
    return Seen(0, 8 * BLOCK, node_ids, left, {node_ids[0]: left}, {node_ids[0]: done})


def blocks(damage):
    return [at // BLOCK for start, end, _ in damage.ranges for at in range(start, end, BLOCK)]


@pytest.mark.parametrize(
    ("second", "number", "later_s", "listed", "found", "healed", "episodes"),
    [
        pytest.param(seen([0]), 2, EPISODE_GAP_S, [0], 1, 0, 1, id="seen again"),
        pytest.param(seen(healed=[0]), 2, 1, [], 1, 1, 1, id="healed"),
        pytest.param(seen(), 2, 1, [], 1, 0, 1, id="overwritten"),
        pytest.param(seen([0, 2]), 1, 1, [0, 2], 2, 0, 1, id="more in the same run"),
        pytest.param(seen([0, 2]), 1, EPISODE_GAP_S, [0, 2], 2, 0, 2, id="more much later"),
        pytest.param(seen(healed=[0, 2]), 2, 1, [], 2, 2, 2, id="more in the next run"),
        pytest.param(seen([2]), 2, EPISODES_KEPT_S, [2], 2, 0, 1, id="more after half a year"),
    ],
)
def test_each_block_counts_once(second, number, later_s, listed, found, healed, episodes):
    damage = Damage(ALPHA).revise(seen([0]), 1, NOW_S).revise(second, number, NOW_S + later_s)
    counts = damage.found_bytes // BLOCK, damage.healed_bytes // BLOCK, damage.episodes
    assert (blocks(damage), counts) == (listed, (found, healed, episodes))
    assert damage.is_repeated(NOW_S + later_s) == (episodes > 1)
    assert not damage.is_repeated(NOW_S + later_s + EPISODES_KEPT_S)


ALONE = {node: FINISHED.note(seen([node], node_ids=(node,)), NOW_S) for node in (ALPHA, BETA)}
LISTED = FINISHED.begin(RUN).record(seen([3]), 0, NOW_S)
HEALED = LISTED.begin(RUN).record(seen(healed=[3]), BLOCK, NOW_S)


@pytest.mark.parametrize(
    ("one", "other", "on_alpha", "on_beta"),
    [
        pytest.param(ALONE[ALPHA], ALONE[BETA], [1], [2], id="news of both"),
        pytest.param(ALONE[ALPHA], LISTED, [1, 3], [], id="news, and a later run"),
        pytest.param(LISTED, HEALED, [], [], id="an old list, and a heal"),
        pytest.param(LISTED, FINISHED.begin(RUN).begin(RUN), [3], [], id="a finding not counted"),
        pytest.param(merge(ALONE[ALPHA], FINISHED), HEALED, [], [], id="news that was told"),
    ],
)
def test_a_merge_keeps_news_and_revives_nothing(one, other, on_alpha, on_beta):
    merged = merge(one, other)
    assert [blocks(merged.damage_of(each)) for each in (ALPHA, BETA)] == [on_alpha, on_beta]


def test_both_nodes_merge_to_the_same_damage_and_then_rest():
    for one, other in product([Results(), AHEAD, *ALONE.values(), LISTED, HEALED], repeat=2):
        merged = merge(one, other)
        assert merged == merge(other, one) == merge(merged, one) == merge(merged, merged)
        assert verify_results.from_json(verify_results.to_json(one)) == one
        assert merged.damage_of(ALPHA).found_bytes >= one.damage_of(ALPHA).found_bytes


def test_one_replica_alone_leaves_the_differences_and_the_other_node_listed():
    after = LISTED.note(seen([5], node_ids=(BETA,)), NOW_S)
    assert after.differences == LISTED.differences
    assert after.damage_of(ALPHA) == LISTED.damage_of(ALPHA)


def test_damage_casts_doubt_only_on_its_own_replica():
    results = Results().record(seen([0, 1]), 0, NOW_S)
    assert [results.casts_doubt_on(each) for each in (ALPHA, BETA)] == [True, False]


def test_a_difference_beside_known_damage_casts_doubt_on_both_replicas():
    found = Seen(0, 8 * BLOCK, (ALPHA, BETA), [(0, 2 * BLOCK)], {ALPHA: [(0, BLOCK)]})
    assert Results().record(found, 0, NOW_S).casts_doubt_on(BETA)


def test_a_full_resync_keeps_only_the_damage_of_its_source():
    voided = merge(*ALONE.values()).void(NOW_S, ALPHA)
    assert [(blocks(each), each.found_bytes) for each in voided.damage] == [
        ([1], BLOCK),
        ([], BLOCK),
    ]


def test_one_incident_is_one_episode_until_a_whole_verify_has_ended():
    def run(before, blocks):
        return before.begin(RUN).record(seen(blocks), 0, NOW_S)

    resumed = run(run(Results(), [0]).stop(NOW_S, "its time is up"), [0, 2])
    again = run(resumed.advance(RUN.end, 0).finish(NOW_S), [0, 2, 4])
    assert [each.damage_of(ALPHA).episodes for each in (resumed, again)] == [1, 2]


#: Alpha's damage is listed. A replica that has left the volume had damage later.
WITH_FORMER = replace(LISTED, damage=(*LISTED.damage, Damage(3, (), BLOCK, BLOCK, 1, NOW_S + 1)))


def test_the_counts_of_a_former_replica_do_not_displace_listed_damage():
    both = Seen(8 * BLOCK, 9 * BLOCK, (ALPHA, BETA), damaged={BETA: [(8 * BLOCK, BLOCK)]})
    merged = merge(WITH_FORMER, WITH_FORMER.begin(RUN).record(both, 0, NOW_S + 2))
    assert [blocks(merged.damage_of(each)) for each in (ALPHA, BETA)] == [[3], [8]]


def test_listed_damage_is_dated_after_a_record_that_it_displaces():
    noted = WITH_FORMER.note(seen([5], node_ids=(BETA,)), NOW_S + 2)
    assert noted.damage_of(ALPHA).found_s > WITH_FORMER.damage_of(3).found_s


@pytest.mark.parametrize(("source_id", "goes_on"), [(ALPHA, False), (BETA, True), (0, True)])
def test_new_damage_stops_only_a_repair_from_that_replica(source_id, goes_on):
    running = Results().begin(replace(RUN, source_id=source_id))
    assert (running.note(seen([5]), NOW_S).running is not None) == goes_on


def test_known_damage_does_not_stop_a_repair():
    running = Results().note(seen([4, 5]), NOW_S).begin(replace(RUN, source_id=ALPHA))
    assert running.note(seen([5]), NOW_S).running is not None
