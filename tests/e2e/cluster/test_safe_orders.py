"""Orders that once destroyed data, on real daemons: each is refused, or loses nothing."""

import os
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.e2e.cluster.test_commands import DATA, start, transfer
from tests.e2e.cluster.test_wastebasket import create, delete, wait_down
from tests.e2e.lost_volume import first_step
from tests.support import libnbd
from tests.support.attached import own_mounts
from tests.support.daemon import wait_for
from tests.support.immutable import make_removable
from tests.support.listing import code_of, ctl, follow, listed, wait_healthy, wait_listed
from tests.support.nodes import Nodes
from tests.support.released import RELEASE_0_3, released_tree

pytestmark = pytest.mark.slow
as_root = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")

#: It notes each call, and waits while a file named VERB-NODE exists beside it.
SERVICE = """#!/bin/sh
folder=$(dirname "$0")
echo "$1 $REPL_NODE" >> "$0.log"
while [ -e "$folder/$1-$REPL_NODE" ]; do sleep 0.1; done
"""


@pytest.fixture
def programs(tmp_path):
    (folder := tmp_path / "programs").mkdir()
    for name, text in (("app", SERVICE), ("broken", "#!/bin/sh\nexit 1\n")):
        (folder / name).write_text(text)
        (folder / name).chmod(0o755)
    return folder


@pytest.fixture
def nodes(programs):
    with Nodes.make(3, cluster=(f'commands = "{programs}"',), lease_s=2) as made:
        start(made)
        yield made


@pytest.fixture
def mounting(programs, tmp_path):
    with own_mounts(), Nodes.make(3, cluster=(f'commands = "{programs}"',), lease_s=2) as made:
        start(made)
        yield made
        for node in made:
            if node.process is not None:
                node.ctl("detach-all")
                node.stop()
    make_removable(tmp_path)


@pytest.fixture
def mkfs_pause(programs, monkeypatch):
    """Return a file that mkfs.ext4 creates, and whose removal it waits for."""
    script, real = programs / "mkfs.ext4", shutil.which("mkfs.ext4", path="/usr/sbin:/sbin")
    wait = 'touch "$0.waits"; while [ -e "$0.waits" ]; do sleep 0.1; done'
    script.write_text(f'#!/bin/sh\n{wait}\nexec {real} "$@"\n')
    script.chmod(0o755)
    monkeypatch.setenv("PATH", f"{programs}:{os.environ['PATH']}")
    return programs / "mkfs.ext4.waits"


def calls(programs):
    log = programs / "app.log"
    return log.read_text().splitlines() if log.exists() else []


@as_root
def test_a_repeated_create_keeps_a_volume_whose_first_primary_died(mounting, programs, tmp_path):
    alpha, beta, gamma = mounting
    alpha.stop()
    alpha.hides_mounts = True  # or beta would find its directory taken, and become unfit
    start(mounting)
    (programs / "start-alpha").touch()
    order = ["create", "db", "16MiB", "--nodes=alpha,beta", "--mkfs=ext4"]
    order += [f"--mount={tmp_path / 'db'}", f"start+=command:{programs / 'app'}"]
    ctl(gamma, *order, "--background")
    wait_for(lambda: calls(programs) == ["start alpha"], deadline_s=60)
    beta.wait_volume(lambda v: not v["failover"]["blockers"], "could take over", "db")
    alpha.kill()
    (programs / "start-alpha").unlink()  # the program has outlived its daemon
    alpha.ctl("detach", "db", "--force")
    beta.wait_volume(lambda v: v["services"]["state"] == "running", "has taken over", "db", 60)
    (tmp_path / "db/file").write_bytes(DATA)
    wait_down(gamma, "alpha")
    gamma.ctl(*order)
    assert not listed(gamma, "db")["is_creating"] and (tmp_path / "db/file").read_bytes() == DATA
    ctl(gamma, "node", "remove", "alpha")
    assert set(wait_healthy(gamma, "db")["nodes"]) == {"beta", "gamma"}


@as_root
def test_a_new_volume_gets_its_filesystem_without_being_read(mounting):
    alpha, _beta, _gamma = mounting
    ctl(alpha, "create", "db", "256MiB", "--nodes=alpha,beta", "--mkfs=ext4")
    assert 0 < alpha.volume("db")["nbd"]["bytes_read"] < 32 << 20


