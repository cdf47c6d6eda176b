"""Taking, reading and deleting snapshots."""

import json
import os
import threading

import pytest

from repl.api.commands import SnapshotCreate, SnapshotDelete, SnapshotList
from repl.core.model.snapshot_index import SNAPSHOTS_MAX
from tests.e2e.snapshots import steps
from tests.e2e.snapshots.steps import SIZE_BYTES, assert_on_both, create, marked, write
from tests.support import libnbd
from tests.support.daemon import MIB, ROOT, VolumeSpec, wait_for
from tests.support.pair import Pair
from tests.support.released import RELEASE_0_2, released_tree

KIB = 1024
WHEN = ("before", "after")


def test_snapshots_keep_their_bytes_holes_and_changes_on_both_nodes(served):
    alpha, beta = served.nodes
    contents = {"one": write(alpha, (0, 4 * MIB))}
    alpha.ctl_ok("snapshot", "create", "r0", "one")
    contents["two"] = write(alpha, (MIB + 100, 5000), (8 * MIB, 64 * KIB))
    create(beta, "two")
    with steps.connected(alpha) as handle:
        handle.trim(MIB, 2 * MIB)
    contents["three"] = steps.read(alpha, "r0")
    create(alpha, "three")
    write(alpha, (0, SIZE_BYTES))
    assert_on_both(served, contents)
    served.assert_copies_equal()

    listed = json.loads(beta.ctl_ok("--json", "snapshot", "list", "r0"))["snapshots"]
    assert [each["name"] for each in listed] == list(contents)
    assert 3 * MIB <= listed[2]["used_bytes"] < 4 * MIB
    with steps.connected(beta, "r0@two") as handle:
        # The reply shows that the worker has taken the client.
        assert handle.is_read_only() and handle.pread(8, 0) == contents["two"][:8]
        assert steps.code_of(alpha, SnapshotDelete(name="two")) == "SNAPSHOT_IN_USE"
    alpha.ctl_ok("snapshot", "delete", "r0", "two")
    del contents["two"]
    assert_on_both(served, contents)

    trimmed = (2 * MIB, 3 * MIB)
    changed = [(MIB, MIB + 64 * KIB), trimmed, (8 * MIB, 8 * MIB + 64 * KIB)]
    for node in served.nodes:
        assert marked(node, "r0@one", "base:allocation") == [(4 * MIB, SIZE_BYTES)]
        assert marked(node, "r0@three", "qemu:dirty-bitmap:one") == changed
        assert marked(node, "r0@three", "qemu:dirty-bitmap:two") == [trimmed]
        with pytest.raises(libnbd.load().Error):
            steps.read(node, "r0@two")

    for name, code in (
        ("one", "SNAPSHOT_EXISTS"),
        ("a/b", "SNAPSHOT_NAME"),
        ("x" * 65, "SNAPSHOT_NAME"),
    ):
        assert steps.code_of(beta, SnapshotCreate(name=name)) == code
    assert steps.code_of(alpha, SnapshotDelete(name="two")) == "NO_SUCH_SNAPSHOT"
    for name in contents:
        steps.delete(beta, name)
    for node in served.nodes:
        wait_for(lambda: not list(node.state_dir.rglob("*.delta")), what="the space is free")  # noqa: B023


@pytest.mark.slow
def test_several_volumes_are_taken_at_one_instant():
    with Pair.make((VolumeSpec("r0", SIZE_BYTES), VolumeSpec("r1", SIZE_BYTES))) as pair:
        alpha, beta = pair.nodes
        pair.start_in_sync(primary=alpha, volumes=("r0", "r1"))
        acknowledged, stop = [0], threading.Event()

        def count():
            """r1 gets each number only after r0 has it."""
            with steps.connected(alpha, "r0") as first, steps.connected(alpha, "r1") as second:
                while not stop.is_set():
                    for handle in (first, second):
                        handle.pwrite((acknowledged[0] + 1).to_bytes(8), 0)
                    acknowledged[0] += 1

        (writer := threading.Thread(target=count)).start()
        try:
            wait_for(lambda: acknowledged[0], what="the writer runs")
            for number, node in enumerate(pair.nodes * 4):
                before = acknowledged[0]
                steps.run(node, SnapshotCreate(name=f"s{number}", together="r1"))
                after = acknowledged[0]
                first, second = (
                    int.from_bytes(steps.read(beta, f"{each}@s{number}")[:8])
                    for each in ("r0", "r1")
                )
                assert before <= second <= first <= min(second, after) + 1
        finally:
            stop.set()
            writer.join()
        create(alpha, "half", "r1")
        assert steps.code_of(alpha, SnapshotCreate(name="half", together="r1")) == "SNAPSHOT_EXISTS"
        assert steps.code_of(alpha, SnapshotCreate(name="half", together="r9")) == "NO_SUCH_VOLUME"
        assert "half" not in steps.holders(alpha)


