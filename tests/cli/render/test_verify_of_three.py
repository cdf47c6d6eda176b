"""What `replctl verify` says about a volume with three replicas."""

import pytest

from repl.cli.render.verify import repair_warnings, result

NODES = ("alpha", "beta", "gamma")
FINISHED = {
    "kind": "verify",
    "state": "finished",
    "source": None,
    "heals": False,
    "alone_on": None,
    "ended_s": 1,
    "start_bytes": 0,
    "done_bytes": 1 << 20,
    "repaired_bytes": 0,
}
BLOCK = {"offset": 0, "length": 4096, "differing_bytes": 4096, "damaged_on": None, "lost": False}
ON_BOTH_MEMBERS = BLOCK | {"damaged_on": "beta", "also_damaged_on": "alpha"}


def found(*ranges, **run):
    return {
        "volume": "db",
        "run": FINISHED | run,
        "ranges": list(ranges),
        "differing_bytes": 4096 * len(ranges),
        "lost_bytes": 4096 * sum(each["lost"] for each in ranges),
        "copies": [],
        "damaged_snapshots": [],
        "damage": {node: {"damaged_bytes": 0, "is_repeated": False} for node in NODES},
    }


def test_a_replica_that_was_away_is_named():
    text = result(found(left_out=["gamma"]))
    assert "No difference was found between the replicas that were compared." in text
    assert "The replica on gamma was away, and is NOT COMPARED." in text


def test_the_only_good_copy_is_named_with_the_way_to_it():
    text = result(found(ON_BOTH_MEMBERS))
    assert "4096  alpha and beta\nOnly gamma can have a good copy of 4 KiB." in text
    assert text.endswith("replctl verify db --heal")


def test_a_heal_is_advised_for_when_the_absent_replica_is_back():
    text = result(found(ON_BOTH_MEMBERS, left_out=["gamma"]))
    assert "Next  with gamma in sync, heal the damage" in text


def test_no_repair_is_advised_while_a_replica_is_not_compared():
    assert "--repair" not in result(found(BLOCK, left_out=["gamma"]))


def test_a_lost_block_is_damaged_on_all_three():
    assert "all three (lost)" in result(found(BLOCK | {"lost": True}))


def test_a_snapshot_that_no_heal_replaces_is_to_be_saved_before_it_is_deleted():
    damaged = [{"name": "old", "damaged_on": node} for node in NODES]
    save, delete = result(found(heals=True) | {"damaged_snapshots": damaged}).split("\nNext  ")[1:]
    assert "copy what you need" in save and "this loses" in delete


def lost_with_a_copy(*, is_current):
    copy = {"offset": 0, "length": 4096, "made_at_s": 1, "snapshot": None, "backup": "b"}
    copies = [copy | {"is_current": is_current, "command": "COMMAND"}]
    return found(BLOCK | {"lost": True}) | {"copies": copies}


@pytest.mark.parametrize("is_current", [False, None])
def test_a_lost_range_is_to_be_saved_before_an_unverified_copy_replaces_it(is_current):
    steps = result(lost_with_a_copy(is_current=is_current)).split("\nNext  ")[1:]
    assert steps[0].startswith("save the lost ranges") and "this loses" in steps[1]


def test_a_copy_with_the_current_content_needs_no_such_step():
    assert "save the lost ranges" not in result(lost_with_a_copy(is_current=True))


def test_a_repair_from_either_damaged_replica_gets_a_warning():
    warned = [node for node in NODES if list(repair_warnings(found(ON_BOTH_MEMBERS), node))]
    assert warned == ["alpha", "beta"]


def test_a_repair_is_advised_for_damage_that_a_heal_has_left():
    assert "replctl verify db --repair --from NODE" in result(found(ON_BOTH_MEMBERS, heals=True))


def test_a_repair_of_lost_data_warns_that_another_copy_may_be_good():
    warnings = repair_warnings(found(BLOCK | {"lost": True}), "alpha")
    assert any("may still have a good copy" in each for each in warnings)


def test_a_lost_block_may_be_taken_from_a_node_as_the_last_way():
    text = result(found(BLOCK | {"lost": True}))
    assert text.endswith("replctl verify db --repair --from NODE")
