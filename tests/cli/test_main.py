"""The command table, usage errors in our three lines, and real terminals."""

from __future__ import annotations

import errno
import json
import os
import pty
import subprocess
import sys

import pytest

from repl import __version__
from repl.cli.main import cli, main
from repl.messages import errors
from tests.cli import recorded
from tests.cli.commands.test_role import QUESTION
from tests.cli.conftest import Operator
from tests.cli.fake_daemon import FakeDaemon

REPLCTL = [sys.executable, "-m", "repl.cli.main"]
BAD_NAMES = ["a/b", "../r0", "a b", "", " ", "r0\n", "a\x1bb", "a\tb", "-", "ä", "x" * 64, "."]


def test_released_verbs_exist() -> None:
    assert set(cli.commands) >= {
        "status", "promote", "demote", "wait", "connect", "disconnect", "attach", "detach",
        "mount", "umount", "volume", "metadata", "config", "cluster", "tls", "version",
        "services", "switch", "failover", "splitbrain", "continue", "resync", "events",
        "detach-all",
    }  # fmt: skip


@pytest.mark.parametrize(
    ("arguments", "next_step"),
    [
        ([], "replctl --help"),
        (["statsu"], "replctl status --help"),
        (["resync", "r0"], "replctl resync r0 pause"),
        (["resync", "r0", "stop"], "resync --help"),
        (["resync", "r0", "limit"], "resync r0 limit RATE"),
        (["resync", "r0", "limit", "9"], "limit RATE"),
        (["resync", "r0", "limit", "0B/s"], "none"),
        (["resync", "r0", "pause", "9MB/s"], "replctl resync r0 pause"),
        (["resync", "r0", "--full"], "--full --from NODE"),
        (["resync", "r0", "--from", "b"], "--from NODE"),
        (["resync", "r0", "pause", "--full", "--from", "b"], "--full --from NODE"),
        (["continue"], "replctl continue --help"),
        (["events", "--after", "-1"], "replctl events --help"),
        (["promote"], "replctl promote --help"),
        (["status", "r0", "r1"], "replctl status --help"),
        (["--bogus", "status"], "replctl --help"),
        (["status", "--bogus"], "replctl status --help"),
        (["status", "--socket", ""], "--socket"),
        (["wait", "r0"], "replctl wait --help"),
        (["wait", "r0", "--for", "never"], "replctl wait --help"),
        (["wait", "r0", "--for", "primary", "--timeout", "-1"], "wait --help"),
        (["wait", "r0", "--for", "primary", "--timeout", "x"], "wait --help"),
        (["start", "r0"], "replctl volume start --help"),
        (["reload"], "replctl config reload --help"),
        (["explain", "DEGRADED"], "replctl status"),
        (["volume"], "replctl volume --help"),
        (["volume", "adapt", "r0"], "replctl volume adopt --help"),
        (["--socket", "", "status"], "--socket"),
        (["--socket", "/" + "s" * 107, "status"], "--socket"),
        (["--socket"], "replctl --help"),
    ],
)
def test_usage_errors_have_our_three_lines(
    capsys: pytest.CaptureFixture[str], arguments: list[str], next_step: str
) -> None:
    assert main(arguments) == 2
    out, err = capsys.readouterr()
    lines = err.splitlines()
    assert all(each.startswith("      ") for each in lines[3:]), "only further steps may follow"
    assert lines[0].endswith("  [USAGE]")
    assert lines[1].startswith("Why   ")
    assert lines[2].startswith("Next  ") and next_step in "".join(lines[2:])
    assert out == ""
    assert main(["--json", *arguments]) == 2
    out, err = capsys.readouterr()
    error = json.loads(out)["error"]
    assert (error["code"], error["exit_status"], err) == ("USAGE", 2, "")
    assert error["why"] and error["next"]


@pytest.mark.parametrize("group", [["backup"], ["volume"]])
def test_help_cuts_no_summary_off(capsys: pytest.CaptureFixture[str], group: list[str]) -> None:
    assert main([*group, "--help"]) == 0
    assert "..." not in capsys.readouterr().out.partition("Commands:")[2]


