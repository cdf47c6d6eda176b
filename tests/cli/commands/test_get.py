"""`replctl get`: the choice of keys, and the forms of its output."""

from __future__ import annotations

import json
import shlex

import pytest

from repl.api.volume_settings import describe_settings
from tests.api.test_volume_settings import EVERYTHING, words


@pytest.fixture(autouse=True)
def _settings(daemon):
    settings = describe_settings(EVERYTHING, {"beta": ["cache"]}, in_catalogue=True)
    result = {"volume": "db", "node": "alpha", "source": "catalogue", "file": ""}
    daemon.on("GET", "/v1/volumes/db/settings", (200, result | {"settings": settings}))


def test_a_shell_reads_the_bare_output_as_the_arguments_of_set(replctl):
    assert shlex.split(replctl("get", "db", "--bare").out) == words(EVERYTHING)


def test_each_row_begins_with_the_argument_of_set(replctl):
    _heads, *lines = replctl("get", "db").out.splitlines()
    bare = replctl("get", "db", "--bare").out.splitlines()
    assert all(line.startswith(f"{word}  ") for line, word in zip(lines, bare, strict=True))


def test_a_waiting_key_is_shown_with_its_default_and_the_restart(replctl):
    result = replctl("get", "db", "cache")
    row = " ".join(result.out.splitlines()[1].split())
    assert row == "cache=writeback waits for a restart direct"
    assert "on beta" in result.err and "replctl volume restart db --pending" in result.err


@pytest.mark.parametrize(
    ("key", "count"), [("snapshots", 1), ("snapshots.hourly", 1), ("backup", 5), ("backup.keep", 1)]
)
def test_a_key_chooses_itself_its_group_or_its_table(replctl, key, count):
    settings = json.loads(replctl("get", "db", key, "--json").out)["settings"]
    assert len(settings) == count
    assert settings[0]["key"].startswith(key.partition(".")[0])


@pytest.mark.parametrize(
    ("key", "next_step"), [("cahce", "replctl explain cache"), ("size", "replctl status db")]
)
def test_another_key_is_refused_with_the_way_to_it(replctl, key, next_step):
    result = replctl("get", "db", key, "--json")
    assert result.exit_status == 2
    assert result.error()["next"].startswith(next_step)
