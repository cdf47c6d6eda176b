"""An operator's commands under a failover engine."""

import pytest

from repl.core.membership.promotion import PromoteRequest


@pytest.mark.parametrize(
    ("fault", "peer", "code", "members"),
    [
        ("power beta", "beta", "", "alpha"),
        ("crash beta", "beta", "", "alpha"),
        ("freeze beta", "beta", "", "alpha"),
        ("crash beta", "gamma", "NO_SUCH_PEER", "alpha,beta"),
        # beta is back, and a write waits for its crash-recovery resync.
        ("hold alpha reads; crash beta; start beta", "beta", "PEER_IS_CONNECTED", "alpha,beta"),
    ],
)
def test_peer_dead_on_a_frozen_primary(ready, fault, peer, code, members):
    ready.play("alpha write 0 4k v1", "expect ack v1", "etcd down alpha beta", *fault.split(";"))
    ready.play("alpha flush f1", "expect said FROZEN")
    verdicts = []
    ready.world.alpha.promote(PromoteRequest(peer_dead=peer), verdicts.append)
    ready.play("run 0.5s", f"expect alpha members {members}")
    assert [verdict.code for verdict in verdicts] == [code]
    assert ready.ops["f1"].acked == (not code)


def test_peer_dead_changes_nothing_on_a_primary_that_is_not_frozen(ready):
    ready.play("alpha promote --peer-dead beta", "run 1s", "expect alpha members alpha,beta")


@pytest.mark.parametrize(
    ("lines", "code"),
    [
        ("etcd down beta", "ARBITER_UNREACHABLE"),
        ("etcd silent beta", "ARBITER_UNREACHABLE"),
        ("etcd down alpha; cut; etcd wipe", "FAILOVER_NO_RECORD"),
        ("manual beta; stop beta; start beta", "FAILOVER_MANUAL"),
    ],
)
def test_a_pause_that_cannot_be_stored_is_refused(ready, lines, code):
    ready.play(*lines.split(";"), "beta pause", f"expect refused {code}")


def test_a_demoted_node_takes_over_only_after_an_operator_asked_for_the_role(ready):
    ready.play("beta demote", "alpha demote", "expect granted", "kill beta", "run 8s")
    ready.play("expect not alpha role primary", "alpha promote")
    ready.play("expect refused PROMOTE_NO_EVIDENCE", "expect alpha role primary")
