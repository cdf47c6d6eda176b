"""Changes to a running cluster, with real etcd and real daemons, on loopback.

The machines are roots in one folder, and run the commands that `cluster join --root` prints.
"""

import contextlib
import json
import os
import shlex
import shutil
import signal
import ssl
import subprocess
import tempfile
import urllib.request
from pathlib import Path

import pytest

from repl.api.client import Client
from repl.api.commands import Promote
from repl.cluster import files, host, membership, voter
from repl.vocabulary.errors import ReplError
from tests.support.cluster import contents, done, install_programs, loopback_addresses, refusal
from tests.support.daemon import STOP_DEADLINE_S, process_group_members, wait_for

pytestmark = pytest.mark.slow

NAMES = ("alpha", "beta", "witness")
ADDED = ("gamma", "delta")
DATA = b"written before the loss"


class Trial:
    """A cluster on loopback."""

    def __init__(self, folder):
        self.folder, self.directory = folder, folder / "cluster"
        *self.addresses, self.spare_address, self.fifth_address = loopback_addresses(5)
        self._processes, self._commands = {}, {}
        self.machines = list(map("=".join, zip(NAMES, self.addresses, strict=True)))
        self.run("init", self.directory, *self.machines, "--volume", "r0=4MiB", "--lease", "1s")

    def run(self, *arguments):
        return done(*arguments)

    def joining(self, name, *options):
        return ("join", self.directory / f"{name}.tgz", "--root", self.folder / name, *options)

    def join(self, name, *options, daemon=True):
        """Join, and start the voter and the daemon unless they run."""
        commands = self.run(*self.joining(name, *options))["commands"]
        for command in commands:
            program = "voter" if command.startswith("sh ") else "daemon"
            self._commands[name, program] = shlex.split(command)[:-1]
            if (name, program) not in self._processes and (daemon or program == "voter"):
                self.start(name, program)

    def start(self, name, program):
        with (self.folder / f"{name}-{program}.log").open("ab") as log:
            self._processes[name, program] = subprocess.Popen(
                self._commands[name, program], stdout=log, stderr=log, start_new_session=True
            )

    def kill(self, name, programs=("voter", "daemon")):
        for program in programs:
            if process := self._processes.pop((name, program), None):
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
                process.wait()
                wait_for(lambda group=process.pid: not process_group_members(group))

    def stop_daemon(self, name):
        process = self._processes.pop((name, "daemon"))
        process.terminate()
        assert process.wait(STOP_DEADLINE_S) == 0

    def lose(self, name):
        self.kill(name)
        shutil.rmtree(self.folder / name)

    def post(self, address, certificate="voters/alpha"):
        """Make a linearizable read at one voter."""
        context = ssl.create_default_context(cafile=self.directory / "voters/ca.crt")
        if certificate:
            context.load_cert_chain(
                *(self.directory / f"{certificate}.{e}" for e in ("crt", "key"))
            )
        opener = urllib.request.build_opener(
            urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context)
        )
        with opener.open(f"https://{address}:7791/v3/kv/range", b'{"key": "AA=="}', 2) as answer:
            return answer.status == 200

    def wait_voters(self, addresses):
        wait_for(lambda: all(self.post(each) for each in addresses), what="the voters answer")

    def client(self, name):
        return Client(str(self.folder / name / "run/repl/repld.sock"))

    def volume(self, name):
        try:
            return self.client(name).status()["volumes"][0]
        except ReplError as error:
            raise AssertionError(error) from error

    def wait_ready(self):
        def is_ready():
            states = [self.volume(name).get("failover") for name in NAMES[:2]]
            assert all(state and not state["blockers"] for state in states), states
            return any(self.volume(name)["serving"] for name in NAMES[:2])

        wait_for(is_ready, what="a failover would work")

    def uri(self, name):
        wait_for(lambda: self.volume(name)["serving"], what=f"{name} serves")
        return f"nbd+unix:///r0?socket={self.folder}/{name}/run/repl/nbd.sock"

    def write(self, name):
        subprocess.run(["nbdcopy", "--flush", "-", self.uri(name)], input=DATA, check=True)

    def has_data(self, name):
        return subprocess.check_output(["nbdcopy", self.uri(name), "-"]).startswith(DATA)


@pytest.fixture
def trial(monkeypatch):
    with tempfile.TemporaryDirectory(prefix="repl-") as name:
        folder = Path(name)
        monkeypatch.setenv("PATH", f"{install_programs(folder / 'bin')}:{os.environ['PATH']}")
        made = Trial(folder)
        try:
            yield made
        finally:
            for machine in (*NAMES, *ADDED):
                made.kill(machine)
            for log in sorted(folder.glob("*.log")):
                print(log.name, *log.read_text().splitlines()[-25:], sep="\n")


def test_status_on_the_witness_reports_its_voter(trial):
    def replctl(*arguments):
        socket = trial.client("witness").socket_path
        command = ["replctl", "--socket", socket, *arguments]
        return subprocess.run(command, capture_output=True, text=True)

    def problem():
        found = json.loads(replctl("--json", "status").stdout)["voter"]["problem"]
        return found and found["code"]

    trial.join("witness")
    assert (problem(), replctl("status", "--check").returncode) == ("VOTER_DOWN", 10)
    trial.join("alpha", daemon=False)
    wait_for(lambda: problem() is None)
    assert replctl("status", "--check").returncode == 0
    trial.kill("witness")
    assert "systemctl start repl-voter" in replctl("status").stdout
    for arguments in (("failover", "status"), ("status", "r0")):
        refused = replctl(*arguments)
        assert refused.returncode == 3 and "alpha" in refused.stderr and "beta" in refused.stderr


