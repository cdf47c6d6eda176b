"""The resource agents against real daemons, without a cluster.

Shell scripts with captured output stand in for Pacemaker's tools.
"""

import os
import shutil
import signal
import subprocess
import sys
from typing import NamedTuple

import pytest

from tests.node.supervisor.pacemaker.captures import FOLDER
from tests.support.attached import attaching_pair, frozen, mount_point, refusal, traces_of
from tests.support.daemon import ROOT, wait_for
from tests.support.lab_packages import with_packages
from tests.support.pair import Pair
from tests.support.probes import no_immutable_attribute, no_network_namespaces
from tests.support.sickness import SICKNESSES
from tests.support.small_disk import needs_loop

AGENTS = ROOT / "deploy/pacemaker"
PACEMAKER = ('engine = "pacemaker"',)
CLONE = {"promoted_max": 1, "clone_max": 2, "clone_node_max": 1, "notify": "true"}
ERROR, NOT_INSTALLED, NOT_CONFIGURED, NOT_RUNNING, PROMOTED, FAILED_PROMOTED = 1, 5, 6, 7, 8, 9
TOOLS = {
    "attrd_updater": 'echo "$*" >>"$0.calls"',
    "stonith_admin": f"cat {FOLDER}/history-empty.xml",
    "cibadmin": f"cat {FOLDER}/node-stopped.xml",
    "crm_mon": f"cat {FOLDER}/summary.xml",
}


class Outcome(NamedTuple):
    status: int
    reason: str


@pytest.fixture(autouse=True)
def tools(tmp_path, monkeypatch):
    """Put the stand-ins and `replctl` on the PATH of daemons and agents; return their folder."""
    replctl = f'PYTHONPATH={ROOT} exec {sys.executable} -m repl.cli.main "$@"'
    for name, script in (TOOLS | {"replctl": replctl}).items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    return tmp_path


def call(agent, action, parameters, meta):
    variables = {f"OCF_RESKEY_{key}": str(value) for key, value in parameters.items()}
    variables |= {f"OCF_RESKEY_CRM_meta_{key}": str(value) for key, value in meta.items()}
    done = subprocess.run(
        [AGENTS / agent, action],
        env={**os.environ, "OCF_RESOURCE_INSTANCE": "r0:1", **variables},
        capture_output=True,
        text=True,
        timeout=120,
    )
    assert "Traceback" not in done.stderr, done.stderr
    reason = done.stderr.partition("ocf-exit-reason:")[2].rstrip("\n")
    assert len(reason) <= 128, f"Pacemaker would cut this off: {reason}"
    return Outcome(done.returncode, reason)


def repl(node, action, volume="r0", **meta):
    """Run ocf:repl:repl as Pacemaker would on `node`."""
    meta = {"on_node": node.name, "interval": 2000, **CLONE, **meta}
    return call("repl", action, {"volume": volume, "socket": node.control}, meta)


def statuses(node, *actions, **options):
    return [repl(node, action, **options).status for action in actions]


def mount(node, action, **parameters):
    parameters = {"volume": "r0", "socket": node.control, **parameters}
    return call("mount", action, parameters, {"interval": 10000})


def start_managed(pair):
    for node in pair.nodes:
        node.failover = PACEMAKER
        node.write_config()
    pair.start()


def start_promoted(pair):
    start_managed(pair)
    assert [repl(node, "start").status for node in pair.nodes] == [0, 0]
    pair.wait_in_sync()
    assert repl(pair.alpha, "promote").status == 0


@pytest.mark.slow
def test_volume_runs_only_from_start_to_stop_and_a_restarted_daemon_has_stopped_it(
    small_pair, tools
):
    alpha, beta = small_pair.nodes
    start_managed(small_pair)
    assert repl(alpha, "monitor", interval=0) == (NOT_RUNNING, "")
    for wrong in ({"volume": "r9"}, {"on_node": "alpha.example"}):
        assert statuses(alpha, "monitor", "start", "stop", **wrong) == [7, NOT_INSTALLED, 0]
    assert statuses(alpha, "start") == statuses(beta, "start") == [0]
    small_pair.wait_in_sync()
    assert statuses(alpha, "monitor", "promote", "monitor") == [0, 0, PROMOTED]
    assert refusal(alpha, "switch", "r0")["code"] == "WRONG_ENGINE"
    assert "crm_resource" in refusal(beta, "promote", "r0")["next"]
    calls = tools / "attrd_updater.calls"
    wait_for(lambda: "--name=master-r0 --update=10000" in calls.read_text())
    for node in small_pair.nodes:
        node.wait_volume(lambda v: v["failover"]["armed"], "is armed")

    def has_resumed():
        assert statuses(alpha, "monitor") == [PROMOTED]
        volume = alpha.volume()
        return volume["serving"] and volume["worker_starts_total"] == 2

    alpha.signal_worker(signal.SIGKILL)
    wait_for(has_resumed)
    small_pair.wait_in_sync()

    alpha.kill()
    assert statuses(alpha, "monitor", "demote", "stop") == [NOT_RUNNING, NOT_RUNNING, 0]
    alpha.start()
    assert statuses(alpha, "monitor", "stop") == [NOT_RUNNING, 0]
    assert refusal(beta, "promote", "r0")["code"] == "PROMOTE_NOT_FENCED"
    stopped = {"notify_type": "post", "notify_operation": "stop", "notify_stop_uname": "alpha"}
    assert statuses(beta, "notify", "promote", "monitor", **stopped) == [0, 0, PROMOTED]


