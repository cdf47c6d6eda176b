"""Workloads for a `KubernetesLab`, and the judge of what they have written."""

import itertools

from repl.csi.warden.objects import is_ready
from tests.e2e.csi.kubernetes import BUSYBOX, until
from tests.support.listing import forget_dropouts, is_healthy, listed

DEFAULT = "/api/v1/namespaces/default"
#: It copies what it finds, and then appends numbered lines. No error stops it from trying.
WRITER = """
trap exit TERM
touch /data/log && sync /data && cp /data/log /talk/$POD.found
while :; do
    line="$POD $((count += 1))"
    if echo "$line" >>/data/log && sync /data/log; then to=synced; else to=failed; fi
    echo "$line" >>/talk/$POD.$to
    [ $count != 1 ] || touch /talk/$POD.first
    sleep 0.2
done"""


def claim(lab, name, size="32Mi", its_class="repl", mode="Filesystem", notes=None):
    spec = {"accessModes": ["ReadWriteOnce"], "storageClassName": its_class, "volumeMode": mode}
    spec["resources"] = {"requests": {"storage": size}}
    about = {"name": name, "annotations": notes or {}}
    lab.api.create(f"{DEFAULT}/persistentvolumeclaims", name, metadata=about, spec=spec)


def volume_of(lab, claim_name):
    """Return the name of a bound claim's volume, in Kubernetes and in the cluster."""
    found = lab.api.call("GET", f"{DEFAULT}/persistentvolumeclaims/{claim_name}")
    return found["spec"]["volumeName"]


def events_of(lab, seen):
    found = lab.api.items(
        f"{DEFAULT}/events", fieldSelector=f"involvedObject.uid={seen['metadata']['uid']}"
    )
    return {each["reason"] for each in found}


def wait_settled(lab):
    """Wait until all pods of the manifests run, and each volume would fail over."""

    def is_settled():
        assert all(map(is_ready, lab.api.items("/api/v1/nodes")))
        pods = lab.api.items("/api/v1/pods", fieldSelector="metadata.namespace!=default")
        ready = [p for p in pods if is_ready(p) and "deletionTimestamp" not in p["metadata"]]
        assert len(ready) == 9, [each["metadata"]["name"] for each in ready]
        forget_dropouts(lab.nodes)
        volumes = [each for node in lab.nodes for each in listed(node).values()]
        assert all(is_healthy(each) and each["level"] == "ok" for each in volumes), volumes
        return not volumes or all(node.ctl_ok("failover", "status") for node in lab.nodes)

    until(is_settled)


class Workload:
    """A StatefulSet, a Deployment or a bare pod with the claim `name`. It prefers `host`."""

    def __init__(self, lab, kind, name, host="alpha", script=WRITER, notes=None, **source):
        self._lab, self.name, self.talk = lab, name, lab.folder / f"talk-{name}"
        self.talk.mkdir()
        container = {"name": "main", "image": BUSYBOX, "command": ["/busybox", "sh", "-c", script]}
        own_id = {"fieldRef": {"fieldPath": "metadata.uid"}}
        container["env"] = [{"name": "POD", "valueFrom": own_id}]
        container["volumeMounts"] = [{"name": "talk", "mountPath": "/talk"}]
        its_claim = lab.api.call("GET", f"{DEFAULT}/persistentvolumeclaims/{name}")
        if its_claim["spec"]["volumeMode"] == "Block":
            container["volumeDevices"] = [{"name": "data", "devicePath": "/data"}]
        else:
            container["volumeMounts"].append({"name": "data", "mountPath": "/data"})
        volumes = [{"name": "talk", "hostPath": {"path": str(self.talk)}}]
        volumes.append({"name": "data", "persistentVolumeClaim": {"claimName": name, **source}})
        term = {"matchFields": [{"key": "metadata.name", "operator": "In", "values": [host]}]}
        wish = [{"weight": 100, "preference": term}]
        spec = {"containers": [container], "volumes": volumes, "terminationGracePeriodSeconds": 2}
        spec["affinity"] = {
            "nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": wish}
        }
        about = {"name": name, "labels": {"app": name}, "annotations": notes or {}}
        pod = {"metadata": about, "spec": spec}
        if kind == "pods":
            lab.api.create(f"{DEFAULT}/pods", name, **pod)
        else:
            spec = {"selector": {"matchLabels": about["labels"]}, "template": pod}
            lab.api.create(f"/apis/apps/v1/namespaces/default/{kind}", name, spec=spec)

    def pods(self):
        return self._lab.api.items(f"{DEFAULT}/pods", labelSelector=f"app={self.name}")

    def file(self, pod, kind):
        return self.talk / f"{pod['metadata']['uid']}.{kind}"

    def lines(self, pod, kind):
        path = self.file(pod, kind)
        return path.read_text().splitlines() if path.exists() else []

    def writing(self, after=None):
        """Wait until a pod writes, other than `after`, and return it."""

        def found():
            old = after and after["metadata"]["uid"]
            pods = (each for each in self.pods() if each["metadata"]["uid"] != old)
            return next((each for each in pods if self.lines(each, "synced")), None)

        return self.goes_on(until(found, f"a pod of {self.name} writes"))

    def goes_on(self, pod):
        goal = len(self.lines(pod, "synced")) + 3
        until(lambda: len(self.lines(pod, "synced")) >= goal, f"{self.name} writes on")
        assert not self.lines(pod, "failed")
        return pod

    def judge(self, *pods):
        """Check what each of these successive pods has found on the volume at its start."""
        for old, new in itertools.pairwise(pods):
            before, after = self.lines(old, "found"), self.lines(new, "found")
            synced, uid = self.lines(old, "synced"), old["metadata"]["uid"]
            assert after[: len(before) + len(synced)] == before + synced, "a synced write is lost"
            writers = {line.split()[0] for line in after[len(before) :] if "\0" not in line}
            assert writers == {uid}, "another pod has written meanwhile"
