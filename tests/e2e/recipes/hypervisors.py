"""A cluster whose nodes have the hook for libvirt, and optionally Debian's libvirt itself.

Set-up unpacks libvirt into .cache, and each node lays it over its own view of /usr. So its daemon,
accounts and files exist only inside the node's namespaces.
"""

import contextlib
from xml.etree import ElementTree

from tests.e2e.readme_blocks import MACHINES, NODES, steps_in
from tests.e2e.recipes.cluster import EXAMPLES
from tests.e2e.site import blank_site
from tests.support.daemon import ROOT, wait_for
from tests.support.patience import PATIENCE

HOOK = "/etc/libvirt/hooks/qemu.d/repl"
LIBVIRT = ROOT / ".cache/libvirt"
COMMAND_DEADLINE_S = 120.0 * PATIENCE

INIT_CLUSTER = "replctl cluster init c alpha=10.0.0.1 beta=10.0.0.2 witness=10.0.0.3"
JOIN_CLUSTER = """
replctl cluster join c/alpha.tgz
ssh 10.0.0.2 replctl cluster join - <c/beta.tgz
ssh 10.0.0.3 replctl cluster join - <c/witness.tgz
"""
#: What dpkg would do, except that it defines no network. It runs after each boot.
INSTALL_LIBVIRT = f"""
packages={LIBVIRT}/root
[ -d $packages ] || {{ echo "$packages is missing: run deploy/setup/setup.sh release"; exit 1; }}
for part in bin sbin lib libexec share; do
    mount -t overlay -o ro,lowerdir=$packages/usr/$part:/usr/$part libvirt /usr/$part
done
# libvirt would leave a cache and control groups on the real machine.
mount -t tmpfs -o mode=755 none /var/cache
for point in $(findmnt --noheadings --raw --output TARGET --types cgroup,cgroup2,hugetlbfs); do
    umount --lazy $point
done
if [ ! -e /var/lib/libvirt ]; then
    rm -rf /etc/libvirt/qemu
    for group in libvirt:64201 libvirt-qemu:64202; do
        grep -q "^${{group%:*}}:" /etc/group || echo "${{group%:*}}:x:${{group#*:}}:" >>/etc/group
    done
    id libvirt-qemu || echo libvirt-qemu:*:64202:64202::/var/lib/libvirt:/bin/false >>/etc/passwd
    install -d /var/lib/libvirt/boot /var/log/libvirt/qemu
    install -d -o libvirt-qemu -g libvirt-qemu /var/lib/libvirt/qemu
    # Without socket activation, the daemon must not exit when it is idle.
    echo 'LIBVIRTD_ARGS=""' >/etc/default/libvirtd
    # The nodes are copies of one machine, and libvirt migrates no guest to the same host.
    echo "host_uuid = \\"$(cat /proc/sys/kernel/random/uuid)\\"" >/etc/libvirt/libvirtd.conf
    echo 'stdio_handler = "file"' >/etc/libvirt/qemu.conf
fi
"""


class Hypervisors:
    """The nodes alpha and beta of a cluster with etcd, and optionally its witness as a third."""

    def __init__(self, site, has_libvirt):
        self.site = site
        self._has_libvirt = has_libvirt

    @classmethod
    @contextlib.contextmanager
    def make(cls, *, libvirt, three_nodes=False):
        with blank_site() as site:
            site.run("alpha", f"{INIT_CLUSTER} --three-nodes" if three_nodes else INIT_CLUSTER)
            site.run("alpha", JOIN_CLUSTER)
            # As with the package, a daemon finds `replctl` on systemd's PATH.
            (site.folder / "sbin/replctl").symlink_to(site.folder / "venv/replctl")
            hosts = cls(site, libvirt)
            for name in MACHINES if three_nodes else NODES:
                for other in site.machines.values():
                    site.run(name, f"echo {other.address} {other.name} >>/etc/hosts")
                site.run(name, f"install -D {ROOT}/deploy/libvirt/repl {HOOK}")
                hosts._start_libvirt(name)
            yield hosts

    def _start_libvirt(self, name):
        if self._has_libvirt:
            self.site.run(name, INSTALL_LIBVIRT)
            self.site.run(name, "systemctl start libvirtd")

    def boot(self, name):
        self.site.boot(name)
        self._start_libvirt(name)

    def follow(self, page, heading):
        """Run the commands of a section, each on the node that the page names."""
        for step in steps_in(page, heading):
            self.site.run(step.node, step.text)

    def call(self, name, script):
        """Run a shell command on a node, and return its exit status and output."""
        machine = self.site.machines[name]
        command = ("env", "PATH=/usr/local/sbin:/usr/sbin:/usr/bin", "sh", "-c", script)
        return machine.call(*command, cwd=machine.folder, timeout=COMMAND_DEADLINE_S)

    def output(self, name, script):
        """Return the output of a shell command that must succeed."""
        done = self.call(name, script)
        assert done.returncode == 0, f"{script}: {done.stderr}"
        return done.stdout.strip()

    def refusal(self, name, script):
        """Return the error message of a shell command that must fail."""
        done = self.call(name, script)
        assert done.returncode != 0, f"{script} has succeeded"
        return done.stderr

    def status(self, volume):
        """Return the volume's status on its primary."""

        def of_primary():
            for name in NODES:
                if self.site.machines[name].is_on:
                    for each in self.site.status(name)["volumes"]:
                        if each["name"] == volume and each["serving"]:
                            return each | {"node": name}
            return None

        return wait_for(of_primary, what=f"a node serves {volume}")

    def holders(self, volume):
        status = self.status(volume)
        return [hold["node"] for hold in (status["holder"], status["second_holder"]) if hold]

    def devices(self, name):
        """Return the volumes that the node has attached."""
        return self.output(name, "[ ! -d /run/repl/devices ] || ls /run/repl/devices").split()

    def make_primary(self, volume, name):
        self.site.wait_ready()
        if self.status(volume)["node"] != name:
            self.site.run(name, f"replctl switch {volume} --to {name}")
            self.site.wait_ready()

    def backing(self, name, volume):
        (path,) = (self.site.machines[name].folder / "srv/repl").glob(f"{volume}*.img")
        return path

    def cut_off(self, name):
        """Lose all packets between this machine and the others, until `mend`."""
        for machine in self.site.machines.values():
            senders = "10.0.0.0/24" if machine.name == name else self.site.machines[name].address
            machine.drop_arriving([f"iifname eth0 ip saddr {senders}"])

    def mend(self):
        for machine in self.site.machines.values():
            machine.drop_arriving([])


def example_domain():
    """Return the recipe's domain, for a machine without KVM."""
    domain = ElementTree.parse(EXAMPLES / "virtual-machine/domain.xml").getroot()
    domain.set("type", "qemu")
    domain.find("memory").set("unit", "MiB")
    domain.find("memory").text = "64"
    return domain


def add_disk(domain, volume, target, bus="virtio"):
    disk = f"""<disk type="block" device="disk">
        <driver name="qemu" type="raw" cache="none"/>
        <source dev="/run/repl/devices/{volume}"/>
        <target dev="{target}" bus="{bus}"/>
    </disk>"""
    domain.find("devices").append(ElementTree.fromstring(disk))
