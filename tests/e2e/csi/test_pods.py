"""Real pods under three real kubelets, and the driver's protocol against the one in kubelet."""

import contextlib
import datetime
import os
import re
import signal
import zlib

import pytest
from google.protobuf import descriptor_pb2, descriptor_pool, timestamp_pb2, wrappers_pb2

from repl.api.client import Client
from repl.api.commands import Fence, Release
from repl.csi import protocol
from repl.csi.warden.api import ATTACHMENTS
from repl.csi.warden.objects import REPLACE_KEY
from tests.e2e.csi import sidecar_requests as sent
from tests.e2e.csi.kubernetes import DEADLINE_S, PROGRAMS, KubernetesLab, build_image, until
from tests.e2e.csi.pods import DEFAULT, Workload, claim, events_of, volume_of, wait_settled
from tests.e2e.csi.sidecars import SOURCE_KEY, STORAGE, VOLUMES, Sidecars
from tests.support import probes
from tests.support.daemon import MIB
from tests.support.listing import listed

pytestmark = [pytest.mark.slow, pytest.mark.timeout(8 * DEADLINE_S)]
PATIENTLY = f"--timeout={DEADLINE_S:g}s"


@pytest.fixture(autouse=True, scope="module")
def programs():
    if probes.no_kubernetes():
        pytest.skip("this needs root, namespaces, and deploy/setup/setup.sh release")


@pytest.fixture(scope="module")
def shared_lab():
    with KubernetesLab.make(build_image()) as lab:
        wait_settled(lab)
        with Sidecars(lab) as lab.sidecars:
            yield lab


@pytest.fixture
def lab(shared_lab):
    yield shared_lab
    shared_lab.print_logs()
    clear(shared_lab)


def clear(lab):
    """End all faults and workloads. Each volume must then get detached, and be deletable."""
    lab.mend()
    lab.boot(*(node for node in lab.nodes if not node.machine.is_on))
    lab.kubectl("uncordon", "alpha", "beta")
    lab.kubectl("delete", "statefulsets,deployments,pods,pvc", "--all", PATIENTLY)
    until(lambda: not lab.api.items(ATTACHMENTS), "all volumes are detached")
    lab.kubectl("delete", "pv", "--all", PATIENTLY)
    for name in listed(lab.alpha):
        lab.sidecars.driver.until_done("DeleteVolume", volume_id=name)
    wait_settled(lab)
    for path in lab.folder.glob("*/var/log/pods/repl_*/*/*.log"):
        assert not re.search("Traceback|cannot .* resource", path.read_text()), path


def node_of(lab, name):
    return lab.api.call("GET", f"/api/v1/nodes/{name}")


def start(lab, kind, name, **options):
    claim(lab, name)
    return Workload(lab, kind, name, **options)


def await_move(lab, work, old, capsys):
    """Return the successor of a pod on alpha, and print how soon after NotReady it has written."""
    new = work.writing(after=old)
    assert (old["spec"]["nodeName"], new["spec"]["nodeName"]) == ("alpha", "beta")
    assert events_of(lab, old) >= {"NodeLost", "Fenced", "Removed", "Detached"}
    (ready,) = (c for c in node_of(lab, "alpha")["status"]["conditions"] if c["type"] == "Ready")
    since_s = datetime.datetime.fromisoformat(ready["lastTransitionTime"]).timestamp()
    took_s = work.file(new, "first").stat().st_mtime - since_s
    with capsys.disabled():
        print(f"\n{work.name}: the first synced write came {took_s:.1f} s after NotReady")
    return new


def test_the_pods_of_a_killed_node_move_unless_they_have_opted_out(lab, capsys):
    works = [start(lab, kind, f"killed-{kind}") for kind in ("statefulsets", "deployments")]
    notes = {REPLACE_KEY: "false"}
    kept, forced = (start(lab, "statefulsets", name, notes=notes) for name in ("kept", "forced"))
    *pods, staying, waiting = (each.writing() for each in (*works, kept, forced))
    wait_settled(lab)
    lab.sidecars.leader = "beta"
    lab.power_off("alpha")
    for work, old in zip(works, pods, strict=True):
        work.judge(old, await_move(lab, work, old, capsys))
    assert "NotReplaced" in events_of(lab, staying)
    lab.kubectl("delete", "pod", "forced-0", "--force")
    forced.judge(waiting, forced.writing(after=waiting))
    assert listed(lab.beta, volume_of(lab, "kept"))["holder"] == "alpha"
    assert not kept.lines(staying, "failed"), "the pod has outlived its machine's power"
    lab.boot("alpha")
    kept.goes_on(staying)


