"""Reads what the rules need about dead nodes and failed devices, and carries their plan out.

It keeps no state. Each step names what it has seen, so any number of wardens can run at once.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from repl.api.client import Client
from repl.api.cluster_commands import ClusterList
from repl.api.commands import FailedDevices, Fence
from repl.api.status import is_in_sync, read_volume
from repl.csi.cluster import DRIVER_NAME, Listed
from repl.csi.warden import objects, rules
from repl.csi.warden.api import ATTACHMENTS, Api, ApiFailed, Object
from repl.messages.errors import ReplError
from repl.messages.fences import fence_of

#: A primary that needs longer is asked again in the next round.
FENCE_S: Final = 8.0
THREADS: Final = 16

_log = logging.getLogger("repl.warden")


class Moving:
    """Replaces the pods that cannot use their volumes again where they are."""

    def __init__(self, api: Api, client: Client) -> None:
        self._api = api
        self._client = client
        self._map = ThreadPoolExecutor(THREADS).map

    def run_round(self, listing: Listed, kube_nodes: list[Object]) -> None:
        """Look after each node that may be in trouble."""
        nodes, _ = objects.nodes_of(listing, kube_nodes)
        holders = {each["name"]: each["holder"] for each in listing["volumes"]}
        failures = self._map(self._failed_on, nodes.values())
        for (host, node), (failed, targets) in zip(nodes.items(), failures, strict=True):
            name = node.name
            # The note of a failure outlasts its pod, and the volume may be elsewhere by now.
            has_failed = targets or any(holders.get(each) == name for each in failed)
            is_suspect = has_failed or fence_of(name) in holders.values()
            if is_suspect or not (node.is_ready or node.is_up):
                try:
                    self._look_after(host, listing)
                except ApiFailed as error:
                    _log.warning("%s waits for the next round: %r", name, str(error))

    def _look_after(self, host: str, listing: Listed) -> None:
        api = self._api
        on_host = api.items("/api/v1/pods", fieldSelector=f"spec.nodeName={host}")
        handles = objects.handles_of(api.items("/api/v1/persistentvolumes"))
        pods = {pod: each for each in on_host if (pod := objects.pod_of(each, handles))}
        attachments = {
            handles[source]: each
            for each in api.items(ATTACHMENTS)
            if each["spec"]["nodeName"] == host
            and (source := each["spec"]["source"].get("persistentVolumeName")) in handles
        }
        used = set(attachments).union(*(each.volumes for each in pods))
        volumes = self._volumes(each for each in listing["volumes"] if each["name"] in used)
        if not used:
            return
        # Read last: a node that has returned meanwhile may own the pods and the holds above.
        kube_nodes, listing = api.kube_nodes(), self._client.run(ClusterList())
        nodes, why_halted = objects.nodes_of(listing, kube_nodes)
        if listing["stale"] or (node := nodes.get(host)) is None:
            return
        failed, targets = self._failed_on(node)
        scene = rules.Scene(
            node, [*pods], frozenset(attachments), volumes, failed, why_halted, targets
        )
        plan = rules.plan(scene)

        for pod, why in plan.staying.items():
            trouble = scene.why_broken(pod) or f"{host} is lost"
            api.post_event(
                "Pod", pods[pod], "NotReplaced", f"The pod stays, although {trouble}: {why}."
            )
        for pod, why in plan.replaced.items():
            api.post_event("Pod", pods[pod], "DeviceFailed", f"Deleting the pod, because {why}.")
            self._delete(pods[pod])
        removed, detached = rules.removals(scene, plan, self._fence(node.name, plan, pods))
        for pod in removed:
            if self._delete(pods[pod], gracePeriodSeconds=0):
                api.post_event(
                    "Pod", pods[pod], "Removed", "Its controller can now make the pod again."
                )
            else:
                detached -= pod.volumes
        if detached:
            self._end_use(host, detached)
        for name in sorted(detached):
            api.delete(ATTACHMENTS, attachments[name])
            for seen in (pods[each] for each in pods if name in each.volumes):
                api.post_event(
                    "Pod", seen, "Detached", f"Deleted the attachment of {name} to {host}."
                )

    def _failed_on(self, node: rules.Node) -> tuple[dict[str, str], dict[str, str]]:
        """Return the node's failed devices and targets. Silence proves no failure."""
        if node.is_up and node.is_ready:
            with contextlib.suppress(ReplError):
                found = self._client.run(FailedDevices(node=node.name), "", FENCE_S)
                return found["failed"], found.get("targets", {})
        return {}, {}

    def _volumes(self, listed: Iterable[Listed]) -> dict[str, rules.ServedVolume]:
        """Read the volumes that have a primary. The list lacks their holds' numbers."""

        def read(row: Listed) -> tuple[str, rules.ServedVolume] | None:
            name = row["name"]
            try:
                status = read_volume(self._client.volume(name))
            except ReplError:
                return None
            holder, failover = status.get("holder"), status.get("failover")
            if not (failover and (volume_id := status.get("volume_id"))):
                return None
            hold = (holder["node"], holder["number"]) if holder else ("", 0)
            if not (status["serving"] or is_in_sync(status) or hold[0] == (row["holder"] or "")):
                return None  # an outdated replica may show a fence that has ended
            return name, rules.ServedVolume(volume_id, *hold, failover["paused"])

        return dict(filter(None, self._map(read, [each for each in listed if each["primary"]])))

    def _fence(self, node: str, plan: rules.NodePlan, pods: Mapping[rules.Pod, Object]) -> set[str]:
        """Return the volumes whose primaries have confirmed the fence."""

        def post_event(name: str, reason: str, text: str) -> None:
            for pod in plan.moving:
                if name in pod.volumes:
                    self._api.post_event("Pod", pods[pod], reason, text)

        def fence(name: str) -> str | None:
            volume_id, number = plan.fences[name]
            post_event(
                name, "NodeLost", f"Kubernetes and the storage cluster have both lost {node}."
            )
            try:
                command = Fence(volume_id=volume_id, node=node, number=number)
                self._client.run(command, name, FENCE_S)
            except ReplError as error:
                _log.warning("%s is not fenced off %s: %r", node, name, error.lines())
                post_event(name, "FenceFailed", "; ".join(error.lines().splitlines()))
                return None
            post_event(name, "Fenced", f"The primary of {name} takes no more writes from {node}.")
            return name

        return set(filter(None, self._map(fence, plan.fences)))

    def _delete(self, pod: Object, **options: int) -> bool:
        """Return whether it worked. A webhook that protects one pod must not hold up the others."""
        collection = f"/api/v1/namespaces/{pod['metadata']['namespace']}/pods"
        try:
            self._api.delete(collection, pod, **options)
        except ApiFailed as error:
            self._api.post_event("Pod", pod, "NotReplaced", str(error))
            return False
        return True

    def _end_use(self, host: str, names: set[str]) -> None:
        """Report for a dead kubelet that it has unmounted. Kubernetes would wait for that."""
        path = f"/api/v1/nodes/{host}/status"
        node = self._api.call("GET", path)
        used = node["status"].get("volumesInUse", [])
        ended = {f"kubernetes.io/csi/{DRIVER_NAME}^{name}" for name in names}
        if ended.intersection(used) and not objects.is_ready(node):
            version = {"resourceVersion": node["metadata"]["resourceVersion"]}
            status = {"volumesInUse": [each for each in used if each not in ended]}
            self._api.call("PATCH", path, {"metadata": version, "status": status})
