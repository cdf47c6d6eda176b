"""Three machines that release 0.2 has set up are upgraded one at a time, beside a writer."""

import json
import os
import subprocess

import pytest

from repl import __version__
from tests.e2e.cluster.trial import NAMES, Trial
from tests.e2e.judging import assert_no_error_reached
from tests.support.cluster import install_programs
from tests.support.daemon import wait_for
from tests.support.ledger import Ledger
from tests.support.ledger_client import LedgerClient
from tests.support.released import RELEASE_0_2, released_tree

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


class Installed(Trial):
    """Each machine has programs of its own. The cluster directory is on alpha."""

    def replctl(self, name, *arguments):
        programs = self.folder / f"{name}-bin"
        words = ["replctl", "--json", "--socket", self.client(name).socket_path, *arguments]
        environment = os.environ | {"PATH": f"{programs}:{os.environ['PATH']}"}
        done = subprocess.run(words, env=environment, capture_output=True, text=True)
        assert done.returncode == 0, done.stdout + done.stderr
        return json.loads(done.stdout)

    def run(self, *arguments):
        name = arguments[3].name if arguments[0] == "join" else "alpha"
        return self.replctl(name, "cluster", *arguments)

    def restart(self, name, *options):
        """Move the volume away, and restart the daemon. With options, join again meanwhile."""
        self.wait_ready()
        if self.volume(name)["serving"]:
            self.replctl(name, "switch", "r0", "--drop-clients")
        self.stop_daemon(name)
        if options:
            self.join(name, *options)
        else:
            self.start(name, "daemon")
        self.wait_ready()


def test_a_cluster_of_the_last_release_gets_to_the_catalogue_and_loses_no_write(short_folder):
    for name in NAMES:
        install_programs(short_folder / f"{name}-bin", released_tree(RELEASE_0_2))
    trial, ledger = Installed(short_folder), Ledger(1024, seed=3)
    uris = [f"nbd+unix:///r0?socket={short_folder}/{name}/run/repl/nbd.sock" for name in NAMES[:2]]
    try:
        for name in NAMES:
            trial.join(name)
        trial.wait_ready()
        with LedgerClient(ledger, uris, depth=4, flush_every=20, reconnect=True) as client:
            for name in ("beta", "alpha"):
                assert trial.client(name).version()["version"] == "0.2.0"
                install_programs(short_folder / f"{name}-bin")
                trial.restart(name)
                assert trial.client(name).version()["version"] == __version__
                client.wait_acknowledged(200)
            install_programs(short_folder / "witness-bin")
            trial.kill("witness")
            trial.join("witness", "--overwrite")
            for name in ("alpha", "beta"):
                trial.restart(name, "--overwrite")
                client.wait_acknowledged(200)
            wait_for(lambda: trial.replctl("alpha", "import", "r0"))
            trial.replctl("beta", "snapshot", "create", "r0", "upgraded")
            trial.wait_ready()
            primary, other = sorted(NAMES[:2], key=lambda name: not trial.volume(name)["serving"])
            trial.kill(primary)
            uri = trial.uri(other)
            client.wait_acknowledged(200)
        assert_no_error_reached(client)
        subprocess.run(["nbdcopy", uri, short_folder / "image"], check=True)
        ledger.judge_file(short_folder / "image")
    finally:
        for name in NAMES:
            trial.kill(name)
        for log in sorted(short_folder.glob("*.log")):
            print(log.name, *log.read_text().splitlines()[-25:], sep="\n")