@pytest.mark.slow
def test_reason_of_a_failed_start_outlives_the_stop_that_follows(small_pair):
    alpha = small_pair.alpha
    start_managed(small_pair)
    alpha.backing().write_bytes(b"data" * (alpha.volumes[0].size_bytes // 4))
    assert "[BACKING_UNKNOWN]" in repl(alpha, "start").reason
    assert statuses(alpha, "stop") == [0]
    assert "BACKING_UNKNOWN" in alpha.volume()["problem"]["why"]
    assert refusal(alpha, "volume", "start", "r0")["code"] == "BACKING_UNKNOWN"
    alpha.ctl_ok("volume", "adopt", "r0")
    assert statuses(alpha, "start", "promote", "stop") == [0, 0, 0]
    assert "BACKING_UNKNOWN" not in alpha.volume()["problem"]["why"]


@pytest.mark.slow
def test_stop_forgets_the_arming(small_pair):
    alpha, beta = small_pair.nodes
    start_promoted(small_pair)
    beta.wait_volume(lambda v: v["failover"]["armed"], "is armed")
    alpha.kill()
    assert statuses(beta, "stop", "start") == [0, 0]
    assert not beta.volume()["failover"]["armed"]
    stopped = {"notify_type": "post", "notify_operation": "stop", "notify_stop_uname": "alpha"}
    assert statuses(beta, "notify", **stopped) == [0]
    status, reason = repl(beta, "promote")
    assert (status, "[PROMOTE_" in reason) == (ERROR, True)


@pytest.mark.slow
def test_stop_fails_while_a_daemon_that_cannot_be_asked_may_serve(small_pair):
    alpha = small_pair.alpha
    start_promoted(small_pair)
    alpha.freeze()
    assert statuses(alpha, "monitor", "stop", timeout=1000) == [ERROR, ERROR]
    alpha.thaw()
    alpha.control.unlink()
    assert statuses(alpha, "monitor", "stop", timeout=1000) == [ERROR, ERROR]


@pytest.mark.slow
@needs_loop
@pytest.mark.parametrize("is_peer_fit", [True, False])
def test_primary_with_a_hung_disk_fails_only_beside_a_fit_peer_and_stops(is_peer_fit):
    with Pair.make(timeouts={"disk_timeout_s": 3.0}) as pair:
        alpha, beta = pair.nodes
        faults = [SICKNESSES["disk hangs"].prepare(node, pair.mounts) for node in pair.nodes]
        try:
            start_promoted(pair)
            for node in pair.nodes:
                node.wait_volume(lambda v: v["failover"]["armed"], "is armed")
            for fault in faults[:1] if is_peer_fit else faults:
                fault.begin()
            if is_peer_fit:
                alpha.wait_volume(lambda v: v["fitness"]["withdrawn"], "has withdrawn")
                assert statuses(alpha, "monitor", "demote", role="Promoted") == [FAILED_PROMOTED, 0]
                assert statuses(beta, "promote", "monitor") == [0, PROMOTED]
                secondary = alpha
            else:
                for node in pair.nodes:
                    node.wait_volume(lambda v: not v["fitness"]["fit"], "is unfit")
                assert statuses(alpha, "monitor", role="Promoted") == [PROMOTED]
                secondary = beta
            assert statuses(secondary, "monitor", role="Unpromoted") == [0]
            assert secondary.volume()["failover"]["score"] is None
            assert statuses(alpha, "stop", "monitor", timeout=60000) == [0, NOT_RUNNING]
        finally:
            for fault in faults:
                fault.end()


@pytest.mark.parametrize("agent", ["repl", "mount"])
def test_agent_follows_ocf_1_1_and_ignores_further_arguments(agent):
    assert b"<version>1.1<" in subprocess.check_output([AGENTS / agent, "meta-data", "more"])


@pytest.mark.slow
def test_volume_of_another_engine_is_left_alone(small_pair):
    alpha = small_pair.alpha
    small_pair.start_in_sync(primary=alpha)
    assert statuses(alpha, "monitor", "start", "stop") == [NOT_RUNNING, NOT_INSTALLED, 0]
    assert "[WRONG_ENGINE]" in repl(alpha, "start").reason
    assert alpha.volume()["serving"]


@pytest.mark.parametrize(
    ("agent", "parameters", "meta", "named"),
    [
        ("repl", {"volume": ""}, CLONE, "volume"),
        ("repl", {"volume": "r0/stop HTTP/1.0"}, CLONE, "volume"),
        ("repl", {"socket": "repld.sock"}, CLONE, "socket"),
        ("repl", {}, {"on_node": "alpha"}, "promotable"),
        ("repl", {}, CLONE | {"notify": "false"}, "notify"),
        ("repl", {}, CLONE | {"promoted_max": 2}, "promoted-max"),
        ("repl", {}, CLONE | {"clone_max": 3}, "clone-max"),
        ("repl", {}, CLONE | {"clone_node_max": 2}, "clone-node-max"),
        ("repl", {}, CLONE | {"globally_unique": "true"}, "globally-unique"),
        ("mount", {"volume": "../r0"}, {}, "volume"),
        ("mount", {"directory": "srv"}, {}, "directory"),
        ("mount", {"mkfs": "ext4"}, {}, "directory"),
        ("mount", {}, CLONE, "clone"),
    ],
)
def test_wrong_configuration_fails_the_start_but_never_the_stop(
    short_folder, agent, parameters, meta, named
):
    parameters = {"volume": "r0", "socket": short_folder / "none.sock", **parameters}
    status, reason = call(agent, "start", parameters, meta)
    assert (status, named in reason) == (NOT_CONFIGURED, True)
    assert call(agent, "stop", parameters, meta).status == 0


def test_node_without_a_daemon_probes_as_stopped_and_fails_to_start(short_folder):
    parameters = {"volume": "r0", "socket": short_folder / "missing/repld.sock"}
    for agent in ("repl", "mount"):
        assert call(agent, "monitor", parameters, {"interval": 0}) == (NOT_RUNNING, "")
    status, reason = call("repl", "start", parameters, {"timeout": 500})
    assert (status, "missing/repld.sock" in reason) == (ERROR, True)
    no_replctl = parameters | {"replctl": short_folder / "replctl"}
    assert call("mount", "start", no_replctl, {}).status == NOT_INSTALLED


@pytest.mark.parametrize("agent", ["repl", pytest.param("mount", marks=pytest.mark.slow)])
def test_agent_passes_ocf_tester_and_pacemakers_validation(short_folder, agent):
    if no_network_namespaces():
        pytest.skip("this machine allows no namespaces")
    # ocf-tester checks that any user may run the agent.
    provider = short_folder / "resource.d/repl"
    shutil.copytree(AGENTS, provider)
    short_folder.chmod(0o755)
    with attaching_pair() as pair:
        alpha = pair.alpha
        options = ["volume=r0", f"socket={alpha.control}"]
        if agent == "mount":
            start_promoted(pair)
            options += [f"directory={mount_point(alpha)}", "mkfs=ext4"]
        else:
            start_managed(pair)
            assert statuses(pair.beta, "start") == [0]
        # The agents advise this timeout. ocf-tester's own 20 s are short on a busy machine.
        script = f"""
            ocf-tester -n r0 -o CRM_meta_timeout=120000 \
                {" ".join(f"-o {each}" for each in options)} {provider / agent}
            mount --bind {provider.parent} /usr/lib/ocf/resource.d
            crm_resource --validate --class ocf --provider repl --agent {agent} \
                {" ".join(f"--option {each}" for each in options)}
        """
        done = subprocess.run(with_packages("sh", "-ec", script), capture_output=True, text=True)
        assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.slow
def test_mount_reports_what_it_finds_and_its_stop_succeeds_whatever_holds_the_device():
    with attaching_pair() as pair:
        alpha, beta = pair.nodes
        start_promoted(pair)
        here = {"directory": mount_point(alpha)}
        assert "[NOT_PRIMARY]" in mount(beta, "start", directory=mount_point(beta)).reason
        assert "[UNFORMATTED]" in mount(alpha, "start", **here).reason
        assert mount(alpha, "start", mkfs="ext4", **here).status == 0
        file = mount_point(alpha) / "file"

        with file.open("w") as held:
            held.write("kept")
            held.flush()
            traces = traces_of(alpha)
            assert mount(alpha, "stop", **here).status == 0
            assert mount(alpha, "monitor", **here).status == NOT_RUNNING
        wait_for(lambda: not traces.left())
        assert no_immutable_attribute() or not os.access(mount_point(alpha), os.W_OK)

        # Without a directory there is only the device, under a stable name.
        assert [mount(alpha, action).status for action in ("start", "monitor")] == [0, 0]
        assert (alpha.control.parent / "devices/r0").is_block_device()
        assert mount(alpha, "monitor", **here).status == ERROR
        assert mount(alpha, "start", mkfs="ext4", **here).status == 0
        assert file.read_text() == "kept"

        file.write_text("never synced")
        alpha.ctl_ok("demote", "r0", "--drop-clients")
        wait_for(lambda: frozen(alpha))
        assert [mount(alpha, action, **here).status for action in ("monitor", "stop")] == [0, 0]
        alpha.promote()
        assert mount(alpha, "start", **here).status == 0

        alpha.freeze()
        assert mount(alpha, "monitor", **here).status == 0
        alpha.kill()
        alpha.start()
        wait_for(lambda: mount(alpha, "monitor", **here).status == NOT_RUNNING)
        assert mount(alpha, "stop", **here).status == 0
