"""A real Kubernetes of one node, inside the namespaces that `BOOT` has prepared."""

import contextlib
import hashlib
import io
import json
import subprocess
import tarfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc

from repl.csi import protocol
from repl.csi.cluster import DRIVER_NAME
from tests.support.daemon import ROOT, wait_for
from tests.support.patience import PATIENCE

PROGRAMS = (ROOT / ".cache/kubernetes").resolve()
ADDRESS, IMAGE, NODE = "192.0.2.1", "localhost/busybox:test", "machine"
DEADLINE_S = 240 * PATIENCE
HOME = Path("/var/lib/test")
UNSHARE = [
    "unshare",
    "--net",
    "--mount",
    "--uts",
    "--ipc",
    "--pid",
    "--cgroup",
    "--fork",
    "--kill-child",
    "--mount-proc",
]

#: kubelet insists on six settings of the whole machine. It finds private files in their place.
#: Nothing here can make a cgroup.
BOOT = f"""
set -eu
hostname {NODE}
mount --make-rprivate /
findmnt --raw --noheadings --output TARGET | grep "^$1/" | xargs -r umount --lazy || true
shift
for folder in /run /var/lib /var/log /usr/local/bin /usr/libexec /opt; do
    case $PWD/ in $folder/*) ;; *) mount -t tmpfs -o mode=755 none $folder ;; esac
done
mkdir {HOME} {HOME}/etc {HOME}/etc.work
mount -t overlay -o lowerdir=/etc,upperdir={HOME}/etc,workdir={HOME}/etc.work none /etc
umount --recursive --lazy /sys/fs/cgroup
mount -t cgroup2 none /sys/fs/cgroup
mount -o remount,bind,ro /sys/fs/cgroup
for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \\
    kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
    file=$(mktemp -p {HOME})
    echo "${{setting#*=}}" >"$file"
    mount --bind "$file" "/proc/sys/${{setting%=*}}"
done
mount --make-rshared /
ip link set lo up
ip address add {ADDRESS}/32 dev lo
"$@"
exit
"""
CONTAINERD = f"""
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{IMAGE}"
disable_cgroup = true
restrict_oom_score_adj = true
disable_apparmor = true
disable_hugetlb_controller = true
containerd.snapshotter = "native"
"""
#: Every pod has the host's network, so no plugin ever runs. kubelet only wants one to be named.
NETWORK = {"cniVersion": "0.4.0", "name": "none", "plugins": [{"type": "loopback"}]}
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
    "syncFrequency": "3s",
    "authentication": {"webhook": {"enabled": False}},
    "authorization": {"mode": "AlwaysAllow"},
}
KUBECONFIG = {
    "apiVersion": "v1",
    "kind": "Config",
    "clusters": [
        {
            "name": "a",
            "cluster": {"server": "https://127.0.0.1:6443", "insecure-skip-tls-verify": True},
        }
    ],
    "users": [{"name": "a", "user": {"token": "test"}}],
    "contexts": [{"name": "a", "context": {"cluster": "a", "user": "a"}}],
    "current-context": "a",
}


def kubectl(*words, text=None):
    done = subprocess.run(
        [PROGRAMS / "kubectl", f"--kubeconfig={HOME}/config", f"--cache-dir={HOME}/cache", *words],
        input=text,
        capture_output=True,
        text=True,
        timeout=DEADLINE_S + 30,
    )
    assert done.returncode == 0, f"kubectl {words}: {done.stdout}{done.stderr}"
    return done.stdout


def get(*words):
    return json.loads(kubectl("get", *words, "-o", "json"))


def create(kind, name, version="v1", **fields):
    described = {"apiVersion": version, "kind": kind, "metadata": {"name": name}} | fields
    kubectl("create", "-f", "-", text=json.dumps(described))


def patch(kind, name, *options, **fields):
    kubectl("patch", kind, name, "--type=merge", *options, "-p", json.dumps(fields))


def _start(name, *words):
    with (HOME / f"{name}.log").open("ab") as log:
        subprocess.Popen([PROGRAMS / name, *words], stdout=log, stderr=log)


