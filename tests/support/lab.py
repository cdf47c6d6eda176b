"""Three machines with automatic failover: alpha and beta run `repld`, and all run an etcd voter.

    with Lab.make() as lab:
        lab.start()                       # returns when a failover would work; alpha is primary
        with lab.writing() as writers:
            writers.wait_served_by(lab.alpha)
            lab.power_off(lab.alpha)
            writers.wait_served_by(lab.beta)
            lab.boot(lab.alpha)
        lab.assert_promises_kept()

The control and NBD sockets are files, so a test reaches a node whatever the network does.
"""

import base64
import contextlib
import datetime
import json
import shutil
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path

from repl.system.tls.ca import Authority
from tests.e2e.judging import assert_no_error_reached, assert_promises_kept
from tests.support.daemon import COMMAND_DEADLINE_S, MIB, Node, Place, VolumeSpec, wait_for
from tests.support.etcd import ETCD
from tests.support.failing_disk import FailingDisk
from tests.support.lab_machine import NETWORKS, LabMachine, Switch
from tests.support.ledger import Ledger
from tests.support.ledger_client import LedgerClient, RestingClient
from tests.support.pair import Pair

NAMES = ("alpha", "beta", "witness")
PEER_PORT, VOTER_CLIENT_PORT, VOTER_PEER_PORT = 7789, 7791, 7792
VOLUME = VolumeSpec("r0", 16 * MIB)
BLOCK_BYTES = 4096


def blockers(volume):
    """Return the codes of the failover blockers in a volume's status."""
    return {blocker["code"] for blocker in volume["failover"]["blockers"]}


def is_ready(volume):
    """Return whether a volume's status says that a failover would work."""
    return bool(volume.get("failover")) and not volume["problem"] and not blockers(volume)


@dataclass
class LabNode(Node):
    """A `Node` whose `repld` and `replctl` run on a `LabMachine`."""

    machine: LabMachine | None = None
    disk: FailingDisk | None = None
    #: A command that runs `repld`, such as ("env", "NAME=VALUE").
    wrapper: tuple[str, ...] = ()

    def repld_command(self):
        daemon = [sys.executable, "-m", "repl.node.main", "--config", str(self.config_path)]
        return [*self.wrapper, *daemon]

    def popen(self, command, **options):
        return self.machine.popen(command, **options)

    def ctl(self, *arguments, deadline_s=COMMAND_DEADLINE_S):
        replctl = (sys.executable, "-m", "repl.cli.main", "--socket", self.control)
        return self.machine.call(*replctl, *arguments, cwd=self.root, timeout=deadline_s)

    def worker_pid(self, volume="r0"):
        return self.machine.outside_pid(super().worker_pid(volume))

    def wait_blocker(self, code, volume="r0"):
        return self.wait_volume(
            lambda v: v.get("failover") and code in blockers(v), f"reports {code}", volume
        )


