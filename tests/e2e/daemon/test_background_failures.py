"""The daemon works without optional system calls, and no background task of it dies unseen.

A `sitecustomize` module injects each fault into the real processes.
"""

import socket

import pytest

from tests.support.daemon import wait_for

NO_PIDFD = "import os; vars(os).pop('pidfd_open', None)"
PIDFD_REFUSED = """
import os
def refuse(*_):
    raise PermissionError(1, "Operation not permitted")
os.pidfd_open = refuse
"""
#: Replaces a function by one that raises, in the processes whose command line names `program`.
BREAK = """
import sys
if {program!r} in sys.orig_argv:
    import {module}
    def broken(*_args, **_kinds):
        raise ZeroDivisionError("injected")
    {module}.{name} = broken
"""
SUPERVISOR, WORKER = "repl.node.main", "repl.node.worker"


@pytest.fixture
def start_with(pair, monkeypatch):
    def start(program_text):
        (pair.folder / "sitecustomize.py").write_text(program_text)
        monkeypatch.setenv("PYTHONPATH", f"{pair.folder}:{pair.alpha.root}")
        pair.alpha.start(wait=False)
        return pair.alpha

    return start


def broken(program, module, name):
    return BREAK.format(program=program, module=module, name=name)


@pytest.mark.parametrize(
    "fault",
    [NO_PIDFD, pytest.param(PIDFD_REFUSED, marks=pytest.mark.slow)],
    ids=["absent", "refused"],
)
def test_workers_are_started_and_replaced_without_pidfd_open(start_with, fault):
    node = start_with(fault)
    node.wait_open()
    dead = node.signal_worker(9)
    node.wait_volume(lambda v: not v["problem"] and v["worker_pid"] != dead, "has a new worker")
    assert node.stop() == 0


@pytest.mark.parametrize(
    ("module", "name"),
    [
        ("repl.node.supervisor.workers.worker_process", "WorkerProcess._watch"),
        pytest.param(
            "repl.node.supervisor.listeners.peer_listener",
            "PeerListener._admit",
            marks=pytest.mark.slow,
        ),
        pytest.param("nbdserver.server", "Server._accept", marks=pytest.mark.slow),
        pytest.param(
            "repl.node.supervisor.monitoring.event_log", "EventFile._store", marks=pytest.mark.slow
        ),
    ],
)
def test_supervisor_exits_naming_the_task_that_it_cannot_do_without(start_with, module, name):
    node = start_with(broken(SUPERVISOR, module, name))

    def has_exited():
        if node.process.poll() is not None:
            return True
        for port in (node.peer_port, node.nbd_port):
            socket.create_connection(("127.0.0.1", port)).close()
        return False

    wait_for(has_exited)
    assert node.await_exit() == 1
    assert "ZeroDivisionError: injected" in node.log_text().partition("[UNEXPECTED]")[2]
    assert not node.control.exists()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("program", "module", "name"),
    [
        (WORKER, "repl.link.dialer", "Dialer._dial"),
        (WORKER, "nbdserver.disk.threads", "IoThreads._work"),
        (SUPERVISOR, "repl.node.supervisor.monitoring.event_log", "EventFile._write"),
        (SUPERVISOR, "repl.node.writeback_watch", "WritebackWatch.take"),
    ],
)
def test_other_failures_are_logged_while_the_daemon_runs_on(start_with, program, module, name):
    node = start_with(broken(program, module, name))
    wait_for(lambda: "injected" in node.log_text())
    if program == WORKER:
        node.wait_volume(lambda v: v["worker_starts_total"] > 1, "has a new worker")
    else:
        node.wait_open()
    assert node.stop() == 0


NOTE_FLUSHER = """
import os
import nbdserver.linux.process
nbdserver.linux.process.become_io_flusher = lambda: print(f"flusher {os.getpid()}.", flush=True)
"""


@pytest.mark.slow
def test_worker_becomes_an_io_flusher_and_the_parent_of_services_does_not(start_with):
    node = start_with(NOTE_FLUSHER)
    node.wait_open()
    wait_for(lambda: f"flusher {node.worker_pid()}." in node.log_text())
    assert f"flusher {node.process.pid}." not in node.log_text()
