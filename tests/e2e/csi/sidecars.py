"""Makes the calls of the provisioner and the attacher, with their account, to a controller pod."""

import threading

import grpc

from repl.csi.cluster import DRIVER_NAME, NODE_KEY
from repl.csi.warden.api import ATTACHMENTS
from tests.e2e.csi import sidecar_requests as sent
from tests.e2e.csi.kubernetes import LabApi
from tests.support.csi import Driver

STORAGE, VOLUMES = "/apis/storage.k8s.io/v1", "/api/v1/persistentvolumes"
CAPACITIES = f"{STORAGE}/namespaces/repl/csistoragecapacities"
#: On a claim: the snapshot to restore. It stands for a `dataSource`.
SOURCE_KEY = "test/snapshot"
SELECTED_NODE_KEY = "volume.kubernetes.io/selected-node"
#: On an attachment. The attacher detaches by it when the node's driver is no longer registered.
NODE_ID_KEY = "csi.alpha.kubernetes.io/node-id"


class Sidecars(threading.Thread):
    """The controller pod on `leader` gets the calls."""

    def __init__(self, lab):
        super().__init__(daemon=True)
        self._lab, self.api, self.leader = lab, LabApi(lab, "sidecar"), "alpha"
        self._stopped, self._offered = threading.Event(), set()

    def __enter__(self):
        self.start()
        return self

    def __exit__(self, *_):
        self._stopped.set()
        self.join()

    @property
    def driver(self):
        return self.driver_on(self.leader)

    def driver_on(self, host):
        return Driver("unused", self._lab.path_on(host, "/run/repl-csi/csi.sock"))

    def run(self):
        while not self._stopped.wait(1):
            self._try(self._round)

    def _try(self, step, *arguments):
        try:
            step(*arguments)
        except grpc.RpcError as error:
            print(f"{step.__name__}: {error.details()}")
        except AssertionError as error:
            print(f"{step.__name__}: {error}")

    def _round(self):
        classes = {c["metadata"]["name"]: c for c in self.api.items(f"{STORAGE}/storageclasses")}
        volumes = {each["metadata"]["name"]: each["spec"] for each in self.api.items(VOLUMES)}
        listed = self.driver.ListVolumes().entries
        holders = {each.volume.volume_id: each.status.published_node_ids for each in listed}
        for each in self.api.items(ATTACHMENTS):
            self._try(self._attach, each, volumes, holders)
        for claim in self.api.items("/api/v1/persistentvolumeclaims"):
            if sent.volume_name(claim) not in volumes:
                self._try(self._provision, claim, classes[claim["spec"]["storageClassName"]])
        for node in self.api.items(f"{STORAGE}/csinodes"):
            for name in classes if node["spec"].get("drivers") else ():
                if (name, node["metadata"]["name"]) not in self._offered:
                    self._offer(classes[name], node["metadata"]["name"])

    def _segments(self, host):
        labels = self.api.call("GET", f"/api/v1/nodes/{host}")["metadata"]["labels"]
        assert NODE_KEY in labels, f"{host} has no topology"
        return {key: value for key, value in labels.items() if key.startswith(DRIVER_NAME)}

    def _node_id(self, attachment):
        """Return the id that the node's driver has registered, or else the one that was used."""
        host = attachment["spec"]["nodeName"]
        for each in self.api.items(f"{STORAGE}/csinodes", fieldSelector=f"metadata.name={host}"):
            for driver in each["spec"].get("drivers") or ():
                if driver["name"] == DRIVER_NAME:
                    return driver["nodeID"]
        notes = attachment["metadata"].get("annotations", {})
        assert NODE_ID_KEY in notes, f"{host} has no driver"
        return notes[NODE_ID_KEY]

    def _offer(self, its_class, host):
        name = its_class["metadata"]["name"]
        segments = self._segments(host)
        room = self.driver.GetCapacity(**sent.get_capacity(its_class, segments))
        assert room.available_capacity
        fields = {"storageClassName": name, "nodeTopology": {"matchLabels": segments}}
        fields["capacity"] = str(room.available_capacity)
        fields["maximumVolumeSize"] = str(room.maximum_volume_size.value)
        self.api.create(CAPACITIES, f"{name}-{host}", **fields)
        self._offered.add((name, host))

    def _provision(self, claim, its_class):
        notes = claim["metadata"].get("annotations", {})
        if not (host := notes.get(SELECTED_NODE_KEY)):
            return
        source = None
        if SOURCE_KEY in notes:
            source = {"snapshot": {"snapshot_id": notes[SOURCE_KEY]}}
        request = sent.create_volume(claim, its_class, self._segments(host), source)
        volume = self.driver.CreateVolume(**request).volume
        assert volume.capacity_bytes >= request["capacity_range"]["required_bytes"]
        assert volume.HasField("content_source") == (source is not None)
        spec = sent.persistent_volume(claim, its_class, DRIVER_NAME, volume)
        self.api.create(VOLUMES, request["name"], spec=spec)

    def _attach(self, attachment, volumes, holders):
        """Also publish again where the hold is gone, much sooner than the attacher would."""
        path = f"{ATTACHMENTS}/{attachment['metadata']['name']}"
        volume = volumes[attachment["spec"]["source"]["persistentVolumeName"]]
        node_id = self._node_id(attachment)
        is_held = node_id in holders.get(volume["csi"]["volumeHandle"], ())
        if "deletionTimestamp" in attachment["metadata"]:
            self.driver.ControllerUnpublishVolume(**sent.unpublish(volume, node_id))
            self.api.patch(path, metadata={"finalizers": None})
        elif not (attachment["status"]["attached"] and is_held):
            about = {"finalizers": ["external-attacher/csi-repl-nbd"]}
            about["annotations"] = {NODE_ID_KEY: node_id}
            self.api.patch(path, metadata=about)
            self.driver.ControllerPublishVolume(**sent.publish(volume, node_id))
            self.api.patch(f"{path}/status", status={"attached": True})
