"""A real Kubernetes on namespace machines, with the manifests and the image of this tree.

alpha and beta have `repld` and a kubelet, the witness has a voter and a kubelet, and `control` has
the API server, the scheduler and the controller manager. Their timeouts are the defaults.
"""

import contextlib
import ctypes
import hashlib
import io
import json
import re
import subprocess
import tarfile
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from kubernetes.client.configuration import Configuration

from repl.cluster.setup.description import REPLICATION_PORT
from repl.csi.warden.api import Api, ApiFailed
from tests.support.cluster import install_programs
from tests.support.daemon import ROOT, wait_for
from tests.support.etcd import ETCD
from tests.support.immutable import make_removable
from tests.support.lab_cluster import ClusterLab, InstalledNode
from tests.support.patience import PATIENCE

PROGRAMS = (ROOT / ".cache/kubernetes").resolve()
MANIFESTS = ROOT / "deploy/kubernetes"
HOSTS = ("alpha", "beta", "witness")
BUSYBOX = "localhost/busybox:test"
SERVER = "10.96.0.1"
DEADLINE_S = 240 * PATIENCE
TOKENS = """admin,admin,1,system:masters
sidecar,system:serviceaccount:repl:repl-csi-controller,2
"""

#: kubelet insists on six settings of the whole machine. It finds private files in their place.
#: It cannot make a cgroup, and in its rootless mode runc goes on without one.
PREPARE = f"""
set -eu
for folder in /usr/local/bin /usr/libexec /opt; do
    case $PWD/ in $folder/*) ;; *) mount -t tmpfs -o mode=755 none $folder ;; esac
done
ln -s "$1/replctl" {PROGRAMS}/containerd-shim-runc-v2 /usr/local/bin
printf '#!/bin/sh\\nexec {PROGRAMS}/runc --rootless=true "$@"\\n' >/usr/local/bin/runc
chmod +x /usr/local/bin/runc
umount --recursive --lazy /sys/fs/cgroup
unshare --cgroup mount -t cgroup2 none /sys/fs/cgroup
mount -o remount,bind,ro /sys/fs/cgroup
for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \\
    kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
    file=$(mktemp -p /run)
    echo "${{setting#*=}}" >"$file"
    mount --bind "$file" "/proc/sys/${{setting%=*}}"
done
mount --make-rshared /
ip route add {SERVER} via "$2"
mkdir /run/networks
echo "$3" >/run/networks/pods.conflist
"""
CONTAINERD = f"""
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{BUSYBOX}"
disable_cgroup = true
restrict_oom_score_adj = true
disable_apparmor = true
disable_hugetlb_controller = true
cni.bin_dir = "/usr/lib/cni"
cni.conf_dir = "/run/networks"
"""
KUBELET = {
    "apiVersion": "kubelet.config.k8s.io/v1beta1",
    "kind": "KubeletConfiguration",
    "containerRuntimeEndpoint": "unix:///run/containerd/containerd.sock",
    "cgroupsPerQOS": False,
    "enforceNodeAllocatable": [],
    "oomScoreAdj": 0,
    "maxOpenFiles": 1024,
    "failSwapOn": False,
    "makeIPTablesUtilChains": False,
    "protectKernelDefaults": True,
    "evictionHard": {"memory.available": "1Mi"},
    "imageGCHighThresholdPercent": 100,
    "resolvConf": "",
    "clusterDNS": [SERVER],
    "syncFrequency": "10s",
    "authentication": {"webhook": {"enabled": False}},
    "authorization": {"mode": "AlwaysAllow"},
}
_CLUSTER = {"server": f"https://{SERVER}", "certificate-authority": "apiserver.crt"}
KUBECONFIG = {
    "apiVersion": "v1",
    "kind": "Config",
    "clusters": [{"name": "a", "cluster": _CLUSTER}],
    "users": [{"name": "a", "user": {"token": "admin"}}],
    "contexts": [{"name": "a", "context": {"cluster": "a", "user": "a"}}],
    "current-context": "a",
}


def until(seen, what=""):
    return wait_for(seen, DEADLINE_S, what)


def build_image():
    folder = ROOT / ".cache/image"
    subprocess.run([ROOT / "deploy/setup/build-image.sh", folder], check=True)
    return folder / "image.tar"


