"""Every state of a volume beside a kept copy, judged by what each replica really contains."""

import itertools
from dataclasses import dataclass, replace

import pytest

from repl.cluster.catalogue.model.entries import Catalogue, Deletion, PlacedReplica, VolumeEntry
from repl.cluster.catalogue.model.reports import ReplicaReport
from repl.cluster.catalogue.model.wastebasket import DiscardCause, Kept, Worth, knows_each
from repl.cluster.catalogue.requests import answers
from repl.cluster.catalogue.requests.answers import Answer
from repl.core.model.lineage import Generation, Origin
from repl.core.model.record import VolumeRecord
from repl.core.model.snapshot_index import OPERATOR, Snapshot
from repl.node.supervisor.wastebasket import decision, door
from repl.node.supervisor.wastebasket.decision import Evidence, Stay
from repl.node.supervisor.wastebasket.files import Item

SIZE_BYTES = 1 << 20
VOLUME_ID = 9
GENERATION_ID = 33
HERE = "b"
TOMBSTONE = VolumeEntry(7, "db", SIZE_BYTES, (), is_deleted=True, deletion=Deletion(100))
FIRST = Generation(1, GENERATION_ID, 1, (1, 2), True, Origin.PROMOTED, 0)
RECORD = VolumeRecord(2, SIZE_BYTES, VOLUME_ID, (FIRST,))
SNAPSHOT = Snapshot(1, 1, "then", OPERATOR, 0, SIZE_BYTES)


@dataclass(frozen=True)
class State:
    """The truth about a copy on `HERE`, and about the volume that lives on with the primary `a`."""

    #: The copy is retired from that volume, or the volume was undeleted from another copy.
    is_retired: bool
    worth: Worth
    #: What the copy has beside its blocks.
    extra: str
    nodes: str
    is_primary_lost: bool
    #: The primary's blocks and its snapshot. Nobody knows of rot until it is read.
    blocks: str
    snapshot: str
    #: What the second replica has.
    second: str
    has_missed_undelete: bool
    has_etcd: bool
    needs_place: bool
    is_verified: bool

    @property
    def is_possible(self):
        is_read = self.is_verified or self.second != "nothing"
        is_snapshot_read = self.is_verified or self.second == "snapshot"
        if (is_read and self.blocks == "rotten") or (
            is_snapshot_read and self.snapshot == "rotten"
        ):
            return False
        if self.second == "snapshot" and self.snapshot != "good":
            return False
        return not (self.has_missed_undelete and (self.has_etcd or self.is_retired))

    @property
    def good_copies(self):
        """How often the volume has the rarest part of the kept copy."""
        if self.is_primary_lost or self.blocks != "good" or self.extra == "undo version":
            return 0
        if self.extra == "snapshot":
            return (self.snapshot == "good") + (self.second == "snapshot")
        return 1 + (self.second != "nothing")

    @property
    def is_in_the_way(self):
        return self.needs_place and HERE in self.nodes and not self.is_retired


BOTH = (False, True)
STATES = [
    state
    for values in itertools.product(
        BOTH,
        (Worth.CURRENT, Worth.INCOMPLETE),
        ("", "snapshot", "undo version"),
        ("ab", "ac"),
        BOTH,
        ("good", "rotten", "damaged"),
        ("good", "rotten", "damaged", "suspect", "absent"),
        ("nothing", "blocks", "suspect snapshot", "snapshot"),
        *[BOTH] * 4,
    )
    if (state := State(*values)).is_possible
    if not (state.second == "suspect snapshot" and state.snapshot == "absent")
]


def item_of(state):
    cause = DiscardCause.RETIRED if state.is_retired else DiscardCause.DELETED
    kept = Kept(2, TOMBSTONE.id, "db", cause, state.worth, "/srv/db.img", SIZE_BYTES)
    snapshots = (SNAPSHOT,) if state.extra == "snapshot" else ()
    undo_versions = (1,) if state.extra == "undo version" else ()
    return Item(kept, RECORD, snapshots, undo_versions=undo_versions)


def volume_of(state):
    replicas = tuple(PlacedReplica(node, ord(node), f"/{node}") for node in state.nodes)
    volume = VolumeEntry(TOMBSTONE.id, "db", SIZE_BYTES, replicas, volume_id=VOLUME_ID)
    return volume if state.is_retired else replace(volume, id=8, origin=TOMBSTONE.id)


def proof_of(state, volume):
    if state.is_primary_lost:
        return answers.proof_of(volume, {"a": None}, None)
    report = ReplicaReport(
        "db",
        volume_id=VOLUME_ID,
        is_serving=True,
        is_in_sync=state.second != "nothing",
        has_damage="damaged" in (state.blocks, state.snapshot),
    )
    second = state.nodes[1]
    nodes = ["a", second] if "snapshot" in state.second else ["a"]
    is_suspect = {"a": state.snapshot == "suspect", second: state.second == "suspect snapshot"}
    snapshot = {"id": "1", "nodes": nodes, "suspect_on": list(filter(is_suspect.get, nodes))}
    listing = {"snapshots": [] if state.snapshot == "absent" else [snapshot]}
    return answers.proof_of(volume, {"a": Answer(report, (GENERATION_ID,))}, listing)


def is_erased(state):
    volume = volume_of(state)
    entries = [] if state.is_retired else [TOMBSTONE]
    if not state.has_missed_undelete:
        entries.append(volume)
    catalogue = Catalogue().merged(entries)
    is_confirmed = not state.is_primary_lost and knows_each(catalogue, [ord("a")])
    evidence = Evidence(
        HERE,
        catalogue,
        state.has_etcd or is_confirmed,
        {volume.id: proof_of(state, volume)},
        {volume.id} if state.is_verified else set(),
    )
    verdict = decision.decide(item_of(state), evidence, needs_place=state.needs_place)
    return verdict is not None and not isinstance(verdict, Stay)


def is_lost(state):
    return is_erased(state) and state.good_copies < (1 if state.is_in_the_way else 2)


def test_a_copy_is_erased_only_if_the_volume_has_it_twice_or_needs_its_place():
    assert next(filter(is_lost, STATES), None) is None


def test_a_copy_is_not_kept_in_vain():
    def is_dispensable(state):
        if not state.has_etcd or state.snapshot == "damaged":
            return False
        return state.good_copies >= (1 if state.is_in_the_way and state.is_verified else 2)

    assert next((s for s in STATES if is_dispensable(s) and not is_erased(s)), None) is None


@pytest.mark.parametrize(
    ("owner", "name", "result"),
    [
        (decision, "_why_single", ""),
        (door, "beyond_writes", ""),
        (answers, "_is_lone", False),
        (answers, "_is_only_suspect", False),
        (Evidence, "is_current", True),
        (Evidence, "verified", {8}),
    ],
)
def test_the_states_show_the_lack_of_a_rule(owner, name, result, monkeypatch):
    if owner is Evidence:
        monkeypatch.setattr(owner, name, property(lambda _self: result, lambda _self, _value: None))
    else:
        monkeypatch.setattr(owner, name, lambda *_arguments: result)
    assert any(map(is_lost, STATES))
