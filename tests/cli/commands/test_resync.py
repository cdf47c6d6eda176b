"""`replctl resync` and `continue`: the requests, and the confirmation of a lossy resync."""

from __future__ import annotations

import pytest

from tests.cli import recorded
from tests.cli.commands.test_role import at_a_terminal, posted
from tests.cli.conftest import Operator
from tests.cli.fake_daemon import FakeDaemon


@pytest.mark.parametrize(
    ("arguments", "verb", "body"),
    [
        (["pause"], "pause", {}),
        (["resume"], "resume", {}),
        (["limit", "50MB/s"], "limit", {"rate_bytes_per_s": 50_000_000}),
        (["limit", "1MiB/s"], "limit", {"rate_bytes_per_s": 1 << 20}),
        (["limit", "none"], "limit", {"rate_bytes_per_s": 0}),
        (["limit", "off"], "limit", {"rate_bytes_per_s": 0}),
        (["limit", "0"], "limit", {"rate_bytes_per_s": 0}),
    ],
)
def test_a_command_is_forwarded_and_its_result_is_printed(
    daemon: FakeDaemon,
    replctl: Operator,
    arguments: list[str],
    verb: str,
    body: dict[str, int],
) -> None:
    daemon.on("POST", f"/v1/volumes/r0/resync-{verb}", (200, {"reason": "done so"}))
    result = replctl("resync", "r0", *arguments)
    assert (result.exit_status, result.out, result.err) == (0, "", "done so\n")
    assert posted(daemon) == [body]


@pytest.mark.parametrize(
    ("typed", "options", "exit_status"),
    [(None, [], 0), ("r0\n", [], 0), ("\n", [], 7), ("", ["--confirm", "r0"], 0)],
    ids=["script", "confirmed", "declined", "option"],
)
@pytest.mark.covers("field/silent-overwrite")
def test_a_full_resync_of_related_replicas_asks_only_on_a_terminal(
    daemon: FakeDaemon,
    replctl: Operator,
    monkeypatch: pytest.MonkeyPatch,
    typed: str | None,
    options: list[str],
    exit_status: int,
) -> None:
    daemon.serve_status(recorded.status(recorded.secondary("r0")))
    daemon.on("POST", "/v1/volumes/r0/resync-full", (200, {}))
    daemon.on("GET", "/v1/volumes/r0/undo", (200, {"rooms": {}}))
    if typed is not None:
        at_a_terminal(monkeypatch, typed)
    assert replctl("resync", "r0", "--full", "--from", "beta", *options).exit_status == exit_status
    assert posted(daemon) == ([] if exit_status else [{"source": "beta"}])


def strangers() -> dict[str, object]:
    other = recorded.peer(
        connection_state="refused",
        replication_state="off",
        last_handshake={"rule": "no-common-contact", "action": "refuse"},
    )
    return recorded.secondary("r0", peers=[other], why="one of them was restored")


def test_replicas_that_do_not_know_each_other_need_the_volumes_name(
    daemon: FakeDaemon, replctl: Operator, monkeypatch: pytest.MonkeyPatch
) -> None:
    daemon.serve_status(recorded.status(strangers()))
    daemon.on("POST", "/v1/volumes/r0/resync-full", (200, {}))
    daemon.on("GET", "/v1/volumes/r0/undo", (200, {"rooms": {}}))
    command = ["resync", "r0", "--full", "--from", "beta"]
    result = replctl(*command)
    assert result.exit_status == 7
    assert "replctl resync r0 --full --from beta --confirm r0" in result.err
    assert replctl(*command, "--confirm", "r1").exit_status == 7
    assert posted(daemon) == []
    assert replctl(*command, "--confirm", "r0").exit_status == 0
    screen = at_a_terminal(monkeypatch, "r0\n")
    assert replctl(*command).exit_status == 0
    assert "one of them was restored" in screen.getvalue()
    assert posted(daemon) == [{"source": "beta"}] * 2


def test_continue_is_passed_on(daemon: FakeDaemon, replctl: Operator) -> None:
    daemon.on("POST", "/v1/volumes/r0/continue", (200, {"reason": "it continues without beta"}))
    result = replctl("continue", "r0")
    assert (result.exit_status, result.err) == (0, "it continues without beta\n")
