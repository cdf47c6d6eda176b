"""What the provisioner learns from CreateVolume, and when a volume is placed again. No daemon."""

import pytest

from repl.api.cluster_commands import ClusterCreate, ClusterDelete, ClusterList
from repl.csi import protocol
from repl.csi.calls import CallFailed, Turns, failure_of
from repl.csi.cluster import ANYWHERE, NODE_KEY, Cluster
from repl.csi.volumes import Volumes
from repl.messages.errors import Refused, ReplError
from tests.e2e.csi import sidecar_requests as sent

MIB = 1 << 20


class Daemon:
    """A cluster of three nodes with one volume, on alpha and beta, for one claim."""

    def __init__(self):
        self.claim = sent.new_claim("db")
        self.storage_class = sent.shipped_class()
        self.nodes = {
            name: {"name": name, "up": True, "state": "active", "zone": "", "room_bytes": 99 * MIB}
            for name in ("alpha", "beta", "gamma")
        }
        self.volume = {
            "name": sent.volume_name(self.claim),
            "id": "1",
            "nodes": ["alpha", "beta"],
            "primary": "",
            "is_creating": True,
            "size_bytes": 8 * MIB,
            "source": "",
            "filesystem": "",
            "settings": {},
        }
        self.stale = ""
        self.default_replicas = 2
        self.refusal = None
        self.deleted_ids = []

    def run(self, command):
        if isinstance(command, ClusterList):
            nodes = list(self.nodes.values())
            listing = {"nodes": nodes, "volumes": [self.volume], "stale": self.stale}
            return listing | {"default_replicas": self.default_replicas}
        if isinstance(command, ClusterDelete):
            self.deleted_ids.append(command.id)
            return {}
        assert isinstance(command, ClusterCreate)
        if self.refusal is not None:
            raise self.refusal
        return {"entry": self.volume, "waiting": []}

    def create_volume(self):
        """Repeat the provisioner's call, and return its status."""
        fields = sent.create_volume(self.claim, self.storage_class, ANYWHERE | {NODE_KEY: "alpha"})
        request = protocol.classes_of("CreateVolume")[0](**fields)
        try:
            Volumes(Cluster(self), Turns()).create_volume(request)
        except CallFailed as failure:
            return failure.status.name
        except ReplError as error:
            return failure_of(error).status.name
        return "OK"


@pytest.fixture
def daemon():
    return Daemon()


def test_the_stand_ins_follow_the_releases_that_are_shipped():
    (kustomization,) = sent.documents("kustomization.yaml")
    tags = {each["name"]: each["newTag"] for each in kustomization["images"]}
    del tags["repl-csi"]
    assert tags == sent.READ


@pytest.mark.parametrize("error", [Refused("No.", code="SNAPSHOT_IN_USE"), ReplError("No.")])
def test_no_failure_lets_the_provisioner_forget_a_volume_that_exists(daemon, error):
    daemon.refusal = error
    assert daemon.create_volume() in sent.MAY_STILL_CREATE


@pytest.mark.parametrize("key", ["fstype", "fsType"])
def test_a_class_may_name_its_filesystem_by_the_deprecated_key(daemon, key):
    daemon.storage_class["parameters"] = {key: "ext4"}
    daemon.volume["is_creating"] = False
    assert daemon.create_volume() == "OK"


def test_an_unfinished_volume_whose_node_has_died_is_deleted_by_its_id(daemon):
    daemon.nodes["beta"]["up"] = False
    daemon.create_volume()
    assert daemon.deleted_ids == ["1"]


@pytest.mark.parametrize(
    "change",
    [
        pytest.param(lambda it: it.volume.update(is_creating=False), id="finished"),
        pytest.param(lambda it: it.volume.update(recovery={"store": "s"}), id="being restored"),
        pytest.param(lambda it: it.nodes["beta"].update(up=True), id="all nodes up"),
        pytest.param(lambda it: it.nodes["gamma"].update(room_bytes=0), id="no other place"),
        pytest.param(lambda it: setattr(it, "stale", "no quorum"), id="old catalogue"),
    ],
)
def test_no_other_volume_is_placed_again(daemon, change):
    daemon.nodes["beta"]["up"] = False
    change(daemon)
    daemon.create_volume()
    assert daemon.deleted_ids == []


def give_three_replicas(daemon):
    daemon.storage_class["parameters"] = {"replicas": "3"}
    daemon.volume.update(nodes=list(daemon.nodes), replicas={"wanted": 3})


def test_three_replicas_are_placed_again_only_if_three_nodes_can_take_them(daemon):
    give_three_replicas(daemon)
    daemon.nodes["beta"]["up"] = False
    daemon.create_volume()
    assert daemon.deleted_ids == []
    daemon.nodes["delta"] = daemon.nodes["gamma"] | {"name": "delta"}
    daemon.create_volume()
    assert daemon.deleted_ids == ["1"]


@pytest.mark.parametrize(("asked", "status"), [("3", "OK"), ("2", "ALREADY_EXISTS")])
def test_a_repeated_request_must_ask_for_the_same_number_of_replicas(daemon, asked, status):
    give_three_replicas(daemon)
    daemon.volume["is_creating"] = False
    daemon.storage_class["parameters"] = {"replicas": asked}
    assert daemon.create_volume() == status


@pytest.mark.parametrize(
    ("parameters", "default", "free", "zones", "total", "largest"),
    [
        ({}, 2, (90, 60, 30), "abc", 90, 60),
        ({}, 3, (90, 60, 30), "abc", 30, 30),
        ({"replicas": "2"}, 3, (90, 60, 30), "aab", 30, 30),
        ({"replicas": "3"}, 2, (60, 60, 60, 60), "abcd", 80, 60),
        ({"replicas": "3"}, 2, (900, 60, 60, 60), "abcd", 90, 60),
        ({"replicas": "3"}, 2, (60, 60, 60, 10), "aaab", 10, 10),
        ({"replicas": "3"}, 2, (60, 60, 60), "aaa", 0, 0),
        ({"replicas": "3"}, 2, (60, 60), "ab", 0, 0),
    ],
)
def test_capacity_counts_every_replica(daemon, parameters, default, free, zones, total, largest):
    daemon.default_replicas = default
    daemon.nodes = {
        index: {"name": str(index), "state": "active", "zone": zone, "room_bytes": free_bytes}
        for index, (free_bytes, zone) in enumerate(zip(free, zones, strict=True))
    }
    request = protocol.classes_of("GetCapacity")[0](parameters=parameters)
    found = Volumes(Cluster(daemon), Turns()).get_capacity(request)
    assert found == {"available_capacity": total, "maximum_volume_size": {"value": largest}}


def test_a_deletion_names_the_volume_that_was_checked_by_its_id(daemon):
    request = protocol.classes_of("DeleteVolume")[0](volume_id=daemon.volume["name"])
    Volumes(Cluster(daemon), Turns()).delete_volume(request)
    assert daemon.deleted_ids == ["1"]
