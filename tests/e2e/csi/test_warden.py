"""The warden and the driver's registration against real daemons, without Kubernetes."""

import grpc
import pytest

from repl.api.client import Client
from repl.api.commands import Acquire, Fence
from repl.csi.cluster import DRIVER_NAME, NODE_KEY
from repl.csi.warden.api import Api
from repl.csi.warden.moving import Moving
from repl.messages.errors import TimedOut, UsageError
from tests.support.csi import Driver, running
from tests.support.daemon import wait_for
from tests.support.listing import DEADLINE_S, cluster_of, wait_all_up, wait_healthy
from tests.support.nodes import Nodes

OWNER = {"apiVersion": "apps/v1", "kind": "StatefulSet", "controller": True}
POD = {
    "metadata": {"namespace": "n", "name": "db-0", "uid": "pod", "ownerReferences": [OWNER]},
    "spec": {"volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "db"}}]},
    "status": {},
}
VOLUME = {
    "metadata": {"name": "pv"},
    "spec": {
        "csi": {"driver": DRIVER_NAME, "volumeHandle": "r0"},
        "claimRef": {"namespace": "n", "name": "db"},
    },
    "status": {"phase": "Bound"},
}
ATTACHMENT = {
    "metadata": {"name": "csi-1", "uid": "attachment"},
    "spec": {"nodeName": "host", "source": {"persistentVolumeName": "pv"}},
}


def host(ready):
    about = {"name": "host", "labels": {NODE_KEY: "gamma"}, "resourceVersion": "1"}
    used = ["another", f"kubernetes.io/csi/{DRIVER_NAME}^r0"]
    status = {"conditions": [{"type": "Ready", "status": ready}], "volumesInUse": used}
    return {"metadata": about, "status": status}


class Recorder(Api):
    def __init__(self, node):
        self._node, self.steps = node, []

    def call(self, method, path, body=None, **_query):
        if method != "GET":
            return self.steps.append(body.get("status") or body["preconditions"]["uid"])
        kinds = {"pods": POD, "persistentvolumes": VOLUME, "volumeattachments": ATTACHMENT}
        kind = path.rpartition("/")[2]
        return self._node if kind == "status" else {"items": [kinds.get(kind, self._node)]}

    def post_event(self, _kind, _seen, reason, _text):
        self.steps.append(reason)


class LosingAnswers(Client):
    def run(self, command, *rest):
        result = super().run(command, *rest)
        if isinstance(command, Fence):
            raise TimedOut("No answer.")
        return result


def test_a_pod_goes_only_after_a_confirmed_fence_of_a_node_that_is_still_lost():
    with Nodes.make(3, lease_s=2.0) as nodes:
        nodes.start()
        wait_all_up(nodes.all)
        alpha, beta, gamma = nodes
        alpha.ctl_ok("create", "r0", "1MiB", "--nodes", "alpha,beta")
        wait_healthy(beta, "r0")
        (client := Client(str(beta.control))).run(Acquire(node="gamma"), "r0")
        with pytest.raises(UsageError):
            Client(str(gamma.control)).run(Fence(volume_id="r0", node="gamma", number=1), "r0")

        def steps(client, ready_later="Unknown"):
            api = Recorder(host(ready_later))
            Moving(api, client).run_round(cluster_of(beta), [host("Unknown")])
            return api.steps

        assert steps(client) == []
        gamma.kill()
        wait_for(lambda: not cluster_of(beta)["nodes"][2]["up"], DEADLINE_S)
        assert steps(client, ready_later="True") == []
        assert alpha.volume()["holder"]["node"] == "gamma"
        losing = LosingAnswers(client.socket_path)
        assert wait_for(lambda: steps(losing)) == ["NodeLost", "FenceFailed"]
        assert wait_for(lambda: steps(client)) == [
            *("NodeLost", "Fenced", "pod", "Removed"),
            *({"volumesInUse": ["another"]}, "attachment", "Detached"),
        ]
        assert alpha.volume()["holder"]["node"] == "fenced:gamma"
        wait_for(lambda: cluster_of(beta)["volumes"][0]["is_redundant"])
        alpha.kill()
        wait_for(lambda: not cluster_of(beta)["volumes"][0]["is_redundant"])


@pytest.mark.slow
def test_the_driver_exits_when_kubelet_has_refused_its_registration():
    with Nodes.make(1) as nodes:
        nodes.start()
        driver = Driver(nodes["alpha"].control, nodes.folder / "csi.sock", "--register")
        with running(driver), grpc.insecure_channel(f"unix:{driver.endpoint}") as channel:
            tell = channel.unary_unary("/pluginregistration.Registration/NotifyRegistrationStatus")
            tell(b"\x08\x01")  # registered
            assert driver.Probe().ready.value
            tell(b"\x12\x02no")  # an error
            driver.process.wait(DEADLINE_S)
