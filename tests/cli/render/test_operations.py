"""How the status shows and judges verifies, grows, undo, certificates, reloads and the link."""

from __future__ import annotations

from typing import Any

import pytest

from repl.api.schema import NodeStatus
from tests.cli import recorded
from tests.cli.recorded import GIB

RUN = {"kind": "verify", "state": "running", "done_bytes": GIB, "remaining_bytes": 3 * GIB}
DIFFERS = {"differing_bytes": 8192, "range_count": 2, "verified_s": 1_790_000_000}
PROBLEM = {"code": "SOME_CODE", "why": "the cause", "next": "the step"}
SHOWN_PROBLEM = ["[SOME_CODE]", "the cause", "the step"]
INVALID = PROBLEM | {"code": "CONFIG_INVALID", "what": "Refused.", "why": "one\ntwo"}


def of_volume(**fields: Any) -> dict[str, Any]:
    return recorded.status(recorded.volume(**fields))


def of_node(**fields: Any) -> dict[str, Any]:
    return of_volume() | fields


@pytest.mark.parametrize(
    ("status", "verdict", "shown"),
    [
        (of_volume(verify={"run": RUN}), 0, ["Verify ", "25.0 %"]),
        (
            of_volume(verify={"run": RUN | {"kind": "repair", "reason": "x y"}}),
            0,
            ["Repair", "x y"],
        ),
        (of_volume(verify={"run": RUN | {"state": "stopped"}}), 0, ["replctl verify r0 --resume"]),
        (of_volume(verify=DIFFERS | {"differing_bytes": 0}), 0, ["2026-09-2"]),
        (of_volume(verify=DIFFERS), 10, ["8 KiB", "verify r0 --repair"]),
        (of_volume(verify=DIFFERS | {"run": RUN | {"kind": "repair"}}), 10, ["Repair "]),
        (of_volume(growth={"size_bytes": 80 * GIB, "waits_for": "x"}), 0, ["80 GiB"]),
        (of_volume(growth={"size_bytes": 80 * GIB, "problem": PROBLEM}), 10, SHOWN_PROBLEM),
        (of_volume(undo={"versions": 2, "used_bytes": GIB}), 0, ["1 GiB", "undo list r0"]),
        (of_volume(repaired_sectors={"total": 24}), 0, ["24 "]),
        (of_node(config={"failure": INVALID}), 10, ["[CONFIG_INVALID]", "two", "the step"]),
        (of_node(config={"failure": INVALID | {"code": "ADDRESS_IN_USE"}}), 0, ["the step"]),
        (of_node(config={"pending": [{"key": "a.b", "next": "the step"}]}), 0, ["a.b", "the step"]),
        (of_volume(peers=[recorded.peer(link_problem=PROBLEM)]), 0, SHOWN_PROBLEM),
        (of_node(certificates=[{"problem": None}, {"problem": PROBLEM}]), 10, SHOWN_PROBLEM),
        (of_node(hook={"last_failure": "the cause"}), 0, ["the cause"]),
    ],
)
def test_state_is_shown_and_judged(daemon, replctl, monkeypatch, status, verdict, shown) -> None:
    assert recorded.fits(NodeStatus, status), "the example must fit the schema"
    daemon.serve_status(status)
    assert replctl("status", "--check").exit_status == verdict
    out = replctl("status").out
    assert [each for each in shown if each not in out] == []
    monkeypatch.setenv("COLUMNS", "80")
    assert max(map(len, replctl("status", "-v").out.splitlines())) <= 80


def test_verbose_adds_clients_and_the_generation(daemon, replctl) -> None:
    daemon.serve_status(of_volume(clients=3, client_names=["10.0.0.9:4711"]))
    plain, verbose = replctl("status").out, replctl("status", "-v").out
    for detail in ("10.0.0.9:4711, 2 more", "generation 3 (5f0c)", "pid 4711"):
        assert detail in verbose and detail not in plain
