"""The backups of a volume that mounts another, whose primary is on another machine."""

import json
import time
from pathlib import Path

import pytest

from repl.api.client import Client
from repl.api.commands import SnapshotCreate
from repl.attach.host.thawing import marker_of
from repl.config.constants import CONTROL_DEFAULT
from tests.e2e.services.test_groups import DEADLINE_S, Service
from tests.support.daemon import wait_for
from tests.support.lab_cluster import ClusterLab
from tests.torture.snapshots import in_background

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


@pytest.fixture(scope="module")
def service(tmp_path_factory):
    """beta runs the service, and gamma is the primary of `wal`."""
    table = f'[stores.nas]\nurl = "{tmp_path_factory.mktemp("store")}"\n'
    with ClusterLab.make(
        node_count=3, lease_s=3, cluster={"commands": "/etc/repl/commands"}
    ) as lab:
        service = Service(lab)
        service.set_up()
        for node in lab.nodes:
            node.machine.write_file("/etc/repl/conf.d/stores.toml", table)
            node.ctl_ok("config", "reload")
        service.alpha.ctl_ok("backup", "init", "nas", "--no-key")
        service.alpha.ctl_ok("switch", "data", "--to", "beta")
        service.alpha.ctl_ok("switch", "wal", "--to", "gamma")
        service.commit_on(service.beta)
        yield service


def ask(node, *words):
    done = node.ctl("--json", *words)
    assert done.returncode == 0, done.stdout
    return json.loads(done.stdout)


def test_a_joint_snapshot_freezes_both_mounts(service):
    assert ask(service.alpha, "snapshot", "create", "data,wal")["frozen"]


@pytest.mark.parametrize("names", ["data", "wal,data"])
def test_a_backup_by_hand_covers_the_mounted_volume(service, names):
    made = ask(service.gamma, "backup", "create", names, "nas")
    assert [each["volume"] for each in (made, *made["others"])] == ["data", "wal"]


def test_the_same_schedule_on_both_volumes_makes_only_sets(service):
    def backups():
        return ask(service.alpha, "backup", "list", "nas")["backups"]

    before = len(backups())
    for volume in ("data", "wal"):
        service.alpha.ctl_ok("set", volume, "backup.store=nas", "backup.every=3s")
    wait_for(lambda: len(backups()) >= before + 6, DEADLINE_S, "three periods have passed")
    for volume in ("wal", "data"):
        service.alpha.ctl_ok("set", volume, "backup=")
    assert all(each["set_id"] for each in backups())


def test_the_preview_of_a_weaker_keep_names_the_backups_of_both_volumes(service):
    older, _ = (ask(service.beta, "backup", "create", "data", "nas") for _ in range(2))
    schedule = ("backup.store=nas", "backup.every=1h", "backup.keep={ last = 1 }")
    preview = json.dumps(ask(service.beta, "set", "data", *schedule, "--dry-run"))
    assert older["id"] in preview and older["others"][0]["id"] in preview


def test_a_running_service_goes_back_to_a_set(service):
    made = ask(service.beta, "backup", "create", "data", "nas")
    service.beta.machine.call("rm", "/srv/db/rows", "/srv/wal/rows")
    service.beta.ctl_ok("services", "stop", "data")
    for node, backup in ((service.beta, made), (service.gamma, *made["others"])):
        name = backup["volume"]
        ask(node, "backup", "restore", "nas", backup["id"], "--volume", name, "--confirm", name)
    service.beta.ctl_ok("services", "start", "data")
    service.commit_on(service.beta)


def test_both_mounts_thaw_if_the_coordinator_dies_during_the_freeze(service):
    """The coordinator is the primary of `wal` too. This test ends that machine, so it is last."""
    gamma = service.gamma.machine
    client = Client(f"/proc/{gamma.pid}/root{CONTROL_DEFAULT}")
    run = Path(f"/proc/{service.beta.machine.pid}/root{CONTROL_DEFAULT}").parent
    service.wait_ready()
    taking = in_background(lambda: client.run(SnapshotCreate(name="cut", together="data"), "wal"))
    while not all(marker_of(run, each).exists() for each in ("data", "wal")):
        assert not taking.done(), "the freeze was not seen"
        time.sleep(0.001)
    gamma.end()
    service.commit_on(service.beta)
