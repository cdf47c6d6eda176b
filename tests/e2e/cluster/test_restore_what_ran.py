"""After the loss of a cluster, `restore --all` gives back what was running, with its settings."""

import contextlib
import shlex

import pytest

from repl.api.client import Client
from repl.attach.daemon_volumes import DaemonVolumes
from repl.backup.restoring.apply import Writer
from tests.e2e.cluster.test_restore_all import by_name, cluster, fill, read
from tests.e2e.snapshots import steps
from tests.support.attached import own_mounts
from tests.support.daemon import MIB, wait_for
from tests.support.immutable import make_removable
from tests.support.listing import code_of, ctl, error_of, listed, wait_healthy

pytestmark = pytest.mark.slow

RESTORE_ALL = ("backup", "restore", "--all", "far")


def run_advice(node, advice, exit_status=0):
    """Run the commands with which an advice ends, as a shell would. Return the last result."""
    for command in advice.partition(":  replctl ")[2].split(" && replctl "):
        result = ctl(node, *shlex.split(command), exit_status=exit_status)
    return result


def delete(node, name):
    return ctl(node, "delete", name, "--confirm", name)


def test_a_deleted_volume_comes_back_only_when_it_is_named(tmp_path):
    store = {"url": tmp_path / "store"}
    with cluster(tmp_path, store) as (alpha, nodes):
        ctl(alpha, "backup", "init", "far", "--no-key")
        contents = {name: fill(nodes, name) for name in ("gone", "old-name", "twice")}
        for name in contents:
            delete(alpha, name)
        ctl(alpha, "undelete", "old-name", "--as", "new-name")
        contents["new-name"] = contents.pop("old-name")
        contents["twice"] = fill(nodes, "twice")
    with cluster(tmp_path, store) as (alpha, nodes):
        reply = ctl(alpha, *RESTORE_ALL)
        assert sorted(listed(alpha)) == ["new-name", "twice"]
        deleted = {each["volume"]: each for each in reply["deleted"]}
        assert sorted(deleted) == ["gone", "twice"]
        run_advice(alpha, deleted["gone"]["next"])
        assert {name: read(nodes, name) for name in contents} == contents


def test_a_delete_says_that_the_store_is_away_and_the_store_learns_of_it_later(tmp_path):
    place = tmp_path / "store"
    with cluster(tmp_path, {"url": place}) as (alpha, nodes):
        ctl(alpha, "backup", "init", "far", "--no-key")
        fill(nodes, "db")
        place.rename(tmp_path / "away")
        (note,) = delete(alpha, "db")["notes"]
        assert "far" in note
        (tmp_path / "away").rename(place)
        wait_for(lambda: ctl(alpha, "backup", "list", "far")["backups"][0]["is_deleted"])
        assert ctl(alpha, *RESTORE_ALL)["volumes"] == []


def test_a_delete_says_that_the_store_is_away_although_a_node_is_down(tmp_path):
    place = tmp_path / "store"
    with cluster(tmp_path, {"url": place}) as (alpha, nodes):
        ctl(alpha, "backup", "init", "far", "--no-key")
        fill(nodes, "db", "--nodes=alpha,beta")
        place.rename(tmp_path / "away")
        nodes["beta"].kill()
        error = error_of(alpha, "delete", "db", "--confirm", "db")
        assert error["code"] == "NODE_LAGS"
        assert "The store far may not know" in error["why"]


def test_a_store_that_no_node_names_learns_of_a_deletion_with_the_next_backup(tmp_path):
    other = str(tmp_path / "other")
    with cluster(tmp_path, {"url": tmp_path / "store"}) as (alpha, _nodes):
        ctl(alpha, "backup", "init", other, "--no-key")
        for name in ("gone", "kept"):
            ctl(alpha, "create", name, "4MiB")
        ctl(alpha, "backup", "create", "gone", other)
        delete(alpha, "gone")
        ctl(alpha, "backup", "create", "kept", other)
        assert list(by_name(ctl(alpha, "backup", "restore", "--all", other))) == ["kept"]


