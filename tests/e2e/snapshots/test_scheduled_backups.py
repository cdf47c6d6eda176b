"""Scheduled backups, and backups that a primary passes on, on good days and bad ones."""

import contextlib
import json
import os
import shutil
import signal
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest

from repl.api.commands import Disconnect, Reload
from repl.backup.store.directory import Directory
from repl.backup.store.keys import make_key, read_key
from repl.backup.store.store import Store
from repl.backup.upkeep import retention
from repl.config.retention import KeepHistory
from tests.backup.scene import back_up
from tests.e2e.snapshots import steps
from tests.e2e.snapshots.test_backups import backup
from tests.support import minio
from tests.support.daemon import MIB, PORTS, VolumeSpec, wait_for
from tests.support.pair import Pair
from tests.support.released import RELEASE_0_2, released_tree
from tests.support.small_disk import small_disk

slow = pytest.mark.slow
#: No period ends during a test, except once in a year.
RARELY = 'every = "366d"\n'
SLOWLY = RARELY + 'rate_limit = "1MiB/s"\n'


def new_store(pair, path=None):
    make_key(pair.folder / "key")
    return Store.init(Directory(path or pair.folder / "store"), read_key(pair.folder / "key"))


def write_schedule(node, schedule="", **store):
    """Give the node's file the store `far`, and these lines as the schedule of r0."""
    keys = {"url": "../store", "key_file": "../key"} | store
    lines = "".join(f'{key} = "{value}"\n' for key, value in keys.items())
    table = f'[volumes.r0.backup]\nstore = "far"\n{schedule}' if schedule else ""
    node.write_config(f"{node.config_text()}\n[stores.far]\n{lines}{table}")


def configure(node, schedule="", **store):
    """Reload the node with that store and schedule, and return the result."""
    write_schedule(node, schedule, **store)
    return steps.run(node, Reload(), "")


def schedule(pair, lines, **store):
    for node in (pair.beta, pair.alpha):
        configure(node, lines, **store)


def begin_slowly(pair):
    """Have alpha pass a slow backup on. Without a store, beta cannot begin one by itself first."""
    for node in pair.nodes:
        configure(node, RARELY, url="../absent")
    shown(pair.alpha, lambda found: found["failure"])
    schedule(pair, SLOWLY)


def shown(node, condition):
    found = node.wait_volume(lambda v: v["backup"] and condition(v["backup"]), "shows the backup")
    return found["backup"]


def is_done(found):
    return found["last_id"] and not found["running"] and not found["failure"]


def is_reading(found):
    return found["running"] and found["running"]["done_bytes"]


def children(node):
    """Return the command line of each child that works on this node's backups, by its id."""
    found = {}
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        with contextlib.suppress(OSError):
            words = path.read_text()
            if "repl.node.job\0" in words and words.endswith(f"\0{node.groups[-1]}\0"):
                found[int(path.parent.name)] = words
    return found


def ids(store):
    return [each.id for each in store.manifests(pytest.fail)]


def test_the_secondary_backs_up_in_each_period_and_prunes(served):
    store = new_store(served)
    # A first rule would wait for a day.
    key = retention.key_of(store, "r0", served.alpha.volume()["line"]["root"])
    retention.save(store, key, KeepHistory({"last": 1}, []))
    for node in served.nodes:
        node.stop()
        write_schedule(node, 'every = "2s"\nkeep = { last = 1 }')
    served.start_in_sync(primary=served.alpha)
    content = steps.write(served.alpha, (0, MIB))
    wait_for(lambda: len(served.beta.events("BACKUP_PUBLISHED")) >= 2)
    first = served.beta.events("BACKUP_PUBLISHED")[0]["id"]
    wait_for(lambda: first not in ids(store))
    for node in served.nodes:
        configure(node, RARELY)
    wait_for(lambda: not any(map(children, served.nodes)))
    for node in served.nodes:
        shown(node, lambda found: is_done(found) and found["last_id"] == ids(store)[0])
    backup(served.alpha, "restore", "far", ids(store)[0], served.folder / "image")
    assert (served.folder / "image").read_bytes() == content


