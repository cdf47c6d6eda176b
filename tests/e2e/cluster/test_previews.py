"""Dry runs and the only copy of a snapshot, on real daemons."""

import contextlib
import shutil
from pathlib import Path

import pytest

from repl.api.client import Client
from repl.api.cluster_commands import ClusterDelete, ClusterMove
from repl.messages.errors import ReplError
from tests.e2e.cluster.test_commands import DATA, start, transfer
from tests.e2e.cluster.test_disks import add_disks, backing_on
from tests.e2e.cluster.test_three_replica_requests import damage_saved_block
from tests.e2e.cluster.test_wastebasket import create, delete, wait_down
from tests.e2e.snapshots import steps
from tests.support import libnbd
from tests.support.daemon import wait_for
from tests.support.failing_disk import FailingDisk
from tests.support.listing import code_of, ctl, error_of, follow, kept_by, listed, wait_listed
from tests.support.nodes import Nodes
from tests.support.released import RELEASE_0_4, released_tree

pytestmark = pytest.mark.slow


@pytest.fixture
def pair():
    """The volume db, with data, on two nodes that have two disks each."""
    with Nodes.make(2, lease_s=2) as nodes:
        add_disks(nodes)
        alpha, _beta = start(nodes)
        create(alpha)
        transfer(alpha, "db", DATA)
        yield nodes


def break_snapshots(node):
    """Put a file where the node would store snapshots, and return it."""
    place = node.state_dir / "snapshots"
    shutil.rmtree(place, ignore_errors=True)
    place.touch()
    return place


def holders(node):
    return {
        each["name"]: each["nodes"] for each in ctl(node, "snapshot", "list", "db")["snapshots"]
    }


def take_only_on_alpha(nodes):
    obstacle = break_snapshots(nodes["beta"])
    ctl(nodes["alpha"], "snapshot", "create", "db", "monday")
    assert holders(nodes["alpha"]) == {"monday": ["alpha"]}
    return obstacle


def other_disk(node):
    (disk,) = {node.backings, *node.more_disks} - {backing_on(node).parent}
    return disk


def move_within(node):
    return "move", "db", f"--from={node.name}", f"--to={node.name}", f"--disk={other_disk(node)}"


def preview_of(node, *arguments):
    reply = ctl(node, *arguments, "--dry-run")
    assert reply["dry_run"]
    return reply["preview"]


def names_in(preview, kind, key="name"):
    return [each[key] for each in preview[kind]]


def test_a_snapshot_that_keeps_lacking_degrades_the_volume_until_the_advice_is_followed(pair):
    alpha, _beta = pair
    obstacle = take_only_on_alpha(pair)
    status = alpha.wait_volume(lambda v: v["health"]["cause"] == "snapshots", "degraded", "db")
    assert status["snapshots"]["missing"] == [{"node": "beta", "count": 1, "newest": "monday"}]
    wait_listed(alpha, "db", lambda volume: volume["level"] == "degraded")
    obstacle.unlink()
    follow(pair, status["findings"][0]["next"])
    wait_listed(alpha, "db", lambda volume: volume["level"] == "ok")
    assert holders(alpha) == {"monday": ["alpha", "beta"]}


def test_a_move_or_drain_within_a_node_removes_an_only_copy_only_when_confirmed(pair):
    alpha, beta = pair
    take_only_on_alpha(pair)
    old = backing_on(alpha)
    drain = "disk", "drain", "alpha", str(old.parent), "--in-place"
    for request in (move_within(alpha), drain):
        error = ctl(beta, *request, exit_status=7)["error"]
        assert error["code"] == "SNAPSHOTS_AT_STAKE" and "db@monday" in error["why"]
        assert names_in(preview_of(beta, *request), "snapshots") == ["monday"]
    assert code_of(beta, *drain, "--confirm=db") == "NOT_CONFIRMED"
    assert backing_on(alpha) == old and holders(alpha) == {"monday": ["alpha"]}
    ctl(beta, *drain, "--confirm=alpha")
    assert backing_on(alpha) != old and not holders(alpha)


