"""A real API server and controller manager bind PersistentVolumes to their claims. No kubelet."""

import pytest

from repl.csi.cluster import ANYWHERE, DRIVER_NAME, NODE_KEY
from repl.csi.protocol import Mode
from repl.csi.warden.api import ATTACHMENTS
from tests.e2e.cluster.test_commands import start
from tests.e2e.csi.kubernetes import DEADLINE_S, MANIFESTS, KubernetesLab, until
from tests.e2e.csi.pods import DEFAULT, claim, volume_of
from tests.e2e.csi.sidecars import CAPACITIES, SELECTED_NODE_KEY, STORAGE, VOLUMES, Sidecars
from tests.e2e.csi.test_claims import provision
from tests.e2e.holder.scene import attaching_nodes
from tests.support import probes
from tests.support.csi import BLOCK, EXT4, driver_on
from tests.support.listing import ctl, listed

pytestmark = [pytest.mark.slow, pytest.mark.timeout(4 * DEADLINE_S)]
CLAIMS = f"{DEFAULT}/persistentvolumeclaims"
RAW = {"volumeMode": "Block", "accessModes": ["ReadWriteOncePod"]}


class ControlPlane(KubernetesLab):
    def _start_hosts(self, _nodes, _image):
        """Binding needs no kubelet."""

    def _install(self):
        fields = {"provisioner": "csi.repl-nbd", "volumeBindingMode": "WaitForFirstConsumer"}
        self.api.create(f"{STORAGE}/storageclasses", "own", **fields)

    def claim(self, name, **more):
        spec = {"accessModes": ["ReadWriteOnce"], "storageClassName": "own"} | more
        self.api.create(CLAIMS, name, spec=spec | {"resources": {"requests": {"storage": "8Mi"}}})

    def bound(self):
        """Return the volume's name for each claim that is bound."""
        specs = {each["metadata"]["name"]: each["spec"] for each in self.api.items(VOLUMES)}
        return {
            each["metadata"]["name"]: specs[each["spec"]["volumeName"]]["csi"]["volumeHandle"]
            for each in self.api.items(CLAIMS)
            if each["status"]["phase"] == "Bound"
        }


def test_each_claim_gets_its_own_volume_and_a_stranger_gets_none():
    if probes.no_kubernetes():
        pytest.skip("this needs root, namespaces, and deploy/setup/setup.sh release")
    with attaching_nodes(2) as nodes:
        alpha, _beta = start(nodes)
        provision(alpha, "pvc-1", "waiting", EXT4)
        provision(alpha, "pvc-2", "raw", BLOCK | {"access_mode": {"mode": Mode.SINGLE_WRITER}})
        provision(alpha, "pvc-3", "exported", EXT4)
        ctl(alpha, "delete", "pvc-2", "--confirm=pvc-2")
        ctl(alpha, "undelete", "pvc-2", "--as=not_a_kubernetes_name")
        text = alpha.ctl("persistent-volumes").stdout
    with ControlPlane.make(None) as lab:
        lab.claim("stranger", storageClassName="")
        lab.claim("waiting")
        (path := lab.folder / "volumes.json").write_text(text)
        lab.kubectl("create", "--validate=strict", "--warnings-as-errors", "-f", path)
        lab.claim("raw", **RAW)
        lab.claim("exported", volumeName="pvc-3")
        wanted = {"waiting": "pvc-1", "raw": "not_a_kubernetes_name", "exported": "pvc-3"}
        until(lambda: lab.bound() == wanted)


def test_the_sidecars_account_provisions_and_attaches_by_the_nodes_registered_id():
    if probes.no_kubernetes():
        pytest.skip("this needs root, namespaces, and deploy/setup/setup.sh release")
    with attaching_nodes(2) as nodes, ControlPlane.make(None) as lab:
        alpha, _beta = start(nodes)
        lab.kubectl("create", "-f", MANIFESTS / "driver.yaml", "-f", MANIFESTS / "rbac.yaml")
        labels = ANYWHERE | {NODE_KEY: "beta"}
        lab.api.create("/api/v1/nodes", "host", metadata={"name": "host", "labels": labels})
        registered = {"name": DRIVER_NAME, "nodeID": "beta", "topologyKeys": list(labels)}
        lab.api.create(f"{STORAGE}/csinodes", "host", spec={"drivers": [registered]})
        sidecars = Sidecars(lab)
        with driver_on(alpha) as driver:
            sidecars.driver_on = lambda _host: driver
            with sidecars:
                claim(lab, "db", "8Mi", "own", "Block", {SELECTED_NODE_KEY: "host"})
                until(lambda: "db" in lab.bound() and lab.api.items(CAPACITIES))
                name = volume_of(lab, "db")
                assert listed(alpha, name)["primary"] == "beta"
                spec = {"attacher": DRIVER_NAME, "nodeName": "host"}
                spec["source"] = {"persistentVolumeName": name}
                attachment = lab.api.create(ATTACHMENTS, "db", spec=spec)
                until(lambda: lab.api.items(ATTACHMENTS)[0]["status"]["attached"])
                until(lambda: listed(alpha, name)["holder"] == "beta")
                lab.api.call("DELETE", f"{ATTACHMENTS}/{attachment['metadata']['name']}")
                until(lambda: not lab.api.items(ATTACHMENTS))
                until(lambda: not listed(alpha, name)["holder"])
