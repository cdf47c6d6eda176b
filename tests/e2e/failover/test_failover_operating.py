"""An operator switches automatic failover on and off, pauses it, and moves a volume under it."""

import dataclasses
from concurrent.futures import ThreadPoolExecutor

import pytest

from repl.api.client import Client
from repl.api.commands import Demote, Promote, Switch
from repl.messages.errors import Refused
from tests.e2e.failover_checks import (
    assert_does_not_take_over,
    assert_refused,
    assert_stays_secondary,
    events,
    failover_status,
)
from tests.e2e.readme_blocks import steps_in
from tests.support.daemon import ROOT, wait_for
from tests.support.lab import VOLUME
from tests.support.ledger_client import judge_over_nbd
from tests.support.released import released_tree

slow = pytest.mark.slow


def restart(node, failover, root=ROOT):
    node.stop()
    node.failover, node.root = failover, root
    node.write_config()
    node.start()


def test_commands_of_the_manual_work(make_lab, tmp_path):
    lab, output = make_lab(lease_s=2.0), tmp_path / "said.txt"
    lab.start()
    for step in steps_in("docs/operations/failover.md"):
        node = getattr(lab, step.node)
        script = f"export PYTHONPATH={ROOT} REPL_SOCKET={node.control}\n{step.text}"
        # A reader takes longer to reach the next command than a change takes to reach the peer.
        wait_for(
            lambda: node.machine.run(script, output).returncode == step.exit_status,  # noqa: B023
            what=f"line {step.line} ends with {step.exit_status}; see {output}",
        )
    lab.assert_promises_kept()


@slow
@pytest.mark.parametrize("version", ["current", "released"])
def test_engine_is_switched_on_and_off_node_by_node(make_lab, version):
    lab = make_lab()
    alpha, beta = lab.nodes
    for node in lab.nodes:
        node.failover, node.root = (), released_tree() if version == "released" else ROOT
        node.write_config()
    lab.start_voters()
    for node in lab.nodes:
        node.start()
    lab.wait_in_sync()
    alpha.promote()
    with lab.writing() as writers:
        writers.wait_served_by(alpha)
        restart(beta, lab.failover)
        lab.wait_in_sync()
        assert {"PEER_WITHOUT_ARBITER", "NOT_ARMED"} <= failover_status(beta)[1]

        # alpha continues without a claim, so beta must not take over.
        lab.cut_replication()
        alpha.wait_alone()
        assert_does_not_take_over(beta, because="PEER_WITHOUT_ARBITER")
        writers.wait_served_by(alpha)
        lab.mend()
        lab.wait_in_sync()

        restart(alpha, lab.failover)
        primary = lab.wait_ready()
        secondary = lab.other(primary)
        writers.wait_served_by(primary)
        lab.power_off(primary)
        writers.wait_served_by(secondary)
        lab.boot(primary)
        primary, secondary = lab.wait_ready(), primary

        restart(secondary, ())
        lab.wait_in_sync()
        assert failover_status(secondary) == (10, {"MANUAL"})
        assert_refused(secondary, "FAILOVER_MANUAL", "failover", "pause")
        lab.kill_voters()
        secondary.kill()
        primary.wait_alone()
        writers.wait_served_by(primary)
    judge_over_nbd(lab.ledger, primary.uri())


@slow
def test_pause_bars_a_takeover_until_it_is_resumed(lab):
    with lab.writing() as writers:
        lab.beta.ctl_ok("failover", "pause")
        lab.alpha.wait_blocker("PAUSED")

        # The primary still continues alone, and the pause survives a restart.
        lab.beta.kill()
        lab.alpha.wait_alone()
        writers.wait_served_by(lab.alpha)
        lab.beta.start()
        wait_for(lambda: failover_status(lab.beta) == (10, {"PAUSED"}), what="beta is only paused")

        lab.power_off(lab.alpha)
        assert_does_not_take_over(lab.beta, because="PAUSED")
        lab.beta.ctl_ok("failover", "resume", "r0")
        writers.wait_served_by(lab.beta)
        lab.boot(lab.alpha)
    assert lab.assert_promises_kept() is lab.beta


@slow
def test_preferred_node_fills_a_vacancy_but_gets_no_failback(make_lab):
    preferring = dataclasses.replace(VOLUME, options=('prefer = "beta"',))
    lab = make_lab((preferring, dataclasses.replace(VOLUME, name="r1")))
    lab.start()
    assert (lab.wait_ready("r0"), lab.wait_ready("r1")) == (lab.beta, lab.alpha)
    with lab.writing() as writers:
        writers.wait_served_by(lab.beta)
        lab.beta.stop()
        writers.wait_served_by(lab.alpha)
        lab.beta.start()
        lab.wait_ready()
        assert_stays_secondary(lab.beta)

        lab.alpha.ctl_ok("failover", "pause")
        lab.alpha.ctl_ok("demote", "r0", "--drop-clients")
        assert_stays_secondary(*lab.nodes)
        lab.alpha.ctl_ok("failover", "resume")
        writers.wait_served_by(lab.beta)

        lab.beta.ctl_ok("demote", "r0", "--drop-clients")
        writers.wait_served_by(lab.alpha)
    assert lab.assert_promises_kept() is lab.alpha


@slow
def test_switches_and_racing_promotions_keep_one_primary(lab):
    def promote(node):
        try:
            Client(str(node.control)).run(Promote(), "r0")
        except Refused as refusal:
            assert refusal.why
            return False
        return True

    primary = lab.alpha
    with lab.writing() as writers, ThreadPoolExecutor(2) as pool:
        for number in range(16):
            asked, primary = lab.nodes[number // 2 % 2], lab.other(primary)
            Client(str(asked.control)).run(Switch(drop_clients=True), "r0")
            writers.wait_served_by(primary, 8)
        assert "CLAIM_GRANTED" not in events(lab.alpha) + events(lab.beta)

        for _ in range(5):
            Client(str(primary.control)).run(Demote(drop_clients=True), "r0")
            assert sum(pool.map(promote, lab.nodes)) <= 1
            primary = lab.wait_ready()
            writers.wait_served_by(primary, 8)
    lab.assert_promises_kept()