def test_a_drain_names_the_copy_that_stays_on_its_disk(pair):
    alpha, beta = pair
    take_only_on_alpha(pair)
    drain = "disk", "drain", "alpha", str(backing_on(alpha).parent)
    ctl(beta, *move_within(alpha), "--confirm=db")
    (copy,) = wait_for(lambda: [it for it in kept_by(beta) if "monday" in (it["why"] or "")], 120)
    for reply in (ctl(beta, *drain), preview_of(beta, *drain)):
        assert copy["copy_id"] in " ".join(reply.get("notes", ()))


def test_a_drain_names_the_copy_that_it_has_just_left(pair):
    alpha, beta = pair
    take_only_on_alpha(pair)
    disk = str(backing_on(alpha).parent)
    reply = ctl(beta, "disk", "drain", "alpha", disk, "--in-place", "--confirm=alpha")
    (copy,) = kept_by(beta)
    assert copy["copy_id"] in " ".join(reply["notes"])


def test_a_drain_names_no_copy_whose_volume_has_all_its_data(pair):
    alpha, beta = pair
    disk = str(backing_on(alpha).parent)
    assert not ctl(beta, "disk", "drain", "alpha", disk, "--in-place")["notes"]


def test_a_snapshot_that_gets_an_only_copy_after_the_request_stops_the_removal(pair):
    alpha, beta = pair
    old = backing_on(alpha)
    request = move_within(alpha)
    # The replica cannot go while it is primary, and it stays primary while it has a client.
    client = libnbd.load().NBD()
    client.connect_uri(alpha.uri("db"))
    ctl(beta, *request, "--background")
    take_only_on_alpha(pair)
    client.shutdown()
    wait_listed(beta, "db", lambda volume: volume["primary"] == "beta")
    waiting = ClusterMove(name="db", leaving="alpha", only_wait=True, wait_s=1)

    def hindrance():
        (lag,) = Client(str(beta.control)).run(waiting)["waiting"]
        assert (lag["code"], lag["is_stuck"]) == ("SNAPSHOTS_AT_STAKE", True)
        return lag

    advice = wait_for(hindrance, deadline_s=60)["next"]
    assert backing_on(alpha) == old and holders(alpha) == {"monday": ["alpha"]}
    follow(pair, advice, 2)
    assert backing_on(alpha) != old


def test_a_drain_within_a_node_keeps_the_only_good_copy_while_that_cannot_be_opened(pair):
    alpha, beta = pair
    old = backing_on(alpha)
    content = steps.write(alpha, (0, 4096), volume="db")
    ctl(alpha, "snapshot", "create", "db", "monday")
    steps.write(alpha, (0, 4096), volume="db")
    damage_saved_block(beta, content[:4096])
    # The client keeps the drain from ending before the damage is known.
    with steps.connected(alpha, "db"):
        ctl(beta, "disk", "drain", "alpha", str(old.parent), "--in-place", "--background")
        wait_listed(beta, "db", lambda volume: volume["move"])
        ctl(alpha, "verify", "db", exit_status=10)
    wait_listed(beta, "db", lambda volume: volume["primary"] == "beta")
    ctl(alpha, "volume", "stop", "db")
    with pytest.raises(libnbd.load().Error):
        steps.read(beta, "db@monday")
    beta.stop()
    beta.start()
    wait_for(lambda: beta.volume("db")["serving"], deadline_s=60)

    hidden = old.rename(old.with_suffix(".hidden"))
    assert code_of(alpha, "volume", "start", "db") == "BACKING_MISSING"
    wait_listed(beta, "db", lambda volume: "only good copy" in str(volume))
    ctl(alpha, "volume", "stop", "db")
    hidden.rename(old)
    ctl(alpha, "volume", "start", "db")
    wait_for(lambda: backing_on(alpha) != old, deadline_s=60)
    assert steps.read(beta, "db@monday")[:4096] == content[:4096]


