"""`backup create a,b` on real daemons, with the primaries on different nodes."""

import contextlib
import json
import shutil
import threading
from dataclasses import replace

import pytest

from repl.api.client import Client
from repl.api.groups import fork_of
from repl.backup.access import resolve
from repl.backup.taking import run
from repl.backup.taking.primary_client import PrimaryClient
from repl.backup.taking.snapshot import snapshots_of
from repl.messages.errors import Refused
from tests.compat.test_stored_backups import backup_by_release
from tests.e2e.cluster.test_backups_of_three import cluster
from tests.e2e.snapshots import steps
from tests.support.daemon import MIB, VolumeSpec, wait_for
from tests.support.listing import DEADLINE_S, code_of, ctl, wait_healthy
from tests.support.pair import Pair
from tests.support.released import RELEASE_0_5

pytestmark = pytest.mark.slow


@contextlib.contextmanager
def apart(store):
    """Yield a cluster in which alpha serves `data` and gamma `wal`. beta has a replica of both."""
    with cluster(store, 3, f'commands = "{store.parent}"') as nodes:
        for name, primary in (("data", "alpha"), ("wal", "gamma")):
            ctl(nodes[primary], "create", name, "4MiB", f"--nodes={primary},beta")
            assert wait_healthy(nodes[primary], name)["primary"] == primary
        yield nodes


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    with apart(tmp_path_factory.mktemp("sets") / "store") as found:
        yield found


@contextlib.contextmanager
def committing(nodes):
    """Write each number to `wal` and then to `data`. Yield the list of those that both have."""
    committed = [0]
    stop = threading.Event()

    def count():
        with (
            steps.connected(nodes["gamma"], "wal") as wal,
            steps.connected(nodes["alpha"], "data") as data,
        ):
            while not stop.is_set():
                for handle in (wal, data):
                    handle.pwrite(len(committed).to_bytes(8), 0)
                committed.append(len(committed))

    writer = threading.Thread(target=count)
    writer.start()
    try:
        wait_for(lambda: committed[-1], what="the writer runs")
        yield committed
    finally:
        stop.set()
        writer.join()


def back_up(node, store="far"):
    made = ctl(node, "backup", "create", "data,wal", store)
    return made, *made["others"]


def restored(node, backup_id, folder):
    ctl(node, "backup", "restore", "far", backup_id, str(folder / backup_id))
    return (folder / backup_id).read_bytes()


@pytest.mark.parametrize("name", ["alpha", "beta", "gamma"])
def test_the_table_is_never_ahead_of_its_log(nodes, name, tmp_path):
    with committing(nodes) as committed:
        before = committed[-1]
        made = back_up(nodes[name])
    data, wal = (int.from_bytes(restored(nodes[name], it["id"], tmp_path)[:8]) for it in made)
    assert before <= data <= wal <= data + 1


def test_of_a_volume_on_another_node_only_the_changes_are_read(nodes, tmp_path):
    steps.write(nodes["gamma"], (0, 4 * MIB), volume="wal")
    back_up(nodes["alpha"])
    content = steps.write(nodes["gamma"], (MIB, 4096), volume="wal")
    _, wal = back_up(nodes["alpha"])
    assert (wal["node"], wal["read_bytes"]) == ("gamma", MIB)
    assert restored(nodes["alpha"], wal["id"], tmp_path) == content


def test_no_snapshot_is_left(nodes):
    back_up(nodes["alpha"])
    assert not steps.holders(nodes["alpha"], "data") | steps.holders(nodes["gamma"], "wal")


def test_no_snapshot_is_left_after_a_look_at_the_first_extent(nodes):
    """That is how a schedule finds out that a new fork is not blank."""
    steps.write(nodes["gamma"], (0, 4096), volume="wal")
    client = Client(str(nodes["alpha"].control))
    readers = {"data": client, "wal": PrimaryClient(client)}
    with snapshots_of(client, readers, {"data": {}, "wal": {}}, print) as (_, wal):
        assert any(wal.data())
    assert not steps.holders(nodes["gamma"], "wal")


def test_a_schedule_refuses_a_set_after_a_rollback_just_before_its_snapshot(tmp_path, monkeypatch):
    with apart(tmp_path / "store") as nodes:
        client = Client(str(nodes["beta"].control))
        forks = {name: fork_of(client.volume(name)) for name in ("data", "wal")}
        ctl(nodes["gamma"], "snapshot", "create", "wal", "before")

        def after_a_rollback(*arguments):
            ctl(nodes["gamma"], "snapshot", "rollback", "wal", "before", "--confirm", "wal")
            return snapshots_of(*arguments)

        monkeypatch.setattr(run, "snapshots_of", after_a_rollback)
        store = resolve(client, str(tmp_path / "store"), None, None).open("data")
        turn = run.Run(client, "data", store, False, None, lambda *_amounts: None, pytest.fail)
        turn = replace(turn, others=["wal"], is_local=False, forks=forks)
        with pytest.raises(Refused) as caught:
            turn._create(every_s=3600)
        assert caught.value.code == "SERVICES_WAITING"


