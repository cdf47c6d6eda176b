"""etcd fails, loses its data, answers nonsense or is shared, under real daemons and the ledger."""

import http.server
import shutil
import subprocess
import threading

import pytest

from tests.e2e.failover_checks import (
    assert_does_not_take_over,
    assert_frozen,
    assert_refused,
    assert_stays_secondary,
    events,
    failover_status,
)
from tests.e2e.judging import assert_no_error_reached, assert_promises_kept
from tests.support.daemon import wait_for
from tests.support.etcd import Voters
from tests.support.lab import VOLUME, blockers, is_ready
from tests.support.ledger_client import LedgerClient
from tests.support.pair import Pair

pytestmark = pytest.mark.slow


@pytest.mark.covers("drbd/quorum-tiebreaker")
def test_loss_of_the_witness_is_a_warning_and_a_second_loss_freezes(lab):
    with lab.writing() as writers:
        lab.power_off(lab.witness)
        for node in lab.nodes:
            node.wait_volume(lambda v: blockers(v) == {"VOTER_DOWN"}, "misses only the voter")
        assert lab.alpha.volume()["health"]["level"] == "degraded"
        assert failover_status(lab.beta) == (10, {"VOTER_DOWN"})
        writers.wait_served_by(lab.alpha)

        lab.power_off(lab.beta)
        assert_frozen(lab.alpha, writers)
        lab.boot(lab.witness)
        writers.wait_served_by(lab.alpha)
        lab.boot(lab.beta)
    assert lab.assert_promises_kept() is lab.alpha
    assert {"VOTER_LOST", "VOTER_BACK", "FROZEN", "THAWED"} <= set(events(lab.alpha))


def lose_etcd_and_then_the_peer(lab, ended_by):
    generation = lab.alpha.volume()["generation"]
    with lab.writing() as writers:
        lab.kill_voters()
        for node in lab.nodes:
            node.wait_blocker("ARBITER_UNREACHABLE")
        writers.wait_served_by(lab.alpha, 200)
        assert lab.alpha.volume()["generation"] == generation

        lab.cut_replication() if ended_by == "peer" else lab.power_off(lab.beta)
        assert_frozen(lab.alpha, writers)
        assert_refused(lab.alpha, "CONTINUE_NOT_NEEDED", "continue", "r0")
        if ended_by == "peer":
            lab.mend()
            writers.wait_served_by(lab.alpha)
        else:
            lab.alpha.promote("r0", "--peer-dead", "beta")
            writers.wait_served_by(lab.alpha)
            lab.boot(lab.beta)
        lab.wait_in_sync()
        lab.start_voters()
    assert lab.assert_promises_kept() is lab.alpha


@pytest.mark.covers("drbd/fencing")
def test_outage_of_etcd_stops_nothing_until_the_peer_is_lost_too(lab):
    lose_etcd_and_then_the_peer(lab, ended_by="peer")
    lose_etcd_and_then_the_peer(lab, ended_by="operator")


def test_operator_promotes_the_secondary_when_the_primary_and_etcd_are_lost(lab):
    with lab.writing() as writers:
        writers.wait_served_by(lab.alpha)
        lab.power_off(lab.alpha, lab.witness)
        lab.beta.wait_blocker("ARBITER_UNREACHABLE")
        lab.beta.wait_alone()
        assert_refused(lab.beta, "PROMOTE_NO_EVIDENCE", "promote", "r0")
        lab.beta.promote("r0", "--peer-dead", "alpha")
        writers.wait_served_by(lab.beta)
        lab.boot(lab.alpha, lab.witness)
    assert lab.assert_promises_kept() is lab.beta


def lose_the_record_and_fail_over(lab, loss):
    primary = lab.wait_ready()
    secondary = lab.other(primary)
    disarmings = len(primary.events("FAILOVER_DISARMED"))
    witness = lab.voters["witness"]
    with lab.writing() as writers:
        if loss == "overwritten":
            witness.etcdctl("put", witness.key(), '{"generation": 7}')
        else:
            lab.kill_voters()
            for voter in lab.voters.values():
                shutil.copytree(voter.data_dir, voter.data_dir.with_name("backup"))
            lab.start_voters()
            # Both nodes see a record that is newer than the backup.
            wait_for(lambda: primary.ctl("failover", "pause").returncode == 0, what="a pause")
            secondary.ctl_ok("failover", "resume")
            lab.wait_ready()
            lab.wipe_voters()
            for voter in lab.voters.values() if loss == "restored" else ():
                voter.data_dir.with_name("backup").rename(voter.data_dir)
            lab.start_voters()
        wait_for(
            lambda: len(primary.events("FAILOVER_DISARMED")) > disarmings,
            what="the primary notices the loss",
        )
        writers.wait_served_by(primary)
        # The secondary may not have looked yet, so wait until it has read a new record.
        lab.wait_ready()
        secondary.ctl_ok("failover", "resume")
        assert lab.wait_ready() is primary

        lab.power_off(primary)
        writers.wait_served_by(secondary)
        lab.boot(primary)
    assert lab.assert_promises_kept() is secondary


