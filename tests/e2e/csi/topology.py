"""The topology that csi-provisioner 5.3 puts into a CreateVolume request, with our manifests.

It follows `GenerateAccessibilityRequirements` of kubernetes-csi/external-provisioner, for a claim
whose node the scheduler has selected.
"""

import yaml

from tests.support.daemon import ROOT

MANIFESTS = ROOT / "deploy/kubernetes"


def _documents(name):
    return list(yaml.safe_load_all((MANIFESTS / name).read_text()))


def shipped_class():
    return next(each for each in _documents("classes.yaml") if each["kind"] == "StorageClass")


def _is_strict():
    specs = [each.get("spec", {}) for each in _documents("controller.yaml")]
    pods = [each["template"]["spec"] for each in specs if "template" in each]
    containers = {each["name"]: each for pod in pods for each in pod["containers"]}
    return "--strict-topology" in containers["provisioner"]["args"]


def requirement(storage_class, segments):
    """Return `accessibility_requirements` for a pod on the node with these segments.

    Without `allowedTopologies`, the other nodes would follow the selected one. They are left out.
    """
    terms = [segments]
    if not _is_strict() and storage_class.get("allowedTopologies"):
        terms = [
            {each["key"]: each["values"][0] for each in term["matchLabelExpressions"]}
            for term in storage_class["allowedTopologies"]
        ]
    topologies = [{"segments": each} for each in terms]
    return {"requisite": topologies, "preferred": topologies}
