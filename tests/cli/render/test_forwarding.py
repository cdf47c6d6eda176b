"""What the status says about the clients of a volume that either node serves."""

import io

import pytest

from repl.api.placeholders import unanswered_volume
from repl.api.schema import VolumeStatus
from repl.api.status import clients_that_hold, read_volume
from repl.attach.daemon_volumes import DaemonVolumes
from repl.cli.render.status import render_status
from repl.health.finding import Level
from repl.health.health import judge_volume
from repl.messages.errors import ReplError
from repl.node.supervisor.listeners.waiting_clients import with_waiting_clients
from tests.cli import recorded

TOO_OLD = {"code": "PEER_TOO_OLD", "why": "beta runs 0.1.0", "next": "upgrade beta"}
CLOSED = {"reason": "data-lost", "why": "promoted with --lose-data", "clients": 2, "at_s": 9}
WAITS = {"route": "waiting", "to": None, "waiting_s": 4.0, "waits_for": "there is no link"}
DEVICE = {"name": "unix pid 71", "route": "here", "primary_only": True}
MACHINE = {"name": "unix pid 7", "route": "here", "primary_only": False}


def shown(volume):
    return render_status(recorded.status(volume), io.StringIO())


@pytest.mark.parametrize(
    ("changed", "primary", "stalled", "level", "field"),
    [
        ({}, "beta", 0, Level.OK, "unix pid 7, 10.0.0.9:4711"),
        ({}, "beta", 2, Level.DEGRADED, "replctl status r0"),
        ({"last_closed": CLOSED}, "beta", 0, Level.OK, "promoted with --lose-data"),
        ({"refusal": TOO_OLD}, "beta", 0, Level.DEGRADED, "upgrade beta"),
        (WAITS | {"waiting_s": 0.2}, None, 0, Level.OK, "unix pid 7"),
        (WAITS, None, 0, Level.CRITICAL, "replctl promote r0"),
        (WAITS, "beta", 0, Level.DEGRADED, WAITS["waits_for"]),
        (WAITS | {"refusal": TOO_OLD}, "beta", 0, Level.DEGRADED, "beta runs 0.1.0"),
    ],
)
def test_status_says_where_requests_go_and_why_they_wait(
    tmp_path, changed, primary, stalled, level, field
):
    volume = recorded.forwarding(**changed)
    assert recorded.fits(VolumeStatus, volume)
    volume |= {"export": {"serving": False, "primary": primary}}
    volume |= {"nbd": {"stalled_clients": stalled}}
    volume = with_waiting_clients(volume, tmp_path, held=0, is_retrying=False)
    assert judge_volume(read_volume(volume)).level is level
    assert field in shown(volume)


def test_silent_worker_forwards_nothing():
    volume = recorded.forwarding() | {"export": {}}
    assert " forwarding\n" in shown(volume)
    silent = unanswered_volume(volume, ReplError("silent", "", "", code="WORKER_SILENT"))
    assert "forward" not in shown(silent)


def test_only_block_devices_hold_a_volume_that_either_node_serves():
    volume = recorded.forwarding(clients=[DEVICE, MACHINE])
    assert clients_that_hold(volume) == ["unix pid 71"]
    assert clients_that_hold(volume | {"forwarding": None}) == volume["client_names"]
    assert clients_that_hold(recorded.forwarding(refusal=TOO_OLD)) == volume["client_names"]


@pytest.mark.parametrize(("demoting", "others"), [(False, ["unix pid 7", "3 on beta"]), (True, [])])
def test_clients_of_both_nodes_prevent_a_mount_but_no_demotion(monkeypatch, demoting, others):
    class Daemon:
        def volume(self, _name):
            volume = recorded.forwarding(route="here", clients=[DEVICE, MACHINE], peer_clients=3)
            return volume | {"role": "primary", "client_names": ["unix pid 71", "unix pid 7"]}

    monkeypatch.setattr("repl.attach.daemon_volumes.CLIENT_LEAVES_S", 0)
    assert DaemonVolumes(Daemon()).other_clients("r0", 71, 1, demoting=demoting) == others
