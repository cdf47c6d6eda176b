"""The rules by which tombstones go, and what the horizon makes of old entries."""

from dataclasses import replace

import pytest

from repl.cluster.catalogue.model import encoding, forgetting
from repl.cluster.catalogue.model.entries import (
    Catalogue,
    Deletion,
    Horizon,
    NodeEntry,
    NodeState,
    PlacedReplica,
    VolumeEntry,
)
from repl.cluster.catalogue.model.forgetting import TOMBSTONES_KEPT
from repl.cluster.catalogue.model.reports import ClusterView, KeptReport, NodeReport, ReplicaReport
from repl.cluster.catalogue.model.wastebasket import DiscardCause, Kept, Worth
from repl.cluster.catalogue.requests import undeleting
from repl.messages.errors import Refused

NODES = ("alpha", "beta", "gamma")
LIVE, OLDEST, COUNT = 1, 2, 3 * TOMBSTONES_KEPT
NOW_S = 1000


def volume(number, **fields):
    replicas = PlacedReplica("alpha", number, "/a"), PlacedReplica("beta", -number, "/b")
    return VolumeEntry(number, f"v{number}", 4096, replicas, counter=1, **fields)


def catalogue(state=NodeState.ACTIVE):
    nodes = [
        NodeEntry(n, "10.0.0.1:1", state=state if n == "gamma" else NodeState.ACTIVE) for n in NODES
    ]
    gone = [volume(n, is_deleted=True, deletion=Deletion(n)) for n in range(OLDEST, OLDEST + COUNT)]
    return Catalogue().merged([*nodes, volume(LIVE), *gone, Horizon((), 0, 500, 1, 1)])


def view_of(known, silent_s=0, **gammas):
    report = NodeReport(stored_digest=forgetting.digest_of(known))
    reports = dict.fromkeys(NODES, report) | {"gamma": replace(report, **gammas)}
    return ClusterView(known, reports, {"alpha": 0, "beta": 0, "gamma": silent_s})


def after(view):
    horizon = forgetting.next_horizon(view, NOW_S)
    counter = view.catalogue.horizon.counter + 1
    return view.catalogue.merged([replace(horizon, counter=counter)] if horizon else [])


KEPT = KeptReport(Kept(OLDEST, OLDEST, "v2", DiscardCause.DELETED, Worth.CURRENT, "/a", 4096))
WITH_ANOTHER = forgetting.digest_of(catalogue().merged([volume(9999)]))
WITH_A_LATER = forgetting.digest_of(catalogue().merged([volume(9999, born_s=500)]))


@pytest.mark.parametrize(
    ("state", "gamma", "left"),
    [
        (NodeState.ACTIVE, {}, TOMBSTONES_KEPT),
        (NodeState.ACTIVE, {"stored_digest": WITH_A_LATER}, TOMBSTONES_KEPT),
        (NodeState.ACTIVE, {"stored_digest": WITH_ANOTHER}, COUNT),
        (NodeState.ACTIVE, {"stored_digest": ""}, COUNT),
        (NodeState.DRAINED, {"silent_s": 99}, COUNT),
        (NodeState.REMOVED, {"silent_s": 99, "stored_digest": ""}, TOMBSTONES_KEPT),
        (NodeState.ACTIVE, {"wastebasket": (KEPT,)}, TOMBSTONES_KEPT + 1),
        (NodeState.ACTIVE, {"replicas": {"v2": ReplicaReport("v2", OLDEST)}}, TOMBSTONES_KEPT + 1),
    ],
)
def test_a_tombstone_goes_only_if_every_node_has_it_and_none_needs_it(state, gamma, left):
    known = after(view_of(catalogue(state), **gamma))
    assert [each.id for each in known.live] == [LIVE] and not known.strays
    assert len(known.volumes) == 1 + left and OLDEST + COUNT - 1 in known.volumes
    assert (OLDEST in known.volumes) == (left != TOMBSTONES_KEPT)


