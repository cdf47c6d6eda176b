"""Makes the calls of the provisioner and the attacher, with their account, to a controller pod."""

import threading

import grpc

from repl.csi.cluster import DRIVER_NAME, NODE_KEY
from repl.csi.warden.api import ATTACHMENTS
from repl.messages.units import parse_size
from tests.e2e.csi.kubernetes import LabApi
from tests.e2e.csi.topology import requirement
from tests.support.csi import BLOCK, EXT4, Driver

STORAGE, VOLUMES = "/apis/storage.k8s.io/v1", "/api/v1/persistentvolumes"
CAPACITIES = f"{STORAGE}/namespaces/repl/csistoragecapacities"
#: On a claim: the snapshot to restore. It stands for a `dataSource`.
SOURCE_KEY = "test/snapshot"


def _capability(spec, filesystem):
    return BLOCK if spec["volumeMode"] == "Block" else EXT4 | {"mount": {"fs_type": filesystem}}


class Sidecars(threading.Thread):
    """The controller pod on `leader` gets the calls. A volume has its claim's name."""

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
            if claim["metadata"]["name"] not in volumes:
                self._try(self._provision, claim, classes[claim["spec"]["storageClassName"]])
        for node in self.api.items(f"{STORAGE}/csinodes"):
            for name in classes if node["spec"].get("drivers") else ():
                if (name, node["metadata"]["name"]) not in self._offered:
                    self._offer(name, node["metadata"]["name"])

    def _segments(self, host):
        labels = self.api.call("GET", f"/api/v1/nodes/{host}")["metadata"]["labels"]
        assert NODE_KEY in labels, f"{host} has no topology"
        return {key: value for key, value in labels.items() if key.startswith(DRIVER_NAME)}

    def _offer(self, name, host):
        segments = self._segments(host)
        room = self.driver.GetCapacity(
            accessible_topology={"segments": segments},
            volume_capabilities=[{"mount": {}, "access_mode": {}}],
        )
        assert room.available_capacity
        fields = {"storageClassName": name, "nodeTopology": {"matchLabels": segments}}
        fields["capacity"] = str(room.available_capacity)
        fields["maximumVolumeSize"] = str(room.maximum_volume_size.value)
        self.api.create(CAPACITIES, f"{name}-{host}", **fields)
        self._offered.add((name, host))

    def _provision(self, claim, its_class):
        about, wanted = claim["metadata"], claim["spec"]
        name, notes = about["name"], about.get("annotations", {})
        if not (host := notes.get("volume.kubernetes.io/selected-node")):
            return
        filesystem, source = its_class["parameters"]["csi.storage.k8s.io/fstype"], None
        if SOURCE_KEY in notes:
            source = {"snapshot": {"snapshot_id": notes[SOURCE_KEY]}}
        size = wanted["resources"]["requests"]["storage"]
        volume = self.driver.CreateVolume(
            name=name,
            capacity_range={"required_bytes": parse_size(f"{size}B")},
            volume_capabilities=[_capability(wanted, filesystem)],
            volume_content_source=source,
            accessibility_requirements=requirement(its_class, self._segments(host)),
        ).volume
        (topology,) = volume.accessible_topology
        terms = [{"key": k, "operator": "In", "values": [v]} for k, v in topology.segments.items()]
        spec = {key: wanted[key] for key in ("accessModes", "storageClassName", "volumeMode")}
        spec["capacity"] = {"storage": str(volume.capacity_bytes)}
        spec["csi"] = {"driver": DRIVER_NAME, "volumeHandle": name, "fsType": filesystem}
        spec["nodeAffinity"] = {"required": {"nodeSelectorTerms": [{"matchExpressions": terms}]}}
        spec["claimRef"] = {key: about[key] for key in ("namespace", "name", "uid")}
        self.api.create(VOLUMES, name, spec=spec)

    def _attach(self, attachment, volumes, holders):
        """Also publish again where the hold is gone, much sooner than the attacher would."""
        about, spec = attachment["metadata"], attachment["spec"]
        name, path = spec["source"]["persistentVolumeName"], f"{ATTACHMENTS}/{about['name']}"
        fields = {"volume_id": name, "node_id": spec["nodeName"]}
        if "deletionTimestamp" in about:
            self.driver.ControllerUnpublishVolume(**fields)
            self.api.patch(path, metadata={"finalizers": None})
        elif not attachment["status"]["attached"] or spec["nodeName"] not in holders.get(name, ()):
            self.api.patch(path, metadata={"finalizers": ["external-attacher/csi-repl-nbd"]})
            capability = _capability(volumes[name], volumes[name]["csi"]["fsType"])
            self.driver.ControllerPublishVolume(**fields, volume_capability=capability)
            self.api.patch(f"{path}/status", status={"attached": True})
