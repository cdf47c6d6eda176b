"""The smaller verbs: connect, disconnect, volume adopt, metadata dump, config check, version."""

from __future__ import annotations

import json
import os
from pathlib import Path

import pytest

from repl import __version__
from repl.system import build
from tests.cli import recorded
from tests.cli.commands.test_role import at_a_terminal, posted
from tests.cli.conftest import Operator
from tests.cli.fake_daemon import FakeDaemon

ADOPT = "/v1/volumes/r0/adopt"
#: What this side says of itself: its version and its build.
HERE = f"replctl {__version__} ({build.kind()})"


@pytest.mark.parametrize("verb", ["connect", "disconnect"])
@pytest.mark.parametrize("peer", [None, "beta"])
def test_link_verbs_name_the_peer(
    daemon: FakeDaemon, replctl: Operator, verb: str, peer: str | None
) -> None:
    daemon.on("POST", f"/v1/volumes/r0/{verb}", (200, {}))
    result = replctl(verb, "r0", *([peer] if peer else []))
    assert (result.exit_status, result.out) == (0, "")
    assert (peer or "its peers") in result.err
    assert posted(daemon) == [{"peer": peer}]


def test_adopting_a_replica_as_it_is_asks_nothing(daemon: FakeDaemon, replctl: Operator) -> None:
    daemon.on("POST", ADOPT, (200, {}))
    assert replctl("volume", "adopt", "r0").exit_status == 0
    assert posted(daemon) == [{"discard": False}]


def test_discarding_by_name_needs_no_terminal(daemon: FakeDaemon, replctl: Operator) -> None:
    daemon.on("POST", ADOPT, (200, {}))
    result = replctl("volume", "adopt", "r0", "--discard", "--confirm", "r0")
    assert result.exit_status == 0
    assert "overwritten" in result.err
    assert posted(daemon) == [{"discard": True}]


@pytest.mark.parametrize("flags", [[], ["--confirm", "r1"], ["--confirm", ""]])
def test_discarding_without_the_name_is_not_confirmed(
    daemon: FakeDaemon, replctl: Operator, flags: list[str]
) -> None:
    result = replctl("volume", "adopt", "r0", "--discard", *flags)
    assert result.exit_status == 7
    assert "replctl volume adopt r0 --discard --confirm r0" in result.err
    assert posted(daemon) == []


def test_discarding_on_a_terminal_asks_for_the_name(
    daemon: FakeDaemon, replctl: Operator, monkeypatch: pytest.MonkeyPatch
) -> None:
    daemon.serve_status(recorded.status(recorded.closed(code="BACKING_UNKNOWN")))
    daemon.on("POST", ADOPT, (200, {}))
    for typed, exit_status in (("no\n", 7), ("r0\n", 0)):
        screen = at_a_terminal(monkeypatch, typed)
        assert replctl("volume", "adopt", "r0", "--discard").exit_status == exit_status
        assert "beta (disconnected, consistent)" in screen.getvalue()
    assert posted(daemon) == [{"discard": True}]


def test_confirm_without_discard_is_a_usage_error(daemon: FakeDaemon, replctl: Operator) -> None:
    assert replctl("volume", "adopt", "r0", "--confirm", "r0").exit_status == 2
    assert daemon.requests == []


def test_metadata_dump_prints_the_daemons_text(daemon: FakeDaemon, replctl: Operator) -> None:
    daemon.on("GET", "/v1/volumes/r0/metadata", (200, {"text": "generation 3\n  set a\x1b b\n"}))
    result = replctl("metadata", "dump", "r0")
    assert (result.exit_status, result.out) == (0, "generation 3\n  set a\\x1b b\n")
    assert json.loads(replctl("--json", "metadata", "dump", "r0").out)["text"].endswith("b\n")


def test_metadata_dump_without_text_prints_the_object(
    daemon: FakeDaemon, replctl: Operator
) -> None:
    daemon.on("GET", "/v1/volumes/r0/metadata", (200, {"generation": {"counter": 3}}))
    assert json.loads(replctl("metadata", "dump", "r0").out) == {"generation": {"counter": 3}}


def test_config_check_needs_no_daemon(replctl: Operator, tmp_path: Path) -> None:
    replctl.socket_path = "/nonexistent/repld.sock"
    file = tmp_path / "repld.toml"
    file.write_text(
        '[node]\nname = "alpha"\n[nbd]\nsocket = "/run/repl/nbd.sock"\n'
        '[volumes.r0]\nsize = "1GiB"\nbacking = "r0.img"\npeers = []\n'
    )
    result = replctl("config", "check", str(file))
    assert result.exit_status == 0
    assert all(name in result.out for name in (str(file), "alpha", "r0"))
    found = json.loads(replctl("--json", "config", "check", str(file)).out)
    assert (found["valid"], found["volumes"][0]["size_bytes"]) == (True, 1 << 30)


def test_config_that_may_not_be_read_is_no_usage_error(
    replctl: Operator, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "repld.toml").write_text("")
    # For root every file can be read.
    monkeypatch.setattr(os, "access", lambda *_, **__: False)
    result = replctl("config", "check", str(tmp_path / "repld.toml"))
    assert (result.exit_status, result.out) == (8, "")


def test_config_check_shows_every_mistake(replctl: Operator, tmp_path: Path) -> None:
    file = tmp_path / "repld.toml"
    file.write_text('[node]\nnam = "alpha"\n')
    result = replctl("config", "check", str(file))
    assert result.exit_status == 8
    assert result.out == ""
    what, *problems, next_step = result.err.splitlines()
    assert what.endswith("[CONFIG_INVALID]") and next_step.endswith(f"replctl config check {file}")
    assert [problem.split(": ")[1] for problem in problems] == ["node.name", "node.nam", "nbd"]
    as_json = replctl("--json", "config", "check", str(tmp_path / "absent.toml"))
    assert (as_json.exit_status, as_json.error()["code"]) == (8, "CONFIG_UNREADABLE")


def test_version_shows_both_sides(daemon: FakeDaemon, replctl: Operator) -> None:
    daemon.on("GET", "/v1/version", (200, {"version": "9.9.9"}))
    assert replctl("version").out == f"{HERE}\nrepld 9.9.9\n"
    daemon.on("GET", "/v1/version", (200, {"version": "9.9.9", "build": "compiled"}))
    assert replctl("version").out == f"{HERE}\nrepld 9.9.9 (compiled)\n"
    assert json.loads(replctl("--json", "version").out) == {
        "replctl": __version__,
        "replctl_build": build.kind(),
        "repld": "9.9.9",
        "build": "compiled",
    }


def test_version_without_a_daemon_is_no_failure(replctl: Operator, tmp_path: Path) -> None:
    replctl.socket_path = str(tmp_path / "absent.sock")
    result = replctl("version")
    assert (result.exit_status, result.out) == (0, f"{HERE}\n")
    assert replctl.socket_path in result.err