@as_root
def test_a_new_volume_gets_its_filesystem_before_any_other_write(mkfs_pause, mounting):
    alpha, _beta, gamma = mounting

    def write():
        client = libnbd.load().NBD()
        client.set_request_structured_replies(False)  # so it negotiates as the device of mkfs does
        client.connect_uri(alpha.uri("db"))
        client.pwrite(DATA, 0)
        client.shutdown()

    ctl(gamma, "create", "db", "16MiB", "--nodes=alpha,beta", "--mkfs=ext4", "--background")
    wait_for(mkfs_pause.exists, deadline_s=60)
    with ThreadPoolExecutor() as pool:
        writing = pool.submit(write)
        wait_for(lambda: writing.done() or alpha.status()["nbd"]["held"])
        mkfs_pause.unlink()
    wait_healthy(gamma, "db")
    if writing.exception():  # a slow mkfs outlasts the time for which a client is held
        write()
    assert transfer(alpha, "db") == DATA


@as_root
@pytest.mark.parametrize("end", ['rm "$0"; kill -9 $PPID', "exit 1"], ids=["killed", "failing"])
def test_an_unfinished_mkfs_leaves_its_device_to_no_user(
    end, mkfs_pause, mounting, programs, tmp_path, monkeypatch
):
    alpha, _beta, gamma = mounting
    script, mark = programs / "mkfs.ext4", programs / "mkfs.ext4.ran"
    script.write_text(f'#!/bin/bash\necho half > "${{@: -1}}"\ntouch "$0.ran"\n{end}\n')
    order = ["create", "db", "16MiB", "--nodes=alpha,beta", "--mkfs=ext4"]
    ctl(gamma, *order, "--background")
    wait_for(mark.exists, deadline_s=60)
    (tmp_path / "db").mkdir()
    with monkeypatch.context() as hook:
        hook.setenv("REPL_VOLUME", "db")  # as an event hook has it
        assert code_of(alpha, "attach", "db") == "VOLUME_BUSY"
    assert code_of(alpha, "mount", "db", str(tmp_path / "db")) == "VOLUME_BUSY"
    advice = wait_listed(gamma, "db", lambda volume: "delete" in volume["next"])["next"]
    follow(mounting, advice)
    script.unlink(missing_ok=True)
    ctl(gamma, *order)
    assert wait_healthy(gamma, "db")
    assert not list(alpha.control.parent.glob("mkfs-*"))


@as_root
def test_a_dead_daemon_leaves_the_device_of_mkfs_to_no_user(mkfs_pause, mounting, programs):
    alpha, _beta, gamma = mounting
    script = programs / "mkfs.ext4"
    script.write_text(f'#!/bin/sh\nkill -9 {alpha.process.pid} $PPID\nrm "$0"\n')
    ctl(gamma, "create", "db", "16MiB", "--nodes=alpha,beta", "--mkfs=ext4", "--background")
    wait_for(lambda: not script.exists(), deadline_s=60)
    try:
        assert code_of(alpha, "attach", "db") == "DAEMON_UNREACHABLE"
    finally:
        alpha.kill()
        alpha.ctl("detach", "db", "--force")
    mounting.start()
    assert wait_healthy(gamma, "db")


def test_a_reinstalled_node_makes_no_second_primary_and_follows_the_advice(nodes):
    alpha, beta, gamma = nodes
    create(alpha)
    transfer(alpha, "db", DATA)
    beta.kill()
    shutil.rmtree(beta.state_dir / "volumes")
    alpha.wait_volume(lambda v: not v["peers"][0]["member"], "continues alone", "db")
    nodes.voters.kill()  # so that it does not rejoin by itself
    beta.start()
    advice = beta.wait_volume(lambda v: "adopt" in v["next"], "is unknown", "db")["next"]
    for words in ([], ["--lose-data", "--confirm=db"]):
        assert code_of(beta, "volume", "adopt", "db", *words) == "OTHER_REPLICA_HAS_DATA"
    assert follow(nodes, f"on beta:  {advice}")["warnings"]
    nodes.voters.start()
    assert wait_healthy(gamma, "db")["primary"] == "alpha"
    assert next(beta.backings.glob("[!.]*")).read_bytes().startswith(DATA)


