"""What the cluster knows of a volume stays with that volume, whatever happens to its name."""

import pytest

from tests.e2e.cluster.test_backups_of_three import cluster
from tests.e2e.cluster.test_lost_disks import (
    SCHEDULE,
    backup_ids,
    erase_backings_and_metadata,
    follow,
    lose_both,
    wait_ok,
)
from tests.e2e.snapshots import steps
from tests.support.daemon import MIB, wait_for
from tests.support.listing import (
    cluster_of,
    code_of,
    ctl,
    error_of,
    listed,
    wait_healthy,
    wait_listed,
)

pytestmark = pytest.mark.slow


def create(nodes, name):
    ctl(nodes["alpha"], "create", name, "4MiB", "--nodes", "alpha,beta")


def primary_of(nodes, name):
    return nodes[wait_ok(nodes["alpha"], name)["primary"]]


def write(nodes, name):
    return steps.write(primary_of(nodes, name), (4096, MIB), volume=name)


def read(nodes, name):
    return steps.read(primary_of(nodes, name), name)


def back_up(nodes, name):
    """Change the volume and back it up. Return its content."""
    content = write(nodes, name)
    ctl(primary_of(nodes, name), "backup", "create", name, "far")
    return content


def test_a_standby_that_has_lost_both_disks_comes_back_as_a_standby(tmp_path):
    store = tmp_path / "store"
    started = tmp_path / "started"
    program = tmp_path / "service"
    program.write_text(f'#!/bin/sh\n[ "$1" != start ] || touch {started}\n')
    program.chmod(0o755)
    with cluster(store, 2) as home, cluster(store, 3, f'commands = "{tmp_path}"') as far:
        for site in (home, far):
            create(site, "db")
        back_up(home, "db")
        ctl(primary_of(far, "db"), "backup", "follow", "far", "db", "db")
        ctl(far["alpha"], "set", "db", *SCHEDULE, f"start+=command:{program}")
        lose_both(far, erase_backings_and_metadata)
        follow(far, "backup restore")
        content = back_up(home, "db")
        ctl(primary_of(far, "db"), "backup", "update", "db")
        assert read(far, "db") == content
        assert len(backup_ids(home["alpha"])) == 2
        assert not started.exists()

        # Once it is activated, it comes back as an ordinary volume.
        ctl(primary_of(far, "db"), "backup", "activate", "db")
        wait_for(started.exists, what="the service starts")
        content = back_up(far, "db")
        lose_both(far)
        follow(far, "backup restore")
        assert read(far, "db") == content
        assert code_of(primary_of(far, "db"), "backup", "update", "db") == "NOT_STANDBY"


def test_a_standby_follows_its_renamed_source_and_not_the_namesake(tmp_path):
    with cluster(tmp_path / "store", 2) as nodes:
        for name in ("db", "copy"):
            create(nodes, name)
        back_up(nodes, "db")
        ctl(primary_of(nodes, "copy"), "backup", "follow", "far", "db", "copy")
        ctl(nodes["alpha"], "rename", "db", "shop")
        content = back_up(nodes, "shop")
        create(nodes, "db")
        back_up(nodes, "db")
        ctl(primary_of(nodes, "copy"), "backup", "update", "copy")
        assert read(nodes, "copy") == content


def test_undelete_brings_back_the_volume_that_was_renamed_aside_for_its_former_replica(tmp_path):
    with cluster(tmp_path / "store") as nodes:
        alpha = nodes["alpha"]
        create(nodes, "db")
        write(nodes, "db")
        ctl(alpha, "move", "db", "--from", "beta", "--to", "gamma")
        content = write(nodes, "db")
        ctl(alpha, "rename", "db", "aside")
        ctl(alpha, "undelete", "aside", "--as", "db", "--lose-data")
        assert read(nodes, "db") != content
        ctl(alpha, "delete", "db", "--confirm", "db")
        ctl(alpha, "rename", "aside", "db")
        ctl(alpha, "delete", "db", "--confirm", "db")
        ctl(alpha, "undelete", "db")
        assert read(nodes, "db") == content


