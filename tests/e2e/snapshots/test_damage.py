"""Silent damage reaches no backup and no snapshot as good data, and a verify checks snapshots."""

import errno
import json
import os
import subprocess

import pytest

from repl.api.commands import SnapshotList
from repl.node.supervisor.catalogue.replica_report import damaged_nodes
from tests.e2e.snapshots import steps
from tests.e2e.snapshots.test_backups import backup
from tests.e2e.verify.test_verify import damage, verify
from tests.support import libnbd
from tests.support.daemon import MIB, wait_for

pytestmark = pytest.mark.slow

BLOCK = 4096
ONE, OTHER = MIB + 40 * BLOCK, MIB + 50 * BLOCK


def fill(pair):
    """Write data, have both nodes store its digests, and return the volume's content."""
    content = steps.write(pair.alpha, (0, 3 * MIB))
    verify(pair.alpha)
    for node in pair.nodes:
        node.wait_volume(lambda v: v["digests"]["covered_share"] == 1, "is covered")
    return content


def new_store(node, tmp_path):
    store = [str(tmp_path / "store"), "--key-file", str(tmp_path / "key")]
    backup(node, "init", *store)
    return store


def restored(node, store, done, tmp_path):
    backup(node, "restore", *store, done["id"], tmp_path / done["id"])
    return (tmp_path / done["id"]).read_bytes()


def assert_unreadable(node, export, offset):
    with steps.connected(node, export) as handle:
        with pytest.raises(libnbd.load().Error) as failure:
            handle.pread(BLOCK, offset)
        assert failure.value.errnum == errno.EIO
        handle.pread(BLOCK, offset + BLOCK)


def damaged_names(node):
    return [
        each["name"] for each in steps.run(node, SnapshotList())["snapshots"] if each["damaged"]
    ]


@pytest.mark.parametrize("reader", ["primary", "secondary"])
def test_a_backup_takes_a_damaged_block_from_the_peer(served, tmp_path, reader):
    content, store = fill(served), new_store(served.alpha, tmp_path)
    node, peer = served.nodes if reader == "primary" else served.nodes[::-1]
    damage(node, ONE)
    damage(peer, OTHER)
    done = backup(node, "create", "r0", *store, "--here")
    assert restored(node, store, done, tmp_path) == content
    found = verify(node, "--show", exit_status=10)
    assert (ONE, node.name) in [(each["offset"], each["damaged_on"]) for each in found["ranges"]]
    verify(node, "--heal")
    done = backup(node, "create", "r0", *store, "--here")
    assert done["base"] and restored(node, store, done, tmp_path) == content


def test_a_backup_does_not_take_a_damaged_hole_for_zeroes(served, tmp_path):
    content, store = fill(served), new_store(served.alpha, tmp_path)
    punch = ["fallocate", "-p", "-o", str(MIB), "-l", str(MIB), served.beta.backing()]
    subprocess.run(punch, check=True)
    done = backup(served.beta, "create", "r0", *store)
    assert restored(served.beta, store, done, tmp_path) == content


@pytest.mark.parametrize("rot", [b"rot", b"other"])
def test_a_backup_of_lost_data_fails(served, tmp_path, rot):
    fill(served)
    store = new_store(served.alpha, tmp_path)
    damage(served.alpha, ONE)
    damage(served.beta, ONE, rot)
    done = served.alpha.ctl("--json", "backup", "create", "r0", *store)
    assert done.returncode and json.loads(done.stdout)["error"]["code"] == "DATA_DAMAGED"
    assert not backup(served.alpha, "list", *store)["backups"]
    content = steps.write(served.alpha, (ONE, BLOCK))
    done = backup(served.alpha, "create", "r0", *store)
    assert restored(served.alpha, store, done, tmp_path) == content


@pytest.mark.parametrize("change", ["write", "trim"])
def test_damage_that_is_saved_is_replaced_by_the_peers_snapshot(served, change):
    content = fill(served)
    steps.create(served.alpha, "old")
    damage(served.alpha, ONE)
    with steps.connected(served.alpha) as handle:
        handle.pwrite(bytes(MIB), MIB) if change == "write" else handle.trim(MIB, MIB)
    wait_for(lambda: "SNAPSHOT_FETCHED" in served.alpha.ctl_ok("--json", "events"), what="a fetch")
    steps.assert_on_both(served, {"old": content})
    assert not damaged_names(served.alpha)


