"""The services and the failover in the verdict and the text of `replctl status`."""

import io

import pytest

from repl.api.status import read_volume
from repl.cli.commands.wait import judge
from repl.cli.render.status import render_status
from repl.health.finding import Level
from repl.health.health import judge_volume
from repl.messages.errors import Refused
from tests.cli import recorded


def blocker(node):
    return {"code": "SERVICE_FAILED", "node": node, "why": f"{node} broke", "next": f"fix {node}"}


def services(state, peer_state, *failed):
    entries = [{"service": "unit:app", "state": state}]
    blockers = [blocker(node) for node in failed]
    return {"state": state, "peer_state": peer_state, "entries": entries, "blockers": blockers}


def primary(*arguments):
    return recorded.volume(services=services(*arguments))


def secondary(*arguments):
    peers = [recorded.peer(role="primary")]
    return recorded.secondary(peers=peers, services=services(*arguments))


def text_of(volume):
    return render_status({"node": "alpha", "volumes": [volume]}, io.StringIO())


@pytest.mark.parametrize(
    ("volume", "level", "next_step"),
    [
        (primary("running", "stopped"), Level.OK, ""),
        (primary("starting", "stopped"), Level.OK, ""),
        (primary("running", "failed", "beta"), Level.DEGRADED, "fix beta"),
        (primary("held", "stopped"), Level.DEGRADED, "replctl services start"),
        (primary("failed", "failed", "alpha", "beta"), Level.CRITICAL, "fix alpha"),
        (secondary("failed", "running", "alpha"), Level.DEGRADED, "fix alpha"),
        (secondary("failed", "failed", "alpha", "beta"), Level.CRITICAL, "fix beta"),
    ],
)
def test_verdict_and_advice_follow_the_services_of_the_primary(volume, level, next_step):
    assert judge_volume(read_volume(volume)).level is level
    text = text_of(volume)
    assert "unit:app" in text
    assert f"Next      {next_step}" in text if next_step else "Next" not in text


def test_wait_for_services_needs_them_running_here():
    assert judge(read_volume(primary("running", "stopped")), "services").reached
    assert not judge(read_volume(secondary("stopped", "running")), "services").reached
    with pytest.raises(Refused):
        judge(read_volume(recorded.volume()), "services")
