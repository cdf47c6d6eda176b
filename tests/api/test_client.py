"""Everything that can go wrong between `replctl` and the daemon has its words and its status."""

from __future__ import annotations

import os
import socket
import threading
from collections.abc import Callable
from pathlib import Path

import pytest

from repl import __version__
from repl.api import client as client_module
from repl.api.client import Client
from repl.api.commands import Demote, Grow, Promote, UndoList
from repl.messages import errors
from tests.cli import recorded
from tests.cli.conftest import Operator
from tests.cli.fake_daemon import FakeDaemon


def failure_of(call: Callable[[], object]) -> errors.ReplError:
    with pytest.raises(errors.ReplError) as raised:
        call()
    assert raised.value.what and raised.value.why and raised.value.next_step
    return raised.value


def test_missing_socket_says_which_and_how_to_start(tmp_path: Path) -> None:
    path = str(tmp_path / "absent.sock")
    failure = failure_of(Client(path).status)
    assert (failure.exit_status, failure.code) == (3, "DAEMON_UNREACHABLE")
    assert path in failure.what
    assert "systemctl start repld" in failure.next_step


@pytest.mark.parametrize(("version", "code"), [("0.0.1", "DAEMON_TOO_OLD"), (__version__, "USAGE")])
def test_unknown_command_names_another_release_as_its_cause(daemon, version, code) -> None:
    def refusal(what: str) -> tuple[int, object]:
        return 400, {"error": errors.UsageError(what, "why", "next").to_json()}

    daemon.on("GET", "/v1/version", (200, {"version": version}))
    daemon.on("POST", "/v1/volumes/r0/grow", refusal("there is no verb 'grow'"))
    daemon.on("GET", "/v1/volumes/r0/undo", refusal("GET /v1/volumes/r0/undo: Method Not Allowed"))
    client = Client(daemon.socket_path)
    assert failure_of(lambda: client.run(Grow(), "r0")).code == code
    assert failure_of(lambda: client.run(UndoList(), "r0")).code == code


def test_stale_socket_and_plain_file_are_unreachable(tmp_path: Path) -> None:
    stale = str(tmp_path / "stale.sock")
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(stale)
    plain = tmp_path / "plain"
    plain.touch()
    for path in (stale, str(plain)):
        failure = failure_of(Client(path).status)
        assert (failure.exit_status, failure.code) == (3, "DAEMON_UNREACHABLE")
        assert failure.why != failure_of(Client(str(tmp_path / "absent")).status).why