def test_a_clone_is_repeated_only_for_the_snapshot_that_it_has_copied(tmp_path):
    with cluster(tmp_path / "store", 2) as nodes:
        alpha = nodes["alpha"]
        create(nodes, "db")
        ctl(alpha, "snapshot", "create", "db", "nightly")
        ctl(alpha, "clone", "db@nightly", "test")
        assert not ctl(alpha, "clone", "db@nightly", "test")["changed"]
        ctl(alpha, "snapshot", "delete", "db", "nightly")
        ctl(alpha, "snapshot", "create", "db", "nightly")
        assert code_of(alpha, "clone", "db@nightly", "test") == "VOLUME_EXISTS"


def test_a_store_that_was_not_told_of_a_deletion_does_not_fill_the_namesake(tmp_path):
    unnamed = str(tmp_path / "unnamed")
    with cluster(tmp_path / "store", 2) as nodes:
        alpha = nodes["alpha"]
        ctl(alpha, "backup", "init", unnamed, "--no-key")
        create(nodes, "db")
        write(nodes, "db")
        ctl(alpha, "backup", "create", "db", unnamed)
        ctl(alpha, "delete", "db", "--confirm", "db")
        create(nodes, "db")
        ctl(alpha, "backup", "restore", "--all", unnamed)
        assert not any(read(nodes, "db"))


def restore_copy(nodes, name, backup_id):
    create(nodes, name)
    words = ("backup", "restore", "far", backup_id, "--volume", name, "--confirm", name)
    ctl(primary_of(nodes, name), *words)


def test_a_restored_copy_does_not_pass_for_the_undeleted_original(tmp_path):
    with cluster(tmp_path / "store", 2) as nodes:
        alpha = nodes["alpha"]
        create(nodes, "db")
        content = back_up(nodes, "db")
        (real_id,) = backup_ids(alpha)
        ctl(alpha, "delete", "db", "--confirm", "db")
        ctl(alpha, "undelete", "db", "--as", "shop")
        restore_copy(nodes, "db", real_id)
        back_up(nodes, "db")
        with cluster(tmp_path / "store", 2) as blank:
            ctl(blank["alpha"], "backup", "restore", "--all", "far")
            assert read(blank, "shop") == content

        ctl(alpha, "delete", "db", "--confirm", "db")
        ctl(alpha, "rename", "shop", "db")
        restore = ("backup", "restore", "far", "db@latest", str(tmp_path / "db.img"))
        assert code_of(alpha, *restore) == "LINES_COMPETE"


@pytest.mark.parametrize(
    "steps",
    [
        [("rename", "db", "shop")],
        [("delete", "db", "--confirm", "db"), ("undelete", "db", "--as", "shop")],
    ],
    ids=["renamed", "undeleted"],
)
def test_restore_all_knows_a_restored_volume_under_another_name(tmp_path, steps):
    restore_all = ("backup", "restore", "--all", "far")
    with cluster(tmp_path / "store", 2) as lost:
        create(lost, "db")
        content = back_up(lost, "db")
    with cluster(tmp_path / "store", 2) as nodes:
        alpha = nodes["alpha"]
        ctl(alpha, *restore_all)
        wait_ok(alpha, "db")
        for words in steps:
            ctl(alpha, *words)
        ctl(alpha, *restore_all)
        assert [each["name"] for each in ctl(alpha, "list")["volumes"]] == ["shop"]
        create(nodes, "db")
        ctl(alpha, *restore_all)
        assert not any(read(nodes, "db"))
        ctl(primary_of(nodes, "db"), *restore_all, *backup_ids(alpha))
        assert read(nodes, "db") == content


