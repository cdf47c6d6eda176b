"""One node is left after a restart of its daemon or a total outage, with real etcd."""

import dataclasses
import shutil
import tempfile
from pathlib import Path

import pytest

from repl.core.model.timeouts import PEER_TIMEOUT_S_MAX
from repl.node import arming_memory
from tests.e2e.failover_checks import assert_does_not_take_over, assert_stays_secondary, events
from tests.support.daemon import wait_for
from tests.support.lab import PEER_PORT, VOTER_CLIENT_PORT
from tests.support.ledger_client import judge_over_nbd
from tests.support.released import RELEASE_0_3, released_tree

pytestmark = pytest.mark.slow


@pytest.fixture
def tmpfs():
    with tempfile.TemporaryDirectory(prefix="repl-run-", dir="/dev/shm") as folder:
        yield Path(folder)


@pytest.fixture
def start_lab(tmpfs, make_lab):
    """Return a function that starts a lab whose run directories are on tmpfs, as /run is."""

    def start(*options, **keywords):
        lab = make_lab(**keywords)
        for node in lab.nodes:
            node.run_folder = tmpfs / node.name
            node.run_folder.mkdir()
            configure(node, *options)
        lab.start()
        return lab

    return start


def configure(node, *options):
    node.volumes = [dataclasses.replace(volume, options=options) for volume in node.volumes]
    node.write_config()


def wait_until_it_knows_etcds_log(lab, node):
    """Wait until the position that the node keeps for its restart covers every election so far.

    The restart rule allows one election after that position. Two look like a restart of etcd.
    """
    voter, kept = lab.voters[node.name], node.run_folder / "arming" / "r0"
    voter.key()  # a linearizable read, after which the voter has the new leader's first entry
    index = voter.status()["raftIndex"]

    def is_known():
        arming = arming_memory._decode(kept.read_bytes()[-arming_memory._SIZE_BYTES :])
        return arming.position.raft_index >= index

    wait_for(is_known, what=f"{node.name} knows etcd's log up to entry {index}")


def restart_beside_a_dead_primary(lab, ended_by):
    primary = lab.wait_ready()
    secondary = lab.other(primary)
    lab.make_leader(primary)
    wait_until_it_knows_etcds_log(lab, secondary)
    with lab.writing() as writers:
        writers.wait_served_by(primary)
        lab.power_off(primary)
        getattr(secondary, ended_by)()
        assert "CLAIM_GRANTED" not in secondary.log_text()
        secondary.start()
        writers.wait_served_by(secondary)
        assert "CLAIM_GRANTED" in events(secondary)
        lab.boot(primary)
    assert lab.assert_promises_kept() is secondary


def test_secondary_that_restarts_beside_a_dead_primary_takes_over(start_lab):
    lab = start_lab(lease_s=3.0)
    restart_beside_a_dead_primary(lab, ended_by="kill")
    restart_beside_a_dead_primary(lab, ended_by="stop")


def test_node_that_dies_between_its_claim_and_its_commit_claims_again(start_lab):
    lab = start_lab(failing_disks=True)
    # A primary with a held flush makes no claim, so only its commit may meet the held sync.
    with lab.writing(flush_every=0) as writers:
        writers.wait_served_by(lab.alpha)
        lab.alpha.disk.hold("sync")
        lab.cut_replication()
        lab.beta.wait_blocker("PEER_HAS_CLAIM")
        lab.freeze(lab.alpha)
        lab.alpha.disk.release()
        lab.alpha.kill()
        lab.thaw(lab.alpha)
        lab.alpha.start()
        writers.wait_served_by(lab.alpha)
        assert "CLAIM_GRANTED" in events(lab.alpha)
        lab.mend()
    assert lab.assert_promises_kept() is lab.alpha


def promote_without_etcd(lab, ended_by, etcd):
    with lab.writing() as writers:
        writers.wait_served_by(lab.alpha)
        if etcd == "stopped":
            lab.kill_voters()
        else:
            lab.make_leader(lab.witness)
            lab.cut(lab.alpha, lab.witness)
        lab.cut(lab.alpha, lab.beta)
        getattr(lab.beta, ended_by)()
        lab.alpha.wait_volume(lambda v: v["alone"], "is frozen")
        lab.alpha.promote("r0", "--peer-dead", "beta")
        writers.wait_served_by(lab.alpha)
        lab.alpha.kill()
        if etcd == "stopped":
            # Should alpha's voter win the election, beta's could not join it across the cut.
            lab.mend()
            lab.cut_replication()
            lab.start_voters()
        lab.beta.start()
        assert_does_not_take_over(lab.beta, because="OUTAGE_UNPROVEN")
        lab.mend()
        lab.alpha.start()
    assert lab.assert_promises_kept() is lab.alpha


def test_restarted_node_never_serves_after_a_promotion_that_etcd_missed(start_lab):
    lab = start_lab()
    promote_without_etcd(lab, ended_by="kill", etcd="cut off")
    promote_without_etcd(lab, ended_by="kill", etcd="stopped")
    promote_without_etcd(lab, ended_by="stop", etcd="stopped")


