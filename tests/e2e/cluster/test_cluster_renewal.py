"""Changes to a running cluster, with real etcd and real daemons, on loopback."""

import json
import shutil
import subprocess

import pytest

from repl.api.commands import Promote
from repl.cluster.setup import files, host, membership, voter
from tests.e2e.cluster.trial import ADDED, NAMES
from tests.support.cluster import contents, done, refusal
from tests.support.daemon import wait_for

pytestmark = pytest.mark.slow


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
