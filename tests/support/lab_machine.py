"""Machines made of namespaces that can be powered off, booted and frozen, and their switch.

As in `tests/e2e/machines.py`, a machine has its own network, mount table, host name and process
tree, and ends with its first process. Each boot gets new namespaces, an empty /run and a new boot
id. /etc, /srv, /var/lib and /var/log are private to the machine, and survive a reboot.
"""

import contextlib
import ctypes
import fcntl
import os
import signal
import subprocess
import tempfile
import threading
import uuid
from pathlib import Path

from tests.e2e.machines import UNSHARE, Machine, first_process
from tests.support import preloaded
from tests.support.daemon import CAPTURED, ROOT, STOP_DEADLINE_S, finish
from tests.support.immutable import make_removable
from tests.support.lab_packages import INSTALL, PACKAGES
from tests.support.loop_devices import freeing_loop_devices

CLONE_NEWPID = 0x20000000
#: The first three bytes of the addresses on eth0 and eth1.
NETWORKS = ("10.0.0", "10.0.1")
#: With two networks, etcd uses the first, and replication prefers the second.
MANAGEMENT, REPLICATION = NETWORKS

#: `$1` is the host name, `$2` the machine's folder, `$3` the project's and `$4` the folder for
#: temporary files. `$5` is `PACKAGES`, or empty. A copy of another test's mount would keep that
#: test's device busy.
BOOT = """
set -eu
hostname "$1"
mount --make-rprivate /
findmnt --raw --noheadings --output TARGET | while read -r target; do
    case $target in
        "${2%/*}"/*) ;;
        "$4"/*) umount --lazy --no-canonicalize "$target" || true ;;
    esac
done 2>/dev/null
[ -e "$2/etc" ] || cp -a /etc "$2/etc" 2>/dev/null || true
mkdir -p "$2/project" "$2/srv" "$2/var/lib" "$2/var/log"
mount --bind "$3" "$2/project"
for folder in /etc /srv /var/lib /var/log; do mount --bind "$2$folder" "$folder"; done
mount -t tmpfs -o mode=755 none /run
[ -e "$3/pyproject.toml" ] || { mkdir -p "$3"; mount --bind "$2/project" "$3"; }
mount --bind "$2/boot_id" /proc/sys/kernel/random/boot_id
[ -z "$5" ] || install_packages "$5" "$2/usr"
echo up
while read -r _; do :; done
"""
NS_GET_PARENT = 0xB702


class LabMachine(Machine):
    """One machine. It has the address NETWORK.`number` on each of the switch's networks.

    packages: whether it has the cluster stack and the servers of `lab_packages`. What lies in
    `folder`/usr at a boot then appears in /usr too.
    """

    def __init__(self, name, number, folder, switch, *, packages=False):
        super().__init__(name, 0, folder / "etc")
        self.number, self.folder, self._switch = number, folder, switch
        self.address = f"{NETWORKS[0]}.{number}"
        self._packages = PACKAGES if packages else ""
        self._holder = None
        self._children = []
        self._drop_rules = []
        # A power switch ends the machine from another thread.
        self._ending = threading.Lock()
        folder.mkdir()

    @property
    def is_on(self):
        return self._holder is not None

    def boot(self):
        """Start the machine with nothing running on it, and plug it in."""
        assert not self.is_on, f"{self.name} is on already"
        (self.folder / "boot_id").write_text(f"{uuid.uuid4()}\n")
        arguments = [self.name, self.folder, ROOT, tempfile.gettempdir(), self._packages]
        script = INSTALL + BOOT
        self._holder = _hold([*UNSHARE, "--ipc", "bash", "-c", script, "machine", *arguments])
        self.pid = first_process(self._holder.pid)
        self._switch.plug(self)
        if self._drop_rules:
            self.drop_arriving(self._drop_rules)

    def power_off(self):
        """Unplug the machine and then kill its processes, so that no FIN or RST gets out."""
        self._switch.unplug(self)
        self.end()

    def end(self):
        """Kill every process of the machine. Idempotent."""
        with self._ending:
            if self.is_on:
                self._kill_all()

    def _kill_all(self):
        with freeing_loop_devices():
            for pid in [*self.processes(), self.pid]:
                _signal(pid, signal.SIGKILL)
            # A process tree ends only after the children of outside processes are reaped.
            while self._children:
                self._children.pop().wait(STOP_DEADLINE_S)
            holder, self._holder = self._holder, None
            holder.communicate(timeout=STOP_DEADLINE_S)
        make_removable(self.folder / "srv")
        make_removable(self.folder / "var/lib")

    def freeze(self):
        """Stop every process. The kernel still accepts connections and acknowledges packets."""
        for pid in self.processes():
            _signal(pid, signal.SIGSTOP)

    def thaw(self):
        for pid in self.processes():
            _signal(pid, signal.SIGCONT)

    def processes(self):
        """Return the outside ids of all processes except the first, also those in containers."""
        own, found = os.stat(f"/proc/{self.pid}/ns/pid").st_ino, []
        for entry in filter(str.isdigit, os.listdir("/proc")):
            with contextlib.suppress(OSError):
                if int(entry) != self.pid and own in _pid_namespaces(entry):
                    found.append(int(entry))
        return found

    def outside_pid(self, inside_pid):
        """Translate a process id that a program on the machine has reported."""
        depth = len(_pid_namespaces(self.pid))
        for pid in self.processes():
            with contextlib.suppress(OSError):
                lines = Path(f"/proc/{pid}/status").read_text().splitlines()
                ids = next(line for line in lines if line.startswith("NSpid:")).split()
                if int(ids[depth]) == inside_pid:
                    return pid
        raise AssertionError(f"{self.name} has no process {inside_pid}")

    def popen(self, command, *, cwd=ROOT, **options):
        """Start a command on the machine. It is a direct child, so signals and `wait` reach it."""
        enter = ["nsenter", "-t", str(self.pid), "--mount", "--uts", "--net", "--ipc"]
        enter += ["env", "-C", cwd]
        with self._ending:
            assert self.is_on, f"{self.name} is off"
            kinds = ("mnt", "uts", "net", "ipc", "pid")
            namespaces = [f"/proc/{self.pid}/ns/{kind}" for kind in kinds]
            child = preloaded.popen(command, namespaces, cwd=cwd, **options)
            if child is None:
                with _children_in(self.pid):
                    child = subprocess.Popen([*enter, *command], **options)
            self._children = [each for each in self._children if each.poll() is None] + [child]
        return child

    def call(self, *command, cwd=ROOT, timeout=60.0):
        """Run a command on the machine, and return its exit status and output as text."""
        return finish(self.popen(command, cwd=cwd, **CAPTURED), timeout)

    def drop_arriving(self, rules):
        """Drop the packets that match one of these nftables expressions, also after a reboot."""
        self._drop_rules = list(rules)
        if self.is_on:
            lines = ["add table ip lab", "flush table ip lab"]
            lines.append("add chain ip lab in { type filter hook input priority 0 ; }")
            lines += [f"add rule ip lab in {rule} drop" for rule in self._drop_rules]
            _configure(self.pid, ["nft", "-f", "-"], lines)