def test_the_pod_of_a_node_that_is_cut_off_moves_and_the_old_one_writes_no_more(lab, capsys):
    work = start(lab, "statefulsets", "cut-off")
    old = work.writing()
    wait_settled(lab)
    lab.sidecars.leader = "beta"
    for other in ("beta", "witness", "control"):
        lab.cut("alpha", other)
    new = await_move(lab, work, old, capsys)

    # The old pod reaches the storage again, and its kubelet still does not know that it must end.
    lab.kubelets["alpha"].send_signal(signal.SIGSTOP)
    try:
        lab.mend()
        until(lambda: len(work.lines(old, "failed")) > 3, "the old pod's writes fail")
    finally:
        lab.kubelets["alpha"].send_signal(signal.SIGCONT)
    work.goes_on(new)
    wait_settled(lab)
    lab.api.delete(f"{DEFAULT}/pods", new)
    back = work.writing(after=new)
    assert back["spec"]["nodeName"] == "alpha"
    work.judge(old, new, back)


def test_a_pod_whose_device_has_failed_is_replaced_unless_failover_is_paused(lab):
    work = start(lab, "statefulsets", "failing")
    pods = [work.writing()]
    wait_settled(lab)
    volume = volume_of(lab, "failing")
    lab.alpha.ctl_ok("failover", "pause", volume)
    lab.alpha.ctl_ok("detach", volume, "--force", "--keep-hold")
    until(lambda: "NotReplaced" in events_of(lab, pods[0]))
    # kubelet then stages the volume again, but the container keeps its dead device.
    lab.restart_kubelet("alpha")
    until(lab.path_on("alpha", f"/run/repl/devices/{volume}").is_symlink, "a new device")
    assert "DeviceFailed" not in events_of(lab, pods[0])
    lab.alpha.ctl_ok("failover", "resume", volume)
    pods.append(work.writing(after=pods[-1]))

    monitor = lab.path_on("alpha", f"/run/repl/attached/{volume}/guardian.pid").read_text()
    os.kill(lab.alpha.machine.outside_pid(int(monitor)), signal.SIGKILL)
    pods.append(work.writing(after=pods[-1]))

    # The hold ends, as when a degraded primary loses its power.
    Client(str(lab.beta.control)).run(Release(node="alpha"), volume)
    pods.append(work.writing(after=pods[-1]))

    # As if the node had returned between a fence and the removal of its pod.
    status = lab.alpha.volume(volume)
    fence = Fence(volume_id=status["volume_id"], **status["holder"])
    Client(str(lab.beta.control)).run(fence, volume)
    (attachment,) = lab.api.items(ATTACHMENTS)
    pods.append(work.writing(after=pods[-1]))
    assert lab.api.items(ATTACHMENTS)[0]["metadata"]["uid"] != attachment["metadata"]["uid"]
    assert all("DeviceFailed" in events_of(lab, each) for each in pods[:-1])
    work.judge(*pods)


def test_a_drain_waits_while_its_node_has_the_only_current_replica(lab):
    def drain(host, *options):
        lab.kubectl("drain", host, "--ignore-daemonsets", *options)

    def assert_waits(host):
        with pytest.raises(AssertionError, match=f"guard-{host}.*disruption budget"):
            drain(host, "--pod-selector=app=repl-guard", "--timeout=15s")
        until(lambda: "DrainWaits" in events_of(lab, node_of(lab, host)))

    work = start(lab, "statefulsets", "drained")
    pods = [work.writing()]
    wait_settled(lab)
    volume = volume_of(lab, "drained")
    lab.sidecars.leader = "beta"
    drain("alpha", PATIENTLY)
    pods.append(work.writing(after=pods[-1]))
    assert_waits("beta")  # in sync, but alpha may stop at any moment

    lab.beta.ctl_ok("resync", volume, "pause")
    lab.power_off("alpha")
    work.goes_on(pods[-1])
    lab.boot("alpha")
    lab.kubectl("uncordon", "alpha")
    until(lambda: lab.sidecars.driver_on("alpha").status("Probe") == "OK")
    assert_waits("beta")
    lab.sidecars.leader = "alpha"
    drain("beta", "--pod-selector=app!=repl-guard", PATIENTLY)
    lab.beta.ctl_ok("resync", volume, "resume")
    drain("beta", PATIENTLY)
    assert listed(lab.beta, volume)["in_sync"]
    work.judge(*pods, work.writing(after=pods[-1]))