@slow
def test_a_period_gets_one_backup_despite_a_switch_and_restarts(served):
    store = new_store(served)
    schedule(served, RARELY)
    last_id = shown(served.alpha, is_done)["last_id"]
    served.alpha.ctl_ok("switch", "r0")
    for node in served.nodes:
        node.stop()
    served.start()
    for node in served.nodes:
        assert shown(node, is_done)["last_id"] == last_id
    assert ids(store) == [last_id]


@slow
@pytest.mark.parametrize("fault", ["primary dies", "secondary dies", "link is cut", "switch"])
def test_a_fault_during_a_backup_leaves_one_in_each_line(served, fault):
    alpha, beta, store = served.alpha, served.beta, new_store(served)
    content = steps.write(alpha, (0, 8 * MIB))
    begin_slowly(served)
    assert shown(alpha, is_reading)["running"]["node"] == "beta"
    (pid,) = children(beta)
    assert os.getpriority(os.PRIO_PROCESS, pid) > os.getpriority(os.PRIO_PROCESS, 0)
    if fault == "primary dies":
        alpha.kill()
        beta.wait_alone()
        beta.promote("r0", "--peer-dead", "alpha")
        alpha.start()
    elif fault == "secondary dies":
        beta.kill()
        wait_for(lambda: not children(beta), what="the child dies with its daemon")
        beta.start()
    elif fault == "switch":
        alpha.ctl_ok("switch", "r0")
    else:
        steps.run(alpha, Disconnect())
    for node in served.nodes:
        shown(node, is_done)
    wait_for(lambda: not any(map(children, served.nodes)))
    # The forced promotion begins a line, which gets a backup of its own.
    lines = [each.line for each in store.manifests(pytest.fail)]
    assert len(lines) == len(set(lines)) <= (2 if fault == "primary dies" else 1)
    backup(alpha, "restore", "far", "latest", served.folder / "image")
    assert (served.folder / "image").read_bytes() == content


@slow
def test_a_killed_process_is_replaced_on_the_primary_and_then_retried(served):
    store = new_store(served)
    steps.write(served.alpha, (0, 6 * MIB))
    begin_slowly(served)
    for node in (served.beta, served.alpha):
        shown(node, lambda found: is_reading(found) and found["running"]["node"] == node.name)  # noqa: B023
        os.kill(*children(node), signal.SIGKILL)
    assert [shown(served.alpha, is_done)["last_id"]] == ids(store)
    for code in ("BACKUP_TAKEN_OVER", "BACKUP_FAILED"):
        assert served.alpha.events(code)[-1]["error"] == "BACKUP_INTERRUPTED"
    wait_for(lambda: steps.holders(served.alpha) == {})


@slow
def test_a_bad_store_degrades_both_nodes_until_it_is_mended(served):
    disk = served.mounts.enter_context(small_disk(served.folder / "disk"))
    new_store(served, disk / "store")
    (disk / "filler").write_bytes(bytes(30 * MIB))
    make_key(served.folder / "wrong")
    steps.write(served.alpha, (0, 4 * MIB))
    for code, keys in {
        "NO_SUCH_STORE": {},
        "BACKUP_WRONG_KEY": {"url": disk / "store", "key_file": "../wrong"},
        "STORE_FULL": {"url": disk / "store"},
    }.items():
        schedule(served, RARELY, **keys)
        for node in served.nodes:
            shown(node, lambda found: found["failure"] and found["failure"]["code"] == code)  # noqa: B023
            done = node.ctl("status", "--check")
            assert (done.returncode, node.volume()["health"]["cause"]) == (10, "backup")
    (disk / "filler").unlink()
    configure(served.beta, RARELY, url=disk / "store", key_file="../wrong")
    for node in served.nodes:
        shown(node, is_done)
        assert node.volume()["health"]["level"] == "ok"
    assert len(served.alpha.events("BACKUP_PUBLISHED")) == 1