@pytest.mark.slow
def test_the_programs_run_around_the_cut_and_the_first_can_refuse_it(served):
    alpha, log = served.alpha, served.folder / "log"
    script = f'echo "$0 $REPL_SNAPSHOT" >> {log}; [ "$0 $REPL_SNAPSHOT" != "before bad" ]'
    lines = [f"snapshot_{when} = {json.dumps(['/bin/sh', '-c', script, when])}" for when in WHEN]
    reconfigure(alpha, *lines)
    create(served.beta, "good")
    assert steps.code_of(alpha, SnapshotCreate(name="bad")) == "SNAPSHOT_FAILED"
    assert log.read_text().splitlines() == ["before good", "after good", "before bad", "after bad"]
    assert list(steps.holders(alpha)) == ["good"]


@pytest.mark.slow
def test_a_missing_snapshot_dir_is_refused_before_it_costs_the_snapshots(served):
    alpha = served.alpha
    alpha.write_config(alpha.config_text() + f'snapshot_dir = "{alpha.folder}/elsewhere"\n')
    commands = (("config", "check", str(alpha.config_path)), ("config", "reload"))
    for command in commands:
        assert json.loads(alpha.ctl("--json", *command).stdout)["error"]["code"] == "CONFIG_INVALID"
    (alpha.folder / "elsewhere").mkdir()
    for command in commands:
        alpha.ctl_ok(*command)


def reconfigure(node, *lines):
    node.volumes = (VolumeSpec("r0", SIZE_BYTES, lines),)
    node.write_config()
    node.ctl_ok("config", "reload")


@pytest.mark.slow
def test_the_schedule_follows_the_primary_and_keeps_an_operators_snapshots(served):
    alpha, beta = served.nodes
    for name in ("minutely-20000101-0000", "older", "old"):
        create(alpha, name)
    for node in served.nodes:
        reconfigure(node, "snapshots = { minutely = 1, monthly = 1 }")

    def listed():
        found = steps.run(beta, SnapshotList())["snapshots"]
        return [(each["kind"], each["name"]) for each in found]

    def minutely():
        return [name for kind, name in listed() if kind == "minutely"]

    wait_for(lambda: "monthly" in dict(listed()), what="the schedule has begun")
    alpha.ctl_ok("switch", "r0")
    first = minutely()
    wait_for(lambda: len(now := minutely()) == 1 and now[0] not in first, 90, "the next minute's")
    assert sorted(kind for kind, _name in listed()) == ["minutely", "monthly", *["operator"] * 3]


@pytest.mark.slow
def test_the_most_snapshots_can_be_listed_read_and_rolled_back_to(served):
    alpha, beta = served.nodes
    names = [f"{number:03}-" + os.urandom(30).hex() for number in range(SNAPSHOTS_MAX)]
    oldest = write(alpha, (0, MIB))
    with steps.connected(alpha) as handle:
        for number, name in enumerate(names):
            create(alpha, name)
            handle.pwrite(b"x", 4096 * number)
    assert steps.code_of(beta, SnapshotCreate(name="more")) == "SNAPSHOT_LIMIT"
    assert steps.holders(beta) == dict.fromkeys(names, steps.BOTH)
    assert steps.read(beta, f"r0@{names[0]}") == oldest
    assert marked(beta, f"r0@{names[-1]}", f"qemu:dirty-bitmap:{names[0]}") == [(0, 2 * MIB)]
    steps.roll_back(alpha, names[0])
    assert beta.backing().read_bytes() == oldest


@pytest.mark.slow
def test_a_peer_of_the_last_release_is_too_old_until_it_is_upgraded(small_pair):
    alpha, beta = small_pair.nodes
    beta.root = released_tree(RELEASE_0_2)
    small_pair.start_in_sync(primary=alpha)
    contents = {"one": write(alpha, (0, MIB))}
    assert steps.code_of(alpha, SnapshotCreate(name="one")) == "PEER_TOO_OLD"
    assert steps.holders(alpha) == {}
    beta.stop()
    beta.root = ROOT
    beta.start()
    small_pair.wait_in_sync()
    create(beta, "one")
    assert_on_both(small_pair, contents)