def test_forced_promotion_is_in_the_record_before_its_first_write(start_lab):
    lab = start_lab()
    lab.beta.ctl_ok("failover", "pause")
    lab.alpha.kill()
    lab.beta.promote("r0", "--peer-dead", "alpha")
    lab.beta.kill()
    lab.alpha.start()
    lab.alpha.ctl_ok("failover", "resume")
    assert_does_not_take_over(lab.alpha, because="PEER_HAS_CLAIM")


@pytest.mark.parametrize("since", ["a restart of etcd", "a restore of the node"])
def test_restarted_node_does_not_arm_after(start_lab, since):
    lab = start_lab()
    beta, image = lab.beta, lab.folder / "image"
    beta.ctl_ok("failover", "pause")
    lab.freeze(beta)
    shutil.copytree(beta.state_dir, image)
    shutil.copy(beta.backing(), lab.folder / "backing-image")
    lab.thaw(beta)
    with lab.writing() as writers:
        writers.wait_served_by(lab.alpha)
    lab.alpha.kill()
    beta.wait_blocker("PEER_NOT_IN_SYNC")
    beta.kill()
    if since == "a restart of etcd":
        lab.kill_voters()
        lab.start_voters()
    else:
        shutil.copytree(image, beta.state_dir, dirs_exist_ok=True)
        shutil.copy(lab.folder / "backing-image", beta.backing())
    beta.start()
    wait_for(lambda: beta.ctl("failover", "resume").returncode == 0, what="failover is resumed")
    assert_does_not_take_over(beta, because="NOT_ARMED")


def return_from_a_total_outage(lab, first):
    second = lab.other(first)
    with lab.writing(fua_every=1) as writers:
        writers.wait_served_by(lab.alpha, 100)
        lab.power_off(lab.alpha, lab.beta, lab.witness)
        lab.boot(first, lab.witness)
        assert_does_not_take_over(first, because="OUTAGE_UNPROVEN")
        assert "--lose-data" in first.volume()["next"]
        configure(first, "serve_after_outage_s = 2")
        first.ctl_ok("config", "reload")
        writers.wait_served_by(first)
    assert "SERVES_AFTER_OUTAGE" in events(first)
    judge_over_nbd(lab.ledger, first.uri())

    # The other node has the same setting, finds the claim, and keeps its replica.
    configure(second, "serve_after_outage_s = 1")
    content = second.backing().read_bytes()
    lab.cut_replication()
    lab.boot(second)
    assert_does_not_take_over(second, because="PEER_HAS_CLAIM")
    lab.mend()
    second.wait_volume(lambda v: v["peers"][0]["split_brain"], "is in a split-brain")
    assert_stays_secondary(second, watch_s=1.0)
    assert second.backing().read_bytes() == content
    first.ctl_ok("splitbrain", "resolve", "r0", "--keep", first.name, "--confirm", "r0")
    assert lab.assert_promises_kept() is first


def test_node_serves_after_a_total_outage_only_if_the_operator_has_chosen_so(start_lab):
    lab = start_lab(failing_disks=True)
    return_from_a_total_outage(lab, first=lab.alpha)
    for node in lab.nodes:
        configure(node)
        node.ctl_ok("config", "reload")
    assert lab.wait_ready() is lab.alpha
    return_from_a_total_outage(lab, first=lab.beta)


def return_beside_a_patient_primary(lab):
    """Reboot beta, which may serve after an outage. alpha still has their old connection."""
    alpha, beta = lab.alpha, lab.beta
    alpha.timeouts, beta.timeouts = {"peer_timeout_s": PEER_TIMEOUT_S_MAX}, {"peer_timeout_s": 3}
    configure(alpha)
    configure(beta, "serve_after_outage_s = 1")
    lab.start()
    with lab.writing() as writers:
        writers.wait_served_by(alpha)
    # Without etcd and without a reset from beta, only its timeout makes alpha give up the link.
    resets = [f"tcp {end} {PEER_PORT} tcp flags & (rst | fin) != 0" for end in ("sport", "dport")]
    lab.machine(alpha).drop_arriving([f"tcp sport {VOTER_CLIENT_PORT}", *resets])
    lab.power_off(beta)
    lab.boot(beta)


def test_node_meets_a_living_peer_that_has_a_longer_timeout(make_lab):
    lab = make_lab(failing_disks=True)
    return_beside_a_patient_primary(lab)
    wait_for(lambda: "PEER_IN_SYNC" in events(lab.beta), what="they have met")
    assert "SERVES_AFTER_OUTAGE" not in events(lab.beta)


def test_node_outwaits_a_living_peer_of_an_older_release_that_has_a_longer_timeout(make_lab):
    """That release takes no new connection until the old one has timed out."""
    lab = make_lab(failing_disks=True)
    alpha, beta = lab.alpha, lab.beta
    alpha.root = released_tree(RELEASE_0_3)
    return_beside_a_patient_primary(lab)
    beta.wait_blocker("OUTAGE_UNPROVEN")
    assert_stays_secondary(beta, watch_s=15.0)

    # A peer that is really gone costs only the usual wait.
    lab.machine(alpha).drop_arriving([])
    alpha.kill()
    beta.wait_primary()
    assert "SERVES_AFTER_OUTAGE" in events(beta)
