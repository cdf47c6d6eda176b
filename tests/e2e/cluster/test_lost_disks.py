"""A volume's disks are lost or not mounted, and an operator follows the printed advice."""

import contextlib
import json
import os
import shutil

import pytest

from tests.e2e.lost_volume import STEPS_MAX, first_step, next_line
from tests.e2e.snapshots import steps
from tests.support import libnbd
from tests.support.daemon import MIB, wait_for
from tests.support.listing import (
    DEADLINE_S,
    ctl,
    error_of,
    listed,
    wait_all_up,
    wait_listed,
)
from tests.support.nodes import Nodes
from tests.support.small_disk import loop_device_on

pytestmark = pytest.mark.slow

SCHEDULE = ("backup.store=far", "backup.every=366d", "backup.keep={ last = 1 }")
RESTORE = ("backup", "restore", "far", "db@latest", "--volume", "db", "--if-lost")


@pytest.fixture
def nodes(tmp_path):
    """Three nodes with the store `far`, whose services may be programs in `tmp_path`."""
    lines = (f'commands = "{tmp_path}"', "[stores.far]", f'url = "{tmp_path / "store"}"')
    with Nodes.make(3, cluster=lines) as made:
        made.start()
        wait_all_up(made.all)
        ctl(made["alpha"], "backup", "init", "far", "--no-key")
        yield made


def wait_ok(node, name="db"):
    return wait_listed(node, name, lambda it: it["level"] == "ok" and it["in_sync"])


def read(nodes, name="db"):
    return steps.read(nodes[wait_ok(nodes["gamma"], name)["primary"]], name)


def write(nodes, size_bytes=2 * MIB):
    return steps.write(nodes[wait_ok(nodes["gamma"])["primary"]], (4096, size_bytes), volume="db")


def create(nodes, size_mib=4):
    """Create db on alpha and beta, and return its content."""
    ctl(nodes["alpha"], "create", "db", f"{size_mib}MiB", "--nodes", "alpha,beta")
    return write(nodes, (size_mib - 2) * MIB)


def backup_ids(node):
    return {each["id"] for each in ctl(node, "backup", "list", "far")["backups"]}


def schedule(nodes):
    """Give db a schedule, and wait for its first backup."""
    ctl(nodes["alpha"], "set", "db", *SCHEDULE)
    return wait_for(lambda: backup_ids(nodes["alpha"]), what="the first backup")


@contextlib.contextmanager
def while_down(nodes, *names):
    """Kill these nodes at one moment, and start them after the block."""
    chosen = [nodes[name] for name in names]
    for node in chosen:
        node.freeze()
    for node in chosen:
        node.kill()
    yield chosen
    nodes.start(*chosen)


def erase_backings(node):
    for path in node.backings.glob("*.img"):
        path.unlink()


def erase_backings_and_metadata(node):
    erase_backings(node)
    shutil.rmtree(node.state_dir)


def unmount(node):
    node.backings.rename(node.folder / "unmounted")
    node.backings.mkdir()


def mount(node):
    node.backings.rmdir()
    (node.folder / "unmounted").rename(node.backings)


def lose_both(nodes, lose=erase_backings, names=("alpha", "beta")):
    with while_down(nodes, *names) as chosen:
        for node in chosen:
            lose(node)


def printed_advice(node):
    return next_line(node.ctl("list").stdout, "db")


def wait_advice(node, words):
    """Wait until the first command in the advice of `list` has these words. Return the advice."""

    def seen():
        advice = printed_advice(node)
        assert words in " ".join(first_step(advice)[1][0]), advice
        return advice

    return wait_for(seen, what=f"list advises {words}", deadline_s=60)


def run_first_step(nodes, advice):
    place, commands = first_step(advice)
    return [ctl(nodes[place or "gamma"], *each) for each in commands]


def follow(nodes, *expected):
    """Run the first step of each advice, which must have the expected words."""
    assert len(expected) <= STEPS_MAX
    for words in expected:
        run_first_step(nodes, wait_advice(nodes["gamma"], words))