def test_the_advice_keeps_the_only_copy_although_it_has_lost_its_metadata(nodes):
    alpha, beta, gamma = nodes
    create(alpha)
    transfer(alpha, "db", DATA)
    beta.kill()
    shutil.rmtree(beta.state_dir)
    alpha.wipe()
    nodes.start()
    advice = wait_listed(gamma, "db", lambda volume: "adopt db   " in volume["next"])["next"]
    assert code_of(beta, "volume", "adopt", "db", "--discard", "--confirm=db") == "ADOPT_LAST_COPY"
    node, (command,) = first_step(advice)
    ctl(nodes[node], *command)
    assert transfer(nodes[wait_healthy(gamma, "db")["primary"]], "db") == DATA


def test_a_half_copy_does_not_become_the_volume(nodes):
    alpha, beta, gamma = nodes
    create(alpha)
    transfer(alpha, "db", DATA)
    ctl(alpha, "resync", "db", "pause")
    ctl(alpha, "move", "db", "--from=beta", "--to=gamma", "--background")
    wait_for(lambda: gamma.status()["volumes"])
    gamma.wait_volume(lambda v: v["disk_state"] == "inconsistent", "is a target", "db")
    alpha.kill()
    beta.wait_primary("db")
    assert "adopt" not in gamma.volume("db")["next"] + gamma.volume("db")["promotable"]["next"]
    ctl(gamma, "volume", "adopt", "db", "--discard", "--confirm=db")
    assert code_of(gamma, "volume", "adopt", "db") == "OTHER_REPLICA_HAS_DATA"
    assert code_of(gamma, "promote", "db", "--lose-data=db") == "PRIMARY_ANSWERS"
    assert transfer(beta, "db") == DATA


def test_two_primaries_are_critical_and_a_discard_needs_a_serving_replica(nodes):
    alpha, beta, gamma = nodes
    create(alpha)
    beta.kill()
    transfer(alpha, "db", DATA)
    shutil.rmtree(beta.state_dir)
    alpha.stop()
    beta.start()
    wait_for(lambda: beta.status()["volumes"])
    adopt = ("volume", "adopt", "db", "--confirm=db")
    assert code_of(beta, *adopt, "--discard") == "ADOPT_LAST_COPY"
    assert code_of(beta, "volume", "adopt", "db") == "OTHER_REPLICA_HAS_DATA"
    assert ctl(beta, *adopt, "--lose-data")["warnings"]
    ctl(beta, "disconnect", "db")
    ctl(beta, "promote", "db")
    assert beta.wait_volume(lambda v: v["serving"], "serves", "db")
    beta.freeze()
    alpha.start()
    wait_for(lambda: ctl(alpha, "promote", "db", "--peer-dead=beta"), deadline_s=60)
    beta.thaw()
    found = wait_listed(gamma, "db", lambda v: "alpha and beta" in v["why"])
    assert found["level"] == "critical"


def test_a_setting_that_drops_snapshots_names_them_and_needs_a_confirmation(nodes):
    alpha, _beta, gamma = nodes
    create(alpha)
    ctl(alpha, "snapshot", "create", "db", "monday")
    transfer(alpha, "db", DATA)
    for change in ("snapshot_size=16", "snapshot_size=0"):
        error = ctl(gamma, "set", "db", change, exit_status=7)["error"]
        assert error["code"] == "SNAPSHOTS_AT_STAKE" and "monday" in error["why"]
    assert listed(gamma, "db")["settings"] == {}
    ctl(gamma, "set", "db", "snapshot_size=16MiB")
    assert ctl(alpha, "snapshot", "list", "db")["snapshots"]
    ctl(gamma, "set", "db", "snapshot_size=16", "--confirm=db")
    wait_for(lambda: not ctl(alpha, "snapshot", "list", "db")["snapshots"])


def test_a_start_that_puts_the_former_services_back_says_so(nodes, programs):
    alpha, beta, gamma = nodes
    create(alpha, "db", f"start+=command:{programs / 'app'}")
    ctl(alpha, "services", "stop", "db")
    ctl(gamma, "set", "db", f"start+=command:{programs / 'broken'}")
    assert code_of(beta, "services", "start", "db") == "SERVICE_REJECTED"


