"""No process of a node waits for its log, and the supervisor does not wait for `state_dir`."""

import contextlib
import json
import os
import signal
import socket
import subprocess
import sys

import pytest

from repl.node.worker.main import EXIT_BUG
from tests.e2e.daemon.test_background_failures import WORKER, broken
from tests.e2e.failover_checks import events
from tests.support.attached import BY_FUSE, attaching_pair, frozen, traces_of
from tests.support.daemon import MIB, ROOT, wait_for
from tests.support.probes import not_root
from tests.support.stalled_log import StalledLog

pytestmark = pytest.mark.slow


@pytest.fixture
def log():
    with StalledLog() as log:
        log.stall()
        yield log


def log_to(node, fd):
    popen = node.popen
    node.popen = lambda command, **options: popen(command, **options | {"stdout": fd, "stderr": fd})


def test_secondary_whose_log_is_not_read_takes_over_and_stops_cleanly(make_lab, log):
    lab = make_lab()
    log_to(lab.beta, log.fd)
    lab.start()
    with lab.writing() as writers:
        writers.wait_served_by(lab.alpha)
        lab.power_off(lab.alpha)
        writers.wait_served_by(lab.beta)
        lab.boot(lab.alpha)
    assert lab.assert_promises_kept() is lab.beta
    assert lab.beta.stop() == 0


def test_dropped_lines_are_counted_and_the_gap_is_marked(pair, log):
    node = pair.alpha
    log_to(node, log.fd)
    command = node.repld_command()
    node.repld_command = lambda: [*command, "--log-format", "json"]
    node.start()

    def has_dropped():
        for _ in range(20_000):
            node.process.send_signal(signal.SIGUSR1)  # each is logged
            os.sched_yield()
        return node.status()["events"]["log_lines_dropped"]

    wait_for(has_dropped, 120)
    wait_for(lambda: "LOG_LINES_LOST" in events(node))
    wait_for(lambda: '"dropped"' in log.read() and log.read().endswith("\n"))
    gaps = [json.loads(line).get("dropped", 0) for line in log.read().splitlines()]
    assert sum(gaps) == node.status()["events"]["log_lines_dropped"]


def test_worker_with_a_bug_is_replaced_and_its_traceback_waits(pair, log, monkeypatch):
    node = pair.alpha
    (pair.folder / "sitecustomize.py").write_text(
        broken(WORKER, "repl.link.dialer", "Dialer._dial")
    )
    monkeypatch.setenv("PYTHONPATH", f"{pair.folder}:{node.root}")
    log_to(node, log.fd)
    node.start()
    node.wait_volume(lambda v: v["worker_starts_total"] > 2, "has new workers")
    wait_for(lambda: "injected" in log.read() and "WORKER_ENDED" in log.read())
    # One that had waited for the log would have been killed.
    assert all(str(EXIT_BUG) in event["ended"] for event in node.events("WORKER_ENDED"))


def test_daemon_that_refuses_to_start_exits_with_its_status(pair, log):
    pair.alpha.write_config("nonsense")
    log_to(pair.alpha, log.fd)
    pair.alpha.start(wait=False)
    assert pair.alpha.await_exit() == 8


@pytest.mark.skipif(not_root(), reason="needs root")
def test_monitor_whose_journal_stalls_follows_the_daemon_and_ends(log):
    with attaching_pair() as pair:
        node, journal = pair.alpha, os.fstat(log.fd)
        pair.start_in_sync(primary=node)
        replctl = [sys.executable, "-m", "repl.cli.main", "--socket", node.control]
        subprocess.run(
            [*replctl, "attach", "r0", *BY_FUSE, "--dead-after", "60"],
            env=os.environ | {"JOURNAL_STREAM": f"{journal.st_dev}:{journal.st_ino}"},
            stdout=subprocess.DEVNULL,
            stderr=log.fd,
            cwd=ROOT,
            timeout=60,
            check=True,
        )
        traces = traces_of(node)
        node.kill()
        wait_for(lambda: frozen(node))
        node.start()
        wait_for(lambda: not frozen(node))
        node.ctl_ok("detach", "r0")
        assert traces.left() == []


@contextlib.contextmanager
def own_filesystem(node, folder):
    """Put an ext4 on a folder of a lab's node. Yield the function that freezes it until the end."""
    image = folder.with_suffix(".ext4")
    folder.mkdir()
    image.touch()
    os.truncate(image, 64 * MIB)
    for command in (("mkfs.ext4", "-q", image), ("mount", "-o", "loop", image, folder)):
        assert node.machine.call(*command).returncode == 0
    try:
        yield lambda: node.machine.call("fsfreeze", "--freeze", folder).check_returncode()
    finally:
        node.machine.call("fsfreeze", "--unfreeze", folder)


def test_supervisor_works_while_its_state_and_its_log_file_are_frozen(make_lab):
    lab = make_lab()
    node = lab.beta
    with own_filesystem(node, node.state_dir) as freeze, contextlib.ExitStack() as stack:
        inside = f"/proc/{node.machine.pid}/root{node.state_dir}"
        log_to(node, stack.enter_context(open(f"{inside}/log", "ab")).fileno())
        lab.start()
        freeze()
        node.ctl_ok("config", "reload")
        assert "CONFIG_RELOADED" in events(node)

        lab.kill_voters(lab.witness)
        wait_for(lambda: sum(voter["usable"] for voter in node.status()["voters"]) == 2)
        lab.start_voters()
        wait_for(lambda: "VOTER_BACK" in events(node))

        with socket.socket(socket.AF_UNIX) as client:
            client.settimeout(60)
            client.connect(str(node.nbd_socket))
            assert client.recv(8) == b"NBDMAGIC"
        with contextlib.suppress(ProcessLookupError):
            node.signal_worker(signal.SIGKILL)
        assert node.status()["volumes"]
    lab.wait_ready()
    wait_for(lambda: "CONFIG_RELOADED" in open(f"{inside}/events.ndjson").read())  # noqa: SIM115
