"""The requests that the CSI sidecars make from Kubernetes' objects, with the shipped manifests.

Each function names the function of the sidecar that it follows, in the releases of `READ`. Fields
that the driver's protocol leaves out, such as secrets and the volume's context, are left out here.
"""

import uuid

import yaml
from kubernetes.utils import parse_quantity

from repl.csi.protocol import Mode
from tests.support.daemon import ROOT

MANIFESTS = ROOT / "deploy/kubernetes"
READ = {
    "csi-provisioner": "v5.3.0",
    "csi-attacher": "v4.9.0",
    "csi-resizer": "v1.14.0",
    "csi-snapshotter": "v8.3.0",
}
PREFIX = "csi.storage.k8s.io/"
#: `ToCSIAccessMode`, for a driver that has the capability SINGLE_NODE_MULTI_WRITER.
MODES = {
    "ReadWriteOnce": Mode.MULTI_WRITER,
    "ReadWriteOncePod": Mode.SINGLE_WRITER,
    "ReadOnlyMany": 3,
    "ReadWriteMany": 5,
}
#: After one of these, the provisioner repeats CreateVolume even if the claim is deleted
#: (`checkError`). After any other status it assumes that there is no volume.
MAY_STILL_CREATE = ("CANCELLED", "DEADLINE_EXCEEDED", "UNAVAILABLE", "ABORTED")
#: After one of these, the resizer repeats the same size even if the claim asks for less by now
#: (`IsFinalError`).
MAY_STILL_EXPAND = (*MAY_STILL_CREATE, "RESOURCE_EXHAUSTED")


def documents(name):
    return list(yaml.safe_load_all((MANIFESTS / name).read_text()))


def shipped_class():
    return next(each for each in documents("classes.yaml") if each["kind"] == "StorageClass")


def _provisioner_has(flag):
    (deployment,) = documents("controller.yaml")
    containers = deployment["spec"]["template"]["spec"]["containers"]
    return flag in next(each["args"] for each in containers if each["name"] == "provisioner")


def new_claim(name, size="8Mi", volume_mode="Block", access_mode="ReadWriteOnce"):
    """Return a PersistentVolumeClaim as the API server would."""
    about = {"namespace": "default", "name": name, "uid": str(uuid.uuid4())}
    spec = {"accessModes": [access_mode], "volumeMode": volume_mode}
    spec["resources"] = {"requests": {"storage": size}}
    return {"metadata": about, "spec": spec}


def volume_name(claim):
    """Follow `makeVolumeName`."""
    return f"pvc-{claim['metadata']['uid']}"


def filesystem_of(storage_class):
    """Return the filesystem that a class names, under the key of today or the deprecated one."""
    for key, value in storage_class.get("parameters", {}).items():
        if key == f"{PREFIX}fstype" or key.lower() == "fstype":
            return value
    return ""


def _capability(volume_mode, access_mode, filesystem, mount_options):
    capability = {"access_mode": {"mode": MODES[access_mode]}}
    if volume_mode == "Block":
        return capability | {"block": {}}
    return capability | {"mount": {"fs_type": filesystem, "mount_flags": mount_options}}


def _requested(claim):
    return {
        "required_bytes": int(parse_quantity(claim["spec"]["resources"]["requests"]["storage"]))
    }


def requirement(storage_class, segments):
    """Follow `GenerateAccessibilityRequirements`, for a pod on the node with these segments.

    Without `allowedTopologies`, the other nodes would follow the selected one. They are left out.
    """
    terms = [segments]
    if not _provisioner_has("--strict-topology") and storage_class.get("allowedTopologies"):
        terms = [
            {each["key"]: each["values"][0] for each in term["matchLabelExpressions"]}
            for term in storage_class["allowedTopologies"]
        ]
    topologies = [{"segments": each} for each in terms]
    return {"requisite": topologies, "preferred": topologies}


def create_volume(claim, storage_class, segments, source=None):
    """Follow the provisioner's `prepareProvision`."""
    about = claim["metadata"]
    spec = claim["spec"]
    given = storage_class.get("parameters", {})
    parameters = {key: value for key, value in given.items() if not key.startswith(PREFIX)}
    if _provisioner_has("--extra-create-metadata"):
        parameters[f"{PREFIX}pvc/namespace"] = about["namespace"]
        parameters[f"{PREFIX}pvc/name"] = about["name"]
        parameters[f"{PREFIX}pv/name"] = volume_name(claim)
    filesystem = filesystem_of(storage_class)
    options = storage_class.get("mountOptions", [])
    return {
        "name": volume_name(claim),
        "capacity_range": _requested(claim),
        "volume_capabilities": [
            _capability(spec["volumeMode"], mode, filesystem, options)
            for mode in spec["accessModes"]
        ],
        "parameters": parameters,
        "volume_content_source": source,
        "accessibility_requirements": requirement(storage_class, segments),
    }


def persistent_volume(claim, storage_class, driver_name, volume):
    """Follow the provisioner's `Provision`: return the `spec` for a volume that was created."""
    spec = {key: claim["spec"][key] for key in ("accessModes", "volumeMode")}
    spec["storageClassName"] = storage_class["metadata"]["name"]
    spec["capacity"] = {"storage": str(volume.capacity_bytes)}
    spec["mountOptions"] = storage_class.get("mountOptions", [])
    spec["csi"] = {"driver": driver_name, "volumeHandle": volume.volume_id}
    spec["csi"]["volumeAttributes"] = {"storage.kubernetes.io/csiProvisionerIdentity": "stand-in"}
    if spec["volumeMode"] != "Block":
        spec["csi"]["fsType"] = filesystem_of(storage_class)
    terms = []
    for topology in volume.accessible_topology:
        segments = topology.segments.items()
        tests = [{"key": key, "operator": "In", "values": [value]} for key, value in segments]
        terms.append({"matchExpressions": tests})
    spec["nodeAffinity"] = {"required": {"nodeSelectorTerms": terms}}
    spec["claimRef"] = {key: claim["metadata"][key] for key in ("namespace", "name", "uid")}
    return spec


def get_capacity(storage_class, segments):
    """Follow the provisioner's `syncCapacity`, which sends no capability and strips nothing."""
    parameters = storage_class.get("parameters", {})
    return {"parameters": parameters, "accessible_topology": {"segments": segments}}


def publish(volume_spec, node_id):
    """Follow the attacher's `csiAttach`. `node_id` is from the CSINode, not the node's name."""
    (access_mode,) = volume_spec["accessModes"]
    filesystem = volume_spec["csi"].get("fsType", "")
    options = volume_spec.get("mountOptions", [])
    capability = _capability(volume_spec["volumeMode"], access_mode, filesystem, options)
    return unpublish(volume_spec, node_id) | {"volume_capability": capability}


def unpublish(volume_spec, node_id):
    """Follow the attacher's `csiDetach`."""
    return {"volume_id": volume_spec["csi"]["volumeHandle"], "node_id": node_id}


def expand(volume_id, size):
    """Follow the resizer's `Expand`."""
    return {"volume_id": volume_id, "capacity_range": {"required_bytes": int(parse_quantity(size))}}


def create_snapshot(volume_id):
    """Follow the snapshotter's `createSnapshotWrapper`, for a new VolumeSnapshot."""
    return {"source_volume_id": volume_id, "name": f"snapshot-{uuid.uuid4()}"}
