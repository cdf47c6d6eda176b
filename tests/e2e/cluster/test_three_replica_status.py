"""Real daemons tell three copies from two, and two from one, in each of their outputs."""

import pytest

from repl.api.schema import ClusterStatus, VolumeStatus
from tests.cli import recorded
from tests.e2e.cluster.test_resumed_copies import write_first_block
from tests.support.daemon import PORTS, wait_for
from tests.support.listing import DEADLINE_S, cluster_of, ctl, wait_all_up
from tests.support.nodes import Nodes
from tests.support.three_replicas import create_three, wait_three
from tests.support.web import first_view, get, samples_of, with_page

pytestmark = pytest.mark.slow


class Outputs:
    """What an operator can read on each node."""

    def __init__(self, nodes):
        self._metrics = {node.name: f"127.0.0.1:{PORTS.take()}" for node in nodes}
        self._pages = {
            node.name: with_page(node, f'metrics = "{self._metrics[node.name]}"') for node in nodes
        }

    def metrics_of(self, node):
        with get(f"http://{self._metrics[node.name]}/metrics") as response:
            return samples_of(response.read().decode())

    def wait_count(self, node, count, cause, summary):
        """Wait until the status, the metrics and the page of a node with a replica agree."""

        def agree():
            volume = node.volume("db")
            assert volume["health"]["cause"] == cause, volume["findings"]
            samples = self.metrics_of(node)
            assert samples["repl_volume_replicas_wanted", "db"] == 3
            assert samples.get(("repl_volume_replicas_in_sync", "db")) == count
            (card,) = first_view(self._pages[node.name])["volumes"]
            assert card["summary"].endswith(summary), card
            assert recorded.fits(VolumeStatus, {"replicas": volume["replicas"]})
            return True

        wait_for(agree, DEADLINE_S, f"{node.name} shows {count} replicas in sync")


def wait_row(node, state):
    """Wait until `replctl list` shows this state for db, and return its row."""

    def row():
        volumes = [{"replicas": each["replicas"]} for each in cluster_of(node)["volumes"]]
        assert recorded.fits(ClusterStatus, {"volumes": volumes})
        lines = node.ctl_ok("list").splitlines()
        (found,) = (line for line in lines if line.startswith("db "))
        assert f"  {state}" in found, found
        return found

    return wait_for(row, DEADLINE_S, f"db is listed as {state}")


def wait_event(node, code):
    return wait_for(lambda: node.events(code), DEADLINE_S, f"{node.name} emits {code}")[-1]


def test_volume_goes_from_three_copies_to_two_to_one_and_back():
    with Nodes.make(4, lease_s=1.0) as nodes:
        outputs = Outputs(nodes)
        nodes.start()
        wait_all_up(nodes.all)
        primary, secondary, follower = create_three(nodes, "db", "--nodes=alpha,beta,gamma")
        spare = nodes["delta"]
        for node in (primary, secondary, follower):
            outputs.wait_count(node, 3, "none", "3 of 3 replicas up-to-date")
        assert f"{follower.name} (follower)" in wait_row(spare, "in sync")
        assert ctl(spare, "status", "db", "--check")["level"] == "ok"

        follower.kill()
        for node in (primary, secondary):
            outputs.wait_count(node, 2, "two-of-three", "still redundant")
        wait_row(spare, "2 of 3 in sync, still redundant")
        verdict = ctl(spare, "status", "db", "--check", exit_status=10)
        assert "still redundant" in verdict["sentence"]
        assert wait_event(primary, "REPLICA_MISSING")["in_sync"] == [primary.name, secondary.name]

        secondary.kill()
        outputs.wait_count(primary, 1, "one-copy", "one copy left")
        wait_row(spare, "one copy left")
        verdict = ctl(spare, "status", "db", "--check", exit_status=10)
        assert "one copy left" in verdict["sentence"]
        assert wait_event(primary, "ONE_COPY_LEFT")["in_sync"] == [primary.name]

        # While its resync is paused, a replica that returns is out, and yet knows the count.
        secondary.start()
        outputs.wait_count(primary, 2, "two-of-three", "still redundant")
        ctl(primary, "resync", "db", "pause")
        write_first_block(primary, "db")
        follower.start()
        outputs.wait_count(follower, 2, "two-of-three", "still redundant")
        ctl(primary, "resync", "db", "resume")
        for node in wait_three(nodes, "db"):
            outputs.wait_count(node, 3, "none", "3 of 3 replicas up-to-date")
        wait_event(primary, "REPLICAS_IN_SYNC")