def test_the_preview_of_a_schedule_names_the_volume_of_each_backup(tmp_path):
    with apart(tmp_path / "store") as nodes:
        alpha = nodes["alpha"]
        for _ in range(3):
            back_up(alpha)
        schedule = 'backup={store="far", every="1h", keep={last=1}}'
        lost = ctl(alpha, "set", "data", schedule, "--dry-run")["preview"]["backups"]
        stored = ctl(alpha, "backup", "list", "far")["backups"]
        volumes = {each["id"]: each["volume"] for each in stored}
        assert {each["volume"] for each in lost} == {"data", "wal"}
        assert all(each["volume"] == volumes[each["id"]] for each in lost)


def test_a_restore_of_one_volume_names_the_other(nodes, tmp_path):
    _, wal = back_up(nodes["beta"])
    reply = ctl(nodes["beta"], "backup", "restore", "far", "data@latest", str(tmp_path / "image"))
    assert [each["id"] for each in reply["others"]] == [wal["id"]]


def test_a_standby_of_a_set_is_refused(nodes):
    back_up(nodes["beta"])
    ctl(nodes["alpha"], "create", "copy", "4MiB", "--nodes=alpha,beta")
    assert code_of(nodes["alpha"], "backup", "follow", "far", "wal", "copy") == "STANDBY_OF_SET"


@pytest.mark.parametrize(("names", "code"), [("data,typo", "NO_SUCH_VOLUME"), ("data,", "USAGE")])
def test_a_wrong_name_backs_nothing_up(nodes, names, code):
    before = ctl(nodes["alpha"], "backup", "list", "far")
    assert code_of(nodes["alpha"], "backup", "create", names, "far") == code
    assert ctl(nodes["alpha"], "backup", "list", "far") == before


def test_release_0_5_checks_prunes_and_restores_a_store_with_sets(nodes, tmp_path):
    store = str(tmp_path / "store")
    backup_by_release(RELEASE_0_5, "init", store, "--no-key")
    back_up(nodes["beta"], store)
    content = steps.write(nodes["gamma"], (0, MIB), volume="wal")
    newest = back_up(nodes["beta"], store)
    backup_by_release(RELEASE_0_5, "prune", store, "--keep-last=1")
    backup_by_release(RELEASE_0_5, "check", store, "--read-data")
    backup_by_release(RELEASE_0_5, "restore", store, "wal@latest", tmp_path / "image")
    assert (tmp_path / "image").read_bytes() == content
    left = ctl(nodes["beta"], "backup", "list", store)["backups"]
    assert {it["id"] for it in left if not it["is_incomplete"]} == {it["id"] for it in newest}


def test_a_pair_without_a_catalogue_makes_a_set_only_on_one_primary(tmp_path):
    with Pair.make((VolumeSpec("data", 4 * MIB), VolumeSpec("wal", 4 * MIB))) as pair:
        pair.start_in_sync(primary=pair.alpha, volumes=("data", "wal"))
        ctl(pair.alpha, "backup", "init", str(tmp_path), "--no-key")
        data, wal = back_up(pair.beta, str(tmp_path))
        assert wal["set_id"] == data["id"]
        ctl(pair.alpha, "switch", "wal", "--to", "beta")
        assert code_of(pair.beta, "backup", "create", "data,wal", str(tmp_path)) == "NOT_PRIMARY"


def test_a_primary_runs_snapshot_after_when_the_coordinator_dies(tmp_path):
    def program(when, script):
        return f"snapshot_{when}={json.dumps([shell, '-c', script])}"

    shell = str(shutil.copy("/bin/sh", tmp_path))
    paused = tmp_path / "paused"
    with apart(tmp_path / "store") as nodes:
        alpha = nodes["alpha"]
        ctl(alpha, "set", "data", program("before", "sleep 5"))
        ctl(alpha, "set", "wal", program("before", f">{paused}"), program("after", f"rm {paused}"))
        command = threading.Thread(target=code_of, args=(alpha, "snapshot", "create", "data,wal"))
        command.start()
        wait_for(paused.exists, DEADLINE_S, "the application is paused")
        alpha.kill()
        command.join()
        wait_for(lambda: not paused.exists(), DEADLINE_S, "the application goes on")
