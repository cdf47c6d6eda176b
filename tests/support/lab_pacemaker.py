"""A real Corosync and Pacemaker cluster with fencing: alpha and beta run `repld`, a witness votes.

    with PacemakerLab.make() as lab:
        lab.start()                       # returns when a failover would work
        first = lab.wait_ready()
        with lab.writing() as writers:
            writers.wait_served_by(first)
            lab.power_off(first)
            writers.wait_served_by(lab.other(first))
            lab.boot(first)
        lab.assert_promises_kept()

The machines have the project's agents as `ocf:repl:*`, and `replctl` on the PATH. On each node,
`SOCKET` leads to the daemon. A fenced machine stays off until the test boots it.
"""

import contextlib
import os
import shutil
import subprocess
import sys
import threading
import time
from pathlib import Path
from xml.etree import ElementTree

from tests.support import lab_fence_agent
from tests.support.daemon import ROOT, wait_for
from tests.support.lab import NAMES, VOLUME, BaseLab
from tests.support.lab_power_switch import PowerSwitch

SOCKET = Path("/run/repl/repld.sock")
#: Corosync's default. It holds on a machine that runs other tests too.
TOKEN_S = 3.0
#: As in `deploy/systemd/repld.service`.
RESTART_PAUSE_S = 0.5

EXAMPLE = ROOT / "deploy/pacemaker/example.crm"
NOT_ON_WITNESS = "location {0}-not-on-witness {0} resource-discovery=never -inf: witness\n"

COROSYNC_CONF = """
totem {{
    version: 2
    cluster_name: lab
    token: {token_ms}
    token_coefficient: 0
}}
quorum {{
    provider: corosync_votequorum
    two_node: {two_node}
}}
logging {{
    to_syslog: no
    to_stderr: yes
    timestamp: hires
}}
nodelist {{
{nodes}}}
"""
COROSYNC_NODE = """    node {{
        name: {0.name}
        nodeid: {0.number}
        ring0_addr: {0.address}
    }}
"""
#: Pacemaker waits `dc-deadtime` before its first election, 20 s by default.
FIRST_CIB = """
<cib validate-with="pacemaker-3.9" admin_epoch="0" epoch="1" num_updates="0">
  <configuration>
    <crm_config>
      <cluster_property_set id="cib-bootstrap-options">
        <nvpair id="deadtime" name="dc-deadtime" value="2s"/>
        <nvpair id="fencing" name="stonith-enabled" value="{fencing}"/>
      </cluster_property_set>
    </crm_config>
    <nodes/>
    <resources>
      <primitive id="power" class="stonith" type="fence_lab">
        <instance_attributes id="power-options">
          <nvpair id="power-socket" name="socket" value="{socket}"/>
          <nvpair id="power-hosts" name="pcmk_host_list" value="{names}"/>
        </instance_attributes>
      </primitive>
    </resources>
    <constraints/>
  </configuration>
  <status/>
</cib>
"""