def test_a_mount_point_that_two_volumes_claim_goes_to_the_one_that_the_operator_chooses(tmp_path):
    place = tmp_path / "mounted"
    store = {"url": tmp_path / "store"}
    with own_mounts():
        with cluster(tmp_path, store) as (alpha, _nodes):
            ctl(alpha, "backup", "init", "far", "--no-key")
            for name in ("data", "data2"):
                ctl(alpha, "create", name, "16MiB", "--mkfs=ext4", f"--mount={place}")
                (place / "file").write_text(name)
                ctl(alpha, "backup", "create", name, "far")
                ctl(alpha, "set", name, "start=")
            make_removable(tmp_path)
        with cluster(tmp_path, store) as (alpha, _nodes):
            try:
                ctl(alpha, *RESTORE_ALL, "--enable", exit_status=5)
                assert not (place / "file").exists()
                # The second advice must also take the mount point from the first volume.
                for name in ("data", "data2"):
                    found = by_name(ctl(alpha, *RESTORE_ALL, "--enable", exit_status=5))
                    run_advice(alpha, found[name]["problems"][0]["next"])
                    assert (place / "file").read_text() == name
            finally:
                for name in listed(alpha):
                    ctl(alpha, "set", name, "start=")
                make_removable(tmp_path)


def test_settings_are_in_effect_without_a_restart(tmp_path):
    store = {"url": tmp_path / "store"}
    folder = tmp_path / "snapshots"
    folder.mkdir()
    settings = (f"snapshot_dir={folder}", "writers=one", "export=any", "prefer=beta")
    with cluster(tmp_path, store) as (alpha, nodes):
        ctl(alpha, "backup", "init", "far", "--no-key")
        content = fill(nodes, "db", "--nodes=alpha,beta", *settings)
        before = listed(alpha, "db")["settings"]
    with cluster(tmp_path, store) as (alpha, nodes):
        ctl(alpha, *RESTORE_ALL)
        assert listed(alpha, "db")["settings"] == before
        # A `set` names each key that waits for a restart.
        assert ctl(alpha, "set", "db", "writers=one")["notes"] == []
        assert read(nodes, "db") == content


def test_a_volume_keeps_the_settings_that_an_operator_has_given_it_since_its_restore(tmp_path):
    limits = ("snapshot_size=8MiB", "iops_limit=5000", "snapshots.daily=2")
    with cluster(tmp_path, {"url": tmp_path / "store"}) as (alpha, nodes):
        ctl(alpha, "backup", "init", "far", "--no-key")
        for name in ("db", "web"):
            fill(nodes, name, *limits)
        ctl(alpha, "set", "db", "--owner=proxmox/repl/vm-100-disk-0")
        ctl(alpha, "backup", "create", "db", "far")
        for name in ("db", "web"):
            delete(alpha, name)
        ctl(alpha, *RESTORE_ALL, "db")
        ctl(alpha, "set", "db", "snapshot_size=", "iops_limit=", "snapshots=", "--owner=")
        ctl(alpha, "backup", "create", "db", "far")
        ctl(alpha, *RESTORE_ALL, "web", "--enable")
        assert (listed(alpha, "db")["settings"], listed(alpha, "db")["owner"]) == ({}, "")
        assert len(listed(alpha, "web")["settings"]) == len(limits)


def test_a_repeated_run_enables_only_the_volumes_that_no_client_has_written_to(tmp_path):
    store = {"url": tmp_path / "store"}
    schedule = ("backup.store=far", "backup.every=366d", "snapshots.daily=2")
    with cluster(tmp_path, store) as (alpha, nodes):
        ctl(alpha, "backup", "init", "far", "--no-key")
        for name in ("idle", "used"):
            fill(nodes, name, *schedule)
    with cluster(tmp_path, store) as (alpha, nodes):
        ctl(alpha, *RESTORE_ALL)
        steps.write(alpha, (0, 4096), volume="used")
        for name in ("idle", "used"):
            ctl(alpha, "snapshot", "create", name, "later")
        found = by_name(ctl(alpha, *RESTORE_ALL, "--enable"))
        assert "backup" in listed(alpha, "idle")["settings"]
        assert "backup" not in listed(alpha, "used")["settings"]
        assert [word.partition("=")[0] for word in found["used"]["off"]] == ["backup"]


def test_a_volume_that_was_restored_by_hand_keeps_what_a_client_has_zeroed_since(tmp_path):
    store = {"url": tmp_path / "store"}
    with cluster(tmp_path, store) as (alpha, nodes):
        ctl(alpha, "backup", "init", "far", "--no-key")
        fill(nodes, "db")
    with cluster(tmp_path, store) as (alpha, nodes):
        ctl(alpha, "create", "db", "4MiB", "--nodes=alpha,beta")
        ctl(alpha, "backup", "restore", "far", "db@latest", "--volume=db", "--confirm=db")
        address = DaemonVolumes(Client(str(alpha.control))).address("db")
        with contextlib.closing(Writer(address, "db")) as writer:
            writer.send(0, MIB, None)
            writer.drain()
        content = read(nodes, "db")
        ctl(alpha, *RESTORE_ALL, exit_status=5)
        assert read(nodes, "db") == content