def test_two_volumes_with_one_name_are_reported_and_parted_without_a_loss(tmp_path):
    with cluster(tmp_path / "store", 4) as nodes:
        alpha, beta, gamma, delta = nodes
        for node in (gamma, delta):
            node.stop()
        create(nodes, "db")
        content = write(nodes, "db")
        for node in (alpha, beta):
            node.stop()
        nodes.voters.kill()
        nodes.voters.wipe()
        nodes.start(gamma, delta)
        creation = ("create", "db", "4MiB", "--nodes", "gamma,delta")
        wait_for(lambda: gamma.ctl(*creation).returncode == 0, what="the name is taken again")
        nodes.start(alpha, beta)

        def are_reported():
            volumes = cluster_of(gamma)["volumes"]
            return [each["in_sync"] and "rename db" in each["next"] for each in volumes] == [1, 1]

        wait_for(are_reported)
        assert code_of(gamma, "delete", "db", "--purge", "--confirm", "db") == "NAME_IN_BOTH"
        assert code_of(gamma, "set", "db", "snapshot_size=0", "--confirm", "db") == "NAME_IN_BOTH"
        assert code_of(gamma, "move", "db", "--from", "delta") == "NAME_IN_BOTH"
        wait_for(lambda: gamma.ctl("rename", "db", "shop").returncode == 0, what="one is renamed")
        for name in ("db", "shop"):
            wait_healthy(gamma, name)
        (first,) = (name for name, each in listed(gamma).items() if "alpha" in each["nodes"])
        assert read(nodes, first) == content


def test_a_removed_volume_of_the_files_keeps_its_snapshots_beside_an_undeleted_namesake(tmp_path):
    with cluster(tmp_path / "store", 2) as nodes:
        alpha = nodes["alpha"]

        def add_to_files(name):
            words = ("--size", "4MiB", "--no-peer", "--backing", str(tmp_path / "files.img"))
            ctl(alpha, "volume", "create", name, *words)
            alpha.wait_open(name)

        add_to_files("db")
        alpha.promote("db")
        of_files = steps.write(alpha, (0, MIB), volume="db")
        ctl(alpha, "snapshot", "create", "db", "monday")
        steps.write(alpha, (0, MIB), volume="db")
        ctl(alpha, "volume", "remove", "db", "--confirm", "db")
        create(nodes, "shop")
        of_catalogue = write(nodes, "shop")
        ctl(alpha, "snapshot", "create", "shop", "monday")
        ctl(alpha, "delete", "shop", "--confirm", "shop")
        ctl(alpha, "undelete", "shop", "--as", "db", "--from", "alpha")
        ctl(alpha, "snapshot", "create", "db", "tuesday")
        add_to_files("old")
        assert steps.read(alpha, "old@monday") == of_files
        assert steps.read(alpha, "db@monday") == of_catalogue


def test_a_new_volume_gets_no_backup_of_the_volume_of_the_files_that_had_its_name(tmp_path):
    with cluster(tmp_path / "store", 2) as nodes:
        alpha = nodes["alpha"]
        words = ("--size", "4MiB", "--no-peer", "--backing", str(tmp_path / "files.img"))
        ctl(alpha, "volume", "create", "db", *words)
        alpha.wait_open("db")
        alpha.promote("db")
        steps.write(alpha, (0, MIB), volume="db")
        ctl(alpha, "backup", "create", "db", "far")
        ctl(alpha, "volume", "remove", "db", "--confirm", "db")
        ctl(alpha, "volume", "create", "old", *words)
        alpha.wait_open("old")
        create(nodes, "db")
        assert primary_of(nodes, "db") is alpha
        for more in (["--all"], ["--all", "db@latest"], ["latest", "--volume=db", "--confirm=db"]):
            done = alpha.ctl("backup", "restore", "far", *more)
            assert done.returncode and "now called old" in done.stderr, done.stderr
        assert not any(read(nodes, "db"))


