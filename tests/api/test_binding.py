"""Which volume a caller means, and when a node refuses its request."""

import pytest

from repl.api.binding import (
    DELETED_MAX,
    NO_ENTRY,
    Binding,
    Bindings,
    binding_of,
    instance_id,
    require_meant,
    require_meant_part,
)
from repl.messages.errors import NoSuchThing


@pytest.mark.parametrize(
    ("reply", "expected"),
    [
        ({"entry_id": "e1", "volume_id": "a1"}, Binding("db", "entry_id", "e1")),
        ({"volume": {"entry_id": "", "volume_id": "a1"}}, Binding("db", "volume_id", "a1")),
        ({"volume": "db", "volume_id": "a1"}, Binding("db", "volume_id", "a1")),
        ({"volume": "db", "volume_id": "0" * 16}, None),
        ({"done": False}, None),
    ],
)
def test_a_reply_names_its_volume_by_the_most_lasting_id(reply, expected):
    assert binding_of("db", reply) == expected


@pytest.mark.parametrize("meant", ["db entry_id e1", "db volume_id a1", "log entry_id e2"])
def test_the_volume_that_is_meant_is_accepted(meant):
    require_meant(Binding.parse(meant), "db", entry_id="e1", volume_id="a1")


def test_a_blank_replica_is_accepted():
    require_meant(Binding.parse("db volume_id a1"), "db", entry_id="e1", volume_id="")


@pytest.mark.parametrize("meant", ["db entry_id e2", "db volume_id a2", "db"])
def test_another_volume_is_refused(meant):
    with pytest.raises(NoSuchThing):
        require_meant(Binding.parse(meant), "db", entry_id="e1", volume_id="a1")


def after_listings(*listings):
    bindings = Bindings()
    for ids in listings:
        bindings.note_listing([{"name": "db", "id": each} for each in ids])
    return bindings


@pytest.mark.parametrize(
    ("first", "expected"), [(["e1"], "e1"), ([], NO_ENTRY), ([None], NO_ENTRY)]
)
def test_a_change_of_the_catalogue_means_the_volume_of_the_first_listing(first, expected):
    assert after_listings(first, ["e2"]).for_catalogue("db") == Binding("db", "entry_id", expected)


def test_a_shared_name_means_neither_volume():
    assert after_listings(["e1", "e2"]).for_catalogue("db") is None


def test_a_listing_does_not_bind_the_requests_to_a_replica():
    assert after_listings(["e1"]).for_volume("db") is None


def test_a_volume_that_the_command_has_made_replaces_the_listed_one():
    bindings = after_listings(["e1"])
    bindings.note_entry("db", "e2")
    assert bindings.for_catalogue("db") == Binding("db", "entry_id", "e2")


WITHOUT_ID = Binding("db", "instance_id", instance_id("alpha", "t1", ["/a"]))


@pytest.mark.parametrize("node", ["alpha", "beta"])
def test_a_replica_that_has_got_an_id_meanwhile_is_accepted_and_so_is_its_peer(node):
    present = instance_id(node, "t1", ["/a"])
    require_meant(WITHOUT_ID, "db", entry_id="0" * 16, volume_id="a1", instance_id=present)


@pytest.mark.parametrize(
    ("entry_id", "present"),
    [
        ("", instance_id("alpha", "t2", ["/a"])),
        ("", instance_id("alpha", "t1", ["/b"])),
        ("e1", instance_id("beta", "t1", ["/a"])),
    ],
)
def test_a_replica_without_an_id_is_told_from_another(entry_id, present):
    with pytest.raises(NoSuchThing):
        require_meant(WITHOUT_ID, "db", entry_id=entry_id, volume_id="", instance_id=present)


@pytest.mark.parametrize(
    ("listed", "expected"), [("e1", "db entry_id e1"), (None, "db volume_id a1")]
)
def test_the_source_of_a_copy_is_the_listed_volume_or_else_the_one_that_answered(listed, expected):
    bindings = after_listings([listed])
    bindings.note_volume("db", {"volume_id": "a1"})
    assert str(bindings.for_source("db")) == expected


def test_a_binding_keeps_its_parts_in_the_header():
    meant = Binding("db", "entry_id", "e1", ("s1", "s2"))
    assert Binding.parse(str(meant)) == meant


def test_a_name_means_the_first_snapshot_that_had_it():
    bindings = Bindings()
    for snapshot_id in ("s1", "s2"):
        bindings.note_snapshots("db", [{"name": "good", "id": snapshot_id}])
    assert bindings.with_part(Binding("db", "entry_id", "e1"), "good").parts == ("s1",)


@pytest.mark.parametrize("meant", ["", "db entry_id e1", "db entry_id e1 s0 s1"])
def test_a_part_is_accepted_unless_only_others_are_meant(meant):
    require_meant_part(meant, "s1", "Snapshot good", "replctl snapshot list db")


def test_another_part_is_refused():
    with pytest.raises(NoSuchThing):
        require_meant_part("db entry_id e1 s0", "s1", "Snapshot good", "replctl snapshot list db")


def test_of_many_deleted_volumes_the_last_ones_are_meant():
    bindings = Bindings()
    deleted = [{"name": "db", "id": f"e{at}", "since_s": at} for at in range(1000)]
    bindings.note_listing([], deleted)
    parts = bindings.for_wastebasket("db").parts
    assert set(parts) == {NO_ENTRY, *(each["id"] for each in deleted[-DELETED_MAX:])}
