"""What Kubernetes' objects and the cluster's list mean to the rules."""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Mapping
from typing import Final

from repl.csi.cluster import DRIVER_NAME, NODE_KEY, Listed
from repl.csi.warden.api import Object
from repl.csi.warden.rules import Node, Pod, why_halted

#: On a pod. "true" vouches for an unknown controller, and any other value opts out.
REPLACE_KEY: Final = f"{DRIVER_NAME}/replace"
#: These always make a pod again, on any node. A Job may count it as its last failure.
_REMAKERS: Final = {
    ("apps/v1", "StatefulSet"),
    ("apps/v1", "ReplicaSet"),
    ("v1", "ReplicationController"),
}
#: The keys of a pod's volume that no successor on another node shares with it.
_UNSHARED: Final = {
    *("name", "configMap", "secret", "projected", "downwardAPI"),
    *("emptyDir", "hostPath", "image"),
}


def cluster_name(node: Object) -> str:
    """Return the name that the storage cluster has for a node."""
    return str(node["metadata"]["labels"][NODE_KEY])


def is_ready(node: Object) -> bool:
    conditions = node["status"].get("conditions", ())
    return any(each["type"] == "Ready" and each["status"] == "True" for each in conditions)


def nodes_of(listing: Listed, kube_nodes: list[Object]) -> tuple[dict[str, Node], str]:
    """Return the nodes by Kubernetes' names, and why no pod may be touched."""
    up = {each["name"]: each["up"] for each in listing["nodes"] if each["state"] != "removed"}
    names = [cluster_name(each) for each in kube_nodes]
    # With two Node objects for one node, the pods of either may own a hold.
    nodes = {
        each["metadata"]["name"]: Node(name, is_ready(each), up.get(name, False))
        for name, each in zip(names, kube_nodes, strict=True)
        if names.count(name) == 1
    }
    unready = {each.name for each in nodes.values() if not each.is_ready}
    return nodes, why_halted([Node(name, name not in unready, up[name]) for name in up])


def has_ended(pod: Object) -> bool:
    """Return whether a pod has run to its end, or was removed and only a finalizer keeps it."""
    is_removed = pod["metadata"].get("deletionGracePeriodSeconds") == 0
    return is_removed or pod["status"].get("phase") in ("Succeeded", "Failed")


def handles_of(persistent_volumes: Iterable[Object]) -> dict[str, str]:
    """Return the driver's volumes, by their PersistentVolumes' names and by NAMESPACE/CLAIM."""
    found = {}
    for each in persistent_volumes:
        source, claim = each["spec"].get("csi", {}), each["spec"].get("claimRef")
        if source.get("driver") == DRIVER_NAME:
            found[each["metadata"]["name"]] = source["volumeHandle"]
            # A released one still names its claim, and a new claim may have that name.
            if claim and each["status"].get("phase") == "Bound":
                found[f"{claim['namespace']}/{claim['name']}"] = source["volumeHandle"]
    return found


def pod_of(pod: Object, handles: Mapping[str, str]) -> Pod | None:
    """Return None for a pod that has ended, or has no volume of the driver."""
    about, status = pod["metadata"], pod["status"]
    ours, why_foreign = set(), ""
    for volume in pod["spec"].get("volumes", ()):
        claim = volume.get("persistentVolumeClaim", {}).get("claimName", "")
        claim = f"{about['name']}-{volume['name']}" if "ephemeral" in volume else claim
        if handle := handles.get(f"{about['namespace']}/{claim}"):
            ours.add(handle)
        elif volume.keys() - _UNSHARED and not volume.get("csi", {}).get("readOnly"):
            why_foreign = f"{DRIVER_NAME} cannot fence its volume {volume['name']}"
    if has_ended(pod) or not ours:
        return None
    containers = (*status.get("initContainerStatuses", ()), *status.get("containerStatuses", ()))
    return Pod(
        about["uid"],
        frozenset(ours),
        _why_kept(about) or why_foreign,
        has_started=any(each.get("containerID") or each.get("lastState") for each in containers),
        is_terminating="deletionTimestamp" in about,
    )


def _why_kept(about: Object) -> str:
    wish = about.get("annotations", {}).get(REPLACE_KEY)
    owners = about.get("ownerReferences", ())
    owner = next((each for each in owners if each.get("controller")), None)
    if wish not in (None, "true"):
        return f"its annotation {REPLACE_KEY} is not true"
    if not owner or owner["kind"] in ("DaemonSet", "Node"):
        return "no controller would make it again on another node"
    if wish is None and (owner["apiVersion"], owner["kind"]) not in _REMAKERS:
        return f"its {owner['kind']} may not make it again, and it lacks {REPLACE_KEY}: true"
    return ""


def _needed_of_three(volume: Listed) -> list[set[str]]:
    """Return the sets for a volume with three replicas. Only one of its nodes goes at a time."""
    in_sync = set(volume["replicas"]["in_sync"])
    if volume["is_redundant"] and len(in_sync) >= 3:
        return [set(pair) for pair in itertools.combinations(sorted(volume["nodes"]), 2)]
    if volume["primary"] and not volume["in_sync"]:
        # One replica is missing already.
        return [{node} for node in in_sync | {volume["primary"]}]
    return [{node} for node in volume["nodes"]]


def current_replicas(listing: Listed) -> list[tuple[str, set[str]]]:
    """Return volumes, each with nodes of which one must stay."""
    found = []
    for volume in listing["volumes"]:
        name, nodes = volume["name"], set(volume["nodes"])
        if volume["is_creating"] or not (volume["id"] or len(nodes) > 1):
            continue
        if volume.get("replicas"):
            found += [(name, each) for each in _needed_of_three(volume)]
        elif volume.get("is_redundant", volume["level"] == "ok"):  # release 0.3 lacks the field
            found.append((name, nodes))
        elif volume["primary"] and not volume["in_sync"]:
            found.append((name, {volume["primary"]}))
        else:
            # Either replica may be the only good one, also that of a node whose repld is down.
            found += [(name, {node}) for node in nodes]
    return found