@pytest.mark.parametrize(
    ("entry", "place"),
    [
        (volume(OLDEST), "strays"),
        (volume(OLDEST, is_deleted=True), None),
        (volume(OLDEST + COUNT - 1), "volumes"),
        (volume(9999, born_s=500), "volumes"),
    ],
)
def test_an_entry_from_behind_the_horizon_is_no_volume(entry, place):
    known = after(view_of(catalogue()))
    for each in (known.merged([entry]), Catalogue().merged([entry]).merged(known.entries)):
        assert [n for n in ("volumes", "strays") if entry.id in getattr(each, n)] == [place][
            : bool(place)
        ]
        assert (entry in each.live) == bool(entry.born_s)


def test_a_new_volume_lies_before_the_next_horizon_too_whatever_the_clock_says():
    known = after(view_of(catalogue()))
    new = forgetting.admitted(known, volume(9999), now_s=0)
    assert not Horizon((), before_s=known.horizon.next_s).has_forgotten(new)
    rewritten_by_0_3 = replace(new, born_s=0, counter=2)
    assert known.merged([new, rewritten_by_0_3]).volumes[9999] == replace(new, counter=2)


@pytest.mark.parametrize("is_deleted", [False, True])
@pytest.mark.parametrize(
    "old", [{"is_deleted": True, "deletion": Deletion(is_purged=True)}, {"settings": {"a": 1}}]
)
def test_no_copy_from_behind_the_horizon_overrules_the_order_on_a_stray(old, is_deleted):
    known = after(view_of(catalogue())).merged([stray := volume(OLDEST)])
    ordered = forgetting.admitted(known, replace(stray, is_deleted=is_deleted), NOW_S)
    known = known.merged([ordered, replace(stray, counter=99, **old)])
    assert known.volumes[OLDEST] == ordered
    deleted_by_0_3 = replace(ordered, is_deleted=True, born_s=0, counter=ordered.counter + 1)
    assert known.merged([deleted_by_0_3]).volumes[OLDEST].is_deleted


@pytest.mark.parametrize(
    ("theirs", "why"),
    [
        ({"replicas": volume(OLDEST).replicas}, "v9999 has taken /a on alpha"),
        ({"settings": {"start": ["mount:/srv/db"]}}, "/srv/db"),
    ],
)
def test_a_stray_does_not_return_to_what_a_later_volume_has_taken(theirs, why):
    own = PlacedReplica("alpha", 7, "/c"), PlacedReplica("beta", 8, "/d")
    later = replace(replace(volume(9999, born_s=500), replicas=own), **theirs)
    stray = volume(OLDEST, settings={"start": ["mount:/srv/db"]})
    known = after(view_of(catalogue()))
    known = replace(known, volumes={}).merged([stray])
    order = undeleting.Undelete(stray.name, stray.name, stray.id)
    assert undeleting.taken_back(view_of(known), order) == stray
    with pytest.raises(Refused) as refusal:
        undeleting.taken_back(view_of(known.merged([later])), order)
    assert refusal.value.code == "STRAY_ENTRY" and why in refusal.value.why


def test_volumes_from_a_clock_in_the_future_move_no_horizon():
    young = [replace(each, born_s=1 << 40, counter=2) for each in catalogue().volumes.values()]
    assert forgetting.next_horizon(view_of(catalogue().merged(young)), NOW_S) is None


def test_a_failover_record_stays_while_another_volume_has_its_id():
    in_files = {"replicas": {"x": ReplicaReport("x", volume_id=6)}}
    view = view_of(catalogue().merged([volume(9999, volume_id=5)]), **in_files)
    assert forgetting.unused_records(view, [volume(2, volume_id=n) for n in (0, 5, 6, 7)]) == {7}


def test_the_horizon_survives_its_encoding():
    horizon = after(view_of(catalogue())).horizon
    assert encoding.decode_entry(horizon.key, encoding.encode(horizon)) == horizon


def test_the_tombstones_between_a_kept_copy_and_its_undeleted_volume_stay():
    known = catalogue()
    between = replace(known.volumes[OLDEST + 1], origin=OLDEST, born_s=NOW_S // 100, counter=9)
    known = known.merged([between])
    assert between.id in after(view_of(known, wastebasket=(KEPT,))).volumes