def test_record_is_rebuilt_after_etcd_has_lost_it(lab):
    lose_the_record_and_fail_over(lab, "overwritten")
    lose_the_record_and_fail_over(lab, "restored")
    lose_the_record_and_fail_over(lab, "wiped")


def test_empty_etcd_does_not_let_a_stale_replica_take_over(lab):
    """beta is cut off from everything, so it never sees the claim that etcd then loses."""
    with lab.writing() as writers:
        lab.isolate(lab.beta)
        lab.alpha.wait_alone()
        writers.wait_served_by(lab.alpha)
        lab.alpha.kill()
        lab.wipe_voters()
        lab.mend()
        lab.start_voters()
        assert_does_not_take_over(lab.beta, because="RECORD_MISSING")
        lab.alpha.start()
        writers.wait_served_by(lab.alpha)
    assert lab.assert_promises_kept() is lab.alpha


class Nonsense(http.server.BaseHTTPRequestHandler):
    """A web server that says yes to everything."""

    def do_POST(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        self.send_response(200)
        self.end_headers()
        self.wfile.write(b'{"succeeded": true}')

    def log_message(self, *_arguments):
        pass


def test_etcd_that_answers_nonsense_grants_nothing_and_stops_nothing(small_pair, small_ledger):
    pair = small_pair
    endpoints = []
    for _ in range(3):
        server = pair.mounts.enter_context(http.server.HTTPServer(("127.0.0.1", 0), Nonsense))
        threading.Thread(target=server.serve_forever, args=(0.05,)).start()
        pair.mounts.callback(server.shutdown)
        endpoints.append(f"http://127.0.0.1:{server.server_port}")
    for node in pair.nodes:
        node.failover = ('engine = "etcd"', f"endpoints = {endpoints}", "lease_s = 1")
        node.write_config()
    pair.start()
    pair.alpha.wait_primary()
    with LedgerClient(small_ledger, pair.alpha.uri()) as client:
        client.wait_acknowledged(100)
    assert_no_error_reached(client)
    assert_promises_kept(pair, pair.alpha, small_ledger)
    assert failover_status(pair.beta) == (10, {"ARBITER_UNREACHABLE", "NOT_ARMED", "VOTER_DOWN"})
    assert_refused(pair.alpha, "ARBITER_UNREACHABLE", "failover", "pause")
    pair.alpha.kill()
    assert_stays_secondary(pair.beta)


def test_clusters_may_share_a_prefix_unless_one_is_a_clone():
    def wait_ready(*pairs):
        for node in (node for pair in pairs for node in pair.nodes):
            node.wait_volume(is_ready, "is ready for a failover")

    with Voters.make() as voters, Pair.make((VOLUME,)) as first, Pair.make((VOLUME,)) as second:
        for pair in (first, second):
            voters.serve(pair, lease_s=2.0)
            pair.start()
        wait_ready(first, second)
        assert first.alpha.status()["health"]["level"] == "ok"
        assert "VOTERS_ON_LOOPBACK" in events(first.alpha)
        first.alpha.ctl_ok("failover", "pause")
        second.beta.ctl_ok("failover", "resume")
        assert first.alpha.volume()["failover"]["paused"]
        first.alpha.ctl_ok("failover", "resume")

        for node in (*first.nodes, *second.nodes):
            node.kill()
        for node, clone in zip(first.nodes, second.nodes, strict=True):
            shutil.rmtree(clone.state_dir)
            clone.backing().unlink()
            subprocess.run(["cp", "-a", node.state_dir, node.backing(), clone.folder], check=True)
            (clone.state_dir / "machine.json").unlink()  # the operator confirms the new machine
        first.start()
        second.start()
        primaries = (first.alpha, second.alpha)
        wait_for(
            lambda: any("RECORD_SHARED" in failover_status(node)[1] for node in primaries),
            what="a primary reports the clone",
        )

        for node in second.nodes:
            node.kill()
            node.failover += ('prefix = "/clone"',)
            node.write_config()
        second.start()
        # The primary cannot see that the clone has gone, so it forgets it with the connection.
        first.beta.stop()
        first.beta.start()
        wait_ready(first, second)