def test_a_service_that_cannot_start_is_taken_out_and_the_others_run_on(nodes, programs):
    alpha, _beta, gamma = nodes
    app = f"command:{programs / 'app'}"
    create(alpha, "db", f"start+={app}")
    for wrong in (f"command:{programs / 'typo'}", f"command:{programs / 'broken'}"):
        assert code_of(gamma, "set", "db", f"start+={wrong}") == "SERVICE_REJECTED"
        assert listed(gamma, "db")["settings"] == {"start": [app]}
    assert calls(programs) == ["start alpha"]
    assert code_of(gamma, "set", "db", f"start={wrong}") == "SERVICE_REJECTED"
    assert calls(programs)[-1] == "start alpha"
    ctl(gamma, "set", "db", f"start+={app} second")
    assert wait_listed(gamma, "db", lambda v: v["level"] == "ok")["primary"] == "alpha"


@as_root
def test_a_delete_that_meets_a_busy_mount_deletes_nothing(mounting, tmp_path):
    alpha, _beta, gamma = mounting
    # The nodes share one machine, so the secondary finds its directory taken, and is never OK.
    ctl(alpha, "create", "db", "16MiB", "--mkfs=ext4", f"--mount={tmp_path / 'db'}")
    wait_healthy(gamma, "db")
    waiting = [sys.executable, "-c", "import sys; sys.stdin.read()"]
    with subprocess.Popen(waiting, cwd=tmp_path / "db", stdin=subprocess.PIPE):
        assert code_of(gamma, "delete", "db", "--confirm=db") == "VOLUME_IN_USE"
    ctl(gamma, "set", "db", "snapshots.daily=1")
    assert os.path.ismount(tmp_path / "db") and wait_healthy(gamma, "db")
    (tmp_path / "db/file").write_bytes(DATA)
    delete(gamma)
    ctl(alpha, "create", "other", "16MiB", "--mkfs=ext4", f"--mount={tmp_path / 'db'}")
    reply = ctl(gamma, "undelete", "db")
    assert reply["notes"] and "start" not in reply["entry"]["settings"]
    ctl(gamma, "set", "db", f"start+=mount:{tmp_path / 'back'}")
    assert (tmp_path / "back/file").read_bytes() == DATA


def test_a_new_volume_takes_no_data_from_a_deleted_one_that_still_runs(nodes, programs):
    alpha, beta, gamma = nodes
    create(alpha, "db", f"start+=command:{programs / 'app'}")
    transfer(alpha, "db", DATA)
    (programs / "stop-alpha").touch()
    # Release 0.3 writes the tombstone before it stops the services.
    gamma.stop()
    gamma.root = released_tree(RELEASE_0_3)
    gamma.start()
    delete(gamma, "db", "--background")
    wait_for(lambda: "stop alpha" in calls(programs) and not beta.status()["volumes"])
    with ThreadPoolExecutor(1) as pool:
        order = pool.submit(ctl, beta, "create", "db", "8MiB", "--nodes=beta,alpha")
        wait_for(lambda: beta.status()["volumes"])
        beta.wait_volume(lambda v: v["peers"][0].get("last_handshake"), "has met the old one", "db")
        (programs / "stop-alpha").unlink()
    assert transfer(nodes[order.result()["entry"]["primary"]], "db") == bytes(len(DATA))


@as_root
def test_a_node_that_holds_a_volume_is_not_removed_and_says_so(mounting, tmp_path):
    alpha, beta, gamma = mounting
    create(alpha, size="16MiB")
    ctl(gamma, "attach", "db")
    wait_listed(alpha, "db", lambda volume: volume["holder"] == "gamma")
    assert code_of(alpha, "node", "remove", "gamma") == "NODE_IN_USE"
    assert "db" in gamma.status()["health"]["sentence"]
    for node in (alpha, beta):
        node.kill()
    wait_for(lambda: gamma.status()["health"]["level"] != "ok", what="the hung device shows")
    gamma.ctl("detach", "db", "--force")


def test_an_order_that_does_nothing_says_so(nodes, programs):
    alpha, beta, gamma = nodes
    create(alpha, "db", f"start+=command:{programs / 'app'}")
    assert code_of(gamma, "delete", "db", "--former-on=nosuch", "--confirm=db") == "NO_SUCH_NODE"
    for node, words in (
        (gamma, "delete db --former-on=gamma --confirm=db"),
        (gamma, "set db start-=unit:absent"),
        (gamma, "create db 8MiB"),
        (gamma, "move db --cancel"),
        (gamma, "node resume gamma"),
        (beta, "services stop db"),
    ):
        assert ctl(node, *words.split())["changed"] is False, words
        assert node.ctl(*words.split()).stderr.startswith("Nothing has changed."), words
    assert ctl(alpha, "services", "stop", "db")["changed"]