class LabApi(Api):
    """Calls from a thread in the lab's network. A failure is an AssertionError."""

    def __init__(self, lab, token):
        settings = Configuration(f"https://{SERVER}", {"BearerToken": f"Bearer {token}"})
        settings.ssl_ca_cert, settings.proxy = str(lab.folder / "apiserver.crt"), None
        super().__init__(settings)
        self._inside = lab.inside

    def call(self, *words, **query):
        try:
            return self._inside.submit(super().call, *words, **query).result()
        except ApiFailed as error:
            raise AssertionError(error) from None

    def create(self, path, name, **fields):
        return self.call("POST", path, {"metadata": {"name": name}} | fields)

    def patch(self, path, **fields):
        return self.call("PATCH", path, fields)


class KubernetesLab(ClusterLab):
    """It has the faults of `BaseLab`. A machine that boots starts its kubelet too."""

    @classmethod
    @contextlib.contextmanager
    def make(cls, image):
        with contextlib.ExitStack() as stack:
            folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="repl-lab-")))
            for name in HOSTS:
                stack.callback(make_removable, folder / name / "var/lib/kubelet")
            install_programs(folder / "bin")
            nodes = [InstalledNode(name, folder / name, (), REPLICATION_PORT) for name in HOSTS]
            lab = cls(folder, *nodes[:2])
            lab.all, lab.voters, lab.kubelets = tuple(nodes[:2]), {}, {}
            lab._build(stack, (*HOSTS, "control"), 1, packages=False)
            lab.control = lab.machines["control"]
            lab.inside = stack.enter_context(ThreadPoolExecutor(4, initializer=lab._enter))
            try:
                lab._start_control_plane()
                lab._start_hosts(nodes, image)
                lab._install()
                yield lab
            except BaseException:
                lab.print_logs()
                raise

    def _enter(self):
        with open(f"/proc/{self.control.pid}/ns/net") as network:
            assert ctypes.CDLL(None).setns(network.fileno(), 0) == 0

    def run(self, host, *words):
        done = self.machine(host).call(*map(str, words), timeout=DEADLINE_S + 30)
        assert done.returncode == 0, f"{words}: {done.stdout}{done.stderr}"
        return done.stdout

    def kubectl(self, *words):
        options = (self._kubeconfig, f"--cache-dir={self.folder}/cache")
        return self.run("control", "env", "-i", PROGRAMS / "kubectl", *options, *words)

    @property
    def _kubeconfig(self):
        return f"--kubeconfig={self.folder}/config"

    def _start(self, machine, program, *words):
        command = ["env", "-i", "PATH=/usr/local/bin:/usr/sbin:/usr/bin", "unshare", "--cgroup"]
        with (machine.folder / f"{Path(program).name}.log").open("ab") as log:
            command += [PROGRAMS / program, *words]
            return machine.popen(command, stdout=log, stderr=log, start_new_session=True)

    def _start_control_plane(self):
        home, control, key = self.folder, self.control, self.folder / "key.pem"
        for name, text in {
            "config": json.dumps(KUBECONFIG),
            "kubelet.json": json.dumps(KUBELET),
            "containerd.toml": CONTAINERD,
            "tokens": TOKENS,
        }.items():
            (home / name).write_text(text)
        control.boot()
        self.run(control, "ip", "address", "add", SERVER, "dev", "lo")
        self.run(control, "openssl", "genrsa", "-out", key)
        self._start(control, ETCD, "--data-dir=/run/etcd")
        self._start(
            *(control, "kube-apiserver", "--etcd-servers=http://127.0.0.1:2379"),
            *(f"--advertise-address={control.address}", "--secure-port=443", f"--cert-dir={home}"),
            *(f"--token-auth-file={home}/tokens", "--authorization-mode=RBAC"),
            *(f"--service-account-key-file={key}", f"--service-account-signing-key-file={key}"),
            *("--service-account-issuer=https://localhost", "--allow-privileged"),
            "--service-cluster-ip-range=10.96.0.0/24",
        )
        until((home / "apiserver.key").exists)
        self.api = LabApi(self, "admin")
        until(lambda: self.api.call("GET", "/api/v1/namespaces/default/services/kubernetes"))
        alone = (self._kubeconfig, "--leader-elect=false")
        self._start(control, "kube-scheduler", *alone)
        authority = f"--root-ca-file={home}/apiserver.crt"
        self._start(control, "kube-controller-manager", *alone, authority)

    def _start_hosts(self, nodes, image):
        for node in nodes:
            node.machine = machine = self.machines[node.name]
            machine.boot()
            self.run("control", "ip", "route", "add", _subnet(machine), "via", machine.address)
        places = (f"{node.name}={node.machine.address}" for node in nodes)
        self.alpha.ctl_ok("cluster", "init", str(self.directory), *places, "--lease=4s")
        _write_busybox(self.folder / "busybox.tar")
        loads = []
        for node in nodes:
            node.ctl_ok("cluster", "join", "--no-start", str(self.directory / f"{node.name}.tgz"))
            self._on_booted(node.machine)
            for archive in (self.folder / "busybox.tar", image):
                words = ("ctr", "-n", "k8s.io", "images", "import", archive)
                loads.append(self._start(node.machine, *words))
        assert not any(each.wait(DEADLINE_S) for each in loads)
        for node in self.nodes:
            node.start(wait=False)
        until(lambda: self.wait_listed() is None)

    def _on_booted(self, machine):
        self.start_voter(machine)
        if machine is not self.witness:
            self.run(machine, "mkdir", "-p", "/run/repl", "/var/lib/repl")
        addresses = {"type": "host-local", "subnet": _subnet(machine)}
        plugin = {"type": "ptp", "ipam": addresses | {"routes": [{"dst": f"{SERVER}/32"}]}}
        network = json.dumps({"cniVersion": "0.4.0", "name": "pods", "plugins": [plugin]})
        words = (self.folder / "bin", self.control.address, network)
        self.run(machine, "bash", "-c", PREPARE, "prepare", *words)
        self._start(machine, "containerd", f"--config={self.folder}/containerd.toml")
        until(lambda: self.run(machine, PROGRAMS / "ctr", "version"))
        self.restart_kubelet(machine)

    def restart_kubelet(self, host):
        machine = self.machine(host)
        if old := self.kubelets.get(machine.name):
            old.kill()
            old.wait()
        words = (f"--config={self.folder}/kubelet.json", f"--node-ip={machine.address}")
        self.kubelets[machine.name] = self._start(machine, "kubelet", self._kubeconfig, *words)

    def _install(self):
        """Apply the manifests unchanged. They need one definition of the snapshot controller."""
        strings = {name: {"type": "string"} for name in ("driver", "deletionPolicy")}
        schema = {"openAPIV3Schema": {"type": "object", "properties": strings}}
        group, plural = "snapshot.storage.k8s.io", "volumesnapshotclasses"
        about = {"name": f"{plural}.{group}"}
        about["annotations"] = {"api-approved.kubernetes.io": "unapproved, a stand-in"}
        spec = {
            "group": group,
            "scope": "Cluster",
            "names": {"plural": plural, "kind": "VolumeSnapshotClass"},
            "versions": [{"name": "v1", "served": True, "storage": True, "schema": schema}],
        }
        path = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
        self.api.call("POST", path, {"metadata": about, "spec": spec})
        until(lambda: self.api.call("GET", f"/apis/{group}/v1/{plural}"))
        self.kubectl("apply", "--validate=strict", "--warnings-as-errors", "-k", MANIFESTS)

    def path_on(self, host, path):
        return Path(f"/proc/{self.machine(host).pid}/root{path}")

    def print_logs(self):
        ours = self.folder.glob("*/var/log/pods/repl_*/*/*.log")
        for path in sorted([*self.folder.glob("*/*.log"), *ours]):
            if lines := path.read_text(errors="replace").splitlines()[-15:]:
                print(f"--- {path.relative_to(self.folder)}", *lines, sep="\n")
        with contextlib.suppress(AssertionError):
            print(self.kubectl("get", "events", "-A", "--sort-by=.lastTimestamp"))
            print(self.kubectl("get", "nodes,pods,volumeattachments", "-A", "-o", "wide"))


