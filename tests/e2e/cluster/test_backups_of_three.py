"""The backups of a volume with three replicas, and what a restore makes of them."""

import contextlib

import pytest

from tests.e2e.cluster.test_lost_disks import (
    erase_backings,
    follow,
    lose_both,
    run_first_step,
    wait_advice,
)
from tests.e2e.cluster.test_recovery_of_three import (
    assert_three_replicas_have,
    kill_at_once,
    write,
)
from tests.e2e.snapshots import steps
from tests.support import libnbd
from tests.support.daemon import wait_for
from tests.support.listing import DEADLINE_S, code_of, ctl, listed, wait_healthy
from tests.support.three_replicas import (
    create_three,
    judge_three,
    running_nodes,
    wait_serving,
    wait_three,
)

pytestmark = pytest.mark.slow


@contextlib.contextmanager
def cluster(store, count=3, *lines):
    """Yield a running cluster that names the store `far`."""
    with running_nodes(count, cluster=(*lines, "[stores.far]", f'url = "{store}"')) as nodes:
        if not store.exists():
            ctl(nodes["alpha"], "backup", "init", "far", "--no-key")
        yield nodes


def backups(node):
    return sorted(ctl(node, "backup", "list", "far")["backups"], key=lambda each: each["id"])


def wait_backup_of(node, content, image):
    """Wait until the latest backup has this content. Return its row of the listing."""

    def restored():
        image.unlink(missing_ok=True)
        found = backups(node)
        assert found
        ctl(node, "backup", "restore", "far", found[-1]["id"], str(image))
        assert image.read_bytes() == content
        return found[-1]

    return wait_for(restored, DEADLINE_S, "a backup has the last write")


def test_a_schedule_continues_in_its_fork_after_a_swap_and_a_takeover(tmp_path):
    image = tmp_path / "image"
    with cluster(tmp_path / "store") as nodes:
        primary, secondary, follower = create_three(nodes, "db")
        ctl(primary, "set", "db", "backup.store=far", "backup.every=5s")
        first = wait_backup_of(primary, write(primary), image)
        assert follower.name not in {each["node"] for each in backups(primary)}
        secondary.kill()
        assert wait_backup_of(primary, write(primary), image)["line"] == first["line"]
        nodes.start(secondary)
        wait_three(nodes, "db")
        primary.kill()
        successor = wait_serving(nodes, "db")
        assert wait_backup_of(successor, write(successor), image)["line"] == first["line"]


def test_the_follower_leaves_a_backup_to_a_member_until_its_promotion_begins_a_fork(tmp_path):
    with cluster(tmp_path / "store") as nodes:
        primary, secondary, follower = create_three(nodes, "db")
        write(primary)
        assert code_of(follower, "backup", "create", "db", "far", "--here") == "BACKUP_ON_FOLLOWER"
        first = ctl(follower, "backup", "create", "db", "far")
        assert first["node"] == secondary.name
        kill_at_once(primary, secondary)
        run_first_step(nodes, wait_advice(follower, "promote db --peer-dead"))
        second = ctl(follower, "backup", "create", "db", "far")
        assert (second["node"], second["parent_line"]) == (follower.name, first["line"])


def test_a_volume_whose_three_disks_are_lost_is_restored_with_three_replicas(tmp_path):
    with cluster(tmp_path / "store") as nodes:
        content = write(create_three(nodes, "db").primary)
        ctl(nodes["alpha"], "set", "db", "backup.store=far", "backup.every=366d")
        wait_backup_of(nodes["alpha"], content, tmp_path / "image")
        lose_both(nodes, erase_backings, ("alpha", "beta", "gamma"))
        follow(nodes, "backup restore")
        assert_three_replicas_have(nodes, content)


@pytest.fixture(scope="module")
def lost_site(tmp_path_factory):
    """A store with backups of `db`, which had three replicas, and of `pair`. And db's content."""
    store = tmp_path_factory.mktemp("site") / "store"
    with cluster(store) as nodes:
        primary = create_three(nodes, "db").primary
        content = write(primary)
        ctl(primary, "create", "pair", "4MiB")
        for name in ("db", "pair"):
            ctl(primary, "backup", "create", name, "far")
    return store, content


def test_restore_all_keeps_each_volumes_number_of_replicas_whatever_the_default(lost_site):
    store, content = lost_site
    with cluster(store, 3, "replicas = 3") as nodes:
        ctl(nodes["alpha"], "backup", "restore", "--all", "far")
        assert len(listed(nodes["alpha"], "pair")["nodes"]) == 2
        assert_three_replicas_have(nodes, content)


def test_restore_all_on_two_nodes_restores_the_data_and_names_the_lacking_replica(lost_site):
    store, content = lost_site
    with cluster(store, 2) as nodes:
        reply = ctl(nodes["alpha"], "backup", "restore", "--all", "far", exit_status=5)
        assert [each["off"] for each in reply["volumes"]] == [["replicas=3"], []]
        assert steps.read(nodes[wait_healthy(nodes["alpha"], "db")["primary"]], "db") == content


def wait_standby_has(node, content):
    def has_it():
        with contextlib.suppress(libnbd.load().Error):
            return steps.read(node, "copy") == content

    wait_for(has_it, DEADLINE_S, "the standby has the backup")


def test_a_standby_with_three_replicas_follows_across_a_takeover(tmp_path):
    with cluster(tmp_path / "store") as nodes:
        primary, secondary, follower = create_three(nodes, "copy")
        ctl(secondary, "create", "db", "4MiB", f"--nodes={secondary.name},{follower.name}")
        source = nodes[wait_healthy(secondary, "db")["primary"]]
        write(source)
        ctl(source, "backup", "create", "db", "far")
        ctl(primary, "backup", "follow", "far", "db", "copy", "--every", "1s")
        wait_standby_has(primary, steps.read(source, "db"))
        primary.kill()
        source = nodes[wait_healthy(secondary, "db")["primary"]]
        content = write(source)
        ctl(source, "backup", "create", "db", "far")
        wait_standby_has(secondary, content)
        ctl(secondary, "backup", "activate", "copy")
        nodes.start(primary)
        assert steps.read(judge_three(nodes, "copy").primary, "copy") == content
