"""Rolling a volume back, undoing that, and finishing one that was interrupted."""

import contextlib
import json
import signal
import threading
import time

import pytest

from repl.api.commands import SnapshotRollback
from repl.messages.errors import ReplError
from repl.node.worker.commands.call import FOLLOW_S, KEPT_S
from tests.e2e.snapshots import steps
from tests.e2e.snapshots.steps import SIZE_BYTES, assert_on_both, create, read, write
from tests.support.daemon import CAPTURED, MIB, VolumeSpec, finish, start, wait_for
from tests.support.failing_disk import FailingDisk
from tests.support.pair import Pair
from tests.support.released import RELEASE_0_5, ROOT, released_tree


def test_a_rollback_changes_both_replicas_and_can_be_undone(served):
    alpha, beta = served.nodes
    contents = {"good": write(alpha, (0, 6 * MIB))}
    create(alpha, "good")
    contents["later"] = write(alpha, (MIB + 7, 5 * MIB), (12 * MIB, MIB))
    create(alpha, "later")
    present = write(alpha, (0, 4096))
    command = ("snapshot", "rollback", "r0", "good")
    assert alpha.ctl(*command).returncode == 7
    with steps.connected(alpha):
        assert steps.code_of(beta, SnapshotRollback(name="good")) == "ROLLBACK_CLIENTS"
    assert steps.code_of(alpha, SnapshotRollback(name="none")) == "NO_SUCH_SNAPSHOT"
    assert read(alpha, "r0") == present

    undo = json.loads(beta.ctl_ok("--json", *command, "--confirm", "r0"))["undo"]
    assert [node.backing().read_bytes() for node in served.nodes] == [contents["good"]] * 2
    assert_on_both(served, contents | {undo: present})
    steps.roll_back(alpha, undo)
    assert read(alpha, "r0") == present
    served.assert_copies_equal()


@pytest.mark.slow
def test_a_rollback_to_a_damaged_snapshot_changes_nothing(served):
    alpha = served.alpha
    good = write(alpha, (0, 8 * MIB))
    create(alpha, "good")
    present = write(alpha, (0, 8 * MIB))
    for node in served.nodes:
        steps.spoil(node, good[6 * MIB :])
    assert steps.code_of(alpha, SnapshotRollback(name="good")) == "SNAPSHOT_FAILED"
    assert read(alpha, "r0") == present
    assert list(steps.holders(alpha)) == ["good"]


@pytest.fixture
def slow(request):
    """A pair, beta's disk that makes a rollback slow, the snapshot `good`, and the present data.

    A parameter names the node that runs release 0.5.
    """
    with Pair.make((VolumeSpec("r0", SIZE_BYTES),)) as pair, contextlib.ExitStack() as stack:
        alpha, beta = pair.nodes
        if old := getattr(request, "param", ""):
            getattr(pair, old).root = released_tree(RELEASE_0_5)
        disk = stack.enter_context(FailingDisk.make(beta.folder / "disk"))
        stack.callback(beta.clean_up)
        beta.disk_folder = disk.mount
        beta.write_config()
        pair.start_in_sync(primary=alpha)
        good = write(alpha, (0, SIZE_BYTES))
        create(alpha, "good")
        bad = write(alpha, (0, SIZE_BYTES))
        disk.slow_down("write", 0.1)
        yield pair, disk, good, bad


@pytest.fixture
def interrupted(slow):
    """A pair whose primary, alpha, was killed in the middle of a rollback; and the target."""
    pair, disk, good, bad = slow
    alpha = pair.alpha

    def roll_back():
        with contextlib.suppress(ReplError):
            steps.roll_back(alpha, "good")

    (asking := threading.Thread(target=roll_back)).start()
    alpha.wait_volume(lambda _: alpha.backing().read_bytes() != bad, "has begun")
    alpha.kill()
    asking.join()
    assert alpha.backing().read_bytes() not in (good, bad)
    disk.heal()
    return pair, good


def write_after_the_rollback(node, disk):
    disk.heal()
    wait_for(lambda: node.events("ROLLBACK_FINISHED") and node.volume()["serving"])
    return write(node, (0, 4096))


@pytest.mark.slow
def test_the_end_of_an_unattended_rollback_does_not_pass_for_a_later_one(slow):
    pair, disk, good, _bad = slow
    disk.slow_down("write", 0.3)
    assert not steps.run(pair.alpha, SnapshotRollback(name="good"))["done"]
    write_after_the_rollback(pair.alpha, disk)
    assert steps.code_of(pair.alpha, SnapshotRollback(name="good")) == "SNAPSHOT_FAILED"
    steps.roll_back(pair.alpha, "good")
    assert read(pair.alpha, "r0") == good


@pytest.mark.slow
def test_a_late_repetition_by_name_does_not_roll_back_a_second_time(slow):
    pair, disk, _good, _bad = slow
    disk.slow_down("write", 0.3)
    assert not steps.run(pair.alpha, SnapshotRollback(name="good"))["done"]
    later = write_after_the_rollback(pair.alpha, disk)
    time.sleep(KEPT_S + 1)
    assert steps.code_of(pair.alpha, SnapshotRollback(name="good")) == "SNAPSHOT_FAILED"
    assert read(pair.alpha, "r0") == later