class Voter:
    """The etcd voter of one machine."""

    def __init__(self, machine, machines, certificates):
        self.machine, self._machines, self._certificates = machine, machines, certificates
        self.endpoint = f"https://{machine.address}:{VOTER_CLIENT_PORT}"
        self.data_dir = machine.folder / "voter"
        self.options = ["--heartbeat-interval=50", "--election-timeout=500"]
        self.process = None

    @property
    def is_running(self):
        return self.process is not None and self.process.poll() is None

    def start(self):
        assert not self.is_running, f"the voter of {self.machine.name} runs already"
        name, folder = self.machine.name, self._certificates
        command = [
            *(ETCD, *self._identity(), f"--listen-peer-urls={_peer_url(self.machine)}"),
            *(f"--listen-client-urls={self.endpoint}", f"--advertise-client-urls={self.endpoint}"),
        ]
        for side in ("", "peer-"):
            command += [f"--{side}cert-file={folder}/{name}.crt", f"--{side}client-cert-auth"]
            command += [f"--{side}key-file={folder}/{name}.key"]
            command += [f"--{side}trusted-ca-file={folder}/ca.crt"]
        with (self.machine.folder / "voter.log").open("ab") as log:
            self.process = self.machine.popen(
                [*command, *self.options], stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )

    def _identity(self):
        return [
            *(f"--name={self.machine.name}", f"--data-dir={self.data_dir}"),
            f"--initial-advertise-peer-urls={_peer_url(self.machine)}",
            "--initial-cluster=" + ",".join(f"{m.name}={_peer_url(m)}" for m in self._machines),
        ]

    def kill(self):
        self.process.kill()
        self.process.wait()

    def restore(self, snapshot):
        """Make the data of a wiped voter from a file of `etcdctl snapshot save`."""
        self.etcdctl("snapshot", "restore", str(snapshot), *self._identity())

    def etcdctl(self, *arguments):
        """Run `etcdctl` against this voter, and return its output as JSON."""
        name, folder = self.machine.name, self._certificates
        done = self.machine.call(
            *(ETCD.with_name("etcdctl"), f"--endpoints={self.endpoint}", "--write-out=json"),
            *(f"--cacert={folder}/ca.crt", f"--cert={folder}/{name}.crt"),
            *(f"--key={folder}/{name}.key", *arguments),
        )
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout) if done.stdout.startswith(("{", "[")) else None

    def status(self):
        return self.etcdctl("endpoint", "status")[0]["Status"]

    @property
    def is_leader(self):
        status = self.status()
        return status.get("leader") == status["header"]["member_id"]

    def key(self):
        """Return the key of the only volume's record."""
        (found,) = self.etcdctl("get", "--prefix", "/repl/").get("kvs", ())
        return base64.b64decode(found["key"]).decode()


def _peer_url(machine):
    return f"https://{machine.address}:{VOTER_PEER_PORT}"