@pytest.mark.parametrize("lose", [erase_backings, erase_backings_and_metadata])
def test_one_advised_command_restores_a_volume_whose_disks_are_both_lost(nodes, lose):
    content = create(nodes)
    schedule(nodes)
    before = listed(nodes["gamma"], "db")
    lose_both(nodes, lose)
    follow(nodes, "backup restore")
    assert read(nodes) == content
    after = listed(nodes["gamma"], "db")
    assert (after["id"], after["settings"]) == (before["id"], before["settings"])
    # The schedule goes on, and its first backup is the latest.
    wait_for(lambda: len(backup_ids(nodes["gamma"])) == 2, what="the next backup")
    ctl(nodes["gamma"], "backup", "restore", "far", "latest", str(nodes.folder / "image"))
    assert error_of(nodes["alpha"], *RESTORE)["code"] == "VOLUME_NOT_LOST"


def test_restore_all_fails_for_a_lost_volume_and_advises_the_restore_that_works(nodes):
    content = create(nodes)
    schedule(nodes)
    lose_both(nodes)
    wait_listed(nodes["alpha"], "db", lambda it: "restore" in it["next"] or "adopt" in it["next"])
    done = nodes["alpha"].ctl("--json", "backup", "restore", "--all", "far")
    assert done.returncode
    advice = json.loads(done.stdout)["volumes"][0]["error"]["next"]
    assert "adopt" not in advice
    run_first_step(nodes, advice)
    assert read(nodes) == content


def test_a_blank_volume_that_is_adopted_leaves_the_backups_alone(nodes):
    content = create(nodes)
    (good,) = schedule(nodes)
    lose_both(nodes, erase_backings_and_metadata)
    alpha = nodes["alpha"]
    wait_for(lambda: not alpha.ctl("volume", "adopt", "db").returncode, what="the adoption")
    wait_for(lambda: not alpha.ctl("promote", "db").returncode, what="the promotion")
    ctl(alpha, "backup", "create", "db", "far")
    ctl(alpha, "backup", "prune", "far", "--keep-last", "1")
    assert good in backup_ids(alpha)
    image = str(nodes.folder / "image")
    assert error_of(alpha, "backup", "restore", "far", "latest", image)["code"] == "LINES_COMPETE"
    # It may refuse or restore, but it must not call the blank volume restored.
    done = alpha.ctl("backup", "restore", "--all", "far", deadline_s=DEADLINE_S)
    assert done.returncode or read(nodes) == content


def test_an_unmounted_disk_is_named_first_and_its_newer_data_returns(nodes):
    alpha, beta, gamma = nodes
    create(nodes)
    schedule(nodes)
    newest = write(nodes)
    with while_down(nodes, "alpha", "beta"):
        unmount(alpha)
        erase_backings(beta)
    assert wait_advice(gamma, "disk mark alpha").startswith("mount")
    assert error_of(beta, *RESTORE)["code"] == "VOLUME_NOT_LOST"
    mount(alpha)
    # The restore looks for itself, before any report tells of the disk.
    assert error_of(beta, *RESTORE)["code"] == "VOLUME_NOT_LOST"
    follow(nodes, "volume stop")
    wait_for(lambda: listed(gamma, "db")["primary"] or "promote" in printed_advice(gamma))
    if not listed(gamma, "db")["primary"]:
        follow(nodes, "promote")
    wait_listed(gamma, "db", lambda it: it["primary"] == "alpha")
    assert steps.read(alpha, "db") == newest


def test_a_lost_node_and_a_new_disk_are_given_up_before_the_restore(nodes):
    alpha, beta, gamma = nodes
    content = create(nodes)
    schedule(nodes)
    alpha.freeze()
    with while_down(nodes, "beta"):
        alpha.kill()
        unmount(beta)
    follow(nodes, "node remove alpha", "disk mark beta", "backup restore")
    assert read(nodes) == content
    assert listed(gamma, "db")["nodes"] == ["beta", "gamma"]