@pytest.mark.slow
def test_a_rollback_whose_ticket_was_used_hinders_no_later_one(slow):
    pair, disk, good, _bad = slow
    assert not steps.run(pair.alpha, begin_slowly(pair.alpha, disk))["done"]
    write_after_the_rollback(pair.alpha, disk)
    time.sleep(KEPT_S + 1)
    steps.roll_back(pair.alpha, "good")
    assert read(pair.alpha, "r0") == good


def begin_slowly(node, disk):
    """Begin a rollback to `good`, and return the request that waits for it."""
    disk.slow_down("write", 0.3)
    return SnapshotRollback(name=steps.run(node, SnapshotRollback(name="good"))["ticket"])


@pytest.mark.slow
@pytest.mark.parametrize("asked", ["alpha", "beta"])
def test_a_late_ticket_gets_the_result_and_begins_nothing(slow, asked):
    pair, disk, _good, _bad = slow
    node = getattr(pair, asked)
    waiting = begin_slowly(node, disk)
    later = write_after_the_rollback(pair.alpha, disk)
    for _ in range(2):
        assert steps.run(node, waiting)["undo"].startswith("before-rollback-")
    assert read(pair.alpha, "r0") == later


@pytest.mark.slow
def test_a_ticket_begins_nothing_on_the_next_primary(slow):
    pair, disk, _good, _bad = slow
    waiting = begin_slowly(pair.alpha, disk)
    later = write_after_the_rollback(pair.alpha, disk)
    pair.beta.ctl_ok("switch", "r0")
    assert steps.code_of(pair.alpha, waiting) == "ROLLBACK_UNFINISHED"
    assert read(pair.beta, "r0") == later


@pytest.mark.slow
@pytest.mark.parametrize("slow", ["alpha", "beta"], indirect=True)
@pytest.mark.parametrize("asked", ["alpha", "beta"])
def test_the_command_follows_a_rollback_beside_release_0_5(slow, asked):
    pair, disk, good, _bad = slow
    disk.slow_down("write", 0.3)
    node = getattr(pair, asked)
    assert finish(start_rollback(node), 60).returncode == 0
    assert read(pair.alpha, "r0") == good


def start_rollback(node):
    """Start this release's `replctl snapshot rollback`, whichever release the node runs."""
    replctl = [node.python, "-m", "repl.cli.main", "--socket", str(node.control)]
    words = ["snapshot", "rollback", "r0", "good", "--confirm=r0"]
    return start([*replctl, *words], cwd=ROOT, **CAPTURED)


@pytest.mark.slow
def test_a_suspended_command_does_not_roll_back_a_second_time(slow):
    pair, disk, _good, _bad = slow
    alpha = pair.alpha
    disk.slow_down("write", 0.3)
    command = start_rollback(alpha)
    wait_for(lambda: alpha.events("ROLLBACK_STARTED"))
    command.send_signal(signal.SIGSTOP)
    try:
        time.sleep(1.5 * FOLLOW_S)  # its last request returns before the rollback ends
        later = write_after_the_rollback(alpha, disk)
        time.sleep(KEPT_S + 1)
    finally:
        command.send_signal(signal.SIGCONT)
    assert finish(command, 60).returncode == 0
    assert read(alpha, "r0") == later


@pytest.mark.slow
def test_the_peer_finishes_an_interrupted_rollback_before_it_serves(interrupted):
    pair, good = interrupted
    pair.beta.wait_alone()
    pair.beta.promote("r0", "--peer-dead", "alpha")
    assert read(pair.beta, "r0") == good
    pair.alpha.start()
    pair.wait_in_sync()
    pair.assert_copies_equal()


@pytest.mark.slow
def test_a_restarted_primary_finishes_its_rollback_before_it_serves(interrupted):
    pair, good = interrupted
    pair.alpha.start()
    pair.alpha.wait_volume(lambda v: v["role"] == "primary", "is primary")
    assert read(pair.alpha, "r0") == good
    pair.wait_in_sync()
    pair.assert_copies_equal()


@pytest.mark.slow
def test_a_rollback_that_neither_node_can_read_serves_nothing_until_it_is_abandoned(interrupted):
    (pair, good), (alpha, beta) = interrupted, interrupted[0].nodes
    for node in pair.nodes:
        steps.spoil(node, good[-4096:])
    alpha.start()
    alpha.wait_open()
    alpha.wait_volume(lambda v: v["snapshots"]["rollback"]["problem"], "is stuck")
    pair.wait_in_sync()
    alpha.ctl_ok("switch", "r0")
    volume = beta.wait_volume(lambda v: v["snapshots"]["rollback"]["problem"], "is stuck too")
    assert (volume["role"], volume["serving"]) == ("primary", False)
    assert volume["snapshots"]["rollback"]["problem"]["code"] == "ROLLBACK_UNFINISHED"
    alpha.ctl_ok("snapshot", "rollback", "r0", "--abandon", "--confirm", "r0")
    assert read(beta, "r0")[:MIB] == good[:MIB]
    pair.assert_copies_equal()


@pytest.mark.slow
def test_a_rollback_to_before_a_grow_says_how_to_grow_the_filesystem(served):
    steps.create(served.alpha, "small")
    rollback = ("snapshot", "rollback", "r0", "small", "--confirm", "r0")
    advice = f"replctl volume grow r0 {2 * steps.SIZE_BYTES}"
    assert "volume grow" not in served.alpha.ctl(*rollback).stderr
    served.alpha.ctl_ok(*advice.split()[1:])
    assert advice in served.alpha.ctl(*rollback).stderr
    served.alpha.ctl_ok(*advice.split()[1:])