@pytest.mark.parametrize("position", range(4))
@pytest.mark.covers("field/options-anywhere")
def test_global_options_stand_anywhere(
    daemon: FakeDaemon, capsys: pytest.CaptureFixture[str], position: int
) -> None:
    daemon.on("POST", "/v1/volumes/r0/start", (200, {"reason": "it runs"}))
    before, after = ["volume", "start", "r0"][:position], ["volume", "start", "r0"][position:]
    assert main([*before, "--json", "--socket", daemon.socket_path, *after]) == 0
    assert json.loads(capsys.readouterr().out) == {"reason": "it runs"}
    assert main([*before, "--version", *after]) == 0
    assert capsys.readouterr().out == f"replctl {__version__}\n"
    assert main([*before, "-h", *after]) == 0
    assert capsys.readouterr().out.startswith(" ".join(["Usage: replctl", *before[:2]]))
    assert len(daemon.requests) == 1


@pytest.mark.covers("drbd/invalid-names")
@pytest.mark.parametrize("name", BAD_NAMES)
def test_names_that_no_volume_has_never_reach_the_daemon(
    daemon: FakeDaemon, replctl: Operator, name: str
) -> None:
    for arguments in (
        ["status", "--", name],
        ["promote", "--", name],
        ["promote", "r0", f"--peer-dead={name}"],
        ["demote", "--", name],
        ["wait", "--for", "primary", "--", name],
        ["connect", "--", name],
        ["connect", "--", "r0", name],
        ["disconnect", "--", name],
        ["volume", "adopt", "--", name],
        ["metadata", "dump", "--", name],
    ):
        result = replctl(*arguments)
        assert result.exit_status == 2, arguments
        lines = result.err.splitlines()
        assert len(lines) == 3, lines
        assert lines[1].startswith("Why   ") and "63" in lines[1]
        assert lines[2].startswith("Next  ")
        assert all(char.isprintable() or char == "\n" for char in result.err)
    assert daemon.requests == []


@pytest.mark.parametrize(
    "error",
    [
        errors.ReplError("x", "y", "z"),
        errors.NoSuchThing("x", "y", "z"),
        errors.Refused("x", "y", "z", code="SPLIT_BRAIN"),
        errors.TimedOut("x", "y", "z"),
        errors.PermissionRefused("x", "y", "z"),
        errors.DaemonUnreachable("x", "y", "z", code="WORKER_SILENT"),
    ],
)
def test_exit_status_follows_the_daemons_error(
    daemon: FakeDaemon, replctl: Operator, error: errors.ReplError
) -> None:
    daemon.on("POST", "/v1/volumes/r0/connect", (500, {"error": error.to_json()}))
    result = replctl("connect", "r0")
    assert result.exit_status == error.exit_status
    assert result.err == f"x  [{error.code}]\nWhy   y\nNext  z\n"