def start(etcd_url):
    """Start everything, and wait until the node is ready. It all ends with the namespaces."""
    for name, text in {
        "config": json.dumps(KUBECONFIG),
        "kubelet.json": json.dumps(KUBELET),
        "containerd.toml": CONTAINERD,
        "tokens": "test,admin,1,system:masters\n",
    }.items():
        (HOME / name).write_text(text)
    Path("/etc/cni/net.d").mkdir(parents=True, exist_ok=True)
    Path("/etc/cni/net.d/none.conflist").write_text(json.dumps(NETWORK))
    # In this mode, runc goes on without a cgroup.
    Path("/usr/local/bin/runc").write_text(
        f'#!/bin/sh\nexec {PROGRAMS}/runc --rootless=true "$@"\n'
    )
    Path("/usr/local/bin/runc").chmod(0o755)
    key, config = HOME / "key.pem", f"--kubeconfig={HOME}/config"
    subprocess.run(["openssl", "genrsa", "-out", key], check=True, capture_output=True)
    _start(
        "kube-apiserver",
        *(f"--etcd-servers={etcd_url}", f"--advertise-address={ADDRESS}", f"--cert-dir={HOME}"),
        *(f"--token-auth-file={HOME}/tokens", "--authorization-mode=RBAC", "--allow-privileged"),
        *(f"--service-account-key-file={key}", f"--service-account-signing-key-file={key}"),
        *("--service-account-issuer=https://localhost", "--service-cluster-ip-range=10.96.0.0/24"),
    )
    _start("containerd", f"--config={HOME}/containerd.toml")
    _write_image(HOME / "image.tar")
    load = [PROGRAMS / "ctr", "-n", "k8s.io", "images", "import", "--snapshotter=native"]
    wait_for(lambda: subprocess.run([*load, HOME / "image.tar"]).returncode == 0)
    wait_for(lambda: kubectl("get", "--raw=/readyz"), DEADLINE_S)
    _start("kube-controller-manager", config, "--leader-elect=false")
    _start("kube-scheduler", config, "--leader-elect=false")
    _start("kubelet", config, f"--config={HOME}/kubelet.json", f"--node-ip={ADDRESS}")
    wait_for(lambda: get("node", NODE) and get("serviceaccount", "default"), DEADLINE_S)
    kubectl("wait", "--for=condition=Ready", f"node/{NODE}", f"--timeout={DEADLINE_S}s")


def _write_image(path):
    """Write an image that holds only busybox, in the format of `docker save`."""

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
        "config": {"Cmd": ["/busybox", "sleep", "3600"]},
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(layer).hexdigest()}"]},
    }
    manifest = [{"Config": "config.json", "RepoTags": [IMAGE], "Layers": ["layer.tar"]}]
    files = {"config.json": config, "manifest.json": manifest}
    files = {name: json.dumps(each).encode() for name, each in files.items()}
    path.write_bytes(archive(files | {"layer.tar": layer}))


@contextlib.contextmanager
def registered(endpoint):
    """Tell kubelet where the driver is, as the registrar would."""
    info = protocol.make_classes({"Info": "1:type 2:name 3:endpoint 4:versions:string*"})["Info"]
    answer = info(type="CSIPlugin", name=DRIVER_NAME, endpoint=str(endpoint), versions=["1.0.0"])
    handlers = {
        "GetInfo": grpc.unary_unary_rpc_method_handler(lambda *_: answer.SerializeToString()),
        "NotifyRegistrationStatus": grpc.unary_unary_rpc_method_handler(lambda *_: b""),
    }
    service = grpc.method_handlers_generic_handler("pluginregistration.Registration", handlers)
    server = grpc.server(ThreadPoolExecutor(2), [service])
    server.add_insecure_port(f"unix:/var/lib/kubelet/plugins_registry/{DRIVER_NAME}-reg.sock")
    server.start()
    try:
        wait_for(lambda: get("csinode", NODE)["spec"]["drivers"], DEADLINE_S)
        yield
    finally:
        server.stop(0)


def print_state():
    for path in sorted(HOME.glob("*.log")):
        print(f"--- {path.name}", *path.read_text().splitlines()[-15:], sep="\n")
    with contextlib.suppress(AssertionError):
        print(kubectl("get", "events", "--sort-by=.lastTimestamp"))
