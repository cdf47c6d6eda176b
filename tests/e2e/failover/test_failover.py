"""Machines, daemons and disks fail under automatic failover, with real etcd and the ledger."""

import glob
import signal

import pytest

from repl.api.client import Client
from tests.e2e.failover_checks import (
    Reader,
    assert_does_not_take_over,
    assert_refused,
    assert_stays_secondary,
    events,
    failover_status,
)
from tests.e2e.judging import sent_in_resyncs
from tests.support.daemon import MIB
from tests.support.ledger_client import judge_over_nbd

slow = pytest.mark.slow


@pytest.fixture
def lab_with_disks(make_lab):
    """A running lab whose disks can fail, and lose what was not synced in a power cut."""
    lab = make_lab(failing_disks=True)
    lab.start()
    return lab


def test_peer_takes_over_from_a_dead_and_from_a_frozen_primary(make_lab):
    lab = make_lab(lease_s=2.0)
    lab.start()
    first = lab.wait_ready()
    second = lab.other(first)
    with lab.writing() as writers:
        writers.wait_served_by(first)
        lab.power_off(first)
        writers.wait_served_by(second)
        exit_status, codes = failover_status(second)
        assert exit_status == 10 and "PEER_NOT_IN_SYNC" in codes
        lab.boot(first)
        assert lab.wait_ready() is second

        reader = Reader(second)
        lab.freeze(second)
        writers.wait_served_by(first)
        reader.send()
        lab.thaw(second)
        assert reader.outcome() == "closed"
    assert lab.assert_promises_kept() is first
    assert "STEPPED_DOWN" in events(second)


@slow
def test_power_cut_takes_unsynced_writes_and_etcds_leader_along(lab_with_disks):
    lab = lab_with_disks
    for dead, survivor in (lab.nodes, lab.nodes[::-1]):
        lab.make_leader(dead)
        with lab.writing(flush_every=0) as writers:
            writers.wait_served_by(dead, 200)
            lab.power_off(dead)
            writers.wait_served_by(survivor)
        judge_over_nbd(lab.ledger, survivor.uri())
        lab.boot(dead)
        assert lab.assert_promises_kept() is survivor


@slow
def test_killed_primary_resumes_or_is_replaced(lab):
    with lab.writing() as writers:
        writers.wait_served_by(lab.alpha)
        lab.alpha.kill()
        writers.wait_served_by(lab.beta)
        lab.alpha.start()
        assert lab.wait_ready() is lab.beta
        # A restart races with the takeover, and either node may win.
        lab.beta.kill()
        lab.beta.start()
        writers.wait_served_by(lab.wait_ready())
    lab.assert_promises_kept()


def lose_the_secondary(lab, fault):
    claims, sent_bytes = events(lab.alpha).count("CLAIM_GRANTED"), sent_in_resyncs(lab.alpha)
    with lab.writing(depth=1, run_blocks=1) as writers:
        writers.wait_served_by(lab.alpha)
        lab.beta.kill() if fault == "killed" else lab.freeze(lab.beta)
        lab.alpha.wait_alone()
        writers.wait_served_by(lab.alpha)
        assert events(lab.alpha).count("CLAIM_GRANTED") > claims
        lab.beta.start() if fault == "killed" else lab.thaw(lab.beta)
    assert lab.assert_promises_kept() is lab.alpha
    assert 0 < sent_in_resyncs(lab.alpha) - sent_bytes < 4 * MIB
    assert "CLAIM_GRANTED" not in events(lab.beta)


@slow
def test_primary_claims_before_it_continues_without_its_secondary(lab):
    lose_the_secondary(lab, "killed")
    lose_the_secondary(lab, "frozen")


@slow
def test_lone_survivor_dies_and_only_it_may_serve_again(lab):
    with lab.writing() as writers:
        writers.wait_served_by(lab.alpha)
        lab.beta.kill()
        lab.alpha.wait_alone()
        writers.wait_served_by(lab.alpha)
        lab.power_off(lab.alpha)
        lab.beta.start()
        assert_does_not_take_over(lab.beta, because="NOT_ARMED")

        lab.power_off(lab.beta, lab.witness)
        lab.boot(lab.alpha)
        writers.wait_served_by(lab.alpha)
        lab.alpha.wait_blocker("ARBITER_UNREACHABLE")
        lab.boot(lab.beta, lab.witness)
    assert lab.assert_promises_kept() is lab.alpha


def die_between_claim_and_commit(lab, ended_by):
    primary = lab.wait_ready()
    secondary = lab.other(primary)
    generation = primary.volume()["generation"]
    with lab.writing(flush_every=0) as writers:
        writers.wait_served_by(primary)
        primary.disk.hold("sync")
        lab.cut_replication()
        secondary.wait_blocker("PEER_HAS_CLAIM")
        lab.freeze(primary)
        primary.disk.release()
        lab.power_off(primary)
        lab.mend()
        assert_does_not_take_over(secondary, because="PEER_HAS_CLAIM")
        assert secondary.volume()["generation"] == generation
        if ended_by == "operator":
            secondary.promote("r0", "--peer-dead", primary.name)
            writers.wait_served_by(secondary)
        lab.boot(primary)
        writers.wait_served_by(lab.wait_ready())
    lab.assert_promises_kept()


@slow
def test_peer_waits_if_the_primary_dies_between_its_claim_and_its_commit(lab_with_disks):
    die_between_claim_and_commit(lab_with_disks, ended_by="contact")
    die_between_claim_and_commit(lab_with_disks, ended_by="operator")