@pytest.mark.parametrize("damaged", ["alpha", "beta"])
def test_a_trim_of_a_hole_that_is_damage_leaves_the_snapshot_as_it_was(served, damaged):
    content, (node,) = fill(served), [each for each in served.nodes if each.name == damaged]
    steps.create(served.alpha, "old")
    subprocess.run(["fallocate", "-p", "-o", str(MIB), "-l", str(MIB), node.backing()], check=True)
    with steps.connected(served.alpha) as handle:
        handle.trim(steps.SIZE_BYTES, 0)
    wait_for(lambda: "SNAPSHOT_FETCHED" in node.ctl_ok("--json", "events"), what="a fetch")
    steps.assert_on_both(served, {"old": content})
    assert not damaged_names(node)


def test_copies_that_are_damaged_in_different_blocks_can_be_read_in_full(served):
    content = fill(served)
    steps.create(served.alpha, "old")
    damage(served.alpha, ONE)
    damage(served.beta, OTHER)
    steps.write(served.alpha, (ONE, OTHER + BLOCK - ONE))
    served.alpha.ctl("verify", "r0", "--heal")
    assert [steps.read(node, "r0@old") == content for node in served.nodes] == [True, True]


def test_damage_that_both_nodes_save_stays_unreadable_after_a_crash(served):
    fill(served)
    steps.create(served.alpha, "old")
    for node in served.nodes:
        damage(node, ONE)
    steps.write(served.alpha, (ONE, BLOCK))
    served.beta.kill()
    served.beta.start()
    served.wait_in_sync()
    for node in served.nodes:
        assert_unreadable(node, "r0@old", ONE)
    found = verify(served.alpha, "--heal", exit_status=10)
    assert found["damaged_snapshots"] == [{"name": "old", "damaged_on": n} for n in steps.BOTH]


def test_a_rollback_offers_no_undo_while_listed_damage_can_spoil_every_copy(served):
    alpha, beta = served.nodes

    def offers_undo():
        done = alpha.ctl("snapshot", "rollback", "r0", "old", "--confirm", "r0")
        assert done.returncode == 0, done.stderr
        return "replctl snapshot rollback" in done.stdout + done.stderr

    fill(served)
    steps.create(alpha, "old")
    damage(alpha, ONE)
    verify(alpha, exit_status=10)
    assert offers_undo()
    beta.stop()
    alpha.wait_alone()
    assert not offers_undo()
    beta.start()
    served.wait_in_sync()
    damage(beta, OTHER)
    verify(alpha, exit_status=10)
    assert not offers_undo()


@pytest.mark.parametrize("rotten", ["alpha", "beta"])
def test_a_verify_lists_damaged_snapshots_and_a_heal_replaces_them(served, rotten):
    alpha, beta = served.nodes
    node, peer = (alpha, beta) if rotten == "alpha" else (beta, alpha)
    contents = {"old": fill(served)}
    steps.create(alpha, "old")
    contents["new"] = steps.write(alpha, (ONE, BLOCK))
    steps.create(alpha, "new")
    steps.write(alpha, (ONE, BLOCK))
    assert not verify(beta)["damaged_snapshots"]
    steps.spoil(node, contents["old"][ONE:])
    assert not verify(peer, "--alone")["damaged_snapshots"]
    listed = [{"name": "old", "damaged_on": rotten}]
    assert verify(node, "--alone", exit_status=10)["damaged_snapshots"] == listed
    assert verify(peer, exit_status=10)["damaged_snapshots"] == listed
    assert not verify(peer, "--heal")["damaged_snapshots"]
    steps.assert_on_both(served, contents)


def test_a_node_that_never_verified_knows_of_its_peers_damaged_snapshot(served):
    content = steps.write(served.alpha, (ONE, BLOCK))
    steps.create(served.alpha, "s")
    steps.write(served.alpha, (ONE, BLOCK))
    for node in served.nodes:
        steps.spoil(node, content[ONE:])
    assert_unreadable(served.alpha, "r0@s", ONE)
    served.alpha.wait_volume(lambda v: damaged_nodes(v) == ("beta",), "knows of the damage")