def _subnet(machine):
    return f"10.244.{machine.number}.0/24"


def _write_busybox(path):
    """Write an image that only sleeps, as `docker save` would. It has the sidecars' names too."""

    def archive(files):
        with tarfile.open(fileobj=(made := io.BytesIO()), mode="w") as tar:
            for name, data in files.items():
                member = tarfile.TarInfo(name)
                member.size, member.mode = len(data), 0o755
                tar.addfile(member, io.BytesIO(data))
        return made.getvalue()

    layer = archive({"busybox": (PROGRAMS / "busybox").read_bytes()})
    config = {
        "architecture": subprocess.getoutput("dpkg --print-architecture"),
        "os": "linux",
        "config": {"Entrypoint": ["/busybox", "sh", "-c", "trap exit TERM; sleep 1d & wait", "sh"]},
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(layer).hexdigest()}"]},
    }
    text = (MANIFESTS / "kustomization.yaml").read_text()
    sidecars = map(":".join, re.findall("name: csi-.*newName: (.*), newTag: (.*)}", text))
    manifest = [{"Config": "config.json", "RepoTags": [BUSYBOX, *sidecars], "Layers": ["layer"]}]
    files = {"config.json": config, "manifest.json": manifest}
    files = {name: json.dumps(each).encode() for name, each in files.items()}
    path.write_bytes(archive(files | {"layer": layer}))
