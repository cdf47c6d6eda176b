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
        self.refusal = None
        self.deleted_ids = []

    def run(self, command):
        if isinstance(command, ClusterList):
            nodes = list(self.nodes.values())
            return {"nodes": nodes, "volumes": [self.volume], "stale": self.stale}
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