def test_a_drain_within_a_node_waits_until_the_replica_has_opened_its_snapshots():
    with Nodes.make(2, lease_s=2) as nodes, contextlib.ExitStack() as stack:
        add_disks(nodes)
        alpha, beta = nodes
        disk = stack.enter_context(FailingDisk.make(alpha.folder / "disk"))
        stack.callback(alpha.clean_up)
        stack.callback(disk.release)
        alpha.state_dir.mkdir(exist_ok=True, mode=0o700)
        (alpha.state_dir / "snapshots").symlink_to(disk.mount)
        start(nodes)
        create(alpha)
        take_only_on_alpha(nodes)
        old = backing_on(alpha)
        ctl(alpha, "switch", "db", "--to=beta")
        alpha.stop()
        ctl(beta, "disk", "drain", "alpha", str(old.parent), "--in-place", "--background")
        disk.hold("read")
        alpha.start()
        disk.wait_held("read")

        def is_decided():
            return alpha.events("VOLUME_STOPPED") or "does not list" in str(listed(beta, "db"))

        wait_for(is_decided, deadline_s=60)
        assert not alpha.events("VOLUME_STOPPED")
        disk.release()
        wait_for(lambda: holders(alpha) == {"monday": ["alpha"]})
        assert backing_on(alpha) == old


def test_dry_runs_name_the_losses_refuse_like_the_request_and_change_nothing():
    with Nodes.make(3, lease_s=2) as nodes:
        alpha, beta, gamma = start(nodes)
        create(alpha)
        ctl(alpha, "snapshot", "create", "db", "monday")
        transfer(alpha, "db", DATA)
        stored = (alpha.state_dir / "catalogue.json").read_text()
        disk = str(beta.backings)

        preview = preview_of(gamma, "set", "db", "snapshot_size=0")
        assert (names_in(preview, "snapshots"), preview["unused"]) == (["monday"], ["db"])
        for request in (
            ("move", "db", "--from=beta"),
            ("node", "drain", "beta", "--replicas"),
            ("disk", "drain", "beta", disk),
        ):
            preview = preview_of(gamma, *request)
            assert (names_in(preview, "replicas", "node"), preview["snapshots"]) == (["beta"], [])
        assert not preview_of(gamma, "node", "drain", "alpha")["replicas"]
        for node in nodes:
            preview = preview_of(node, "snapshot", "rollback", "db", "monday")
            assert names_in(preview, "overwritten", "volume") == ["db"]

        client = libnbd.load().NBD()
        client.connect_uri(alpha.uri("db"))
        assert names_in(preview_of(gamma, "set", "db", "spin=false"), "in_use", "node") == ["alpha"]
        for request in (
            ("set", "db", "no_such_key=1", "--confirm=db"),
            ("move", "db", "--from=beta", "--to=alpha"),
            ("node", "remove", "beta"),
            ("disk", "drain", "beta", "/none"),
            ("snapshot", "rollback", "db", "monday", "--confirm=db"),
        ):
            assert error_of(gamma, *request, "--dry-run") == error_of(gamma, *request)
        client.shutdown()

        beta.kill()
        wait_down(gamma, "beta")
        preview = preview_of(gamma, "node", "remove", "beta")
        assert preview["unknown"] == [{"volume": "db", "node": "beta"}]
        assert (alpha.state_dir / "catalogue.json").read_text() == stored
        assert list(holders(alpha)) == ["monday"] and transfer(alpha, "db") == DATA
        assert listed(gamma, "db")["nodes"] == ["alpha", "beta"]


