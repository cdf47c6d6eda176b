"""The signs by which a node notices a restored arbiter."""

import pytest

from repl.core.failover.register import sign_of_restore
from repl.core.model.failover import LogPosition

SEEN = LogPosition(cluster_id=7, term=4, revision_before=100, raft_index=120, revision_after=105)


@pytest.mark.parametrize(
    ("now", "is_restored"),
    [
        pytest.param(None, False, id="unknown"),
        pytest.param(SEEN, False, id="reused"),
        pytest.param(LogPosition(7, 0, 105, 125, 105), False, id="term unknown"),
        pytest.param(LogPosition(7, 9, 105, 140, 105), False, id="elections"),
        pytest.param(LogPosition(7, 4, 205, 220, 205), False, id="every entry a write"),
        pytest.param(LogPosition(7, 4, 205, 220, 300), False, id="writes while it measures"),
        pytest.param(LogPosition(7, 4, 206, 220, 206), True, id="more writes than entries"),
        pytest.param(LogPosition(7, 4, 100, 119, 100), True, id="lower index"),
        pytest.param(LogPosition(7, 4, 99, 130, 105), True, id="lower revision"),
        pytest.param(LogPosition(7, 3, 105, 130, 105), True, id="lower term"),
        pytest.param(SEEN._replace(cluster_id=8), True, id="another cluster"),
    ],
)
def test_only_a_position_that_no_log_could_reach_is_a_sign(now, is_restored):
    assert bool(sign_of_restore(SEEN, now)) is is_restored


def test_busy_arbiter_raises_no_alarm(ready):
    ready.world.register.is_busy = True
    ready.play("run 60s", "crash beta", "start beta", "expect ready", "etcd elections 2")
    ready.play("kill alpha", "expect beta role primary", "expect not said ARBITER_RESTORED")


def test_primary_does_not_continue_after_a_restore_erased_the_takeover(ready):
    ready.play("etcd save", "etcd down alpha", "cut", "expect beta role primary")
    ready.play("beta write 0 4k v1", "expect ack v1", "kill beta", "etcd restore snapshot")
    ready.play("etcd up alpha", "run 8s", "expect alpha blocker ARBITER_RESTORED")
    ready.play("expect alpha members alpha,beta")


def test_wipe_is_not_reported_as_a_restore_by_the_node_that_finds_no_record(ready):
    ready.play("etcd down beta", "etcd wipe", "run 10s", "expect not said ARBITER_RESTORED")