def cut_the_power_of_both(lab, first):
    with lab.writing() as writers:
        writers.wait_served_by(lab.alpha, 200)
        lab.power_off(lab.alpha, lab.beta)
    # Both replicas have lost what was not flushed, as a single disk would.
    lab.boot(first)
    assert_does_not_take_over(first, because="NOT_PROMOTABLE")
    assert_refused(first, "PROMOTE_CACHE_LOST", "promote", "r0")
    lab.boot(lab.other(first))
    assert lab.wait_ready() is lab.alpha
    lab.assert_copies_equal()


@slow
def test_after_a_double_power_cut_the_first_node_waits_for_the_second(lab_with_disks):
    cut_the_power_of_both(lab_with_disks, first=lab_with_disks.alpha)
    cut_the_power_of_both(lab_with_disks, first=lab_with_disks.beta)


@slow
def test_flushed_writes_survive_a_double_power_cut_from_which_one_node_returns(lab_with_disks):
    lab = lab_with_disks
    with lab.writing(fua_every=1) as writers:
        writers.wait_served_by(lab.alpha, 100)
        lab.power_off(lab.alpha, lab.beta)
        lab.boot(lab.beta)
        lab.beta.wait_blocker("NOT_PROMOTABLE")
        lab.beta.promote("r0", "--lose-data", "r0")
        writers.wait_served_by(lab.beta)
    judge_over_nbd(lab.ledger, lab.beta.uri())


def fail_the_disk(lab, role, kind):
    primary = lab.wait_ready()
    failing = primary if role == "primary" else lab.other(primary)
    healthy = lab.other(failing)
    with lab.writing() as writers:
        writers.wait_served_by(primary)
        reader = Reader(primary)
        failing.disk.fail(kind)
        if kind == "read":
            reader.send(offset=8 * MIB)
            assert reader.outcome() == "closed"
        failing.wait_volume(lambda v: v["disk_state"] == "failed", "has failed")
        writers.wait_served_by(healthy)
        assert failover_status(healthy)[0] == failover_status(failing)[0] == 10
        failing.disk.heal()
        failing.stop()
        failing.start()
    assert lab.assert_promises_kept() is healthy


@slow
def test_node_whose_disk_fails_leaves_the_volume_to_its_peer(lab_with_disks):
    fail_the_disk(lab_with_disks, "primary", "read")
    fail_the_disk(lab_with_disks, "primary", "write")
    fail_the_disk(lab_with_disks, "secondary", "write")


def restart_beside_a_dead_primary(lab, restarted):
    primary = lab.wait_ready()
    secondary = lab.other(primary)
    with lab.writing() as writers:
        writers.wait_served_by(primary)
        lab.kill_voters()
        lab.power_off(primary)
        if restarted == "worker":
            starts = secondary.volume()["worker_starts_total"]
            secondary.signal_worker(signal.SIGKILL)
            secondary.wait_volume(
                lambda v: v["worker_starts_total"] == starts + 1, "has a new worker"
            )
            lab.start_voters()
            writers.wait_served_by(secondary)
        else:
            secondary.kill()
            secondary.start()
            lab.start_voters()
            assert_does_not_take_over(secondary, because="NOT_ARMED")
        lab.boot(primary)
    lab.assert_promises_kept()


@slow
def test_arming_survives_a_restart_of_the_worker_but_not_of_the_daemon(lab):
    restart_beside_a_dead_primary(lab, "worker")
    restart_beside_a_dead_primary(lab, "daemon")


@slow
def test_wall_clock_has_no_say(make_lab):
    lab = make_lab()
    (library,) = glob.glob("/usr/lib/*/faketime/libfaketimeMT.so.1")
    offset = lab.folder / "offset"

    def set_clock(seconds):
        offset.with_suffix(".new").write_text(f"{seconds:+d}\n")
        offset.with_suffix(".new").rename(offset)

    set_clock(0)
    lab.beta.wrapper = ("env", f"LD_PRELOAD={library}", f"FAKETIME_TIMESTAMP_FILE={offset}")
    lab.beta.wrapper += ("FAKETIME_CACHE_DURATION=1", "FAKETIME_DONT_FAKE_MONOTONIC=1")
    # With this workaround on, libfaketime ends each timed wait for the interpreter's lock at once.
    # The waiting threads then spin, and beta stalls for seconds on a busy machine.
    lab.beta.wrapper += ("FAKETIME_FORCE_MONOTONIC_FIX=0",)
    lab.start()
    with lab.writing() as writers:
        for seconds in (3600, -3600):
            set_clock(seconds)
            assert_stays_secondary(lab.beta, watch_s=2.0)
            writers.wait_served_by(lab.alpha)
        lab.power_off(lab.alpha)
        writers.wait_served_by(lab.beta)
        lab.boot(lab.alpha)
        lab.wait_ready()
        for seconds in (3600, -3600):
            set_clock(seconds)
            assert_stays_secondary(lab.alpha, watch_s=2.0)
            writers.wait_served_by(lab.beta)
    assert lab.assert_promises_kept() is lab.beta
    assert events(lab.beta).count("CLAIM_GRANTED") == 1 and "CLAIM_GRANTED" not in events(lab.alpha)
    times = [
        each["time_s"] for each in Client(str(lab.beta.control)).events(None, None, follow=False)
    ]
    assert times[0] - min(times) > 3000, "the clock did not jump"