def test_each_kind_of_deletion_shows_what_it_takes_before_it_takes_anything():
    with Nodes.make(3, lease_s=2) as nodes:
        alpha, _beta, gamma = start(nodes)
        create(alpha)
        ctl(alpha, "snapshot", "create", "db", "monday")
        ctl(alpha, "move", "db", "--from=beta", "--to=gamma")
        (copy,) = wait_for(lambda: kept_by(gamma))

        preview = preview_of(gamma, "delete", "db")
        assert (names_in(preview, "volumes"), names_in(preview, "snapshots")) == (
            ["db"],
            ["monday"],
        )
        assert sorted(names_in(preview, "replicas", "node")) == ["alpha", "beta", "gamma"]
        assert all(names_in(preview, "replicas", "kept_s"))
        assert not any(names_in(preview_of(gamma, "delete", "db", "--purge"), "replicas", "kept_s"))
        for words in (["--former-on=beta"], ["--purge", f"--id={copy['copy_id']}"]):
            preview = preview_of(gamma, "delete", "db", *words)
            assert (names_in(preview, "replicas", "node"), preview["volumes"]) == (["beta"], [])

        client = libnbd.load().NBD()
        client.connect_uri(alpha.uri("db"))
        assert code_of(gamma, "delete", "db", "--dry-run") == "VOLUME_IN_USE"
        why = ctl(gamma, "delete", "db", exit_status=7)["error"]["why"]
        assert "db is in use on alpha" in why and "db@monday" in why
        client.shutdown()
        assert listed(gamma, "db")["in_sync"] and len(kept_by(gamma)) == 1

        delete(gamma)
        wait_for(lambda: len(kept_by(gamma)) == 3)
        preview = preview_of(gamma, "delete", "db", "--purge")
        assert names_in(preview, "replicas", "former_snapshots") == [1, 1, 1]
        assert len(kept_by(gamma)) == 3


def test_an_older_primary_gets_real_requests_and_runs_no_dry_run():
    with Nodes.make(3, lease_s=2) as nodes:
        nodes["alpha"].root = released_tree(RELEASE_0_4)
        alpha, _beta, gamma = start(nodes)
        create(alpha)
        ctl(alpha, "snapshot", "create", "db", "monday")
        rollback = ("snapshot", "rollback", "db", "monday")
        assert names_in(preview_of(gamma, "delete", "db", "--purge"), "snapshots") == ["monday"]
        assert code_of(gamma, *rollback, "--dry-run") == "PEER_TOO_OLD"
        with pytest.raises(ReplError):
            Client(str(alpha.control)).run(ClusterDelete(name="db", dry_run=True))
        assert list(holders(alpha)) == ["monday"]
        assert ctl(gamma, *rollback, "--confirm=db")["undo"]
        assert delete(gamma)["changed"]


def test_dry_runs_of_the_restores_of_a_cluster_create_nothing(pair, tmp_path):
    alpha, beta = pair
    store = str(tmp_path / "store")
    ctl(alpha, "backup", "init", store, "--no-key")
    backup_id = ctl(alpha, "backup", "create", "db", store)["id"]
    if_lost = ("backup", "restore", store, backup_id, "--volume=db", "--if-lost")
    assert code_of(alpha, *if_lost, "--dry-run") == code_of(alpha, *if_lost)
    backings = listed(alpha, "db")["backings"]
    for node in pair:
        node.stop()
        Path(backings[node.name]).unlink()
    start(pair)
    wait_listed(
        alpha, "db", lambda volume: "--if-lost" in volume["next"] or "delete" in volume["next"]
    )
    assert sorted(names_in(preview_of(alpha, *if_lost), "replicas", "node")) == ["alpha", "beta"]
    assert listed(beta, "db")["backings"] == backings

    delete(alpha)
    reply = ctl(alpha, "backup", "restore", "--all", store, backup_id, "--dry-run")
    assert [(each["volume"], each["id"]) for each in reply["volumes"]] == [("db", backup_id)]
    assert not listed(alpha)


def test_a_reader_of_a_snapshot_on_the_secondary_counts_for_each_command(pair):
    alpha = pair["alpha"]
    ctl(alpha, "snapshot", "create", "db", "monday")
    with steps.connected(pair["beta"], "db@monday"):
        for words in (("delete", "db", "--confirm=db"), ("delete", "db", "--dry-run")):
            assert code_of(alpha, *words) == "VOLUME_IN_USE"
        assert code_of(alpha, "rename", "db", "shop") == "VOLUME_IN_USE"
        question = ClusterDelete(name="db", dry_run=True, despite_use=True)
        for reply in (
            Client(str(alpha.control)).run(question),
            ctl(alpha, "snapshot", "rollback", "db", "monday", "--dry-run"),
        ):
            assert [each["node"] for each in reply["preview"]["in_use"]] == ["beta"]
            assert reply["preview"]["unused"] == []
    delete(alpha, "db")
