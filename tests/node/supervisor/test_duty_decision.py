"""The state of a volume, from which a node's next duty follows."""

from dataclasses import replace

import pytest

from repl.cluster.catalogue.model.entries import (
    BACKUP_SOURCE,
    IMAGE_SOURCE,
    Creation,
    PlacedReplica,
    VolumeEntry,
)
from repl.cluster.catalogue.placement.handovers import Switch
from repl.node.supervisor.catalogue.duty_decision import (
    Facts,
    State,
    has_good_replica,
    has_interrupted_users,
    state_of,
)

FIRST = PlacedReplica("a", 1, "/srv/r0.img")
SECOND = PlacedReplica("b", 2, "/srv/r0.img")
DEVICE = PlacedReplica("a", 1, "/dev/vdb", is_device=True)
NO_METADATA = {"code": "BACKING_UNKNOWN"}


def facts_of(replica=FIRST, creation=None, **changes):
    entry = VolumeEntry(7, "r0", 1 << 20, (FIRST, SECOND), creation=creation)
    facts = Facts(
        entry=entry,
        replica=replica,
        is_fresh=True,
        may_create=False,
        is_abandoned=False,
        kept_id=0,
        is_in_files=False,
    )
    return replace(facts, **changes)


def status_of(role="secondary", peer_disk="up-to-date", problem=None):
    peer = {
        "connection_state": "connected",
        "replication_state": "established",
        "disk_state": peer_disk,
    }
    return {
        "role": role,
        "serving": role == "primary",
        "disk_state": "up-to-date",
        "problem": problem,
        "promotable": {"ok": True},
        "peers": [peer],
    }


@pytest.mark.parametrize(
    ("changes", "state"),
    [
        ({}, State.IDLE),
        ({"may_create": True}, State.DEVICE_NEW),
        ({"may_create": True, "kept_id": 9}, State.DEVICE_IN_WASTEBASKET),
    ],
)
def test_a_device_without_metadata_is_taken_only_for_a_new_or_undeleted_volume(changes, state):
    assert state_of(facts_of(DEVICE, **changes), status_of(problem=NO_METADATA), None) is state


@pytest.mark.parametrize(("is_fresh", "state"), [(True, State.METADATA_LOST), (False, State.IDLE)])
def test_a_file_without_metadata_rejoins_only_by_a_current_entry(is_fresh, state):
    assert state_of(facts_of(is_fresh=is_fresh), status_of(problem=NO_METADATA), None) is state


@pytest.mark.parametrize(
    ("replica", "peer_disk", "state"),
    [
        (FIRST, "up-to-date", State.AWAITING_PROMOTION),
        (FIRST, "inconsistent", State.IDLE),
        (SECOND, "up-to-date", State.IDLE),
    ],
)
def test_a_new_volume_is_promoted_on_its_first_replica_once_in_sync(replica, peer_disk, state):
    facts = facts_of(replica, Creation(), may_create=True)
    assert state_of(facts, status_of(peer_disk=peer_disk), None) is state


@pytest.mark.parametrize(
    ("source", "replica", "state"),
    [
        ("", SECOND, State.CREATION_UNFINISHED),
        ("r1@monday", FIRST, State.CREATION_UNFINISHED),
        ("r1@monday", SECOND, State.SOURCE_ELSEWHERE),
        (BACKUP_SOURCE + "1", FIRST, State.AWAITING_DATA),
        (BACKUP_SOURCE + "1", SECOND, State.SOURCE_ELSEWHERE),
        (IMAGE_SOURCE + "a:/disk.raw", SECOND, State.AWAITING_DATA),
    ],
)
def test_the_source_of_a_new_volume_decides_where_its_creation_ends(source, replica, state):
    facts = facts_of(replica, Creation(source=source))
    assert state_of(facts, status_of("primary"), None) is state


@pytest.mark.parametrize(
    ("status", "state"),
    [
        (status_of("primary"), State.HANDOVER_DUE),
        (status_of("primary", peer_disk="inconsistent"), State.IDLE),
        (status_of("secondary"), State.IDLE),
    ],
)
def test_only_a_primary_that_is_in_sync_hands_over(status, state):
    assert state_of(None, status, Switch("b")) is state


@pytest.mark.parametrize(("seed_id", "state"), [("1", State.CREATION_UNFINISHED), ("", State.IDLE)])
def test_a_clone_is_finished_without_its_first_replica_only_from_a_seed(seed_id, state):
    facts = facts_of(SECOND, Creation(source="r1@monday", source_id="1"))
    gone = {"connection_state": "connecting", "replication_state": "off", "disk_state": "unknown"}
    gone["member"] = False
    status = status_of("primary") | {"peers": [gone], "seed_id": seed_id}
    assert state_of(facts, status, None) is state


def test_a_creation_ends_before_a_handover():
    facts = facts_of(creation=Creation())
    assert state_of(facts, status_of("primary"), Switch("b")) is State.CREATION_UNFINISHED


@pytest.mark.parametrize(
    ("status", "follows"),
    [
        ({}, True),
        ({"fitness": {"corrupting_nodes": ["a"]}}, True),
        ({"fitness": {"corrupting_nodes": ["b"]}}, False),
        ({"replicas": {"in_sync": ["a", "c"]}}, False),
    ],
)
def test_the_primary_follows_a_holder_only_to_a_good_replica(status, follows):
    assert has_good_replica(status, "b") == follows


@pytest.mark.parametrize(
    ("status", "code", "is_final"),
    [
        ({"services": {"entries": [{"service": "mount:/srv"}]}}, "SWITCH_FAILED", True),
        ({"services": {"entries": [{"service": "mount:/srv"}]}}, "TIMED_OUT", False),
        ({"holder": {"node": "c"}}, "SWITCH_FAILED", True),
        ({"services": {"entries": []}, "holder": None}, "SWITCH_FAILED", False),
    ],
)
def test_a_failed_switch_is_final_only_if_it_has_interrupted_a_user(status, code, is_final):
    assert has_interrupted_users(status, code) is is_final
