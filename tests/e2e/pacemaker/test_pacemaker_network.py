"""The network fails under a real Pacemaker, with and without fencing, and under the ledger."""

import pytest

from tests.e2e.failover_checks import Reader, assert_frozen, assert_refused, events
from tests.e2e.pacemaker_checks import assert_is_not_promoted, assert_recovered, start
from tests.support.daemon import wait_for

pytestmark = pytest.mark.slow

#: In a divided cluster of two, the promoted node fences first. Only the clone may have a priority:
#: the fence device's would count for the node on which it happens to run.
FENCING_DELAY = "property priority-fencing-delay=10s\n"
CLONE_PRIORITY = "--resource r0-clone --meta --set-parameter priority --parameter-value 1"


def test_peer_consents_to_a_cut_link_and_is_then_not_promoted_when_the_primary_dies(
    make_pacemaker_lab,
):
    lab = make_pacemaker_lab(separate_networks=True)
    primary, secondary = start(lab)
    with lab.writing() as writers:
        for _ in range(2):  # the first consent must not serve for the second cut
            writers.wait_served_by(primary)
            lab.cut_replication()
            primary.wait_alone()
            writers.wait_served_by(primary)
            assert secondary.volume()["disk_state"] == "outdated"
            lab.mend()
            assert lab.wait_ready() is primary
    assert assert_recovered(lab) is primary
    assert lab.failures() == []

    with lab.writing() as writers:
        writers.wait_served_by(primary)
        lab.cut_replication()
        secondary.wait_volume(lambda v: v["disk_state"] == "outdated", "is outdated")
        writers.wait_served_by(primary)

        lab.power_off(primary)
        lab.wait_fenced(primary)
        assert_is_not_promoted(lab, secondary, because="NOT_ARMED")
        assert_refused(secondary, "PROMOTE_OUTDATED", "promote", "r0")
        lab.boot(primary)
        writers.wait_served_by(primary)
        lab.mend()
    assert assert_recovered(lab, fenced=[primary]) is primary


def isolate_a_machine(lab, role):
    primary = lab.wait_ready()
    secondary = lab.other(primary)
    isolated = primary if role == "primary" else secondary
    survivor = lab.other(isolated)
    with lab.writing() as writers:
        writers.wait_served_by(primary)
        lab.isolate(isolated)
        lab.wait_fenced(isolated)
        writers.wait_served_by(survivor)
        lab.mend()
        lab.boot(isolated)
    assert assert_recovered(lab, fenced=[isolated]) is survivor


def test_isolated_machine_is_fenced_by_the_majority(make_pacemaker_lab):
    lab = make_pacemaker_lab()
    start(lab)
    isolate_a_machine(lab, "secondary")
    lab.power_switch.fenced.clear()
    isolate_a_machine(lab, "primary")


def test_divided_cluster_of_two_keeps_its_primary(make_pacemaker_lab):
    lab = make_pacemaker_lab(witness=False)
    primary, secondary = start(lab, FENCING_DELAY)
    lab.run("crm_resource", *CLONE_PRIORITY.split())
    with lab.writing() as writers:
        writers.wait_served_by(primary)
        lab.isolate(primary)
        lab.wait_fenced(secondary)
        writers.wait_served_by(primary)
        lab.mend()
        lab.boot(secondary)
    assert assert_recovered(lab, fenced=[secondary]) is primary


def test_without_fencing_neither_half_of_a_divided_cluster_serves(make_pacemaker_lab):
    lab = make_pacemaker_lab(witness=False)
    start(lab)
    # Each node finds an old fencing of its peer in the history, which must grant nothing.
    for node in lab.nodes:
        lab.run("stonith_admin", "--reboot", node.name, on=lab.other(node))
        lab.wait_serving()
        lab.boot(node)
        lab.wait_ready()
    primary = lab.wait_ready()
    secondary = lab.other(primary)
    lab.configure("property stonith-enabled=false")
    primary.wait_blocker("FENCING_OFF")
    with lab.writing() as writers:
        writers.wait_served_by(primary)
        reader = Reader(primary)
        lab.isolate(primary)

        def refusals():
            failures = lab.failures(on=secondary)
            return [each["exitreason"] for each in failures if each["task"] == "promote"]

        assert "PROMOTE_NOT_FENCED" in wait_for(refusals, what="Pacemaker tries to promote")[0]
        assert lab.roles("r0", on=primary) == {primary.name: "Promoted"}
        assert_frozen(primary, writers)
        reader.send()
        assert reader.outcome(0.5) == "waiting"
        assert writers.acknowledged(secondary) == 0

        lab.mend()
        for node in lab.nodes:
            wait_for(lambda node=node: len(lab.online(on=node)) == 2, what="the halves are joined")
        # A cleanup during the election of one controller waits for an answer that never comes.
        for node in lab.nodes:
            lab.wait_idle(on=node)
        lab.run("crm_resource", "--cleanup")
        lab.wait_in_sync()
        lab.wait_idle()
        lab.configure("property stonith-enabled=true")
        writers.wait_served_by(lab.wait_ready())
    assert_recovered(lab, fenced=lab.nodes)
    assert len(lab.power_switch.fenced) == 2
    assert not any("SPLIT_BRAIN_FOUND" in events(node) for node in lab.nodes)
