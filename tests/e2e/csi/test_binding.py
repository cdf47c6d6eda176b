"""A real API server and controller manager bind the printed PersistentVolumes to their claims."""

import pytest

from repl.csi.protocol import Mode
from tests.e2e.cluster.test_commands import start
from tests.e2e.csi.kubernetes import DEADLINE_S, KubernetesLab, until
from tests.e2e.csi.pods import DEFAULT
from tests.e2e.csi.sidecars import STORAGE, VOLUMES
from tests.e2e.csi.test_claims import provision
from tests.e2e.holder.scene import attaching_nodes
from tests.support import probes
from tests.support.csi import BLOCK, EXT4
from tests.support.listing import ctl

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
