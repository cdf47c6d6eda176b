"""Restoring a backup onto a volume, and a standby that follows another volume's backups."""

import contextlib
import json
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from repl.api.commands import RestoreBegin, RestoreFinish, RestoreWrite, SnapshotDelete
from tests.e2e.snapshots import steps
from tests.e2e.snapshots.steps import SIZE_BYTES, read, write
from tests.support import libnbd
from tests.support.daemon import MIB, VolumeSpec, wait_for
from tests.support.failing_disk import FailingDisk
from tests.support.pair import Pair

VOLUMES = (VolumeSpec("r0", SIZE_BYTES), VolumeSpec("far", SIZE_BYTES // 2))


class Site:
    """A pair with a store."""

    def __init__(self, pair, folder):
        self.pair, self.alpha, self.beta = pair, pair.alpha, pair.beta
        self.path = folder / "store"
        self.store = [str(self.path), "--key-file", str(folder / "key")]
        self.run("init", *self.store)

    def run(self, *words, node=None):
        return json.loads((node or self.alpha).ctl_ok("--json", "backup", *words))

    def code(self, *words, node=None):
        done = (node or self.alpha).ctl("--json", "backup", *words)
        return json.loads(done.stdout)["error"]["code"]

    def back_up(self, volume="r0", node=None):
        return self.run("create", volume, *self.store, node=node)

    def wait_holds(self, node, backup_id):
        def holds():
            return (node.volume("far")["standby"] or {}).get("backup") == backup_id

        wait_for(holds, what=f"the standby on {node.name} holds {backup_id}")


@pytest.fixture
def site(tmp_path):
    with Pair.make(VOLUMES) as pair:
        pair.start_in_sync(primary=pair.alpha)
        pair.wait_in_sync("far")
        pair.alpha.promote("far")
        yield Site(pair, tmp_path)


def test_a_restore_writes_what_differs_onto_both_replicas_and_can_be_undone(site):
    alpha, beta = site.pair.nodes
    good = write(alpha, (0, 6 * MIB), (9 * MIB + 8192, 4096))
    restore = ("restore", *site.store, site.back_up()["id"], "--volume")
    present = write(alpha, (MIB + 7, 100), (12 * MIB, 4096))
    assert alpha.ctl("backup", *restore, "r0").returncode == 7
    assert site.code(*restore, "far", "--confirm", "far") == "RESTORE_TOO_LARGE"
    assert site.code(*restore, "r0", "--confirm", "r0", node=beta) == "NOT_PRIMARY"
    with steps.connected(alpha):
        assert site.code(*restore, "r0", "--confirm", "r0") == "ROLLBACK_CLIENTS"
    assert read(alpha, "r0") == present

    done = site.run(*restore, "r0", "--confirm", "r0")
    assert done["written_bytes"] == 2 * MIB
    assert [node.backing().read_bytes() for node in (alpha, beta)] == [good] * 2
    steps.assert_on_both(site.pair, {done["undo"]: present})
    assert site.back_up()["read_bytes"] == 0
    steps.roll_back(alpha, done["undo"])
    assert read(alpha, "r0") == present


@pytest.mark.slow
def test_a_standby_follows_through_a_grow_a_switch_and_a_restart_and_comes_home(site):
    alpha, beta = site.pair.nodes
    first = write(alpha, (0, 3 * MIB), (9 * MIB, 4096))
    follow = ("follow", *site.store, "r0", "far", "--every", "1s")
    assert site.code(*follow) == "NO_SUCH_BACKUP"
    site.back_up()
    site.run(*follow)
    assert [read(node, "far") for node in (alpha, beta)] == [first] * 2
    assert alpha.ctl("status").returncode == beta.ctl("status").returncode == 0

    with steps.connected(alpha, "far") as reader:
        assert reader.is_read_only()
        reader.set_strict_mode(0)
        with pytest.raises(libnbd.load().Error):
            reader.pwrite(b"x" * 4096, 0)
        second = write(alpha, (MIB, 4096))
        site.wait_holds(alpha, site.back_up()["id"])
        assert reader.pread(3 * MIB, 0) == first[: 3 * MIB]
    assert read(alpha, "far") == second
    restore = ("restore", *site.store, site.back_up()["id"], "--volume", "far", "--confirm", "far")
    assert site.code(*restore) == site.code("create", "far", *site.store) == "IS_STANDBY"
    site.wait_holds(beta, restore[-5])
    served = SnapshotDelete(name=f"restored-{restore[-5]}")
    assert steps.code_of(beta, served, "far") == "SNAPSHOT_IN_USE"

    alpha.ctl_ok("switch", "far")
    beta.stop()
    beta.start()
    site.pair.wait_in_sync("far")
    alpha.ctl_ok("volume", "grow", "r0", "20MiB")
    third = write(alpha, (17 * MIB, MIB))
    site.wait_holds(alpha, site.back_up()["id"])
    wait_for(lambda: len(steps.holders(beta, "far")) == 1, what="older backups' snapshots are gone")
    assert read(alpha, "far") == third

    # A store that is away degrades the standby, and keeps it from being activated unasked.
    site.path.rename(site.path.with_name("away"))
    problem = wait_for(lambda: beta.volume("far")["standby"]["problem"], what="an update fails")
    assert problem["code"] == site.code("activate", "far", node=beta) == "NO_SUCH_STORE"
    assert beta.volume("far")["health"]["level"] == "degraded"
    site.run("activate", "far", "--as-is", node=beta)
    site.path.with_name("away").rename(site.path)
    assert site.code("update", "far", node=beta) == "NOT_STANDBY"

    # The way home.
    write(alpha, (0, 4096))
    newest = write(beta, (5 * MIB, 4096), volume="far")
    assert site.back_up("far", beta)["read_bytes"] == MIB
    home = ("follow", *site.store, "far", "r0")
    assert alpha.ctl("backup", *home).returncode == 7
    assert site.run(*home, "--confirm", "r0")["written_bytes"] == MIB + 4096
    newest = write(beta, (6 * MIB, 4096), volume="far")
    last_id = site.back_up("far", beta)["id"]
    assert site.run("activate", "r0")["id"] == last_id
    assert read(alpha, "r0") == newest
    write(alpha, (0, 4096))
    site.pair.assert_copies_equal()


@pytest.mark.slow
def test_a_standby_refuses_no_client_at_the_end_of_an_update(site):
    versions = [write(site.alpha, (0, 4096))]
    site.back_up()
    site.run("follow", *site.store, "r0", "far", "--every", "24h")
    has_ended = threading.Event()

    def read_on(node):
        while not has_ended.is_set():
            with steps.connected(node, "far") as reader:
                assert reader.pread(4096, 0) in [each[:4096] for each in versions]

    with ThreadPoolExecutor() as pool:
        readers = [pool.submit(read_on, node) for node in site.pair.nodes]
        try:
            for _ in range(3):
                versions.append(write(site.alpha, (0, 4096)))
                site.back_up()
                site.run("update", "far")
        finally:
            has_ended.set()
    for each in readers:
        each.result()


@pytest.mark.slow
@pytest.mark.parametrize("is_erased", [False, True])
def test_follow_names_the_snapshots_that_it_deletes(site, is_erased):
    follow = ("follow", *site.store, "r0", "far", "--every", "24h")
    site.back_up()
    steps.restore_by_hand(site.alpha, "far", "earlier")
    if is_erased:
        steps.erase(site.alpha, "far")
    assert "restored-earlier" in site.alpha.ctl("backup", *follow).stderr


@pytest.mark.slow
def test_follow_refuses_if_an_operators_snapshot_has_the_name_that_it_would_serve(site):
    former = write(site.alpha, (0, 4096), volume="far")
    steps.create(site.alpha, f"restored-{site.back_up()['id']}", "far")
    assert site.code("follow", *site.store, "r0", "far", "--confirm=far") == "SNAPSHOT_EXISTS"
    assert read(site.alpha, "far")[: len(former)] == former


@pytest.mark.slow
def test_a_standby_is_not_served_from_an_operators_snapshot(site):
    alpha = site.alpha
    steps.create(alpha, "restored-earlier", "far")
    steps.restore_by_hand(alpha, "far", "earlier", '{"backup": "earlier", "store": "/absent"}')
    with pytest.raises(libnbd.load().Error):
        read(alpha, "far")
    assert not any(read(alpha, "far@restored-earlier"))
    assert steps.code_of(alpha, SnapshotDelete(name="restored-earlier"), "far") is None


@pytest.mark.slow
def test_a_restore_that_is_out_of_turn_or_lacks_room_changes_nothing(site):
    alpha, nbd = site.alpha, libnbd.load()
    content = write(alpha, (0, MIB))
    for misstep, code in (
        (lambda ticket: RestoreWrite(ticket=ticket + 1), "RESTORE_INTERRUPTED"),
        (lambda ticket: RestoreFinish(ticket=ticket, backup="x"), "RESTORE_INTERRUPTED"),
        (lambda ticket: RestoreWrite(ticket=ticket, replaced_bytes=1 << 50), "SNAPSHOT_FAILED"),
    ):
        begun = steps.run(alpha, RestoreBegin())
        with steps.connected(alpha, begun["export"]) as writer:
            with pytest.raises(nbd.Error), steps.connected(alpha, begun["export"]):
                pass
            assert steps.code_of(alpha, misstep(begun["ticket"])) == code
            with pytest.raises(nbd.Error):
                writer.pwrite(b"x" * 4096, 0)
        assert read(alpha, "r0") == content

    # An update that has looked at the standby before its activation.
    site.back_up()
    seen = json.dumps(site.run("follow", *site.store, "r0", "far")["standby"])
    begun = steps.run(alpha, RestoreBegin(standby=seen), "far")
    with steps.connected(alpha, begun["export"]) as writer:
        steps.run(alpha, RestoreWrite(ticket=begun["ticket"]), "far")
        writer.pwrite(b"x" * 4096, 0)
        site.run("activate", "far", "--as-is")
        with pytest.raises(nbd.Error):
            writer.pwrite(b"x" * 4096, 0)
    assert steps.code_of(alpha, RestoreBegin(standby=seen), "far") == "NOT_STANDBY"
    assert read(alpha, "far") == content


@pytest.mark.slow
def test_a_restore_heals_a_volume_whose_rollback_is_stuck(site):
    alpha = site.alpha
    good = write(alpha, (0, 4 * MIB))
    restore = ("restore", *site.store, site.back_up()["id"], "--volume", "r0", "--confirm", "r0")
    begun = steps.run(alpha, RestoreBegin())
    with steps.connected(alpha, begun["export"]) as writer:
        steps.run(alpha, RestoreWrite(ticket=begun["ticket"]))
        writer.pwrite(b"x" * 4 * MIB, 0)
        for node in site.pair.nodes:
            wait_for(lambda: node.backing().read_bytes() != good, what="it is written")  # noqa: B023
            steps.spoil(node, good[MIB:])
    alpha.wait_volume(lambda volume: volume["snapshots"]["rollback"]["problem"], "is stuck")

    # Another one that fails must not make the mixture pass for whole.
    begun = steps.run(alpha, RestoreBegin())
    with steps.connected(alpha, begun["export"]):
        steps.run(alpha, RestoreWrite(ticket=begun["ticket"]))
    alpha.wait_volume(lambda volume: volume["snapshots"]["rollback"]["problem"], "is still stuck")
    site.run(*restore)
    assert read(alpha, "r0") == good
    site.pair.assert_copies_equal()


@pytest.mark.slow
@pytest.mark.parametrize("victim", ["command", "primary", "store"])
def test_an_interrupted_restore_is_undone_before_a_client_is_served(victim, tmp_path):
    with Pair.make(VOLUMES[:1]) as pair, contextlib.ExitStack() as stack:
        alpha, beta = pair.nodes
        disk = stack.enter_context(FailingDisk.make(beta.folder / "disk"))
        stack.callback(beta.clean_up)
        beta.disk_folder = disk.mount
        beta.write_config()
        pair.start_in_sync(primary=alpha)
        site = Site(pair, tmp_path)
        old = write(alpha, (0, SIZE_BYTES))
        backup_id = site.back_up()["id"]
        present = write(alpha, (0, SIZE_BYTES))
        if victim == "store":
            max(site.path.glob("chunks/*/*"), key=_age_of_chunk).write_bytes(b"rotten")
        else:
            disk.slow_down("write", 0.1)
        command = [sys.executable, "-m", "repl.cli.main", "--socket", str(alpha.control), "backup"]
        command += ["restore", *site.store, backup_id, "--volume", "r0", "--confirm", "r0"]
        with subprocess.Popen(command, cwd=alpha.root) as process:
            stack.callback(process.kill)
            if victim != "store":
                alpha.wait_volume(lambda _: alpha.backing().read_bytes() != present, "has begun")
                (process if victim == "command" else alpha).kill()
                assert alpha.backing().read_bytes() not in (old, present)
            disk.heal()
            assert process.wait(60) != 0
        if victim == "store":
            alpha.wait_volume(lambda v: v["nbd"]["bytes_written"] > 2 * SIZE_BYTES, "had begun")
        if victim == "primary":
            beta.wait_alone()
            beta.promote("r0", "--peer-dead", "alpha")
            alpha.start()
        assert read(beta if victim == "primary" else alpha, "r0") == present
        pair.wait_in_sync()
        pair.assert_copies_equal()


def _age_of_chunk(path):
    """A key by which a chunk of data that was stored last comes last."""
    return path.stat().st_size > MIB // 2, path.stat().st_mtime_ns
