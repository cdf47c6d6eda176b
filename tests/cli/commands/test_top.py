"""`replctl top`: its rows and JSON, a lost daemon, and the terminal."""

import contextlib
import fcntl
import json
import os
import pty
import signal
import subprocess
import termios

import pytest

from repl.api import load
from repl.cli import screen
from repl.cli.render import top as render
from tests.api.test_load import replica, sample, secondary, volume
from tests.cli.test_main import REPLCTL

HANGS_UP = b""
SILENT = {"node": "gamma", "code": "NODE_SILENT", "why": "it is slow", "next": ""}
RESYNC = {"to": "beta", "percent": 62.1, "eta_s": 126, "is_paused": False}
LEAVE = b"\x1b[?25h\x1b[?1049l"


def at(second):
    copying = replica("alpha", second, 0, state="resyncing") | {"resync": RESYNC}
    return sample(
        volume(copying, name="copy"),
        volume(replica("beta", second, 2500 * second), name="db"),
        volume(secondary("alpha", second), name="far", unanswered=["gamma"]),
        problems=[SILENT],
    )


@pytest.fixture
def top(daemon, replctl, monkeypatch):
    monkeypatch.setattr("time.sleep", lambda _seconds: None)
    monkeypatch.setattr(screen, "ANSWER_S", 60)

    def top(answers, *options):
        replies = [each if each == HANGS_UP else (200, at(each)) for each in answers]
        daemon.on("GET", "/v1/activity", *replies)
        return replctl("top", f"--count={len(answers) - 1}", *options)

    return top


def test_a_pipe_gets_plain_rows_with_the_busiest_first(top):
    result = top([1, 2])
    assert result.exit_status == 0
    assert result.out.splitlines() == [
        "VOLUME  PRIMARY   REQ/S  R_MB/S  W_MB/S  AVG_MS  P99_MS  STATE",
        "db      beta       2500     0.0     2.5    2.00    2.98  in-sync",
        "copy    alpha         0     0.0     0.0       -       -  "
        "resyncing 62.1 % to beta, 2 min 6 s left",
        "far     ?             ?       ?       ?       ?       ?  unknown",
    ]


def test_a_silent_node_is_named_on_stderr(top):
    assert "gamma" in top([1, 2]).err


def test_each_reading_is_one_line_of_json(top):
    _first, second = map(json.loads, top([1, 2, 3], "--json").out.splitlines())
    assert [each["requests_per_s"] for each in second["volumes"]] == [2500, 0, None]
    assert second["problems"] == [SILENT]


def test_the_rates_return_after_the_daemon_was_lost(top):
    result = top([1, HANGS_UP, 5, 6], "--json")
    lost, back, last = map(json.loads, result.out.splitlines())
    assert lost["error"]["code"] == "DAEMON_UNREACHABLE"
    assert {each["requests_per_s"] for each in back["volumes"]} == {None}
    assert (last["volumes"][0]["requests_per_s"], result.exit_status) == (2500, 0)


@pytest.mark.parametrize("options", [[], ["--json"]])
@pytest.mark.parametrize("answers", [[HANGS_UP, 1], [1, HANGS_UP]])
def test_a_daemon_that_is_lost_at_the_start_or_the_end_fails_the_command(top, answers, options):
    assert top(answers, *options).exit_status == 3


def test_an_older_daemon_gets_the_advice_to_restart(daemon, replctl):
    error = {"code": "USAGE", "exit_status": 2, "what": "GET /v1/activity: Not Found"}
    daemon.on("GET", "/v1/activity", (404, {"error": error | {"why": "", "next": ""}}))
    assert replctl("top", "--json").error()["code"] == "DAEMON_TOO_OLD"


@pytest.mark.parametrize("option", ["--count=0", "--interval=0", "--interval=nan", "--sort=size"])
def test_a_bad_option_is_refused_before_any_request(daemon, replctl, option):
    assert (replctl("top", option).exit_status, daemon.requests) == (2, [])


def many_loads():
    names = [f"pvc-0f8e6c1a-77b2-4c55-9d0e-{number:012}" for number in range(200)]
    volumes = (volume(replica("alpha", 1, 0), name=name) for name in names)
    return load.between(None, sample(*volumes), "requests")


@pytest.mark.parametrize(("columns", "rows"), [(200, 50), (80, 23), (40, 10), (5, 1)])
def test_a_page_fits_the_terminal(columns, rows):
    lines = render.page(many_loads(), [SILENT] * 9, "footer", columns, rows)
    assert len(lines) == rows
    assert max(map(len, lines)) <= columns


def test_a_narrow_terminal_keeps_the_state_and_the_end_of_a_name():
    _heads, first, *_rest, footer = render.page(many_loads(), [], "", 60, 12)
    assert first.split()[0].endswith("0000") and first.endswith("in-sync")
    assert footer.startswith("190 more")


def test_a_name_cannot_send_control_sequences():
    loads = load.between(None, sample(volume(replica("\x1b[2J", 1, 0), name="\x1b\n")), "requests")
    assert all(line.isprintable() for line in render.table(loads))


@contextlib.contextmanager
def on_a_terminal(daemon):
    """Yield the process once it has drawn its page, and the user's end of its terminal."""

    def take_terminal():
        os.setsid()
        fcntl.ioctl(0, termios.TIOCSCTTY, 0)
        for number in (signal.SIGINT, signal.SIGTSTP):
            signal.signal(number, signal.SIG_DFL)

    daemon.on("GET", "/v1/activity", (200, at(1)))
    leader, follower = pty.openpty()
    with (
        open(leader, "r+b", buffering=0) as display,
        open(follower, "wb") as terminal,
        subprocess.Popen(
            [*REPLCTL, "top", "--socket", daemon.socket_path],
            stdin=terminal,
            stdout=terminal,
            env={**os.environ, "TERM": "xterm"},
            preexec_fn=take_terminal,
        ) as process,
    ):
        try:
            read_until(display, b"q ends this")
            assert not echoes(display)
            yield process, display
        finally:
            process.kill()


def read_until(display, text):
    shown = b""
    while text not in shown:
        shown += display.read(4096)


def echoes(display):
    return bool(termios.tcgetattr(display)[3] & termios.ECHO)


@pytest.mark.slow
@pytest.mark.parametrize(("end", "exit_status"), [(b"q", 0), (b"\x03", 130), (signal.SIGTERM, 143)])
def test_the_terminal_is_restored_at_the_end(daemon, end, exit_status):
    with on_a_terminal(daemon) as (process, display):
        if isinstance(end, bytes):
            display.write(end)
        else:
            process.send_signal(end)
        read_until(display, LEAVE)
        assert (echoes(display), process.wait()) == (True, exit_status)


@pytest.mark.slow
def test_the_terminal_is_restored_while_it_is_suspended(daemon):
    with on_a_terminal(daemon) as (process, display):
        process.send_signal(signal.SIGTSTP)
        os.waitpid(process.pid, os.WUNTRACED)
        read_until(display, LEAVE)
        assert echoes(display)
        process.send_signal(signal.SIGCONT)
        read_until(display, b"q ends this")
        assert not echoes(display)
