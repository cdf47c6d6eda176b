"""`replctl verify`: its options, the requests, and the exit status of each ending."""

from __future__ import annotations

import json

import pytest

from tests.cli import recorded
from tests.cli.commands.test_role import at_a_terminal, posted
from tests.cli.conftest import Operator
from tests.cli.fake_daemon import FakeDaemon

RANGE = {"offset": 8192, "length": 4096, "differing_bytes": 4096}
RUN = {
    "kind": "verify",
    "source": None,
    "start_bytes": 0,
    "end_bytes": 1 << 20,
    "ended_s": 9,
    "done_bytes": 4096,
    "remaining_bytes": 8192,
    "rate_bytes_per_s": 1,
    "eta_s": 3.0,
    "reason": "",
}


def reply(state: str, *ranges: dict[str, int], **run: object):
    found = {"differing_bytes": 4096 * len(ranges), "ranges": list(ranges), "verified_s": None}
    return 200, {"reason": "so", "verify": found | {"run": RUN | {"state": state} | run}}


@pytest.mark.parametrize(
    ("end", "options", "exit_status"),
    [
        (reply("finished"), [], 0),
        (reply("finished", RANGE), [], 10),
        (reply("finished", RANGE), ["--length", "8K"], 0),
        (reply("stopped"), [], 6),
        (reply("stopped", RANGE), [], 10),
        (reply("finished", start_bytes=4096), [], 5),
        (reply("stopped", RANGE), ["--background"], 0),
    ],
)
def test_exit_status_tells_how_the_verify_ended(
    daemon: FakeDaemon, replctl: Operator, end, options: list[str], exit_status: int
) -> None:
    daemon.on("POST", "/v1/volumes/r0/verify-start", reply("running"))
    daemon.on("GET", "/v1/volumes/r0/verify", end)
    assert replctl("verify", "r0", "--progress", *options).exit_status == exit_status


def test_command_follows_the_verify_across_a_restart_of_the_worker(
    daemon: FakeDaemon, replctl: Operator
) -> None:
    silent = 503, {"error": {"code": "WORKER_SILENT", "exit_status": 1, "what": "restarting"}}
    daemon.on("POST", "/v1/volumes/r0/verify-start", reply("running"))
    daemon.on("GET", "/v1/volumes/r0/verify", silent, reply("finished", RANGE))
    found = json.loads(replctl("--json", "verify", "r0").out)
    assert (found["differing_bytes"], found["ranges"]) == (4096, [RANGE])


def test_all_goes_on_after_a_refusal(daemon: FakeDaemon, replctl: Operator) -> None:
    daemon.serve_status(recorded.status(recorded.secondary("r0"), recorded.secondary("r1")))
    away = 409, {"error": {"code": "PEER_NOT_IN_SYNC", "exit_status": 5, "what": "no"}}
    daemon.on("POST", "/v1/volumes/r0/verify-start", away)
    daemon.on("POST", "/v1/volumes/r1/verify-start", reply("finished"))
    result = replctl("--json", "verify", "--all")
    first, second = json.loads(result.out)["volumes"]
    assert (result.exit_status, first["error"]["exit_status"], second["complete"]) == (5, 5, True)


@pytest.mark.parametrize(("typed", "exit_status"), [(None, 7), ("no\n", 7), ("r0\n", 0)])
def test_repair_starts_only_when_confirmed(
    daemon: FakeDaemon, replctl: Operator, monkeypatch, typed: str | None, exit_status: int
) -> None:
    daemon.serve_status(recorded.status(recorded.secondary("r0")))
    daemon.on("GET", "/v1/volumes/r0/undo", (200, {"rooms": {}}))
    done = reply("finished", kind="repair", source="beta")
    daemon.on("POST", "/v1/volumes/r0/verify-repair", reply("finished", RANGE), done)
    if typed is not None:
        at_a_terminal(monkeypatch, typed)
    assert replctl("verify", "r0", "--repair", "--from", "beta").exit_status == exit_status
    dry_runs = [body.get("dry_run", False) for body in posted(daemon)]
    assert dry_runs == ([True] if exit_status else [True, False])


@pytest.mark.parametrize(
    "arguments",
    [
        "",
        "r0 --all",
        "r0 --repair",
        "r0 --from beta",
        "--all --repair --from beta",
        "r0 --stop --show",
        "r0 --resume --offset 1M",
        "r0 --length 0",
        "r0 --for 0",
        "r0 --offset -1",
        "r0 --rate 100",
    ],
)
def test_unusable_options_reach_no_daemon(
    daemon: FakeDaemon, replctl: Operator, arguments: str
) -> None:
    assert replctl("verify", *arguments.split()).exit_status == 2
    assert daemon.requests == []
