"""How the programs of services are run."""

import asyncio
import signal

from repl.attach.host.processes import ProcessId
from repl.node import signals
from repl.node.supervisor.services import programs
from tests.support.daemon import wait_for


def run(*command, **variables):
    return asyncio.run(programs.run(command, variables))


def test_arguments_and_variables_stay_text():
    words = ["a b", "$HOME", "; false", "*"]
    assert run("printf", "%s\n", *words).lines == words
    assert run("printenv", "NAME", NAME="$(false)").lines == ["$(false)"]


def test_program_inherits_no_blocked_signal_and_no_line_to_systemd(monkeypatch):
    monkeypatch.setenv("NOTIFY_SOCKET", "/nowhere")
    with signals.blocked(signals.IGNORED):
        assert run("sh", "-c", "kill -s USR1 $$").status == -signal.SIGUSR1
    assert run("printenv", "NOTIFY_SOCKET").status == 1


def test_missing_program_and_endless_output_are_results():
    assert run("/nowhere/program").status == programs.CANNOT_RUN
    ran = run("sh", "-c", r"head -c 1000000 /dev/zero; printf '\n\377last'; exit 3")
    assert (ran.status, ran.last_line[1:]) == (3, "last")
    assert len(ran.output) <= programs.OUTPUT_BYTES_MAX


def test_background_process_outlives_the_call_that_started_it():
    process = ProcessId.of(int(run("sh", "-c", "sleep 60 & echo $!").last_line))
    assert process.alive
    process.signal(signal.SIGKILL)


def test_cancelled_program_ends_with_its_children_even_if_they_ignore_sigterm(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(programs, "TERMINATE_S", 0.05)
    pid_file = tmp_path / "pid"

    async def scenario():
        script = 'trap "" TERM; sleep 60 & echo $! >"$0"; wait'
        task = asyncio.create_task(programs.run(["sh", "-c", script, str(pid_file)]))
        child = ProcessId.of(await asyncio.to_thread(wait_for, read_pid))
        task.cancel()
        await asyncio.wait([task])
        return child

    def read_pid():
        return int(pid_file.read_text() or 0)

    child = asyncio.run(scenario())
    wait_for(lambda: not child.alive)


def test_systemd_expands_no_argument():
    command = programs.transient_unit("u.service", ["/bin/app", "$A", "${B}"], {}, "/run/out")
    assert command[command.index("--") + 1 :] == ["/bin/app", "$$A", "$${B}"]
