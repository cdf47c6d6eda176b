"""The checks that the failure tests under Pacemaker share."""

from xml.etree import ElementTree

from repl.node.supervisor.pacemaker.notes import ATTRIBUTE
from repl.node.supervisor.pacemaker.output import parse_attribute
from tests.e2e.failover_checks import assert_stays_secondary
from tests.support.daemon import wait_for
from tests.support.lab import blockers


def start(lab, configuration=""):
    """Start the lab with this further configuration. Return the primary and the secondary."""
    lab.start(lab.volume_resources() + configuration)
    primary = lab.wait_ready()
    return primary, lab.other(primary)


def assert_recovered(lab, *, fenced=()):
    """Judge the ledger and the cluster after a fault was mended, and return the primary.

    Only the nodes in `fenced` were fenced. No constraint and no note is left behind.
    """
    primary = lab.assert_promises_kept()
    assert lab.roles("r0") == {primary.name: "Promoted", lab.other(primary).name: "Unpromoted"}
    assert set(lab.power_switch.fenced) == {node.name for node in fenced}
    assert _constraints(lab) <= {"r0-clone-not-on-witness"}
    wait_for(lambda: not _notes(lab), what="the nodes withdraw their notes")
    return primary


def assert_is_not_promoted(lab, node, because):
    """Wait until the node reports the blocker and Pacemaker rests; then watch that it stays put."""
    node.wait_volume(lambda v: v.get("failover") and because in blockers(v), f"reports {because}")
    lab.wait_idle()
    assert_stays_secondary(node)
    assert "Promoted" not in lab.roles("r0").values()


def _constraints(lab):
    constraints = ElementTree.fromstring(lab.run("cibadmin", "--query", "--scope=constraints"))
    return {each.get("id") for each in constraints}


def _notes(lab):
    # The query fails if no node has ever set the attribute.
    done = lab.alpha.machine.call("/usr/sbin/attrd_updater", f"--name={ATTRIBUTE}", "-Q", "--all")
    return parse_attribute(done.stdout)