def test_a_missing_snapshot_directory_costs_that_setting_and_not_the_data(tmp_path):
    store = {"url": tmp_path / "store"}
    folder = tmp_path / "snapshots"
    folder.mkdir()
    with cluster(tmp_path, store) as (alpha, nodes):
        ctl(alpha, "backup", "init", "far", "--no-key")
        content = fill(nodes, "db", f"snapshot_dir={folder}", "writers=one")
    folder.rename(tmp_path / "lost")
    with cluster(tmp_path, store) as (alpha, nodes):
        found = by_name(ctl(alpha, *RESTORE_ALL, exit_status=5))["db"]
        assert listed(alpha, "db")["settings"] == {"writers": "one"}
        assert read(nodes, "db") == content
        folder.mkdir()
        run_advice(alpha, found["problems"][0]["next"])


def test_backups_succeed_the_restored_one_after_a_move(tmp_path):
    store = {"url": tmp_path / "store"}
    with cluster(tmp_path, store) as (alpha, nodes):
        ctl(alpha, "backup", "init", "far", "--no-key")
        fill(nodes, "db")
    with cluster(tmp_path, store) as (alpha, _nodes):
        ctl(alpha, *RESTORE_ALL)
        (secondary,) = set(wait_healthy(alpha, "db")["nodes"]) - {"alpha"}
        ctl(alpha, "move", "db", "--from", secondary)
        wait_healthy(alpha, "db")
        made = ctl(alpha, "backup", "create", "db", "far")
        assert made["node"] not in ("alpha", secondary)
        restored = ctl(alpha, "backup", "restore", "far", "latest", str(tmp_path / "image"))
        assert restored["id"] == made["id"]


def test_a_service_that_cannot_be_enabled_leaves_the_earlier_ones_running(tmp_path):
    store = {"url": tmp_path / "store"}
    programs = {name: tmp_path / name for name in ("first", "second")}
    for each in programs.values():
        each.write_text("#!/bin/sh\n")
        each.chmod(0o755)
    first = f"command:{programs['first']}"
    lists = {
        "fails": [first, f"command:{programs['second']}"],
        "secret": [first, f"command:{programs['first']} sesame"],
    }
    with cluster(tmp_path, store) as (alpha, nodes):
        ctl(alpha, "backup", "init", "far", "--no-key")
        for name, services in lists.items():
            fill(nodes, name, *(f"start+={each}" for each in services))
    programs["second"].write_text('#!/bin/sh\n[ "$1" = stop ]\n')
    with cluster(tmp_path, store) as (alpha, _nodes):
        found = by_name(ctl(alpha, *RESTORE_ALL, "--enable", exit_status=5))
        for name in lists:
            assert listed(alpha, name)["settings"] == {"start": [first]}
        assert code_of(alpha, "set", "secret", *found["secret"]["off"]) == "USAGE"

        programs["second"].write_text("#!/bin/sh\n")
        for name, services in lists.items():
            run_advice(alpha, found[name]["problems"][0]["next"].replace("[removed]", "sesame"))
            assert listed(alpha, name)["settings"] == {"start": services}
        ctl(alpha, *RESTORE_ALL, "--enable")


def test_a_repeated_run_waits_for_the_service_that_an_interrupted_one_was_starting(tmp_path):
    store = {"url": tmp_path / "store"}
    program = tmp_path / "program"
    program.write_text("#!/bin/sh\n")
    program.chmod(0o755)
    service = f"start+=command:{program}"
    with cluster(tmp_path, store) as (alpha, nodes):
        ctl(alpha, "backup", "init", "far", "--no-key")
        fill(nodes, "db", service)
        ctl(alpha, "delete", "db", "--confirm", "db")
        ctl(alpha, *RESTORE_ALL, "db")
        program.write_text('#!/bin/sh\n[ "$1" = stop ] || { sleep 8; exit 1; }\n')
        ctl(alpha, "set", "db", service, "--background")
        found = by_name(ctl(alpha, *RESTORE_ALL, "db", "--enable", exit_status=5))
        assert "SERVICE_REJECTED" in found["db"]["problems"][0]["why"]
