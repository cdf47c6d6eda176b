"""Two replicas that fail at the same moment stay connected, and neither reads the other's frames.

So each keeps the other's last status, which must count for nothing.
"""

from repl.api import copies
from repl.api.status import read_volume
from repl.node.supervisor.catalogue import replica_report
from tests.api import three


def secondary(disk_state):
    health = {"level": "critical", "cause": "", "sentence": ""}
    return read_volume(three.secondary(["alpha", "beta"], disk_state=disk_state, health=health))


def test_a_healthy_secondary_reports_its_primary():
    assert replica_report.of_status(secondary("up-to-date"), "beta", None).is_peer_primary


def test_a_failed_replica_reports_no_primary():
    assert not replica_report.of_status(secondary("failed"), "beta", None).is_peer_primary


def test_a_failed_replica_claims_no_redundancy():
    assert copies.of_volume(secondary("failed")) is copies.Copies.UNKNOWN