def test_refused_permission_is_its_own_status(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(self: object, path: str) -> None:
        raise PermissionError(13, "Permission denied")

    monkeypatch.setattr(socket.socket, "connect", refuse)
    failure = failure_of(Client("/run/repl/repld.sock").status)
    assert (failure.exit_status, failure.code) == (9, "PERMISSION")
    assert "/run/repl/repld.sock" in failure.what


def test_real_permission_of_a_socket_is_recognised(daemon: FakeDaemon) -> None:
    os.chmod(daemon.socket_path, 0)
    own_user = os.geteuid()
    if own_user == 0:
        # root may use any socket, so for a moment this process is nobody.
        os.seteuid(65534)
    try:
        failure = failure_of(Client(daemon.socket_path).status)
    finally:
        os.seteuid(own_user)
    assert failure.exit_status == 9


def test_error_of_the_daemon_is_raised_as_itself(daemon: FakeDaemon) -> None:
    refusal = errors.Refused(
        "Cannot promote r0.", "it is outdated", "wait", code="PROMOTE_OUTDATED"
    )
    daemon.on("POST", "/v1/volumes/r0/promote", (409, {"error": refusal.to_json()}))
    failure = failure_of(lambda: Client(daemon.socket_path).run(Promote(), "r0"))
    assert isinstance(failure, errors.Refused)
    assert failure.to_json() == refusal.to_json()


@pytest.mark.parametrize(
    "answer",
    [
        (200, b"not json"),
        (200, [1, 2]),
        (200, b"\xff"),
        (200, b"[" * 100_000),
        (404, {"message": "no route"}),
        (500, {"error": "text"}),
        (500, {"error": {"exit_status": "many"}}),
        (500, {"error": {"exit_status": None}}),
        (204, {}),
    ],
)
def test_answer_that_is_not_understood_is_unexpected(
    daemon: FakeDaemon, answer: tuple[int, object]
) -> None:
    daemon.on("GET", "/v1/status", answer)
    failure = failure_of(Client(daemon.socket_path).status)
    assert (failure.exit_status, failure.code) == (1, "UNEXPECTED")
    assert f"HTTP status {answer[0]}" in failure.why


def test_endless_answer_is_cut_off(daemon: FakeDaemon, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client_module, "RESPONSE_BYTES_MAX", 100)
    daemon.on("GET", "/v1/status", (200, {"node": "x" * 200}))
    failure = failure_of(Client(daemon.socket_path).status)
    assert failure.code == "UNEXPECTED" and "100" in failure.why


CHUNKED = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"
BROKEN_OFF = [
    b"",
    b"SSH-2.0-OpenSSH\r\n",
    b"HTTP/1.1 200 OK\r\nContent-Le",
    b"HTTP/1.1 200 OK\r\nContent-Length: 90\r\n\r\n{",
    b"HTTP/1.1 200 OK\r\nContent-Length: -2\r\n\r\n{}",
    b"HTTP/1.1 200 OK\r\n" + b"A: b\r\n" * 200 + b"\r\n{}",
    CHUNKED + b"2\r\n{}\r\n",
    CHUNKED + b"two\r\n{}\r\n0\r\n\r\n",
]


def test_events_are_read_across_the_chunks_of_a_stream(daemon: FakeDaemon) -> None:
    pieces = [b'{"seq"', b': 1}\n\n{"seq": 2}', b"\n" + b" " * 20 + b"\n", b""]
    chunks = b"".join(b"%x\r\n%s\r\n" % (len(each), each) for each in pieces)
    daemon.on("GET", "/v1/events?follow=1", CHUNKED + chunks)
    keepalives = []
    events = Client(daemon.socket_path).events(
        None, None, follow=True, alive=lambda: keepalives.append(1)
    )
    assert list(events) == [{"seq": 1}, {"seq": 2}]
    assert len(keepalives) == 2


@pytest.mark.parametrize("raw", BROKEN_OFF)
def test_connection_broken_off_is_an_unreachable_daemon(daemon: FakeDaemon, raw: bytes) -> None:
    daemon.on("GET", "/v1/status", raw)
    daemon.on("POST", "/v1/volumes/r0/demote", raw)
    reading = failure_of(Client(daemon.socket_path).status)
    assert reading.exit_status == 3
    acting = failure_of(lambda: Client(daemon.socket_path).run(Demote(), "r0"))
    assert acting.exit_status == 3


def test_silent_daemon_is_unreachable_for_reading_and_timed_out_for_acting(tmp_path: Path) -> None:
    path = str(tmp_path / "silent.sock")
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(path)
        listener.listen(8)
        assert failure_of(lambda: Client(path).volume("r0", 0.05)).exit_status == 3
        failure = failure_of(lambda: Client(path).run(Promote(), "r0", 0.05))
    assert (failure.exit_status, failure.code) == (6, "TIMED_OUT")


def test_no_request_is_ever_repeated(daemon: FakeDaemon) -> None:
    daemon.on("POST", "/v1/volumes/r0/promote", b"")
    failure_of(lambda: Client(daemon.socket_path).run(Promote(lose_data=False), "r0"))
    assert daemon.requests == [("POST", "/v1/volumes/r0/promote", {"lose_data": False})]


def test_socket_comes_from_the_environment(
    daemon: FakeDaemon, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    from repl.cli.main import main

    daemon.serve_status(recorded.status(recorded.volume()))
    monkeypatch.setenv("REPL_SOCKET", daemon.socket_path)
    assert main(["status", "--check"]) == 0
    assert capsys.readouterr().out.startswith("OK ")


def test_a_daemon_whose_queue_is_full_is_waited_for(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path, waits = str(tmp_path / "repld.sock"), threading.Event()
    monkeypatch.setattr("repl.api.unix_http.time.sleep", lambda _: waits.set())
    with socket.socket(socket.AF_UNIX) as listener, socket.socket(socket.AF_UNIX) as first:
        listener.bind(path)
        listener.listen(0)
        first.connect(path)
        asking = threading.Thread(target=lambda: failure_of(Client(path).status))
        asking.start()
        assert waits.wait(10)
        listener.accept()[0].close()
        listener.settimeout(10)
        listener.accept()[0].close()
        asking.join()


def test_concurrent_questions_do_not_mix(daemon: FakeDaemon) -> None:
    for name in ("a", "b"):
        daemon.on("GET", f"/v1/volumes/{name}", (200, recorded.volume(name)))
    found: list[tuple[str, object]] = []

    def ask(name: str) -> None:
        found.append((name, Client(daemon.socket_path).volume(name)["name"]))

    threads = [threading.Thread(target=ask, args=(name,)) for name in "abababab"]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert all(name == answered for name, answered in found) and len(found) == 8


def test_permission_and_unreachable_reach_the_exit_status(
    replctl: Operator, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("repl.cli.commands.wait.STARTING_GRACE_S", 0.1)
    replctl.socket_path = str(tmp_path / "absent.sock")
    for verb in (
        ["status"],
        ["status", "--check"],
        ["promote", "r0"],
        ["promote", "r0", "--peer-dead", "beta"],
        ["metadata", "dump", "r0"],
        ["wait", "r0", "--for", "primary"],
    ):
        result = replctl(*verb)
        assert result.exit_status == 3
        assert result.out == ""
        assert "[DAEMON_UNREACHABLE]" in result.err
        as_json = replctl("--json", *verb)
        assert as_json.err == ""
        assert as_json.error()["code"] == "DAEMON_UNREACHABLE"
