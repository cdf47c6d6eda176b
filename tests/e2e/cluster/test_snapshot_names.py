"""A snapshot's name passes to another one while a replica is cut off from the primary."""

import contextlib

import pytest

from repl.api.binding import meaning_part
from repl.api.client import DelegatedClient
from repl.api.commands import SnapshotDelete
from repl.messages.errors import ReplError
from tests.e2e.cluster.test_wastebasket import create
from tests.e2e.holder.scene import attaching_nodes
from tests.e2e.snapshots import steps
from tests.support import libnbd
from tests.support.attached import mount_point
from tests.support.daemon import MIB, wait_for
from tests.support.listing import code_of, ctl, wait_all_up
from tests.support.three_replicas import create_three, running_nodes

pytestmark = pytest.mark.slow


@contextlib.contextmanager
def cut_off(cluster=running_nodes):
    """Yield the primary, the replica that has missed the new `db@again`, and the earlier data."""
    with cluster(3) as nodes:
        primary = nodes[create(nodes["alpha"])["primary"]]
        other = nodes["beta" if primary.name == "alpha" else "alpha"]
        earlier = steps.write(primary, (0, MIB), volume="db")
        for name in ("again", "once"):
            ctl(primary, "snapshot", "create", "db", name)
        wait_for(lambda: steps.holders(other, "db") == dict.fromkeys(("again", "once"), steps.BOTH))
        ctl(other, "disconnect", "db")
        steps.write(primary, (0, MIB), volume="db")
        ctl(primary, "snapshot", "delete", "db", "again")
        ctl(primary, "snapshot", "create", "db", "again")
        yield primary, other, earlier


@pytest.fixture(scope="module")
def scene():
    with cut_off() as found:
        yield found


def test_the_earlier_snapshot_is_not_exported(scene, tmp_path):
    _primary, other, _earlier = scene
    assert code_of(other, "export", "db@again", str(tmp_path / "db.raw")) == "SNAPSHOT_NOT_HELD"


def test_the_earlier_snapshot_is_not_cloned(scene):
    _primary, other, _earlier = scene
    assert code_of(other, "clone", "db@again", "copy") == "SNAPSHOT_NOT_HELD"


def test_the_earlier_snapshot_is_not_served_to_an_nbd_client(scene):
    _primary, other, _earlier = scene
    with pytest.raises(libnbd.load().Error):
        steps.read(other, "db@again")


def test_a_snapshot_that_has_kept_its_name_is_served_to_an_nbd_client(scene):
    _primary, other, earlier = scene
    assert steps.read(other, "db@once") == earlier


@contextlib.contextmanager
def running_attaching_nodes(count):
    with attaching_nodes(count, tls=False) as nodes:
        nodes.start()
        wait_all_up(nodes.all)
        yield nodes


@pytest.mark.parametrize("command", ["attach db@again", "snapshot mount db again {directory}"])
def test_a_device_warns_if_no_primary_can_confirm_the_name(command):
    with cut_off(running_attaching_nodes) as (primary, other, _earlier):
        primary.kill()
        done = other.ctl(*command.format(directory=mount_point(other)).split())
        other.ctl("detach", "db@again")
        assert "This db@again was taken on" in done.stderr


def test_a_snapshot_that_has_kept_its_name_is_exported(scene, tmp_path):
    _primary, other, earlier = scene
    ctl(other, "export", "db@once", str(tmp_path / "db.raw"))
    assert (tmp_path / "db.raw").read_bytes() == earlier


def test_a_lost_primary_prevents_no_export(tmp_path):
    with cut_off() as (primary, other, earlier):
        primary.kill()
        ctl(other, "export", "db@once", str(tmp_path / "db.raw"))
        assert (tmp_path / "db.raw").read_bytes() == earlier


def test_an_export_warns_if_no_primary_can_confirm_the_name(tmp_path):
    with cut_off() as (primary, other, _earlier):
        primary.kill()
        done = other.ctl("export", "db@again", str(tmp_path / "db.raw"))
        assert "This db@again was taken on" in done.stderr


def test_an_export_does_not_warn_of_a_name_that_the_primary_confirms(scene, tmp_path):
    _primary, other, _earlier = scene
    assert "Warning" not in other.ctl("export", "db@once", str(tmp_path / "db.raw")).stderr


def test_a_deletion_names_a_follower_that_may_still_serve_the_snapshot():
    with running_nodes(3) as nodes:
        roles = create_three(nodes, "db")
        ctl(roles.primary, "snapshot", "create", "db", "again")
        wait_for(lambda: "again" in steps.holders(roles.follower, "db"))
        roles.follower.kill()
        wait_for(lambda: len(roles.primary.volume("db")["replicas"]["in_sync"]) == 2)
        reason = ctl(roles.primary, "snapshot", "delete", "db", "again")["reason"]
        assert reason.startswith(f"{roles.follower.name} deletes it when")


def test_the_earlier_snapshot_is_not_deleted_in_place_of_the_present_one(scene):
    _primary, other, _earlier = scene
    assert code_of(other, "snapshot", "delete", "db", "again") == "SNAPSHOT_NOT_HELD"
    assert "again" in steps.holders(other, "db")


def test_a_cut_off_replica_deletes_a_snapshot_and_doubts_only_without_a_primary():
    with cut_off() as (primary, other, _earlier):
        assert "later snapshot" not in ctl(other, "snapshot", "delete", "db", "once")["reason"]
        primary.kill()
        assert "later snapshot" in ctl(other, "snapshot", "delete", "db", "again")["reason"]


def test_a_deletion_that_names_only_an_id_spares_a_namesake_on_another_node():
    with running_nodes(3) as nodes:
        volume = create(nodes["alpha"])
        (third,) = (each for each in nodes if each.name not in volume["nodes"])
        primary = nodes[volume["primary"]]
        taken_id = steps.create(primary, "again", "db")["id"]
        deletion = SnapshotDelete(name="again")
        with pytest.raises(ReplError):
            DelegatedClient(str(third.control), meaning_part("1" * 16)).run(deletion, "db")
        assert "again" in steps.holders(primary, "db")
        DelegatedClient(str(third.control), meaning_part(taken_id)).run(deletion, "db")
        assert not steps.holders(primary, "db")