class PacemakerLab(BaseLab):
    """Two or three machines under Pacemaker."""

    power_switch: PowerSwitch

    @classmethod
    @contextlib.contextmanager
    def make(
        cls,
        volumes=(VOLUME,),
        timeouts=None,
        *,
        failover=(),
        witness=True,
        fencing=True,
        token_s=TOKEN_S,
        separate_networks=False,
        failing_disks=False,
    ):
        """Boot the machines and write the configurations. No daemon runs yet.

        failover: further lines for the `[failover]` table. The last two options are `Lab.make`'s.
        """
        with cls._make(
            volumes,
            timeouts,
            names=NAMES if witness else NAMES[:2],
            separate_networks=separate_networks,
            failing_disks=failing_disks,
            packages=True,
        ) as lab:
            lab._power = threading.RLock()
            lab.power_switch = PowerSwitch(lab.folder / "power.sock", lab.power_off)
            with lab.power_switch.serving():
                for machine in lab.machines.values():
                    _install_agents(machine.folder / "usr")
                lab._set_up(('engine = "pacemaker"', *failover))
                for machine in lab.machines.values():
                    lab._configure_cluster(machine, token_s, fencing)
                yield lab

    def _configure_cluster(self, machine, token_s, fencing):
        nodes = "".join(map(COROSYNC_NODE.format, self.machines.values()))
        corosync_conf = COROSYNC_CONF.format(
            token_ms=round(token_s * 1000), two_node=int(self.witness is None), nodes=nodes
        )
        machine.write_file("/etc/corosync/corosync.conf", corosync_conf)
        path = "/var/lib/pacemaker/cib/cib.xml"
        cib = FIRST_CIB.format(
            fencing=str(fencing).lower(),
            socket=self.power_switch.path,
            names=" ".join(self.machines),
        )
        machine.write_file(path, cib.lstrip())
        self.run("chown", "hacluster:haclient", path, on=machine)

    # Starting.

    def start(self, resources=None):
        """Start everything, and wait until every volume could fail over.

        resources: the text for `configure`, in place of `volume_resources`.
        """
        self.start_cluster()
        self.configure(self.volume_resources() if resources is None else resources)
        for volume in self.alpha.volumes:
            self.wait_ready(volume.name)

    def start_cluster(self, *, daemons=True):
        """Start `repld`, Corosync and Pacemaker, with no resource but the power switch."""
        machines = self.machines.values()
        for machine in machines:
            self._on_booted(machine)
        if daemons:
            super().start()
        # Pacemaker would fence a machine that joins late.
        for machine in machines:
            self._wait_members(machine, len(machines))
        for machine in machines:
            self._spawn(machine, "pacemakerd")
        wait_for(lambda: self.online() == set(self.machines), what="all machines are online")

    def volume_resources(self):
        """Return a promotable clone VOLUME-clone for each volume, as in the manual's example."""
        clone, _ = EXAMPLE.read_text().split("primitive r0-fs ")
        text = ""
        for volume in self.alpha.volumes:
            text += clone.replace("r0", volume.name)
            text += NOT_ON_WITNESS.format(f"{volume.name}-clone") if self.witness else ""
        return text

    def boot(self, *machines):
        """Boot the machines, and start Pacemaker when their daemons answer."""
        machines = [self.machine(each) for each in machines]
        with self._power:
            super().boot(*machines)
            for machine in machines:
                self._wait_members(machine, len(machines))
            for machine in machines:
                self._spawn(machine, "pacemakerd")

    def _on_booted(self, machine):
        self._spawn(machine, "corosync", "-f")
        for node in self.nodes:
            if node.machine is machine:
                node.wrapper = self._environment()
                self.run("mkdir", "-p", SOCKET.parent, on=machine)
                self.run("ln", "-s", node.control, SOCKET, on=machine)

    def _wait_members(self, machine, count):
        def members():
            listed = self.run("corosync-cmapctl", "runtime.members", on=machine)
            return listed.count("= joined")

        wait_for(lambda: members() >= count, what=f"{machine.name} sees {count} members")

    def _environment(self):
        return (
            "env",
            f"PATH={Path(sys.executable).parent}:{os.environ['PATH']}:/usr/sbin",
            f"PYTHONPATH={self.alpha.root}",
            "PCMK_logfacility=none",
        )

    def _spawn(self, machine, *command):
        with (machine.folder / f"{command[0]}.log").open("ab") as log:
            streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            machine.popen([*self._environment(), *command], cwd="/", **streams)

    # The operator.

    def run(self, *command, on=None, timeout=60.0):
        """Run a command that must succeed, and return its output.

        on: the machine. By default it is the last one that has power: the witness, if there is one.
        """
        powered = [machine for machine in self.machines.values() if machine.is_on]
        machine = self.machine(on) if on else powered[-1]
        done = machine.call(*self._environment(), *command, timeout=timeout)
        assert done.returncode == 0, f"on {machine.name}: {done}"
        return done.stdout

    def configure(self, text):
        """Add or change resources, constraints and properties, in the syntax of `crm configure`."""
        path = self.folder / "configuration.crm"
        path.write_text(text)
        self.run("crm", "configure", "load", "update", path)

    def state(self, on=None):
        """Return the XML of `crm_mon`."""
        return ElementTree.fromstring(self.run("crm_mon", "--output-as=xml", on=on))

    def online(self, on=None):
        nodes = self.state(on).findall("nodes/node[@online='true'][@pending='false']")
        return {node.get("name") for node in nodes}

    def roles(self, resource, on=None):
        """Return the resource's role, such as Started or Promoted, by the names of its machines."""
        return {
            node.get("name"): instance.get("role")
            for instance in self.state(on).iterfind(f"resources//resource[@id='{resource}']")
            for node in instance.iterfind("node")
        }

    def failures(self, on=None):
        """Return the failed actions, as the attributes that `crm_mon` gives each."""
        return [failure.attrib for failure in self.state(on).iterfind("failures/failure")]

    def wait_role(self, resource, role="Started", among=None):
        """Wait until the resource has the role on one of the nodes, and return that node."""

        def holder():
            roles = self.roles(resource)
            return next((n for n in among or self.nodes if roles.get(n.name) == role), None)

        return wait_for(holder, what=f"{resource} is {role}")

    def wait_idle(self, on=None):
        """Wait until Pacemaker has nothing left to do."""

        def is_idle():
            leader = self.state(on).find("summary/current_dc").get("name")
            return leader and "S_IDLE" in self.run("crmadmin", "--status", leader, on=on)

        wait_for(is_idle, what="Pacemaker is idle")

    def wait_ready(self, volume="r0"):
        """Also wait until Pacemaker is idle."""
        super().wait_ready(volume)
        self.wait_idle()
        return super().wait_ready(volume)

    # Faults.

    def power_off(self, *machines):
        """Cut the power of those machines that still have it."""
        with self._power:
            super().power_off(*(each for each in machines if self.machine(each).is_on))

    def wait_fenced(self, machine):
        name = self.machine(machine).name
        wait_for(lambda: name in self.power_switch.fenced, what=f"{name} is fenced")

    def crash_daemon(self, node):
        """Kill `repld` with its workers, and start it again as systemd would."""
        node.kill()
        time.sleep(RESTART_PAUSE_S)
        node.start()

    def print_logs(self):
        super().print_logs()
        for machine in self.machines.values():
            path = machine.folder / "var/log/pacemaker/pacemaker.log"
            lines = path.read_text(errors="replace").splitlines() if path.exists() else []
            levels = ("notice:", "warning:", "error:", "crit:")
            notable = [line for line in lines if any(level in line for level in levels)]
            print(f"--- end of Pacemaker's log on {machine.name}", *notable[-80:], sep="\n")


def _install_agents(usr):
    provider = usr / "lib/ocf/resource.d/repl"
    provider.mkdir(parents=True)
    for agent in ROOT.glob("deploy/pacemaker/*"):
        if agent.is_file() and os.access(agent, os.X_OK):
            shutil.copy(agent, provider)
    (usr / "sbin").mkdir()
    shutil.copyfile(lab_fence_agent.__file__, usr / "sbin/fence_lab")
    (usr / "sbin/fence_lab").chmod(0o755)
