"""The reaper runs a program as a shell would, and keeps what that leaves in the background."""

import asyncio
import os
import signal
import subprocess

import pytest

from repl.attach.host.processes import ProcessId
from repl.node.supervisor.services import programs
from repl.node.supervisor.services.kinds.reaper import under_reaper
from repl.system.files import read_attribute
from tests.support.daemon import wait_for


def run(*command):
    return subprocess.run(under_reaper(list(command)), capture_output=True, text=True, env={})


def parent_of(process):
    fields = read_attribute(f"/proc/{process.pid}/stat").rpartition(")")[2].split()
    return ProcessId.of(int(fields[1]))


@pytest.fixture
def server():
    started = run("/bin/sh", "-c", "env -i setsid sleep 60 >/dev/null 2>&1 & echo $!")
    server = ProcessId.of(int(started.stdout))
    yield server
    server.signal(signal.SIGKILL)


@pytest.mark.parametrize(("script", "status"), [("true", 0), ("exit 3", 3), ("kill -9 $$", 137)])
def test_it_exits_as_the_program_does(script, status):
    assert run("/bin/sh", "-c", script).returncode == status


def test_a_missing_program_is_named():
    assert "/no/such/program" in run("/no/such/program").stderr


@pytest.mark.parametrize(
    "command", [["/usr/bin/env"], ["/bin/grep", "^Sig[BI]", "/proc/self/status"]]
)
def test_the_program_gets_the_environment_and_the_signals_of_the_caller(command):
    by_shell = ["/bin/sh", "-c", 'exec "$@"', "sh", *command]
    assert run(*command).stdout == subprocess.check_output(by_shell, text=True, env={})


def test_a_server_that_leaves_its_session_stays_its_child(server):
    assert "reaper.py" in read_attribute(f"/proc/{parent_of(server).pid}/cmdline")


def test_it_ends_with_the_last_process(server):
    reaper = parent_of(server)
    server.signal(signal.SIGKILL)
    wait_for(lambda: not reaper.alive)


def test_it_outlives_the_kill_of_a_start_that_takes_too_long():
    script = "setsid sh -c 'echo $$; exec sleep 60' & wait"
    command = under_reaper(["/bin/sh", "-c", script])
    with subprocess.Popen(command, stdout=subprocess.PIPE, start_new_session=True) as start:
        server = ProcessId.of(int(start.stdout.readline()))
        program = parent_of(server)
        reaper = parent_of(program)
        wait_for(lambda: os.getsid(reaper.pid) == reaper.pid)
        os.killpg(start.pid, signal.SIGKILL)
    try:
        wait_for(lambda: not program.alive)
        assert parent_of(server) == reaper
    finally:
        server.signal(signal.SIGKILL)


def test_a_cancelled_start_has_time_to_undo_its_steps(tmp_path, monkeypatch):
    monkeypatch.setattr(programs, "TERMINATE_S", 60)
    script = "trap 'sleep 0.1; >undone; exit' TERM; >begun; while :; do sleep 0.05; done"

    async def scenario():
        command = under_reaper(["/bin/sh", "-c", f'cd "$0"; {script}', str(tmp_path)])
        task = asyncio.create_task(programs.run(command))
        await asyncio.to_thread(wait_for, (tmp_path / "begun").exists)
        task.cancel()
        await asyncio.wait([task])

    asyncio.run(scenario())
    assert (tmp_path / "undone").exists()


def test_the_program_ends_if_only_the_first_process_is_killed():
    """That is all that systemd kills of a transient unit."""
    command = under_reaper(["/bin/sh", "-c", "trap '' TERM; echo $$; exec sleep 3600"])
    with subprocess.Popen(command, stdout=subprocess.PIPE) as start:
        program = ProcessId.of(int(start.stdout.readline()))
        start.kill()
    try:
        wait_for(lambda: not program.alive)
    finally:
        program.signal(signal.SIGKILL)
