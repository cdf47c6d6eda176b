"""`replctl status --watch`: rates between readings, a lost daemon, and the terminal."""

from __future__ import annotations

import json
import os
import pty
import signal
import subprocess
import threading
from typing import Any

import pytest

from repl.api.activity import KINDS
from repl.cli import screen
from tests.cli import recorded
from tests.cli.conftest import labelled
from tests.cli.test_main import REPLCTL

HANGS_UP = b""


def reading(seconds: int) -> tuple[int, dict[str, Any]]:
    """Return the status of a volume that takes 500 writes of 1 to 2 ms and 2 MB each second."""
    latency: dict[str, Any] = {kind: {"counts": [0, 0, 0], "sum_s": 0} for kind in KINDS}
    latency |= {"clock_s": seconds, "bounds_s": [0.001, 0.002]}
    latency["write"] = {"counts": [0, 500 * seconds, 0], "sum_s": seconds}
    nbd = {"bytes_read": 0, "bytes_written": 2_000_000 * seconds, "requests": 500 * seconds}
    return 200, recorded.status(recorded.volume(latency=latency, nbd=nbd))


@pytest.fixture
def watched(daemon, replctl, monkeypatch):
    """Return a function that watches until the given answers are used up."""

    def watched(answers: list[Any], *options: str):
        def pause(_seconds: float) -> None:
            if len(daemon.requests) >= len(answers):
                raise KeyboardInterrupt

        monkeypatch.setattr("time.sleep", pause)
        monkeypatch.setattr(screen, "ANSWER_S", 60)
        daemon.on("GET", "/v1/status", *answers)
        return replctl("status", "--watch", *options)

    return watched


def test_rates_are_shown_and_a_lost_daemon_replaces_them(watched) -> None:
    result = watched([reading(1), reading(3), HANGS_UP, reading(9), reading(10)])
    assert result.exit_status == 130
    first, second, lost, back, last = result.out.split("--- ")[1:]
    assert "Write" not in labelled(first) and "Write" not in labelled(back)
    assert labelled(second)["Write"] == "500/s median 1.50 ms 99 % in 1.99 ms 2 MB/s"
    assert labelled(last)["Write"] == labelled(second)["Write"]
    assert "[DAEMON_UNREACHABLE]" in lost and "Lost" in labelled(lost) and "primary" not in lost


def test_the_worst_volume_comes_first(watched) -> None:
    volumes = recorded.volume("fine"), recorded.alone("bad"), recorded.split_brain("worst")
    out = watched([(200, recorded.status(*volumes))]).out
    assert out.index("\n worst ") < out.index("\n bad ") < out.index("\n fine ")


def test_each_reading_is_one_line_of_json(watched) -> None:
    first, second = map(json.loads, watched([HANGS_UP, reading(1)], "--json").out.splitlines())
    assert first["error"]["code"] == "DAEMON_UNREACHABLE"
    assert second == reading(1)[1]


def test_unknown_volume_ends_the_watch_only_at_its_start(watched, daemon) -> None:
    assert watched([reading(1)], "r7").exit_status == 4
    daemon.requests.clear()
    removed = watched([reading(1), (200, recorded.status())], "r0")
    assert removed.exit_status == 130 and "[NO_SUCH_VOLUME]" in removed.out


def test_hanging_daemon_is_reported_before_its_request_ends(monkeypatch) -> None:
    monkeypatch.setattr(screen, "ANSWER_S", 0.01)
    answers = threading.Event()
    results = screen.attempt(lambda: {"answered": answers.wait(60)})
    assert next(results).code == "DAEMON_UNREACHABLE"
    answers.set()
    assert list(results)[-1] == {"answered": True}


@pytest.mark.parametrize(
    "options", [["--watch", "--check"], ["--interval", "1"], ["--watch", "--interval", "nan"]]
)
def test_options_that_do_not_fit_are_refused(replctl, options) -> None:
    assert replctl("status", *options).exit_status == 2


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_terminal_is_redrawn_and_then_restored(daemon, number) -> None:
    daemon.on("GET", "/v1/status", reading(1))
    leader, follower = pty.openpty()
    command = [*REPLCTL, "status", "--watch", "--interval", "0.1", "--socket", daemon.socket_path]
    with (
        open(leader, "rb", buffering=0) as display,
        open(follower, "wb") as terminal,
        subprocess.Popen(
            command,
            stdout=terminal,
            env={**os.environ, "TERM": "xterm"},
            preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
        ) as process,
    ):
        shown = b""
        try:
            while shown.count(b"\x1b[H") < 2:
                shown += display.read(4096)
        finally:
            process.send_signal(number)
        while not shown.endswith(b"\x1b[?25h\x1b[?1049l"):
            shown += display.read(4096)
    assert process.returncode == 128 + number