def add_to_files(node, name, backing):
    ctl(node, "volume", "create", name, "--size", "4MiB", "--no-peer", "--backing", str(backing))
    node.wait_open(name)


def rename_in_files(node, name, new_name, backing):
    ctl(node, "volume", "remove", name, "--confirm", name)
    add_to_files(node, new_name, backing)


def test_a_name_has_passed_on_although_only_other_nodes_have_its_new_volume(tmp_path):
    with cluster(tmp_path / "store") as nodes:
        gamma = nodes["gamma"]
        add_to_files(gamma, "db", tmp_path / "files.img")
        gamma.promote("db")
        for _ in range(2):
            ctl(gamma, "backup", "create", "db", "far")
        rename_in_files(gamma, "db", "old", tmp_path / "files.img")
        ctl(gamma, "create", "db", "4MiB", "--nodes", "alpha,beta")
        wait_ok(gamma, "db")
        for more in (["--volume=db", "--keep-last=1"], ["--delete=db@latest"]):
            assert code_of(gamma, "backup", "prune", "far", *more) == "LINES_COMPETE"


def test_a_set_fills_no_new_volume_with_the_backup_of_the_one_that_had_its_name(tmp_path):
    with cluster(tmp_path / "store", 2) as nodes:
        alpha = nodes["alpha"]
        for name in ("db", "log"):
            add_to_files(alpha, name, tmp_path / f"{name}.img")
            alpha.promote(name)
            steps.write(alpha, (0, MIB), volume=name)
        made = ctl(alpha, "backup", "create", "log,db", "far")
        ctl(alpha, "volume", "remove", "log", "--confirm", "log")
        rename_in_files(alpha, "db", "old", tmp_path / "db.img")
        create(nodes, "db")
        assert primary_of(nodes, "db") is alpha
        done = alpha.ctl("backup", "restore", "--all", "far", made["id"])
        assert not any(read(nodes, "db"))
        assert "now called old" in done.stderr


@pytest.fixture
def renamed_and_lost(tmp_path):
    """A cluster in which `db` became `old`, was imported without a new backup, and was lost."""
    with cluster(tmp_path / "store", 2) as nodes:
        alpha, beta = nodes
        for node in nodes:
            node.stop()
        nodes.introduce()
        nodes.start()

        def add_to_both(name):
            for node, peer in ((alpha, beta), (beta, alpha)):
                words = (f"--peer={peer.name}", f"--backing={node.folder / 'files.img'}")
                ctl(node, "volume", "create", name, "--size=4MiB", *words)
            wait_healthy(alpha, name)

        add_to_both("db")
        back_up(nodes, "db")
        for node in nodes:
            ctl(node, "volume", "remove", "db", "--confirm", "db")
        add_to_both("old")
        ctl(alpha, "import", "old")
        for node in nodes:
            node.stop()
            (node.folder / "files.img").unlink()
            (node.state_dir / "volumes/old.meta").unlink()
        nodes.start()
        wait_listed(alpha, "old", lambda volume: "--if-lost" in volume["next"])
        yield nodes


def test_a_new_volume_gets_no_backup_of_the_lost_volume_that_had_its_name(renamed_and_lost):
    create(renamed_and_lost, "db")
    done = primary_of(renamed_and_lost, "db").ctl("backup", "restore", "--all", "far")
    assert not any(read(renamed_and_lost, "db"))
    assert "now called old" in done.stderr


def test_a_lost_volume_is_shown_its_backup_under_its_former_name(renamed_and_lost):
    alpha = renamed_and_lost["alpha"]
    (backup_id,) = backup_ids(alpha)
    if_lost = ("backup", "restore", "far", "--volume=old", "--if-lost")
    assert backup_id in error_of(alpha, *if_lost, "old@latest")["next"]
    ctl(alpha, *if_lost, backup_id)
    assert any(read(renamed_and_lost, "old"))
