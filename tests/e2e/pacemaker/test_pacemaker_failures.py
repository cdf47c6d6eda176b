"""Machines, daemons and disks fail under a real Pacemaker with fencing, and under the ledger."""

import signal

import pytest

from tests.e2e.failover_checks import assert_frozen, assert_refused, assert_stays_secondary, events
from tests.e2e.pacemaker_checks import assert_is_not_promoted, assert_recovered, start
from tests.support.daemon import wait_for
from tests.support.ledger_client import judge_over_nbd

slow = pytest.mark.slow


def test_peer_takes_over_after_a_power_cut(make_pacemaker_lab):
    lab = make_pacemaker_lab()
    first, second = start(lab)
    with lab.writing() as writers:
        writers.wait_served_by(first)
        lab.power_off(first)
        writers.wait_served_by(second)
        assert lab.power_switch.fenced == [first.name]
        lab.boot(first)
    assert assert_recovered(lab, fenced=[first]) is second
    assert lab.failures() == []


@slow
def test_power_cuts_in_a_cluster_of_two_take_unsynced_writes_along(make_pacemaker_lab):
    lab = make_pacemaker_lab(witness=False, failing_disks=True)
    first, second = start(lab)
    for dead, survivor in ((first, second), (second, first)):
        with lab.writing(flush_every=0) as writers:
            writers.wait_served_by(dead, 200)
            lab.power_off(dead)
            writers.wait_served_by(survivor)
        judge_over_nbd(lab.ledger, survivor.uri())
        lab.boot(dead)
        assert assert_recovered(lab, fenced=[first, dead]) is survivor


@slow
def test_killed_workers_and_daemons_come_back_without_fencing(make_pacemaker_lab):
    lab = make_pacemaker_lab()
    start(lab)
    with lab.writing() as writers:
        for kill in (lambda node: node.signal_worker(signal.SIGKILL), lab.crash_daemon):
            for is_primary in (True, False):
                primary = lab.wait_ready()
                writers.wait_served_by(primary)
                victim = primary if is_primary else lab.other(primary)
                old = victim.volume()["worker_pid"]
                kill(victim)
                victim.wait_volume(lambda v, old=old: v["worker_pid"] not in (old, None), "is back")
                writers.wait_served_by(lab.wait_ready())
    assert_recovered(lab)


def leave_a_daemon_dead(lab, role):
    primary = lab.wait_ready()
    secondary = lab.other(primary)
    dead = primary if role == "primary" else secondary
    survivor = lab.other(dead)
    with lab.writing() as writers:
        writers.wait_served_by(primary)
        dead.kill()
        survivor.wait_alone()
        writers.wait_served_by(survivor)
        dead.start()
        lab.run("crm_resource", "--cleanup", "--resource=r0")
    assert assert_recovered(lab) is survivor


@slow
def test_daemon_that_stays_dead_leaves_the_volume_to_its_peer(make_pacemaker_lab):
    lab = make_pacemaker_lab()
    start(lab)
    leave_a_daemon_dead(lab, "secondary")
    leave_a_daemon_dead(lab, "primary")


def freeze_a_machine(lab, role):
    primary = lab.wait_ready()
    secondary = lab.other(primary)
    frozen = primary if role == "primary" else secondary
    survivor = lab.other(frozen)
    with lab.writing() as writers:
        writers.wait_served_by(primary)
        lab.freeze(frozen)
        lab.wait_fenced(frozen)
        writers.wait_served_by(survivor)
        lab.boot(frozen)
    assert assert_recovered(lab, fenced=[frozen]) is survivor


@slow
def test_frozen_machine_is_fenced(make_pacemaker_lab):
    lab = make_pacemaker_lab()
    start(lab)
    freeze_a_machine(lab, "secondary")
    lab.power_switch.fenced.clear()
    freeze_a_machine(lab, "primary")


@slow
def test_peer_that_neither_answers_nor_consents_is_fenced(make_pacemaker_lab):
    lab = make_pacemaker_lab(failover=("fence_after_s = 3",))
    primary, secondary = start(lab, "property stonith-action=off")
    with lab.writing() as writers:
        writers.wait_served_by(primary)
        secondary.freeze()  # only the daemon: Corosync sees nothing wrong
        lab.wait_fenced(secondary)
        writers.wait_served_by(primary)
        assert "FENCING_REQUESTED" in events(primary)
        history = lab.run("stonith_admin", f"--history={secondary.name}", "--output-as=xml")
        assert 'action="off"' in history
        lab.boot(secondary)
    assert assert_recovered(lab, fenced=[secondary]) is primary


@slow
def test_standby_and_back_needs_no_fencing(make_pacemaker_lab):
    lab = make_pacemaker_lab()
    first, second = start(lab)
    with lab.writing() as writers:
        writers.wait_served_by(first)
        # The primary, then the secondary, then the new primary.
        for resting, serving in ((first, second), (first, second), (second, first)):
            lab.run("crm_standby", "--node", resting.name, "--update", "on")
            resting.wait_volume(
                lambda v: v["problem"] and v["problem"]["code"] == "VOLUME_STOPPED", "is stopped"
            )
            writers.wait_served_by(serving)
            lab.run("crm_standby", "--node", resting.name, "--delete")
            assert lab.wait_ready() is serving
    assert assert_recovered(lab) is first
    assert lab.failures() == []