@slow
def test_a_primary_passes_a_backup_on_only_to_the_same_store(served):
    alpha, beta, store = served.alpha, served.beta, new_store(served)
    steps.write(alpha, (0, 4 * MIB))
    new_store(served, served.folder / "other")
    shutil.copytree(served.folder / "store", served.folder / "copy")
    configure(alpha)
    for url, node in {
        "absent": "alpha",
        "other": "alpha",
        "copy": "alpha",
        "store": "beta",
    }.items():
        configure(beta, url=f"../{url}")
        done = backup(alpha, "create", "r0", "far")
        assert (url, done["node"], done["id"]) == (url, node, ids(store)[0])
    assert shown(alpha, lambda found: found["last_id"] == done["id"])["store"] is None

    words = ["backup", "create", "r0", "far", "--full", "--rate", "10KiB/s"]
    command = [sys.executable, "-m", "repl.cli.main", "--socket", str(alpha.control), *words]
    for number, status in ((signal.SIGINT, 130), (signal.SIGKILL, -9)):
        with subprocess.Popen(command, stderr=subprocess.PIPE, cwd=alpha.root) as process:
            try:
                assert process.stderr.readline()  # its progress
                assert children(beta)
                process.send_signal(number)
                assert process.wait(30) == status
            finally:
                process.kill()
        wait_for(lambda: not children(beta) and not steps.holders(alpha))
    assert len(ids(store)) == 4


@slow
def test_no_secret_is_shown_when_s3_works_refuses_or_is_unreachable(served):
    alpha, seen = served.alpha, []
    file = served.folder / "credentials"
    keys = {"url": f"s3://{minio.BUCKET}/far", "credentials_file": file}
    steps.write(alpha, (0, 3 * MIB))

    def fails(code, lines, prefix):
        file.write_text(lines)
        schedule(served, RARELY, **keys | {"url": f"s3://{minio.BUCKET}/{prefix}"})
        alpha.wait_volume(
            lambda v: (v["backup"]["failure"] or {}).get("code") == code, code, deadline_s=400
        )
        seen.extend(json.dumps(node.status()) for node in served.nodes)

    with minio.running(served.folder):
        good = file.read_text()
        configure(alpha, **keys)
        backup(alpha, "init", "far")
        schedule(served, SLOWLY, **keys)
        shown(alpha, is_reading)
        seen += children(served.beta).values()
        shown(alpha, is_done)
        fails("STORE_DENIED", good.replace(minio.SECRET, f"{minio.SECRET}x"), "denied")
        fails("STORE_CREDENTIALS", good.replace("//", f"//user:{minio.SECRET}@"), "password")
    closed = minio.credentials(PORTS.take())
    fails("STORE_FAILED", "".join(f"{key}={value}\n" for key, value in closed.items()), "away")

    text = alpha.config_path.read_text().replace("s3://", f"s3://user:a/{minio.SECRET}@")
    alpha.write_config(text)
    seen.append(alpha.ctl("config", "reload").stderr)
    for node in served.nodes:
        node.ctl_ok("report", str(node.folder / "report.tgz"), "--log", str(node.log_path))
        with tarfile.open(node.folder / "report.tgz") as archive:
            seen += [archive.extractfile(each).read().decode() for each in archive if each.isfile()]
        seen += [node.log_text(), node.ctl_ok("events"), json.dumps(node.status())]
    for secret in (minio.SECRET, minio.USER, read_key(served.folder / "key").hex()):
        assert not [each for each in seen if secret in each]


@slow
@pytest.mark.parametrize("old", ["alpha", "beta"])
def test_a_peer_of_release_0_2_keeps_replicating(old):
    with Pair.make((VolumeSpec("r0", steps.SIZE_BYTES),)) as pair:
        getattr(pair, old).root = released_tree(RELEASE_0_2)
        new = pair.other(getattr(pair, old))
        pair.start_in_sync(primary=pair.alpha)
        new_store(pair)
        configure(new, RARELY)
        assert shown(new, lambda found: found["failure"])["failure"]["code"] == "PEER_TOO_OLD"
        refused = new.ctl("--json", "backup", "create", "r0", "far")
        assert json.loads(refused.stdout)["error"]["code"] == "PEER_TOO_OLD"
        steps.write(pair.alpha, (0, MIB))
        pair.wait_in_sync()
        pair.assert_copies_equal()
        for node in pair.nodes:
            assert not node.events("PEER_DISCONNECTED") and "Traceback" not in node.log_text()


@slow
def test_a_blank_volume_is_not_backed_up_beside_another_of_its_name(served):
    store = new_store(served)
    other = back_up(store, "ab")
    schedule(served, RARELY)
    assert (
        shown(served.alpha, lambda found: found["failure"])["failure"]["code"] == "BACKUP_FOREIGN"
    )
    assert ids(store) == [other.id]
    steps.write(served.alpha, (0, MIB))
    assert shown(served.alpha, is_done)["last_id"] != other.id
