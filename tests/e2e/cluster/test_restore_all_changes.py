"""A restored volume changes before `restore --all` enables its services and its schedule."""

import json
import os
from unittest import mock

import pytest

from repl.api.client import Client
from repl.api.commands import Acquire, RestoreFinish
from repl.backup.restoring import apply, onto_volume, restore_all
from repl.backup.store.directory import Directory
from repl.cli.main import main
from tests.backup.scene import back_up_together, new_store
from tests.e2e.cluster.test_backups_of_three import cluster
from tests.e2e.cluster.test_restore_sets import image
from tests.e2e.snapshots import steps
from tests.support.attached import own_mounts
from tests.support.daemon import CAPTURED, ROOT, finish, start, wait_for
from tests.support.immutable import make_removable
from tests.support.listing import ctl, listed

pytestmark = pytest.mark.slow
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root may mount")
RESTORE_ALL = ("backup", "restore", "--all", "far")


@pytest.fixture
def agree_late(monkeypatch):
    """Return what runs `restore --all`, and answers its question after `meanwhile`."""

    def run(node, meanwhile):
        def agree(*_arguments):
            meanwhile()
            return True

        monkeypatch.setattr("repl.cli.commands.restore_all._agrees", agree)
        return main(["--socket", str(node.control), "backup", "restore", "--all", "far"])

    return run


@pytest.mark.parametrize(
    ("command", "kept"),
    [
        ("set data backup.store=far backup.every=1h backup.keep.last=50", 50),
        ("move data --from=alpha", 1),
    ],
    ids=["set", "move"],
)
def test_the_backups_retention_replaces_no_later_one(tmp_path, agree_late, command, kept):
    store = new_store(Directory(tmp_path / "store"), None)
    schedule = {"store": "far", "every": "1h", "keep": {"last": 1}}
    back_up_together(store, settings={"backup": schedule}, data=image("a"), wal=image("b"))
    with cluster(tmp_path / "store") as nodes:
        alpha = nodes["alpha"]
        agree_late(alpha, lambda: ctl(alpha, *command.split()))
        assert listed(alpha, "data")["settings"]["backup"]["keep"] == {"last": kept}


def test_the_backups_retention_replaces_none_that_is_set_while_a_service_starts(tmp_path):
    store = new_store(Directory(tmp_path / "store"), None)
    program, has_begun, may_end = (tmp_path / each for each in ("service", "begun", "may-end"))
    waiting = f"touch {has_begun}; until [ -e {may_end} ]; do sleep 0.1; done"
    program.write_text(f'#!/bin/sh\nif [ "$1" = start ]; then {waiting}; fi\n')
    program.chmod(0o755)
    schedule = {"store": "far", "every": "1h", "keep": {"last": 1}}
    settings = {"start": [f"command:{program}"], "backup": schedule}
    back_up_together(store, settings=settings, data=image("a"))
    with cluster(tmp_path / "store", 2, f'commands = "{tmp_path}"') as nodes:
        alpha = nodes["alpha"]
        replctl = [alpha.python, "-m", "repl.cli.main", "--socket", str(alpha.control)]
        words = ["backup", "restore", "--all", "far", "--enable"]
        command = start([*replctl, *words], cwd=ROOT, **CAPTURED)
        try:
            wait_for(has_begun.exists)
            later = "backup.store=far", "backup.every=1h", "backup.keep.last=50"
            ctl(alpha, "set", "data", *later, "--background")
        finally:
            may_end.touch()
            finish(command, 60)
        assert listed(alpha, "data")["settings"]["backup"]["keep"] == {"last": 50}


@pytest.fixture
def undone(tmp_path):
    """Yield a pair whose volume `data` is blank, and has the bookmark of its restore."""
    store = new_store(Directory(tmp_path / "store"), None)
    back_up_together(store, settings={"snapshot_size": 1 << 30}, data=image("a"))
    with cluster(tmp_path / "store", 2) as nodes:
        alpha = nodes["alpha"]
        # This leaves what a power cut at the very end of a restore did in release 0.5.
        with mock.patch.object(onto_volume, "tidy", side_effect=KeyboardInterrupt):
            main(["--socket", str(alpha.control), *RESTORE_ALL])
        blank = min(steps.holders(alpha, "data"))
        ctl(alpha, "snapshot", "rollback", "data", blank, "--confirm=data")
        for name in steps.holders(alpha, "data"):
            if name.startswith("before-"):
                ctl(alpha, "snapshot", "delete", "data", name)
        yield nodes


def failure_on(node):
    """Run `restore --all`, and return the code with which it fails for its only volume."""
    (volume,) = json.loads(node.ctl("--json", *RESTORE_ALL).stdout)["volumes"]
    return volume["error"] and volume["error"]["code"]