def test_lost_witness_needs_a_new_bundle_and_then_votes_again(trial, monkeypatch):
    for name in NAMES:
        trial.join(name, daemon=False)
    trial.wait_voters(trial.addresses)
    for certificate in ("", "nodes/alpha"):
        with pytest.raises(OSError):  # noqa: PT011 - a TLS alert or a reset, whichever comes first
            trial.post(trial.addresses[0], certificate)
    assert refusal("replace", "witness", "--dir", trial.directory) == "CLUSTER_MACHINE_ALIVE"

    trial.lose("witness")
    assert refusal(*trial.joining("witness")) == "CLUSTER_VOTER_LOST"
    done("replace", "witness", "--dir", trial.directory)
    # As after an interruption.
    done("replace", "witness", "--dir", trial.directory)
    with monkeypatch.context() as patch:
        patch.setattr(voter, "ETCD_VERSION_MIN", (3, 0))
        patch.setattr(host, "etcd_version", lambda: (3, 3))
        assert refusal(*trial.joining("witness")) == "CLUSTER_ETCD_TOO_OLD"
    trial.join("witness")
    trial.wait_voters(trial.addresses)
    trial.kill("alpha")
    trial.wait_voters(trial.addresses[1:])


def test_lost_primary_is_replaced_at_a_new_address_and_takes_over(trial):
    for name in NAMES:
        trial.join(name)
    trial.wait_ready()
    trial.write("alpha")
    trial.lose("alpha")
    assert trial.has_data("beta")

    replaced = done("replace", f"alpha={trial.spare_address}", "--dir", trial.directory)
    assert list(replaced["bundles"]) == ["alpha", "beta"]
    trial.join("alpha")
    trial.stop_daemon("beta")
    trial.join("beta", "--overwrite")
    trial.wait_ready()
    trial.kill("beta")
    assert trial.has_data("alpha")


def test_rebuilt_voters_need_no_backup(trial, monkeypatch):
    for name in NAMES:
        trial.join(name)
    trial.wait_ready()
    trial.write("alpha")
    trial.lose("witness")
    trial.kill("beta", ["voter"])
    shutil.rmtree(trial.folder / "beta" / files.VOTER_DATA)
    monkeypatch.setattr(membership, "CHANGE_DEADLINE_S", 0)
    before = contents(trial.directory)
    assert refusal("replace", "witness", "--dir", trial.directory) == "ARBITER_UNREACHABLE"
    assert contents(trial.directory) == before

    done("rebuild", "--dir", trial.directory)
    trial.join("witness")
    trial.join("beta", "--overwrite")
    assert refusal(*trial.joining("alpha", "--overwrite")) == "ADDRESS_IN_USE"
    trial.kill("alpha", ["voter"])
    trial.join("alpha", "--overwrite")
    trial.wait_voters(trial.addresses)
    trial.wait_ready()
    trial.kill("alpha")
    assert trial.has_data("beta")


def test_three_voters_become_five_only_once_they_are_stopped(trial):
    for name in NAMES:
        trial.join(name)
    trial.wait_ready()
    trial.write("alpha")
    addresses = [trial.spare_address, trial.fifth_address]
    for name, address in zip(ADDED, addresses, strict=True):
        done("add", f"{name}={address}", "--dir", trial.directory)
    rebuild = ("rebuild", "--dir", trial.directory, "--voter", "gamma")
    assert refusal(*rebuild) == "USAGE"
    assert refusal(*rebuild, "--voter", "delta") == "CLUSTER_MACHINE_ALIVE"
    for name in NAMES:
        trial.kill(name, ["voter"])
    done(*rebuild, "--voter", "delta")
    for name in ("witness", *ADDED):
        trial.join(name, "--overwrite", daemon=False)
    for name in ("beta", "alpha"):
        trial.stop_daemon(name)
        trial.join(name, "--overwrite")
    trial.wait_voters([*trial.addresses, *addresses])
    trial.wait_ready()
    trial.kill("witness")
    trial.kill("alpha")
    assert trial.has_data("beta")


def test_manual_pair_gets_a_witness_and_keeps_its_data(trial):
    with_witness, trial.directory = trial.directory, trial.folder / "pair"
    done("init", trial.directory, *trial.machines[:2], "--volume", "r0=8MiB")
    for name in NAMES[:2]:
        trial.join(name)
    wait_for(lambda: trial.volume("alpha")["promotable"]["ok"], what="promotable")
    trial.client("alpha").run(Promote(), "r0")
    trial.write("alpha")

    trial.directory = with_witness
    trial.join("witness")
    for name in ("beta", "alpha"):
        trial.stop_daemon(name)
        trial.join(name, "--overwrite")
    trial.wait_ready()
    assert trial.has_data("alpha")
    trial.kill("alpha")
    assert trial.has_data("beta")