def test_a_pod_rides_through_restarts_failovers_and_a_grow_and_others_read_it(lab):
    own = {"provisioner": "csi.repl-nbd", "volumeBindingMode": "WaitForFirstConsumer"}
    own |= {"allowVolumeExpansion": True, "parameters": {"csi.storage.k8s.io/fstype": "xfs"}}
    lab.api.create(f"{STORAGE}/storageclasses", "own", **own)
    claim(lab, "first", "320Mi", "own")
    work = Workload(lab, "statefulsets", "first", host="witness")
    pod = work.writing()

    lab.kubectl("-n", "repl", "rollout", "restart", "daemonset/repl-csi-node")
    lab.kubectl("-n", "repl", "rollout", "status", "daemonset/repl-csi-node", PATIENTLY)
    work.goes_on(pod)
    lab.restart_kubelet(host := pod["spec"]["nodeName"])
    for node in lab.nodes:
        wait_settled(lab)
        node.kill()
        work.goes_on(pod)
        node.start()
    wait_settled(lab)

    driver, path = lab.sidecars.driver, f"{DEFAULT}/persistentvolumeclaims/first"
    volume = volume_of(lab, "first")
    size = {"storage": "640Mi"}
    lab.api.patch(path, spec={"resources": {"requests": size}})
    driver.until_done("ControllerExpandVolume", **sent.expand(volume, "640Mi"))
    lab.sidecars.api.patch(f"{VOLUMES}/{volume}", spec={"capacity": size})
    status = {"allocatedResourceStatuses": {"storage": "NodeResizePending"}}
    lab.sidecars.api.patch(f"{path}/status", status=status | {"allocatedResources": size})
    until(lambda: lab.api.call("GET", path)["status"]["capacity"] == size)
    (mount,) = lab.path_on(host, "/var/lib/kubelet/pods").glob(f"*/volumes/*csi/{volume}/mount")
    assert os.statvfs(mount).f_blocks * os.statvfs(mount).f_frsize > 500 * MIB

    synced = work.lines(work.goes_on(pod), "synced")
    snapshot = driver.until_done("CreateSnapshot", **sent.create_snapshot(volume)).snapshot
    claim(lab, "second", "640Mi", "own", notes={SOURCE_KEY: snapshot.snapshot_id})
    copy = Workload(lab, "pods", "second")
    assert copy.lines(copy.writing(), "found")[: len(synced)] == synced
    driver.until_done("DeleteSnapshot", snapshot_id=snapshot.snapshot_id)
    work.goes_on(pod)


def test_containers_with_a_raw_or_a_read_only_claim_start_again_after_kubelet_has(lab):
    wait = "; until rm /talk/end; do sleep 1; done"
    raw = "head -c 2 /data >>/talk/seen; echo hi | dd of=/data conv=fsync"
    claim(lab, "raw", "1Mi", mode="Block")
    reads = "ls /data/lost+found && ! touch /data/f && printf ro >>/talk/seen"
    works = {
        Workload(lab, "pods", "raw", script=raw + wait): "\0\0hi",
        start(lab, "pods", "reader", script=reads + wait, readOnly=True): "roro",
    }
    until(lambda: all((each.talk / "seen").read_text() for each in works))
    lab.restart_kubelet("alpha")
    for each in works:
        (each.talk / "end").touch()
    until(lambda: all((each.talk / "seen").read_text() == works[each] for each in works))


def test_no_account_may_read_a_secret_and_only_the_warden_may_delete_a_pod(shared_lab):
    def may(account, verb, resource):
        spec = {"user": f"system:serviceaccount:repl:{account}"}
        spec["resourceAttributes"] = {"namespace": "repl", "verb": verb, "resource": resource}
        path = "/apis/authorization.k8s.io/v1/subjectaccessreviews"
        return shared_lab.api.call("POST", path, {"spec": spec})["status"]["allowed"]

    for account in ("repl-warden", "repl-csi-controller"):
        assert not (may(account, "get", "secrets") or may(account, "create", "pods"))
        assert may(account, "delete", "pods") == (account == "repl-warden")


def official_protocol():
    """Return the specification's own definition, which kubelet carries compressed."""
    program = (PROGRAMS / "kubelet").read_bytes()
    for found in re.finditer(b"\x1f\x8b\x08\x00\x00\x00\x00\x00", program):
        with contextlib.suppress(zlib.error):
            data = zlib.decompressobj(31).decompress(program[found.start() :][: 1 << 16])
            if b"csi.proto" in data[:100]:
                pool = descriptor_pool.DescriptorPool()
                for module in (descriptor_pb2, timestamp_pb2, wrappers_pb2):
                    pool.AddSerializedFile(module.DESCRIPTOR.serialized_pb)
                return pool.AddSerializedFile(data)
    raise AssertionError("kubelet has no csi.proto")


def test_every_method_field_and_number_is_that_of_the_specification():
    official = official_protocol()

    def compare(ours, theirs):
        for field in ours.fields:
            other = theirs.fields_by_number[field.number]
            kind = other.TYPE_INT32 if other.enum_type else other.type
            assert (field.name, field.type, field.is_repeated) == (
                other.name,
                kind,
                other.is_repeated,
            )
            if field.message_type:
                compare(field.message_type, other.message_type)

    for service, methods in protocol.SERVICES.items():
        for name in methods.split():
            method = official.services_by_name[service].methods_by_name[name]
            request, response = protocol.classes_of(name)
            compare(request.DESCRIPTOR, method.input_type)
            compare(response.DESCRIPTOR, method.output_type)
    for ours, path in (
        (protocol.PluginService, "PluginCapability.Service.Type"),
        (protocol.ControllerRpc, "ControllerServiceCapability.RPC.Type"),
        (protocol.NodeRpc, "NodeServiceCapability.RPC.Type"),
        (protocol.Unit, "VolumeUsage.Unit"),
        (protocol.Mode, "VolumeCapability.AccessMode.Mode"),
    ):
        values = official.pool.FindEnumTypeByName(f"csi.v1.{path}").values_by_number
        assert all(values[each].name in (each.name, f"SINGLE_NODE_{each.name}") for each in ours)