def test_help_names_every_verb(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--help"]) == 0
    shown = " ".join(capsys.readouterr().out.split())
    for verb in cli.commands:
        assert f" {verb} " in shown.replace(",", " ")
        assert main([verb, "--help"]) == 0


def test_interrupt_ends_quietly(
    daemon: FakeDaemon, replctl: Operator, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupt(seconds: float) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr("time.sleep", interrupt)
    daemon.serve_status(recorded.status(recorded.cut_off()))
    assert replctl("wait", "r0", "--for", "primary").exit_status == 130


def test_reader_that_leaves_early_causes_no_traceback(daemon: FakeDaemon) -> None:
    many = [recorded.volume(f"v{number}") for number in range(2000)]
    daemon.serve_status(recorded.status(*many))
    command = [*REPLCTL, "--socket", daemon.socket_path, "--json", "status"]
    # Unbuffered, Python takes the first half written for all of it, and there is no error to see.
    buffered = {name: value for name, value in os.environ.items() if name != "PYTHONUNBUFFERED"}
    with subprocess.Popen(
        command, env=buffered, stdout=subprocess.PIPE, stderr=subprocess.PIPE
    ) as process:
        assert process.stdout is not None and process.stderr is not None
        process.stdout.read(10)
        process.stdout.close()
        assert process.stderr.read() == b""
    assert process.returncode == 1


@pytest.mark.parametrize(("verb", "exit_status"), [("status", 0), ("nonsense", 2)])
def test_closed_streams_leave_the_exit_status_as_it_is(
    daemon: FakeDaemon, verb: str, exit_status: int
) -> None:
    daemon.serve_status(recorded.status(recorded.volume()))
    command = [*REPLCTL, "--socket", daemon.socket_path, verb]
    closed = ["sh", "-c", 'exec "$@" <&- >&- 2>&-', "sh", *command]
    assert subprocess.run(closed, timeout=60).returncode == exit_status


def test_words_that_nobody_reads_leave_the_exit_status_as_it_is(daemon: FakeDaemon) -> None:
    daemon.on("POST", "/v1/volumes/r0/promote", (200, {"reason": "it is so"}))
    command = [*REPLCTL, "--socket", daemon.socket_path, "promote", "r0"]
    reader, writer = os.pipe()
    os.close(reader)
    try:
        assert subprocess.run(command, stderr=writer, timeout=60).returncode == 0
    finally:
        os.close(writer)


def test_output_that_cannot_be_written_is_an_error(daemon: FakeDaemon) -> None:
    daemon.serve_status(recorded.status(recorded.volume()))
    for flags in ([], ["--json"]):
        command = [*REPLCTL, "--socket", daemon.socket_path, *flags, "status"]
        with open("/dev/full", "wb") as full:
            done = subprocess.run(
                command, stdout=full, stderr=subprocess.PIPE, text=True, timeout=60
            )
        assert done.returncode == 1
        assert f"[UNEXPECTED]\nWhy   {os.strerror(errno.ENOSPC)}" in done.stderr


def on_a_terminal(arguments: list[str], typed: bytes, **environment: str) -> tuple[int, str]:
    """Run `replctl` with a terminal of its own and return its exit status and what it shows."""
    leader, follower = pty.openpty()
    variables = {name: value for name, value in os.environ.items() if name != "NO_COLOR"}
    process = subprocess.Popen(
        [*REPLCTL, *arguments],
        stdin=follower,
        stdout=follower,
        stderr=follower,
        env={**variables, "TERM": "xterm", **environment},
    )
    os.close(follower)
    os.write(leader, typed)
    shown = b""
    while True:
        try:
            part = os.read(leader, 4096)
        except OSError:
            break  # Linux reports the last close of a terminal's other side as an I/O error.
        if not part:
            break
        shown += part
    os.close(leader)
    return process.wait(60), shown.decode()


def test_colour_only_repeats_what_the_words_say(daemon: FakeDaemon) -> None:
    daemon.serve_status(recorded.status(recorded.resyncing()))
    arguments = ["--socket", daemon.socket_path, "status"]
    exit_status, coloured = on_a_terminal(arguments, b"")
    assert exit_status == 0
    assert "\x1b[1;33mDEGRADED\x1b[0m" in coloured
    _, plain = on_a_terminal(arguments, b"", NO_COLOR="1")
    assert "\x1b[1;33m" not in plain and "DEGRADED" in plain
    _, dumb = on_a_terminal(arguments, b"", TERM="dumb")
    assert "\x1b[" not in dumb and "DEGRADED" in dumb


def test_real_terminal_asks_for_the_name(daemon: FakeDaemon) -> None:
    daemon.serve_status(recorded.status(recorded.cut_off()))
    daemon.on("POST", "/v1/volumes/r0/promote", (200, {"reason": "it was accepted"}))
    arguments = ["--socket", daemon.socket_path, "promote", "r0", "--lose-data"]
    exit_status, shown = on_a_terminal(arguments, b"no\n")
    assert exit_status == 7
    assert QUESTION in shown
    exit_status, shown = on_a_terminal(arguments, b"r0\n")
    assert exit_status == 0
    assert "it was accepted" in shown.splitlines()[-1]