class Switch:
    """A network namespace with one bridge for each network. It has NETWORK.254 on each."""

    def __init__(self, networks):
        self._networks = list(enumerate(NETWORKS[:networks]))
        self._holder = _hold(["unshare", "--net", "sh", "-c", "echo up; read -r _"])
        self.pid = self._holder.pid
        lines = ["link set lo up"]
        for index, network in self._networks:
            lines.append(f"link add br{index} up address 02:00:00:00:0{index}:fe type bridge")
            lines.append(f"address add {network}.254/24 dev br{index}")
        _configure(self.pid, ["ip", "-batch", "-"], lines)

    def inside(self, *command):
        """Return `command` wrapped so that it runs on the switch's networks, as a client does."""
        return ["nsenter", "-t", str(self.pid), "--net", *command]

    def plug(self, machine):
        ports, devices = [], ["link set lo up"]
        for index, network in self._networks:
            device = f"eth{index} address 02:00:00:00:0{index}:{machine.number:02x}"
            port = f"{machine.name}{index} up master br{index}"
            ports.append(f"link add {port} type veth peer name {device} netns {machine.pid}")
            devices.append(f"address add {network}.{machine.number}/24 dev eth{index}")
            devices.append(f"link set eth{index} up")
        _configure(self.pid, ["ip", "-batch", "-"], ports)
        _configure(machine.pid, ["ip", "-batch", "-"], devices)

    def set_mtu(self, machine, network, mtu):
        index = NETWORKS.index(network)
        _configure(self.pid, ["ip", "-batch", "-"], [f"link set {machine.name}{index} mtu {mtu}"])
        _configure(machine.pid, ["ip", "-batch", "-"], [f"link set eth{index} mtu {mtu}"])

    def unplug(self, machine):
        lines = [f"link set {machine.name}{index} down" for index, _ in self._networks]
        lines += [f"link delete {machine.name}{index}" for index, _ in self._networks]
        _configure(self.pid, ["ip", "-batch", "-"], lines)

    def end(self):
        self._holder.communicate(timeout=STOP_DEADLINE_S)


def _hold(command):
    """Start a process that holds namespaces until its standard input ends."""
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    holder = subprocess.Popen(command, start_new_session=True, **pipes)
    said = holder.stdout.readline()
    assert said == b"up\n", f"{command[:2]} did not come up: {said!r}"
    return holder


def _configure(pid, tool, lines):
    text = "\n".join(lines) + "\n"
    subprocess.run(["nsenter", "-t", str(pid), "--net", *tool], input=text, text=True, check=True)


@contextlib.contextmanager
def _children_in(pid):
    """Let the children that this thread starts meanwhile join the process tree of `pid`."""
    libc = ctypes.CDLL(None, use_errno=True)

    def enter(path):
        with open(path, "rb") as namespace:
            if libc.setns(namespace.fileno(), CLONE_NEWPID) != 0:
                raise OSError(ctypes.get_errno(), f"setns {path}")

    enter(f"/proc/{pid}/ns/pid")
    try:
        yield
    finally:
        enter("/proc/self/ns/pid")


def _pid_namespaces(pid):
    """Return the inodes of a process's PID namespace and of those around it, up to ours."""
    fds = [os.open(f"/proc/{pid}/ns/pid", os.O_RDONLY)]
    try:
        with contextlib.suppress(PermissionError):
            while True:
                fds.append(fcntl.ioctl(fds[-1], NS_GET_PARENT))
        return [os.fstat(fd).st_ino for fd in fds]
    finally:
        for fd in fds:
            os.close(fd)


def _signal(pid, number):
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, number)
