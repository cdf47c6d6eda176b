"""A restarted node, a forced promotion and the status after an outage, in the core."""

import pytest

from repl.core import actions
from repl.core.failover.automatic import AutomaticFailover
from repl.core.membership.promotion import PromoteRequest


def test_arming_ends_with_the_daemon_if_the_peer_would_not_wait(script, monkeypatch):
    monkeypatch.setattr(AutomaticFailover, "forced_wait_s", 0.0)
    script.play("engine alpha beta", "start alpha beta", "expect ready", "run 1s", "power alpha")
    script.play("kill beta", "start beta", "run 8s", "expect not beta role primary")


def test_forced_promotion_that_is_not_repeated_never_takes_effect(ready):
    ready.play("etcd down beta", "kill alpha", "run 3s")
    beta, verdicts = ready.world.beta, []
    request = PromoteRequest(peer_dead="alpha")
    for _ in range(2):
        beta.command(actions.Promote(request), verdicts.append)
        ready.play("run 12s", "expect not beta role primary")
    assert [verdict.code for verdict in verdicts] == ["PROMOTE_UNRECORDED"] * 2


def test_interrupted_forced_promotion_does_not_let_the_engine_overrule_the_peers_claim(ready):
    ready.play("etcd down beta", "cut", "alpha write 0 4k v1")
    while not ready.world.acked_writes:
        ready.play("run 0.01s")
    ready.play("power alpha", "expect claim alpha", "etcd up beta", "run 6s")
    ready.world.beta.command(actions.Promote(PromoteRequest(peer_dead="alpha")), lambda _: None)
    ready.play("expect claim beta", "run 12s", "expect not beta role primary")


@pytest.mark.parametrize("node", ["alpha", "beta"])
def test_after_a_power_loss_the_status_advises_the_command_that_works(ready, node):
    ready.play("alpha write 0 4k v1", "expect ack v1", "power alpha beta", f"start {node}")
    ready.play(f"expect {node} blocker OUTAGE_UNPROVEN")
    advice = ready.world.nodes[node].core.status()["next"]
    assert "--lose-data" in advice and "--peer-dead" not in advice


def hold_offers(script, seconds):
    """Let alpha's machine accept beta's connections, with the pauses of a backoff."""
    for _ in range(seconds // 3):
        script.world.beta.core.peer_holds_offer("alpha")
        script.play("run 3s")


@pytest.mark.parametrize(("held_s", "then_s"), [(30, 5), (594, None)], ids=["dies", "hangs"])
def test_node_outwaits_any_timeout_of_a_peer_that_holds_its_offers(script, held_s, then_s):
    script.play("engine alpha beta outage=1", "start alpha beta", "expect ready")
    script.play("alpha write 0 4k v1", "expect ack v1", "power alpha beta", "start beta")
    hold_offers(script, held_s)
    assert not script.world.beta.core.state.is_primary
    if then_s is None:
        hold_offers(script, 15)
    else:
        script.play(f"run {then_s}s")
    assert script.world.beta.core.state.is_primary
