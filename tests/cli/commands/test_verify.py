"""`replctl verify`: its options, the requests, and the exit status of each ending."""

from __future__ import annotations

import json

import pytest

from tests.cli import recorded
from tests.cli.commands.test_role import at_a_terminal, posted
from tests.cli.conftest import Operator
from tests.cli.fake_daemon import FakeDaemon

RANGE = {"offset": 8192, "length": 4096, "differing_bytes": 4096}
ON_ALPHA = RANGE | {"damaged_on": "alpha", "lost": False}
ON_BETA = RANGE | {"damaged_on": "beta", "lost": False}
LOST = RANGE | {"damaged_on": None, "lost": True}
AWAY = 409, {"error": {"code": "PEER_NOT_IN_SYNC", "exit_status": 5, "what": "no"}}
NO_DIGESTS = 409, {"error": {"code": "NO_DIGESTS", "exit_status": 5, "what": "no"}}
UNKNOWN_KEY = 400, {"error": {"code": "USAGE", "exit_status": 2, "what": "no"}}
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


def reply(state: str, *ranges: dict[str, object], **run: object):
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
    unproven = RANGE | {"damaged_on": None, "lost": False}
    assert (found["differing_bytes"], found["ranges"]) == (4096, [unproven])


def alone(state: str, *ranges: dict[str, object]):
    return reply(state, *ranges, alone_on="alpha")


@pytest.mark.parametrize(
    ("options", "starts", "end", "exit_status", "asked"),
    [
        ("--heal", [reply("running")], reply("finished"), 0, ["heal"]),
        ("--heal --resume", [reply("running")], reply("finished", LOST), 10, ["heal"]),
        ("--heal", [UNKNOWN_KEY, reply("running")], reply("finished"), 0, ["heal", ""]),
        ("--alone", [alone("running")], alone("finished", ON_ALPHA), 10, ["alone"]),
        ("--alone", [alone("running")], alone("finished", ON_BETA, RANGE), 0, ["alone"]),
        ("--alone", [alone("running")], reply("finished"), 5, ["alone"]),
        ("", [AWAY, alone("running")], alone("finished", ON_ALPHA), 10, ["", "alone"]),
        ("", [AWAY, alone("running")], alone("finished", ON_BETA), 5, ["", "alone"]),
        ("", [AWAY, alone("running")], alone("stopped"), 5, ["", "alone"]),
        ("--older-than 1d", [AWAY, reply("finished")], None, 5, ["", "alone"]),
        ("--background", [AWAY], None, 5, [""]),
        ("--resume", [AWAY], None, 5, [""]),
    ],
)
def test_heal_and_self_check_end_with_0_only_if_they_have_shown_what_was_asked(
    daemon: FakeDaemon, replctl: Operator, options: str, starts, end, exit_status: int, asked
) -> None:
    daemon.on("POST", "/v1/volumes/r0/verify-start", *starts)
    daemon.on("GET", "/v1/volumes/r0/verify", end or NO_DIGESTS)
    assert replctl("verify", "r0", *options.split()).exit_status == exit_status
    assert ["".join(body.keys() & {"heal", "alone"}) for body in posted(daemon)] == asked


@pytest.mark.parametrize("self_check", [NO_DIGESTS, UNKNOWN_KEY, alone("finished")])
def test_degraded_node_without_damage_gives_the_refusal_of_the_comparison(
    daemon: FakeDaemon, replctl: Operator, self_check
) -> None:
    daemon.on("POST", "/v1/volumes/r0/verify-start", AWAY, self_check)
    assert json.loads(replctl("--json", "verify", "r0").out)["error"]["code"] == "PEER_NOT_IN_SYNC"


@pytest.mark.parametrize(("options", "names"), [([], ["r0", "r1"]), (["--alone"], ["r1"])])
def test_all_leaves_out_the_volumes_that_nothing_can_check(
    daemon: FakeDaemon, replctl: Operator, options: list[str], names: list[str]
) -> None:
    volumes = (
        recorded.secondary("r0") | {"digests": None},
        recorded.secondary("r1") | {"peers": [], "digests": {"covered_share": 1}},
        recorded.secondary("r2") | {"peers": [], "digests": None},
    )
    daemon.serve_status(recorded.status(*volumes))
    for name in names:
        daemon.on("POST", f"/v1/volumes/{name}/verify-start", reply("finished"))
    found = json.loads(replctl("--json", "verify", "--all", *options).out)
    assert [each["volume"] for each in found["volumes"]] == names


def test_damage_is_shown_before_the_first_verify(daemon: FakeDaemon, replctl: Operator) -> None:
    daemon.on("GET", "/v1/volumes/r0/verify", (200, {"verify": {"ranges": [ON_BETA], "run": None}}))
    shown = replctl("verify", "r0", "--show")
    assert shown.exit_status == 10 and "beta" in shown.out and "--heal" in shown.out


@pytest.mark.parametrize(("found", "warns"), [(ON_BETA, True), (LOST, True), (ON_ALPHA, False)])
@pytest.mark.parametrize("options", [[], ["--confirm", "r0"]])
def test_repair_warns_if_the_kept_replica_is_damaged(
    daemon: FakeDaemon, replctl: Operator, found, warns: bool, options: list[str]
) -> None:
    daemon.serve_status(recorded.status(recorded.secondary("r0")))
    daemon.on("GET", "/v1/volumes/r0/undo", (200, {"rooms": {}}))
    daemon.on("POST", "/v1/volumes/r0/verify-repair", reply("finished", found))
    assert (
        "WARNING" in replctl("verify", "r0", "--repair", "--from", "beta", *options).err
    ) is warns


def test_all_goes_on_after_a_refusal(daemon: FakeDaemon, replctl: Operator) -> None:
    daemon.serve_status(recorded.status(recorded.secondary("r0"), recorded.secondary("r1")))
    daemon.on("POST", "/v1/volumes/r0/verify-start", AWAY)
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
    daemon.on("GET", "/v1/volumes/r0/verify", reply("finished", RANGE))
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
        "r0 --heal --alone",
        "r0 --heal --show",
        "r0 --alone --stop",
        "r0 --heal --repair --from beta",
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


def test_all_fails_for_a_volume_without_a_peer_that_is_not_open(
    daemon: FakeDaemon, replctl: Operator
) -> None:
    volume = recorded.closed() | {"peers": []}
    daemon.serve_status(recorded.status(volume))
    daemon.on("POST", "/v1/volumes/r0/verify-start", (409, {"error": volume["problem"]}))
    assert replctl("verify", "--all").exit_status == volume["problem"]["exit_status"]