def test_the_last_node_names_the_steps_and_restores_alone(nodes):
    alpha, beta, gamma = nodes
    content = create(nodes)
    schedule(nodes)
    beta.freeze()
    alpha.kill()
    beta.kill()
    wait_for(
        lambda: (
            "node remove beta" in printed_advice(gamma) and "remove alpha" in printed_advice(gamma)
        ),
        deadline_s=60,
    )
    assert error_of(gamma, "status", "db")["next"] == printed_advice(gamma)
    follow(nodes, "node remove alpha", "node remove beta", "backup restore")
    assert steps.read(gamma, "db") == content


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_new_devices_are_given_up_and_then_hold_the_restored_volume(nodes, tmp_path):
    with contextlib.ExitStack() as stack:
        devices = {}
        for name in ("alpha", "beta"):
            (tmp_path / name).write_bytes(bytes(4 * MIB))
            devices[name] = stack.enter_context(loop_device_on(tmp_path / name))
            stack.callback(nodes[name].clean_up)
        options = [f"--backing={name}={device}" for name, device in devices.items()]
        ctl(nodes["alpha"], "create", "db", "4MiB", *options)
        content = write(nodes)
        schedule(nodes)
        for name, device in devices.items():
            nodes[name].stop()
            with open(device, "r+b") as file:
                file.write(bytes(4 * MIB))
                os.fsync(file.fileno())
        nodes.start()
        for name in devices:
            wait_listed(nodes["gamma"], "db", lambda it, name=name: first_step_of(it) == name)
            (step, *_) = listed(nodes["gamma"], "db")["recovery"]["steps"]
            ctl(nodes[step["node"]], *step["command"].split()[1:])
        follow(nodes, "backup restore")
        assert read(nodes) == content
        assert listed(nodes["gamma"], "db")["backings"] == devices


def first_step_of(volume):
    """Return the node of the first step, if that discards a replica."""
    steps = (volume["recovery"] or {}).get("steps")
    return steps[0]["node"] if steps and "--discard" in steps[0]["command"] else None


def test_every_node_names_the_step_of_the_surviving_replica(nodes):
    alpha, beta, gamma = nodes
    content = create(nodes)
    assert listed(gamma, "db")["primary"] == "alpha"
    ctl(alpha, "failover", "pause")
    with while_down(nodes, "alpha", "beta"):
        unmount(alpha)
    advice = wait_advice(gamma, "promote db")
    assert first_step(advice)[0] == "beta"

    def is_shown(node):
        assert printed_advice(node) == advice
        (status,) = ctl(node, "status", "db")["volumes"]
        assert status["findings"][0]["next"] == advice
        return True

    for node in nodes:
        wait_for(lambda node=node: is_shown(node), what=f"{node.name} shows the step")
    refusal = error_of(alpha, "volume", "adopt", "db", "--discard", "--confirm", "db")
    assert refusal["next"].startswith(advice)
    run_first_step(nodes, advice)
    assert steps.read(beta, "db") == content


def test_backings_without_metadata_are_adopted_and_not_replaced_by_a_backup(nodes):
    create(nodes)
    schedule(nodes)
    newest = write(nodes)
    lose_both(nodes, lambda node: shutil.rmtree(node.state_dir))
    wait_advice(nodes["gamma"], "volume adopt db --lose-data")
    assert error_of(nodes["alpha"], *RESTORE)["code"] == "VOLUME_NOT_LOST"
    follow(nodes, "volume adopt db --lose-data")
    wait_for(
        lambda: (
            listed(nodes["gamma"], "db")["primary"] or "promote" in printed_advice(nodes["gamma"])
        )
    )
    if not listed(nodes["gamma"], "db")["primary"]:
        follow(nodes, "promote")
    assert steps.read(nodes["alpha"], "db") == newest


def test_a_former_replica_is_saved_before_the_newer_backup_is_restored(nodes):
    former = create(nodes)
    ctl(nodes["alpha"], "move", "db", "--from", "beta", "--to", "gamma")
    content = write(nodes)
    schedule(nodes)
    lose_both(nodes, names=("alpha", "gamma"))
    follow(nodes, "undelete", "backup restore")
    assert (read(nodes), read(nodes, "db-former-1")) == (content, former)


def test_a_former_replica_is_saved_if_the_volume_has_no_backup(nodes):
    former = create(nodes)
    ctl(nodes["alpha"], "move", "db", "--from", "beta", "--to", "gamma")
    lose_both(nodes, names=("alpha", "gamma"))
    follow(nodes, "undelete")
    assert read(nodes, "db-former-1") == former
    wait_listed(
        nodes["gamma"],
        "db",
        lambda it: "db-former-1" in it["next"] and "undelete" not in it["next"],
    )


