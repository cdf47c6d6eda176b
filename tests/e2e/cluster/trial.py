"""A cluster from `replctl cluster`, with real etcd and real daemons, on loopback.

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
import urllib.request

from repl.api.client import Client
from repl.messages.errors import ReplError
from tests.support.cluster import done, loopback_addresses
from tests.support.daemon import STOP_DEADLINE_S, process_group_members, wait_for
from tests.support.voter_unit import unit_command

NAMES = ("alpha", "beta", "witness")
ADDED = ("gamma", "delta")
DATA = b"written before the loss"


class Trial:
    """A cluster on loopback."""

    def __init__(self, folder):
        self.folder, self.directory = folder, folder / "cluster"
        *self.addresses, self.spare_address, self.fifth_address = loopback_addresses(5)
        self._processes, self._commands = {}, {}
        #: Whether the voters start through their unit's command, as under systemd.
        self.uses_voter_unit = False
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
        command = self._commands[name, program]
        if program == "voter" and self.uses_voter_unit:
            command = unit_command(command[-1], self.folder / name / "run/repl-voter")
        with (self.folder / f"{name}-{program}.log").open("ab") as log:
            self._processes[name, program] = subprocess.Popen(
                command, stdout=log, stderr=log, start_new_session=True
            )

    def start_advised(self, name, advice):
        """Start the voter with the command at the end of this advice."""
        self._commands[name, "voter"] = shlex.split(advice.rpartition(":  ")[2])[:-1]
        self.start(name, "voter")

    def wait_exit(self, name, program):
        status = self._processes[name, program].wait(STOP_DEADLINE_S)
        del self._processes[name, program]
        return status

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
        """Make a linearizable read at one voter, and return the answer's header."""
        context = ssl.create_default_context(cafile=self.directory / "voters/ca.crt")
        if certificate:
            context.load_cert_chain(
                *(self.directory / f"{certificate}.{e}" for e in ("crt", "key"))
            )
        opener = urllib.request.build_opener(
            urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context)
        )
        with opener.open(f"https://{address}:7791/v3/kv/range", b'{"key": "AA=="}', 2) as answer:
            return json.load(answer)["header"]

    def wait_voters(self, addresses):
        wait_for(lambda: all(self.post(each) for each in addresses), what="the voters answer")

    def client(self, name):
        return Client(str(self.folder / name / "run/repl/repld.sock"))

    def volume(self, name):
        return self.status(name)["volumes"][0]

    def status(self, name):
        try:
            return self.client(name).status()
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
