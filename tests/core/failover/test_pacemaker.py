"""What Pacemaker sees of the core: scores, notes and refusals."""

import pytest

from repl.core.failover.managed import SCORE_CURRENT, SCORE_IF_FENCED


@pytest.fixture
def managed(script):
    """A pair under Pacemaker, which acts only when the test says so. alpha is primary."""
    script.play("pacemaker alpha beta", "crm manage off", "start alpha beta")
    script.play("expect alpha phase established", "crm promote alpha", "expect ready")
    script.play("alpha write 0 4k v1", "expect ack v1")
    return script


@pytest.mark.parametrize(
    ("lines", "scores"),
    [
        ([], {"alpha": SCORE_CURRENT, "beta": SCORE_CURRENT}),
        (["kill alpha"], {"beta": SCORE_IF_FENCED}),
        (["stop alpha"], {"beta": SCORE_CURRENT}),
        (["cut", "expect beta disk outdated"], {"alpha": SCORE_CURRENT, "beta": None}),
        (["kill alpha beta", "start beta"], {"beta": None}),
        (["stop beta", "stop alpha", "start alpha"], {"alpha": SCORE_CURRENT}),
        (["stop beta", "stop alpha", "start beta"], {"beta": None}),
        (["crash alpha", "cut", "start alpha"], {"alpha": SCORE_CURRENT}),
        (["fail alpha writes", "alpha write 0 4k v2", "run 1s"], {"alpha": None}),
    ],
)
def test_score_says_which_node_could_be_promoted(managed, lines, scores):
    managed.play(*lines)
    nodes = managed.world.nodes
    assert {name: nodes[name].core.status()["failover"]["score"] for name in scores} == scores


@pytest.mark.parametrize(("fault", "role"), [("crash", "primary"), ("kill", "secondary")])
def test_only_a_restarted_worker_resumes_as_primary(managed, fault, role):
    managed.play(f"{fault} alpha", "start alpha", "expect alpha phase established", "run 10s")
    assert managed.world.alpha.core.status()["role"] == role
    assert not managed.world.beta.core.is_primary


@pytest.mark.parametrize(("stopped", "other"), [("alpha", "beta"), ("beta", "alpha")])
def test_advice_for_a_stopped_peer_leaves_the_start_and_the_promotion_to_pacemaker(
    managed, stopped, other
):
    managed.play(f"stop {stopped}", "run 3s")
    advice = managed.world.nodes[other].core.status()["next"]
    assert "crm_mon" in advice
    assert "replctl promote" not in advice


def test_consent_leaves_no_note_behind(managed):
    managed.play("cut", "expect alpha members alpha", "run 3s")
    assert managed.world.pacemaker.notes == {"alpha": "", "beta": ""}
    assert managed.world.pacemaker.stops == {"alpha": 0, "beta": 0}


def test_promotion_right_after_a_fencing_does_not_wait_for_the_connections_timeout(managed):
    began_s = managed.world.clock.now_s
    managed.play("crm fence alpha", "crm promote beta", "expect granted")
    assert managed.world.clock.now_s - began_s < managed.world.timeouts.peer_timeout_s / 2 + 0.5


def test_pause_is_left_to_pacemaker(managed):
    managed.play("alpha pause", "expect refused FAILOVER_MANAGED")


@pytest.mark.parametrize("is_managed", [True, False])
def test_stuck_primary_advises_a_switch_only_where_that_is_allowed(script, is_managed):
    script.play("watch 3s", *(["pacemaker alpha beta", "crm manage off"] if is_managed else []))
    script.play("start alpha beta", "expect alpha phase established")
    script.play(*(["crm promote alpha", "expect ready"] if is_managed else ["alpha promote"]))
    script.play("run 1s", "hold alpha syncs", "expect alpha ails DISK_STUCK")
    assert ("replctl switch" in script.world.alpha.core.status()["next"]) != is_managed