def test_without_a_backup_the_advice_ends_with_no_copy(nodes):
    create(nodes)
    lose_both(nodes)
    wait_listed(nodes["gamma"], "db", lambda it: (it["recovery"] or {}).get("state") == "no-copy")
    before = listed(nodes["gamma"], "db")["backings"]
    refusal = error_of(nodes["alpha"], *RESTORE)
    assert refusal["code"] == "NO_SUCH_BACKUP"
    assert listed(nodes["gamma"], "db")["backings"] == before
    run_first_step(nodes, refusal["next"])
    assert listed(nodes["gamma"], "db") is None


def test_an_interrupted_restore_admits_no_client_and_starts_no_service(nodes, tmp_path):
    alpha, _beta, gamma = nodes
    program, log = tmp_path / "program", tmp_path / "log"
    program.write_text(f'#!/bin/sh\necho "$@" >> {log}\n')
    program.chmod(0o755)
    content = create(nodes)
    (good,) = schedule(nodes)
    ctl(alpha, "set", "db", f"start+=command:{program}")
    lose_both(nodes)
    log.unlink()
    advice = wait_advice(gamma, "backup restore")
    # A chunk that is missing ends the restore amid its writes.
    chunks = sorted((tmp_path / "store").glob("chunks/*/*"), key=lambda each: each.stat().st_size)
    chunks[-1].rename(aside := tmp_path / "aside")
    assert error_of(alpha, *first_step(advice)[1][0])["code"] == "BACKUP_DAMAGED"
    with while_down(nodes, "alpha"):
        pass
    alpha.wait_volume(lambda it: it["role"] == "primary", "is primary", "db")
    wait_advice(gamma, f"backup restore far {good}")
    assert listed(gamma, "db")["level"] == "critical"
    assert alpha.ctl("status", "--check").returncode == 11
    with pytest.raises(libnbd.load().Error):
        steps.read(alpha, "db")
    assert alpha.ctl("backup", "restore", "--all", "far").returncode
    assert error_of(alpha, *RESTORE[:-1], "--confirm", "db")["code"] == "VOLUME_NOT_SERVED"
    assert "start" not in (log.read_text() if log.exists() else "")
    assert backup_ids(alpha) == {good}
    aside.rename(chunks[-1])
    follow(nodes, "backup restore")
    assert read(nodes) == content and "start" in log.read_text()
    assert not ctl(alpha, "snapshot", "list", "db")["snapshots"]


def test_a_salvaged_volume_is_served_without_its_services(nodes, tmp_path):
    alpha, _beta, gamma = nodes
    (program := tmp_path / "program").write_text("#!/bin/sh\n")
    program.chmod(0o755)
    create(nodes)
    schedule(nodes)
    ctl(alpha, "set", "db", f"start+=command:{program}")
    lose_both(nodes)
    wait_advice(gamma, "backup restore")
    max((tmp_path / "store").glob("chunks/*/*"), key=lambda each: each.stat().st_size).unlink()
    reply = ctl(alpha, *RESTORE, "--salvage", exit_status=10)
    assert reply["lost"] and "start" not in listed(gamma, "db")["settings"]
    ctl(alpha, "set", "db", *reply["off"])
    assert listed(gamma, "db")["settings"]["start"] == [f"command:{program}"]


def test_no_snapshot_or_backup_is_made_of_an_unfinished_restore(nodes, tmp_path):
    alpha, _beta, gamma = nodes
    content = create(nodes)
    (good,) = schedule(nodes)
    ctl(alpha, "set", "db", "snapshots.monthly=1")
    lose_both(nodes)
    wait_advice(gamma, "backup restore")
    chunk = max((tmp_path / "store").glob("chunks/*/*"), key=lambda each: each.stat().st_size)
    chunk.rename(aside := tmp_path / "aside")
    assert error_of(alpha, *RESTORE)["code"] == "BACKUP_DAMAGED"
    assert error_of(alpha, "snapshot", "create", "db", "blank")["code"] == "VOLUME_BUSY"
    assert error_of(alpha, "backup", "create", "db", "far")["code"] == "VOLUME_BUSY"
    assert backup_ids(alpha) == {good}
    aside.rename(chunk)
    ctl(alpha, *RESTORE)

    def scheduled():
        return [name for name in steps.holders(alpha, "db") if name.startswith("monthly")]

    name = wait_for(scheduled, what="the scheduled snapshot")[0]
    assert steps.read(alpha, f"db@{name}") == content