def spoil_a_shared_block(node):
    """Damage a saved block that "old" and "new" share, but not "older". Return each content."""
    contents = {"older": steps.write(node, (ONE, BLOCK))}
    steps.create(node, "older")
    contents["old"] = contents["new"] = steps.write(node, (ONE, BLOCK))
    steps.create(node, "old")
    steps.create(node, "new")
    steps.write(node, (ONE, BLOCK))
    steps.spoil(node, contents["new"][ONE:])
    return contents


@pytest.mark.parametrize("finder", ["read", "rollback"])
def test_damage_is_still_known_after_the_snapshot_that_showed_it_is_deleted(served, finder):
    alpha, beta = served.nodes
    contents = spoil_a_shared_block(alpha)
    beta.stop()
    if finder == "read":
        assert_unreadable(alpha, "r0@new", ONE)
    else:
        assert alpha.ctl("snapshot", "rollback", "r0", "new", "--confirm", "r0").returncode
    assert "new" in damaged_names(alpha)
    alpha.ctl_ok("snapshot", "delete", "r0", "new")
    del contents["new"]
    assert damaged_names(alpha) == ["old"]

    beta.start()
    wait_for(lambda: not damaged_names(alpha), what="the peer's copy has replaced it")
    beta.stop()
    assert {name: steps.read(alpha, f"r0@{name}") for name in contents} == contents


@pytest.mark.parametrize("name", ["old", "new"])
def test_a_read_has_each_snapshot_replaced_that_shares_the_damaged_block(served, name):
    alpha, beta = served.nodes
    contents = spoil_a_shared_block(alpha)
    assert steps.read(alpha, f"r0@{name}") == contents[name]
    wait_for(lambda: not damaged_names(alpha), what="the peer's copies have replaced them")
    beta.stop()
    assert {each: steps.read(alpha, f"r0@{each}") for each in contents} == contents


def test_a_verify_names_the_newest_copy_of_lost_data(served, tmp_path):
    alpha, beta = served.nodes
    store = new_store(alpha, tmp_path)
    table = f'[stores.nas]\nurl = "{store[0]}"\nkey_file = "{store[2]}"\n'
    alpha.write_config(f"{alpha.config_text()}\n{table}")
    alpha.ctl_ok("config", "reload")
    content = fill(served)
    backup_id = backup(alpha, "create", "r0", "nas")["id"]
    steps.create(alpha, "old")
    steps.write(alpha, (OTHER, BLOCK))
    verify(alpha)
    for node in served.nodes:
        node.wait_volume(lambda v: v["digests"]["covered_share"] == 1, "is covered")
        damage(node, ONE, node.name.encode())
        damage(node, OTHER, node.name.encode())
    keys = "offset", "length", "snapshot", "backup", "is_current"
    copies = verify(alpha, "--heal", exit_status=10)["copies"]
    older = OTHER, BLOCK, "old", None, False
    assert [tuple(map(each.get, keys)) for each in copies] == [
        (ONE, BLOCK, None, backup_id, True),
        older,
    ]
    assert copies[0]["command"] in alpha.ctl("verify", "r0", "--show").stdout
    (only,) = verify(beta, "--show", exit_status=10)["copies"]
    assert tuple(map(only.get, keys)) == older
    with steps.connected(alpha) as handle:
        handle.pwrite(content[ONE : ONE + BLOCK], ONE)
    assert verify(alpha, exit_status=10)["lost_bytes"] == BLOCK


def test_a_snapshot_that_is_deleted_for_damage_is_not_blamed_on_space(served):
    alpha = served.alpha
    content = steps.write(alpha, (0, MIB))
    steps.create(alpha, "old")
    steps.write(alpha, (0, MIB))
    served.beta.stop()
    alpha.stop()
    (delta,) = (
        each for each in alpha.state_dir.rglob("*.delta") if content[:64] in each.read_bytes()
    )
    os.truncate(delta, 0)
    alpha.start()
    status = alpha.wait_volume(lambda v: v.get("snapshots", {}).get("loss"), "shows the loss")
    loss = status["snapshots"]["loss"]
    assert loss["code"] == "SNAPSHOT_GIVEN_UP"
    assert "dmesg" in loss["next"] and "snapshot_size" not in loss["next"]
