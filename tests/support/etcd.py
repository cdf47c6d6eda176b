"""Real etcd voters on loopback, in clear text, for a `Pair` with automatic failover.

with Voters.make() as voters, Pair.make() as pair:
    voters.serve(pair)
    pair.start()
"""

import contextlib
import json
import shutil
import subprocess
import tempfile
import urllib.request
from pathlib import Path

from tests.support.daemon import PORTS, ROOT, wait_for
from tests.support.pair import is_in_sync
from tests.support.patience import PATIENCE

ETCD = ROOT / ".cache/etcd/etcd"


class Voters:
    """Three or five voters, numbered from 0."""

    def __init__(self, folder, count=3):
        self.folder = folder
        self.numbers = range(count)
        self.endpoints = [f"http://127.0.0.1:{PORTS.take()}" for _ in self.numbers]
        self.peer_urls = [f"http://127.0.0.1:{PORTS.take()}" for _ in self.numbers]
        self._processes = {}

    @classmethod
    @contextlib.contextmanager
    def make(cls, count=3):
        """Start the voters without waiting for them; kill them at the end."""
        with tempfile.TemporaryDirectory(prefix="repl-etcd-") as folder:
            voters = cls(Path(folder), count)
            try:
                voters.start()
                yield voters
            finally:
                voters.kill()

    def serve(self, pair, lease_s=0.5):
        """Write the pair's configurations with these voters as the arbiter."""
        for node in pair.nodes:
            node.failover = self.options(lease_s)
            node.write_config()

    def options(self, lease_s=0.5):
        """Return the lines of a `[failover]` table."""
        lease_s *= PATIENCE
        return ('engine = "etcd"', f"endpoints = {self.endpoints}", f"lease_s = {lease_s}")

    def start(self, *numbers):
        """Start these voters, or all, unless they run."""
        for number in set(numbers or self.numbers) - set(self._processes):
            client, peer = self.endpoints[number], self.peer_urls[number]
            with open(self.folder / f"v{number}.log", "ab") as log:
                self._processes[number] = subprocess.Popen(
                    [
                        *(ETCD, *self._identity(number), f"--listen-peer-urls={peer}"),
                        *(f"--listen-client-urls={client}", f"--advertise-client-urls={client}"),
                        *("--heartbeat-interval=50", "--election-timeout=500"),
                    ],
                    stdout=log,
                    stderr=log,
                )

    def _identity(self, number):
        return [
            *(f"--name=v{number}", f"--data-dir={self.folder}/v{number}"),
            f"--initial-advertise-peer-urls={self.peer_urls[number]}",
            "--initial-cluster=" + ",".join(f"v{n}={url}" for n, url in enumerate(self.peer_urls)),
        ]

    def etcdctl(self, *arguments, check=True):
        """Run `etcdctl` against the first voter, and return whether it succeeded."""
        command = [ETCD.with_name("etcdctl"), f"--endpoints={self.endpoints[0]}", *arguments]
        return not subprocess.run(command, check=check, capture_output=True).returncode

    def database_bytes(self):
        """Return the first voter's `dbSize`."""
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(f"{self.endpoints[0]}/v3/maintenance/status", b"{}") as answer:
            return int(json.load(answer)["dbSize"])

    def kill(self, *numbers):
        for number in set(numbers or self.numbers) & set(self._processes):
            process = self._processes.pop(number)
            process.kill()
            process.wait()

    def send_signal(self, signal_number, *numbers):
        for number in set(numbers or self.numbers) & set(self._processes):
            self._processes[number].send_signal(signal_number)

    def wipe(self, snapshot=None):
        """Start all voters again without their data, or with that of `etcdctl snapshot save`."""
        self.kill()
        for number in self.numbers:
            shutil.rmtree(self.folder / f"v{number}", ignore_errors=True)
            if snapshot is not None:
                self.etcdctl("snapshot", "restore", snapshot, *self._identity(number))
        self.start()


def enabling_authentication(password):
    """Return the `etcdctl` commands after which only the user `repl` may use `/repl/`."""
    return [
        ("user", "add", "root:unused"),
        ("user", "grant-role", "root", "root"),
        ("user", "add", f"repl:{password}"),
        ("role", "add", "repl"),
        ("role", "grant-permission", "repl", "--prefix", "readwrite", "/repl/"),
        ("user", "grant-role", "repl", "repl"),
        ("auth", "enable"),
    ]


def wait_ready(pair):
    """Wait until the pair is in sync and a failover would work; return the node that serves."""

    def primary():
        volumes = [node.volume() for node in pair.nodes]
        for volume in volumes:
            assert not volume["problem"], volume["problem"]
            assert is_in_sync(volume), volume["peers"]
            assert not volume["failover"]["blockers"], volume["failover"]["blockers"]
        return next((n for n, v in zip(pair.nodes, volumes, strict=True) if v["serving"]), None)

    return wait_for(primary, what="a failover would work")


def pause_failover(node):
    node.ctl_ok("failover", "pause", "r0")


def resume_failover(node):
    """Resume it as soon as the node can use etcd, which takes a moment after a restart."""
    wait_for(lambda: node.ctl_ok("failover", "resume", "r0") is not None, what="failover resumes")
