"""Orders that cannot go on, on real daemons: each ends with its reason, and its advice works."""

import pytest

from tests.e2e.cluster.test_commands import DATA, names_on, start, transfer
from tests.e2e.cluster.test_rebuilding import wait_rebuilt
from tests.e2e.cluster.test_safe_orders import as_root, calls, mounting, programs
from tests.e2e.cluster.test_wastebasket import create, wait_down
from tests.support.daemon import wait_for
from tests.support.listing import (
    code_of,
    ctl,
    error_of,
    follow,
    listed,
    wait_all_up,
    wait_listed,
)
from tests.support.nodes import Nodes

__all__ = ["mounting", "programs"]
pytestmark = pytest.mark.slow


def test_a_move_that_stands_still_ends_the_drain_with_its_reason():
    with Nodes.make(3, lease_s=2) as nodes:
        alpha, _beta, gamma = start(nodes)
        create(alpha)
        transfer(alpha, "db", DATA)
        ctl(alpha, "resync", "db", "pause")
        error = error_of(gamma, "node", "drain", "beta", "--replicas")
        assert (error["code"], error["next"]) == ("MOVE_BLOCKED", listed(gamma, "db")["next"])
        follow(nodes, error["next"], 2)  # it cancels
        wait_listed(gamma, "db", lambda v: not v["move"] and "--from beta" in v["next"])
        ctl(alpha, "resync", "db", "resume")
        ctl(gamma, "node", "drain", "beta", "--replicas")
        assert listed(gamma, "db")["nodes"] == ["alpha", "gamma"]


def test_a_service_that_does_not_stop_costs_one_restart_for_each_order(programs):
    (busy := programs / "busy").write_text('#!/bin/sh\n[ "$1" != stop ] || [ ! -e "$0.used" ]\n')
    busy.chmod(0o755)
    with Nodes.make(3, cluster=(f'commands = "{programs}"',), lease_s=2) as nodes:
        alpha, beta, gamma = start(nodes)
        create(alpha, "db", f"start+=command:{busy}", f"start+=command:{programs / 'app'}")
        (used := programs / "busy.used").touch()
        assert code_of(gamma, "move", "db", "--from=alpha") == "SWITCH_FAILED"
        assert ctl(gamma, "move", "db", "--cancel")["entry"]["move"] is None
        for _order in range(2):
            error = error_of(gamma, "node", "drain", "alpha")
            assert error["code"] == "SWITCH_FAILED"
        gamma.kill()  # to notice that takes longer than the pause between two attempts of a duty
        wait_down(beta, "gamma")
        assert calls(programs).count("stop alpha") == 3
        assert "SWITCH_FAILED" in [each["code"] for each in alpha.status()["cluster"]["problems"]]
        used.unlink()
        follow(nodes, error["next"])
        ctl(beta, "node", "drain", "alpha")
        assert beta.volume("db")["services"]["state"] == "running"


def test_the_advice_names_the_newcomer_after_the_primary_has_died_in_the_swap():
    with Nodes.make(3, lease_s=2) as nodes:
        alpha, beta, gamma = start(nodes)
        create(alpha)
        ctl(alpha, "resync", "db", "pause")
        ctl(alpha, "move", "db", "--from=beta", "--background")
        wait_for(lambda: names_on(gamma) and alpha.volume("db")["move"], what="the move has begun")
        nodes.voters.kill()  # so that the swap needs a release, and the newcomer is not armed
        alpha.wait_volume(lambda v: v["failover"]["blockers"], "has lost etcd", "db")
        ctl(alpha, "resync", "db", "resume")
        alpha.wait_volume(lambda v: v["move"]["state"] == "done", "has swapped", "db", 60)
        transfer(alpha, "db", DATA)
        alpha.kill()
        nodes.voters.start()
        advice = wait_listed(beta, "db", lambda v: "on gamma:" in v["next"])["next"]
        beta.wait_volume(lambda v: v["next"] == advice, "gives the same advice", "db")
        assert code_of(beta, "promote", "db", "--peer-dead=alpha") == "OTHER_REPLICA_HAS_DATA"
        follow(nodes, advice)
        assert transfer(gamma, "db") == DATA
        alpha.start()
        wait_rebuilt(beta, "alpha", "gamma")


def test_a_removal_without_a_spare_ends_and_goes_on_once_there_is_one():
    with Nodes.make(3, lease_s=2) as nodes:
        alpha, beta, gamma = nodes
        nodes.start(alpha, beta)
        wait_all_up([alpha, beta])
        create(alpha)
        beta.kill()
        wait_down(alpha, "beta")
        done = alpha.ctl("node", "remove", "beta", deadline_s=120)
        assert done.returncode == 5 and "NO_PLACE" in done.stderr
        gamma.start()
        wait_all_up([alpha, gamma])
        ctl(alpha, "node", "remove", "beta")
        assert listed(alpha, "db")["nodes"] == ["alpha", "gamma"]


def test_a_pause_covers_the_volumes_of_other_nodes():
    with Nodes.make(3, lease_s=2) as nodes:
        alpha, _beta, gamma = start(nodes)
        create(alpha)
        for verb in ("pause", "resume"):
            assert ctl(gamma, "failover", verb)["volumes"] == ["db"]
            assert alpha.volume("db")["failover"]["paused"] is (verb == "pause")


@as_root
def test_the_secondary_mounts_a_volume_like_any_other_node(mounting, tmp_path):
    alpha, beta, _gamma = mounting
    create(alpha, "db", "--mkfs=ext4", size="16MiB")
    (folder := tmp_path / "db").mkdir()
    ctl(beta, "mount", "db", str(folder))
    (folder / "file").write_bytes(DATA)
    wait_for(lambda: beta.volume("db")["serving"], what="the primary follows")
    ctl(beta, "umount", str(folder))
    ctl(alpha, "mount", "db", str(folder))
    assert (folder / "file").read_bytes() == DATA
    wait_for(lambda: alpha.volume("db")["serving"], what="the primary follows again")


def test_a_new_volume_outlasts_the_death_of_its_secondary_at_once():
    with Nodes.make(2, lease_s=2) as nodes:
        alpha, beta = start(nodes)
        ctl(alpha, "create", "db", "8MiB", "--nodes=alpha,beta")
        beta.kill()
        assert transfer(alpha, "db", DATA) == DATA


@pytest.mark.parametrize("exit_status", [0, 1])
def test_a_move_keeps_the_former_primary_until_the_services_have_started(programs, exit_status):
    script = f"[ $1$REPL_NODE != startbeta ] || {{ sleep 25; exit {exit_status}; }}"
    (slow := programs / "slow").write_text(f"#!/bin/sh\n{script}\n")
    slow.chmod(0o755)
    with Nodes.make(3, cluster=(f'commands = "{programs}"',), lease_s=2) as nodes:
        alpha, beta, gamma = start(nodes)
        create(alpha, "db", f"start+=command:{slow}")
        if exit_status:
            assert code_of(gamma, "move", "db", "--from=alpha") == "SWITCH_FAILED"
        else:
            ctl(gamma, "move", "db", "--from=alpha")
            assert not alpha.events("SWITCH_FAILED")
        assert (alpha if exit_status else beta).volume("db")["services"]["state"] == "running"
