"""What the voter's unit does with the log, the signals and the exit status of its start script."""

import os
import shlex
import signal
import subprocess

import pytest

from repl.cluster.setup.description import VOTER_COUNTS
from tests.support.daemon import STOP_DEADLINE_S
from tests.support.voter_unit import unit_command

DROPPED = "dropped internal Raft message since sending buffer is full (overloaded network)"


def line(message, *, at="14:20:00", level="warn", peer="b9e7dba4398bcbe2"):
    """Return a line in etcd's format."""
    fields = f'"caller":"rafthttp/peer.go:254","msg":"{message}","remote-peer-id":"{peer}"'
    return f'{{"level":"{level}","ts":"2027-01-01T{at}.597Z",{fields}}}'


FLOOD = [line(DROPPED, at=f"14:2{minute}:{second}") for minute in range(10) for second in (10, 40)]


@pytest.fixture
def command(tmp_path):
    """A function that returns the unit's command for a start script with this text."""

    def with_script(text):
        (tmp_path / "start.sh").write_text(text)
        return unit_command(tmp_path / "start.sh", tmp_path / "run")

    return with_script


def run(words):
    options = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    return subprocess.run(words, timeout=STOP_DEADLINE_S, **options)


def logged(command, lines):
    return run(command(f"printf '%s\\n' {shlex.join(lines)} >&2")).stdout.splitlines()


def test_repeated_warning_passes_three_times_and_is_then_counted(command):
    assert logged(command, FLOOD) == [*FLOOD[:3], f"Left out 17 like this: {FLOOD[-1]}"]


def test_repeated_warning_passes_again_in_the_next_ten_minutes(command):
    later = line(DROPPED, at="14:30:00")
    assert logged(command, [*FLOOD, later])[3:] == [f"Left out 17 like this: {FLOOD[-1]}", later]


@pytest.mark.parametrize("other", [line("slow fdatasync"), line(DROPPED, peer="41b2abb883c3813b")])
def test_another_warning_passes_amid_a_flood(command, other):
    assert other in logged(command, [*FLOOD, other, *FLOOD])


@pytest.mark.parametrize("error", [line("failed", level="error"), "goroutine 1 [running]:"])
def test_errors_and_stack_traces_are_never_left_out(command, error):
    assert logged(command, [error] * 10) == [error] * 10


def test_notice_that_etcd_3_6_gives_at_each_request_is_dropped(command):
    assert not logged(command, [line("ignoring common name in gRPC-gateway proxy request")])


def test_exit_status_and_last_words_of_the_script_arrive(command):
    ended = run(command("echo lost >&2; exit 8"))
    assert (ended.returncode, ended.stdout) == (8, "lost\n")


def test_lines_arrive_at_once_and_also_while_the_unit_stops(command):
    script = "trap 'echo stopping >&2; exit' TERM; echo running >&2; read -r _"
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen(command(script), start_new_session=True, **pipes) as voter:
        assert voter.stdout.readline() == "running\n"
        os.killpg(voter.pid, signal.SIGTERM)  # systemd signals every process of the unit
        assert voter.stdout.read() == "stopping\n"


def test_etcd_3_6_may_start_although_every_voter_is_stored_as_a_learner(command):
    assert int(run(command("echo $ETCD_MAX_LEARNERS")).stdout) >= max(VOTER_COUNTS)