@slow
@pytest.mark.parametrize("role", ["primary", "secondary"])
def test_after_a_double_power_cut_the_first_node_waits_for_the_second(make_pacemaker_lab, role):
    lab = make_pacemaker_lab(failing_disks=True)
    primary, secondary = start(lab)
    early = primary if role == "primary" else secondary
    late = lab.other(early)
    with lab.writing(fua_every=1) as writers:
        writers.wait_served_by(primary)
        lab.power_off(primary, secondary)
        wait_for(lambda: lab.online() == {"witness"}, what="the witness is alone")
        lab.boot(early)
        # This fencing proves nothing: the late node may have served alone before it.
        lab.wait_fenced(late)
        assert_is_not_promoted(lab, early, because="NOT_ARMED")
        assert_refused(early, "PROMOTE_CACHE_LOST", "promote", "r0")
        lab.boot(late)
        writers.wait_served_by(lab.wait_ready())
    assert_recovered(lab, fenced=[late])


@slow
@pytest.mark.parametrize("role", ["primary", "secondary"])
def test_dead_power_switch_holds_the_survivor_until_an_operator_confirms(make_pacemaker_lab, role):
    lab = make_pacemaker_lab()
    primary, secondary = start(lab)
    dead = primary if role == "primary" else secondary
    survivor = lab.other(dead)
    lab.power_switch.is_dead = True
    with lab.writing() as writers:
        writers.wait_served_by(primary)
        lab.power_off(dead)
        wait_for(lambda: dead.name in lab.power_switch.spared, what="Pacemaker tries to fence")
        survivor.wait_alone()
        if survivor is primary:
            assert_frozen(survivor, writers)
        else:
            assert_stays_secondary(survivor)
            assert_refused(survivor, "PROMOTE_NOT_FENCED", "promote", "r0")
        lab.run("stonith_admin", "--confirm", dead.name)
        writers.wait_served_by(survivor)
        # The switch stays dead. An attempt that is still under way would cut the power again.
        lab.boot(dead)
    assert assert_recovered(lab) is survivor


def fail_a_disk(lab, role):
    primary = lab.wait_ready()
    secondary = lab.other(primary)
    failing = primary if role == "primary" else secondary
    healthy = lab.other(failing)
    with lab.writing() as writers:
        writers.wait_served_by(primary)
        failing.disk.fail("write")
        wait_for(lambda: "DISK_FAILED" in events(failing), what="the disk has failed")
        writers.wait_served_by(healthy)
        assert lab.wait_role("r0", "Promoted", among=[healthy])
        failing.disk.heal()
        failing.stop()
        failing.start()
        lab.run("crm_resource", "--cleanup", "--resource=r0")
    assert assert_recovered(lab) is healthy


@slow
def test_node_whose_disk_fails_leaves_the_volume_to_its_peer(make_pacemaker_lab):
    lab = make_pacemaker_lab(failing_disks=True)
    start(lab)
    fail_a_disk(lab, "secondary")
    fail_a_disk(lab, "primary")


@slow
def test_primary_whose_disk_hangs_gives_way_and_is_not_restarted(make_pacemaker_lab):
    lab = make_pacemaker_lab(timeouts={"disk_timeout_s": 3.0}, failing_disks=True)
    primary, secondary = start(lab)
    worker_pid = primary.worker_pid()
    with lab.writing() as writers:
        writers.wait_served_by(primary)
        primary.disk.hold("write")
        try:
            writers.wait_served_by(secondary)
            assert lab.wait_role("r0", "Promoted", among=[secondary])
            lab.wait_idle()
            assert {each["exitcode"] for each in lab.failures()} <= {"9"}
        finally:
            primary.disk.release()
    assert assert_recovered(lab) is secondary
    assert primary.worker_pid() == worker_pid


@slow
def test_stop_that_fails_grants_nothing(make_pacemaker_lab):
    lab = make_pacemaker_lab()
    lab.start(lab.volume_resources().replace("op stop timeout=60s", "op stop timeout=5s"))
    primary = lab.wait_ready()
    secondary = lab.other(primary)
    lab.configure("property stonith-max-attempts=1000")
    lab.power_switch.is_dead = True
    with lab.writing() as writers:
        writers.wait_served_by(primary)
        secondary.freeze()
        lab.run("crm_standby", "--node", secondary.name, "--update", "on")
        wait_for(lambda: any(f["task"] == "stop" for f in lab.failures()), what="the stop fails")
        assert_frozen(primary, writers)
        lab.power_switch.is_dead = False
        lab.wait_fenced(secondary)
        writers.wait_served_by(primary)
        lab.run("crm_standby", "--node", secondary.name, "--delete")
        lab.boot(secondary)
    assert assert_recovered(lab, fenced=[secondary]) is primary
