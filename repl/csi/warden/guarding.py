"""Keeps a guard, a pod that no drain can evict, on each node that may not stop yet."""

from __future__ import annotations

import contextlib
from typing import Final

from repl.csi.cluster import DRIVER_NAME, Listed
from repl.csi.warden import objects, rules
from repl.csi.warden.api import Api, Object, Overtaken

GUARDS: Final = "/api/v1/namespaces/repl-guards/pods"
TEMPLATE: Final = "/api/v1/namespaces/repl-guards/podtemplates/guard"
BUDGET: Final = "/apis/policy/v1/namespaces/repl-guards/poddisruptionbudgets/guard"
#: On the budget: the nodes that were let go, with spaces between them.
LEAVING_KEY: Final = f"{DRIVER_NAME}/leaving"
#: On a guard: the version of the template that it was made from.
_VERSION_KEY: Final = f"{DRIVER_NAME}/template"


def run_round(api: Api, budget: Object, listing: Listed, kube_nodes: list[Object]) -> None:
    """Create and delete guards. Raises ApiFailed.

    budget: as it was before the other two were read. Its version lets only one warden decide.
    """
    by_name = {
        objects.cluster_name(each): each for each in sorted(kube_nodes, key=objects.is_ready)
    }
    cordoned = {name for name, each in by_name.items() if each["spec"].get("unschedulable")}
    before = set(budget["metadata"].get("annotations", {}).get(LEAVING_KEY, "").split())
    current = objects.current_replicas(listing)
    leaving, waiting = rules.drains(current, cordoned, before)
    guarded = {
        each["metadata"]["name"]: each
        for name, each in by_name.items()
        if name in waiting or name not in cordoned
    }
    guards = {
        each["spec"]["nodeName"]: each for each in api.items(GUARDS, labelSelector=_VERSION_KEY)
    }
    # It covers the guards that are about to come or go, so it never allows an eviction.
    count = len(guarded.keys() | guards.keys())
    is_releasing = bool(guards.keys() - guarded.keys())
    if is_releasing or leaving != before or count != budget["spec"].get("minAvailable"):
        about = {
            "resourceVersion": budget["metadata"]["resourceVersion"],
            "annotations": {LEAVING_KEY: " ".join(sorted(leaving))},
        }
        api.call("PATCH", BUDGET, {"metadata": about, "spec": {"minAvailable": count}})

    # A new guard holds no drain until it runs.
    may_renew = not cordoned and all(len(nodes) > 1 for _, nodes in current)
    template = api.call("GET", TEMPLATE)
    for host, guard in list(guards.items()):
        is_old = guard["metadata"]["labels"][_VERSION_KEY] != _version_of(template)
        if host not in guarded or objects.has_ended(guard) or (is_old and may_renew):
            api.delete(GUARDS, guards.pop(host))
    for host in guarded.keys() - guards.keys():
        if objects.is_ready(guarded[host]):
            with contextlib.suppress(Overtaken):
                api.call("POST", GUARDS, _guard_for(host, template))
    with_three = {each["name"] for each in listing["volumes"] if each.get("replicas")}
    for name, volume in waiting.items():
        text = f"It may have the only current replica of {volume}. See replctl list."
        if volume in with_three:
            text = f"Without it, {volume} may not keep two current replicas. See replctl list."
        if others := sorted(leaving - {name}):
            text += f" Until they are uncordoned, these nodes do not count: {', '.join(others)}."
        api.post_event("Node", by_name[name], "DrainWaits", text)


def _version_of(template: Object) -> str:
    return str(template["metadata"].get("generation", 0))


def _guard_for(host: str, template: Object) -> Object:
    # Without a controller, `kubectl drain` would ask for --force.
    owner = {"apiVersion": "v1", "kind": "PodTemplate", "controller": True}
    owner |= {key: template["metadata"][key] for key in ("name", "uid")}
    about, spec = template["template"]["metadata"], template["template"]["spec"]
    labels = about["labels"] | {_VERSION_KEY: _version_of(template)}
    return {
        "metadata": about | {"name": f"guard-{host}", "labels": labels, "ownerReferences": [owner]},
        "spec": spec | {"nodeName": host},
    }