class BaseLab(Pair):
    """A `Pair` on machines, whatever decides on a failover.

    Where a method takes a machine, it also takes its node or its name.
    """

    peer_port = PEER_PORT

    @classmethod
    @contextlib.contextmanager
    def _make(cls, volumes, timeouts, *, names, separate_networks, failing_disks, packages):
        """Yield a lab whose machines are off, and whose configurations are not written yet."""
        with contextlib.ExitStack() as stack:
            # Short, because the path of a Unix socket ends at 107 bytes.
            folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="repl-lab-")))
            nodes = [
                LabNode(name, folder / name, volumes, PEER_PORT, timeouts=timeouts or {})
                for name in names[:2]
            ]
            lab = cls(folder, *nodes)
            for node in nodes if failing_disks else ():
                node.disk = stack.enter_context(FailingDisk.make(folder / f"{node.name}-disk"))
                node.disk.remember_syncs()
                node.disk_folder = node.disk.mount
            lab._build(stack, names, 2 if separate_networks else 1, packages)
            try:
                yield lab
            except BaseException:
                lab.print_logs()
                raise

    def _build(self, stack, names, networks, packages):
        self.switch = Switch(networks)
        stack.callback(self.switch.end)
        self.machines = {}
        for number, name in enumerate(names, 1):
            self.machines[name] = machine = LabMachine(
                name, number, self.folder / name, self.switch, packages=packages
            )
            stack.callback(machine.end)
        self.witness = self.machines.get("witness")
        self._replication_network = NETWORKS[networks - 1]
        self._drop_rules = {name: [] for name in names}

    def _set_up(self, failover):
        """Boot the machines, and write the configurations with these lines in `[failover]`."""
        self.failover = failover
        for machine in self.machines.values():
            machine.boot()
        for node in self.nodes:
            node.machine, other = self.machines[node.name], self.other(node)
            address = f"{self._replication_network}.{node.machine.number}"
            node.place = Place(address, node.machine.pid)
            node.peer, other.peer_address = (other.name, PEER_PORT), address
            node.failover = failover
        for node in self.nodes:
            node.write_config()
        self.ledger = Ledger(self.alpha.volumes[0].size_bytes // BLOCK_BYTES, seed=28)

    def print_logs(self):
        for node in self.nodes:
            print(node.log_tail(100))

    def wait_ready(self, volume="r0"):
        """Wait until one node serves and both say that a failover would work; return that node."""
        self.wait_in_sync(volume)
        self.wait_serving(volume)
        for node in self.nodes:
            node.wait_volume(is_ready, "is ready for a failover", volume)
        return self.wait_serving(volume)

    def wait_serving(self, volume="r0", among=None):
        """Wait until one of the nodes serves the volume, and return it."""
        nodes = among or [node for node in self.nodes if node.process is not None]
        return wait_for(
            lambda: next((node for node in nodes if node.volume(volume)["serving"]), None),
            what=f"a node serves {volume}",
        )

    # Faults.

    def machine(self, who):
        return self.machines[getattr(who, "name", who)]

    def power_off(self, *machines):
        """Cut the power of the machines at one moment."""
        machines = [self.machine(each) for each in machines]
        for machine in machines:
            machine.freeze()
        for machine in machines:
            machine.power_off()
        for node in self.nodes:
            if node.machine in machines:
                node.process = None
                if node.disk is not None:
                    node.disk.lose_power()

    def boot(self, *machines):
        """Boot the machines with their daemons, and wait until the daemons answer."""
        machines = [self.machine(each) for each in machines]
        nodes = [node for node in self.nodes if node.machine in machines]
        for machine in machines:
            machine.boot()
            self._on_booted(machine)
        for node in nodes:
            node.start(wait=False)
        for node in nodes:
            node.wait_answering()

    def _on_booted(self, machine):
        """Start what runs on the machine before `repld`."""
        raise NotImplementedError

    def freeze(self, machine):
        self.machine(machine).freeze()

    def thaw(self, machine):
        self.machine(machine).thaw()

    def drop(self, sender, receiver, *, replication_only=False):
        """Lose the packets from one machine to another, until `mend`."""
        sender, receiver = self.machine(sender), self.machine(receiver)
        sources = ", ".join(f"{network}.{sender.number}" for network in NETWORKS)
        ports = [f"tcp {end} {self.peer_port}" for end in ("sport", "dport")]
        rules = self._drop_rules[receiver.name]
        rules += [
            f"ip saddr {{ {sources} }} {port}" for port in (ports if replication_only else [""])
        ]
        receiver.drop_arriving(rules)

    def cut(self, first, second, *, replication_only=False):
        """Lose the packets between two machines in both directions, until `mend`."""
        self.drop(first, second, replication_only=replication_only)
        self.drop(second, first, replication_only=replication_only)

    def cut_replication(self):
        self.cut(self.alpha, self.beta, replication_only=True)

    def isolate(self, machine):
        """Cut a machine off from the others, until `mend`. The switch still reaches it."""
        for other in self.machines.values():
            if other is not self.machine(machine):
                self.cut(machine, other)

    def cut_network(self, network, *, at=None, above_bytes=0):
        """Lose the packets on one of `NETWORKS`, until `mend`.

        at: only those from and to this machine. above_bytes: only those that are larger.
        """
        for name, machine in self.machines.items():
            is_hit = at is None or machine is self.machine(at)
            source = f"{network}.0/24" if is_hit else f"{network}.{self.machine(at).number}"
            rule = f'iifname != "lo" ip saddr {source} meta length > {above_bytes}'
            self._drop_rules[name].append(rule)
            machine.drop_arriving(self._drop_rules[name])

    def use_jumbo_frames(self, network):
        """Give one of `NETWORKS` an MTU of 9000, on each machine until its next boot."""
        for machine in self.machines.values():
            self.switch.set_mtu(machine, network, 9000)

    def mend(self):
        for name, rules in self._drop_rules.items():
            if rules:
                rules.clear()
                self.machines[name].drop_arriving(rules)

    # The client, and the judge.

    @contextlib.contextmanager
    def writing(self, **options):
        """Write to the first volume on whichever node serves it, and keep `self.ledger`.

        `options` are those of `LedgerClient`. At the end no request may be waiting any more.
        """
        share = self.ledger.block_count // len(self.nodes)
        options = {"depth": 4, "zero_every": 17, "flush_every": 50} | options
        with contextlib.ExitStack() as stack:
            clients = {}
            for index, node in enumerate(self.nodes):
                region, uri = (
                    range(index * share, (index + 1) * share),
                    node.uri(node.volumes[0].name),
                )
                seed = self.ledger.last_version + index
                client = RestingClient(
                    self.ledger, uri, seed=seed, region=region, reconnect=True, **options
                )
                clients[node.name] = stack.enter_context(client)
            yield Writers(clients)
        for client in clients.values():
            assert_no_error_reached(client)

    def assert_promises_kept(self):
        """Wait until a failover would work again, judge both replicas, and return the primary."""
        volume = self.alpha.volumes[0].name
        primary = self.wait_ready(volume)
        assert_promises_kept(self, primary, self.ledger, volume)
        for node in self.nodes:
            assert "Traceback" not in node.log_text(), node.log_text()
        return primary


class Lab(BaseLab):
    """Three machines, each with an etcd voter."""

    voters: dict[str, Voter]

    @classmethod
    @contextlib.contextmanager
    def make(
        cls,
        volumes=(VOLUME,),
        timeouts=None,
        *,
        lease_s=1.0,
        separate_networks=False,
        failing_disks=False,
        packages=False,
    ):
        """Boot the machines and write the configurations. No voter or daemon runs yet.

        separate_networks: replicate over eth1, and leave eth0 to etcd and the clients.
        failing_disks: put each node's backings on a `FailingDisk`, `node.disk`. A power cut then
        loses what was not synced.
        packages: give the machines the servers of `lab_packages`.
        """
        with cls._make(
            volumes,
            timeouts,
            names=NAMES,
            separate_networks=separate_networks,
            failing_disks=failing_disks,
            packages=packages,
        ) as lab:
            machines = lab.machines.values()
            lab.certificates = _certify(lab.folder / "voters", machines)
            lab.voters = {each.name: Voter(each, machines, lab.certificates) for each in machines}
            lab._set_up(
                (
                    'engine = "etcd"',
                    f"endpoints = {[voter.endpoint for voter in lab.voters.values()]}",
                    f'certificates = "{lab.certificates}"',
                    f"lease_s = {lease_s}",
                )
            )
            yield lab

    def start(self):
        """Start the voters and the daemons, and wait until every volume could fail over."""
        self.start_voters()
        super().start()
        for volume in self.alpha.volumes:
            self.wait_ready(volume.name)

    def start_voters(self):
        """Start the voters that do not run, on the machines that are on."""
        for voter in self.voters.values():
            if voter.machine.is_on and not voter.is_running:
                voter.start()

    def _on_booted(self, machine):
        self.voters[machine.name].start()

    def make_leader(self, machine):
        """Move etcd's leadership to the machine, whose loss then costs an election."""
        wanted = self.voters[self.machine(machine).name]
        member_id = f"{wanted.status()['header']['member_id']:x}"

        def is_moved():
            for voter in self.voters.values():
                if voter is not wanted and voter.is_leader:
                    voter.etcdctl("move-leader", member_id)
            return wanted.is_leader

        wait_for(is_moved, what=f"{wanted.machine.name} leads etcd")

    def kill_voters(self, *machines):
        """Kill the voters of these machines, or all. `start_voters` brings them back."""
        for name in [self.machine(each).name for each in machines] or NAMES:
            self.voters[name].kill()

    def wipe_voters(self):
        """Kill all voters and delete their data. `start_voters` then founds an empty cluster."""
        self.kill_voters()
        for voter in self.voters.values():
            shutil.rmtree(voter.data_dir)


@dataclass
class Writers:
    """One client on each node, which keeps trying to write.

    Each has its own share of the volume. So if both nodes ever acknowledge, or a takeover loses a
    write, the other node's client does not overwrite the evidence.
    """

    clients: dict[str, LedgerClient]

    def acknowledged(self, node):
        return self.clients[node.name].acknowledged

    def wait_served_by(self, node, writes=30):
        """Wait until the node has acknowledged so many more writes."""
        self.clients[node.name].wait_acknowledged(writes)


def _certify(folder, machines):
    """Give the voters a CA, and each machine a certificate that is valid on a wrong clock too."""
    folder.mkdir()
    since = datetime.datetime.now(datetime.UTC) - datetime.timedelta(days=1)
    authority = Authority.new(since, 30)
    (folder / "ca.crt").write_bytes(authority.pem()[0])
    for machine in machines:
        certificate, key = authority.certify(machine.name, since, 30, [machine.address])
        (folder / f"{machine.name}.crt").write_bytes(certificate)
        (folder / f"{machine.name}.key").write_bytes(key)
    return folder