def test_a_volume_whose_restore_was_undone_does_not_pass_for_restored(undone):
    alpha = undone["alpha"]
    refusal = alpha.ctl(*RESTORE_ALL)
    assert refusal.returncode
    advice = refusal.stderr.rpartition("replctl ")[2].split()
    ctl(alpha, *advice[:6], "--confirm=data")
    ctl(alpha, *RESTORE_ALL)
    assert any(steps.read(alpha, "data"))


def test_only_the_primary_tells_whether_a_restore_was_undone(undone):
    alpha, beta = undone
    assert failure_on(beta) == "NOT_PRIMARY"
    ctl(alpha, "failover", "pause", "data")
    ctl(alpha, "demote", "data")
    wait_for(lambda: not listed(beta, "data")["primary"])
    assert failure_on(beta) == "NOT_PRIMARY"
    ctl(alpha, "promote", "data")
    assert failure_on(alpha) == "RESTORE_INTERRUPTED"


def test_an_undone_restore_does_not_pass_under_another_name(undone):
    alpha = undone["alpha"]
    ctl(alpha, "rename", "data", "shop")
    assert failure_on(alpha) == "RESTORE_INTERRUPTED"


def test_an_undone_restore_does_not_pass_while_the_volume_is_held(undone):
    alpha = undone["alpha"]
    Client(str(alpha.control)).run(Acquire(node="beta"), "data")
    wait_for(lambda: not alpha.volume("data")["usage"]["backing_bytes"])
    assert failure_on(alpha) == "RESTORE_INTERRUPTED"


def test_a_restore_that_has_ended_without_its_snapshot_gets_its_settings(tmp_path):
    def without_snapshot(**fields):
        return RestoreFinish(**fields | {"backup": "too-long" * 7})

    store = new_store(Directory(tmp_path / "store"), None)
    back_up_together(store, settings={"snapshots": {"daily": 3}}, data=image("a"))
    with cluster(tmp_path / "store", 2) as nodes:
        alpha = nodes["alpha"]
        with (
            mock.patch.object(apply, "RestoreFinish", without_snapshot),
            mock.patch.object(onto_volume, "tidy", side_effect=KeyboardInterrupt),
        ):
            main(["--socket", str(alpha.control), *RESTORE_ALL])
        assert any(steps.read(alpha, "data"))
        ctl(alpha, *RESTORE_ALL, "--enable")
        assert listed(alpha, "data")["settings"]["snapshots"] == {"daily": 3}


def test_a_held_volume_that_shares_all_its_blocks_is_not_blank():
    client = mock.Mock()
    status = {"holder": {"node": "beta"}, "usage": {"backing_bytes": 0, "shared_bytes": 4096}}
    with mock.patch.object(onto_volume, "require_primary", return_value=status):
        assert not restore_all.is_found_blank(client, "data")


def back_up_service(node, folder):
    """Make two sets of `data` and `wal`, whose files say "older" and "newer". Return the first."""
    ctl(node, "create", "wal", "32MiB", "--mkfs=ext4", "--nodes=alpha,beta")
    ctl(node, "create", "data", "32MiB", "--mkfs=ext4", "--nodes=alpha,beta")
    wal = f'start+={{ service = "mount:{folder}/wal", volume = "wal" }}'
    ctl(node, "set", "data", f"start=mount:{folder}/data", wal)
    for text in ("older", "newer"):
        for name in ("data", "wal"):
            (folder / name / "file").write_text(text)
        ctl(node, "backup", "create", "data,wal", "far")
    ctl(node, "set", "data", "start=")
    backups = ctl(node, "backup", "list", "far")["backups"]
    return min(each["id"] for each in backups if each["volume"] == "wal")


@needs_root
@pytest.mark.parametrize(
    ("commands", "mounted"),
    [
        ([], ["newer", "newer"]),
        (["backup restore far {older} --volume=wal --confirm=wal"], []),
        (["rename wal aside", "create wal 32MiB --mkfs=ext4 --nodes=alpha,beta"], []),
    ],
    ids=["unchanged", "restored", "renamed"],
)
def test_a_service_starts_only_on_the_data_of_its_set(tmp_path, agree_late, commands, mounted):
    store, places = tmp_path / "store", [tmp_path / "data", tmp_path / "wal"]
    with own_mounts():
        with cluster(store, 2) as nodes:
            older = back_up_service(nodes["alpha"], tmp_path)
            make_removable(tmp_path)
        with cluster(store, 2) as nodes:
            alpha = nodes["alpha"]

            def meanwhile():
                for each in commands:
                    ctl(alpha, *each.format(older=older).split())

            try:
                agree_late(alpha, meanwhile)
                files = [each / "file" for each in places if each.is_mount()]
                assert [each.exists() and each.read_text() for each in files] == mounted
            finally:
                ctl(alpha, "set", "data", "start=")
                make_removable(tmp_path)
