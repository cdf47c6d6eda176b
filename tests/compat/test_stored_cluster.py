"""The snapshots, digests, backups, standby and catalogue of a release go on under today's code."""

import pytest

from repl.node.supervisor.catalogue import stored
from tests.compat.stored_cluster import DAYS, content_of, restored
from tests.e2e.snapshots import steps
from tests.support.daemon import MIB, wait_for
from tests.support.listing import ctl, kept_by, listed, wait_all_up, wait_healthy, wait_listed
from tests.support.released import RELEASE_0_3, RELEASE_0_4, RELEASE_0_5


@pytest.fixture(
    params=[
        pytest.param(RELEASE_0_3, marks=pytest.mark.slow),
        RELEASE_0_4,
        pytest.param(RELEASE_0_5, marks=pytest.mark.slow),
    ]
)
def release(request):
    return request.param


def start(nodes):
    nodes.start()
    wait_all_up(nodes.all)
    nodes["alpha"].wait_primary("db")
    wait_healthy(nodes["alpha"], "db")
    return nodes.all


def assert_has_snapshots(node, volume):
    for day in ("monday", "tuesday"):
        assert steps.read(node, f"{volume}@{day}") == content_of(day)


def test_snapshots_keep_their_bytes_and_digests_name_the_damaged_replica(release):
    with restored(release) as (nodes, _backups):
        # Before the start, so that digests which are made anew could not tell the good replica.
        rotten = MIB // 2 + 3 * 4096
        with next(nodes["beta"].backings.glob("db.*")).open("r+b") as backing:
            backing.seek(rotten)
            backing.write(b"rot")
        alpha, beta, _gamma = start(nodes)
        found = ctl(alpha, "verify", "db", exit_status=10)["ranges"]
        assert [(each["offset"], each["damaged_on"]) for each in found] == [(rotten, "beta")]
        ctl(alpha, "verify", "db", "--heal")
        assert steps.read(alpha, "db") == content_of("today")
        steps.write(alpha, (0, 3 * MIB), volume="db")
        for node in (alpha, beta):
            assert_has_snapshots(node, "db")
            changed = steps.marked(node, "db@tuesday", "qemu:dirty-bitmap:monday")
            assert changed == [(DAYS["tuesday"][0], sum(DAYS["tuesday"]))]


def test_backups_restore_and_the_standby_follows_the_next_increment(release, tmp_path):
    with restored(release) as (nodes, backups):
        alpha, _beta, _gamma = start(nodes)
        ctl(alpha, "backup", "check", "nas", "--read-data")
        for day, backup in backups.items():
            ctl(alpha, "backup", "restore", "nas", backup, str(tmp_path / day))
            assert (tmp_path / day).read_bytes() == content_of(day)
        assert steps.read(alpha, "far") == content_of("tuesday")
        made = ctl(alpha, "backup", "create", "db", "nas")
        assert made["read_bytes"] <= 2 * MIB
        alpha.wait_volume(lambda v: v["standby"]["backup"] == made["id"], "follows", "far")
        assert steps.read(alpha, "far") == content_of("today")


@pytest.mark.parametrize("with_etcd", [True, False], ids=["stored etcd", "empty etcd"])
def test_move_that_was_under_way_ends(release, with_etcd):
    with restored(release, with_etcd=with_etcd) as (nodes, _backups):
        held = stored.load(str(nodes["gamma"].state_dir)).held
        assert [each.name for each in held if each.move] == ["moving"]
        _alpha, beta, gamma = start(nodes)
        assert set(listed(gamma)) == {"db", "far", "moving"}
        wait_listed(beta, "moving", lambda volume: volume["nodes"] == ["alpha", "gamma"])
        wait_for(
            lambda: [e["why"] for e in kept_by(beta, "moving")] == [""], what="beta's is spare"
        )
        assert next(gamma.backings.glob("moving.*")).read_bytes() == content_of("today")
        assert_has_snapshots(gamma, "moving")
