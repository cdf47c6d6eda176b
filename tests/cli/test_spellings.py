"""The overview of the commands, and the spellings that people try."""

import json
import os
import subprocess
import sys

import pytest

from repl.cli import guesses, outline
from repl.cli.main import cli, main
from repl.cli.verbs import SPELLINGS, TASKS
from repl.cluster.catalogue.model import keys


def test_the_overview_has_each_verb_once_and_fits_a_screen(capsys, monkeypatch):
    shown = [verb for rows in TASKS.values() for verbs in rows for verb in verbs.split(", ")]
    assert sorted(shown) == sorted([*cli.commands, "grow"])
    monkeypatch.setenv("COLUMNS", "80")
    assert main(["--help"]) == 0
    assert len(capsys.readouterr().out.splitlines()) <= 50


def test_the_overview_begins_with_the_daily_commands(capsys):
    assert main(["--help"]) == 0
    before_options = capsys.readouterr().out.partition("Options:")[0]
    first_screen = " ".join(before_options.splitlines()[:24]).replace(",", " ").split()
    assert {"list", "status", "create", "grow", "get", "set", "snapshot"} <= set(first_screen)


@pytest.mark.parametrize("words", [[], ["status"], ["snapshot", "create"], ["grow"]])
def test_help_as_a_verb_prints_what_the_option_prints(capsys, words):
    assert main([*words, "--help"]) == 0
    expected = capsys.readouterr().out
    assert main(["help", *words]) == 0
    assert capsys.readouterr().out == expected


@pytest.mark.parametrize(
    ("line", "next_step"),
    [
        ("rm db", "delete --help"),
        ("remove db", "delete --help"),
        ("volume destroy db", "delete --help"),
        ("volume mount db", "mount --help"),
        ("snapshot rm db a", "snapshot delete --help"),
        ("snapshot restore db a", "snapshot rollback --help"),
        ("rollback db a", "snapshot rollback --help"),
        ("config show", "get --help"),
        ("snap", "snapshot --help"),
        ("lsit", "list --help"),
        ("STATUS", "status --help"),
        ("gorw db", "volume grow --help"),
        ("help statsu", "status --help"),
        ("help cache", "explain cache"),
        ("snapshot help", "snapshot --help"),
        ("compress db", "--help"),
    ],
)
def test_a_guess_leads_to_the_command_that_is_meant(capsys, line, next_step):
    assert main(["--json", *line.split()]) == 2
    assert json.loads(capsys.readouterr().out)["error"]["next"] == f"replctl {next_step}"


def test_every_suggestion_is_a_command():
    tables = (guesses.SYNONYMS, guesses.PHRASES)
    suggested = {each for table in tables for meant in table.values() for each in meant}
    assert suggested <= outline.read()["commands"].keys()


@pytest.mark.parametrize(("tried", "meant"), SPELLINGS.items())
def test_another_spelling_leads_to_its_command(capsys, tried, meant):
    assert main([*tried, "--help"]) == 0
    assert capsys.readouterr().out.startswith(f"Usage: replctl {' '.join(meant)} [")


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("create a,b@n", {"volumes": "a,b", "name": "n"}),
        ("delete --json a@n", {"volume": "a", "name": "n"}),
        ("rollback --confirm a a@n", {"volume": "a", "name": "n"}),
        ("mount --socket /a@b a@n /c@d", {"volume": "a", "name": "n", "directory": "/c@d"}),
        ("mount a n /c@d", {"volume": "a", "name": "n", "directory": "/c@d"}),
    ],
)
def test_a_snapshot_may_be_named_in_one_word(line, expected):
    verb, *arguments = line.split()
    found = cli.commands["snapshot"].commands[verb].make_context(verb, arguments).params
    assert found.items() >= expected.items()


@pytest.mark.parametrize(
    ("change", "stored"),
    [
        ("backup.every=1w", {"backup": {"every": "7d"}}),
        ("backup.every=24h", {"backup": {"every": "24h"}}),
        ('backup={store="1w", every="1H"}', {"backup": {"store": "1w", "every": "1h"}}),
        ("serve_after_outage_s=5min", {"serve_after_outage_s": "5m"}),
    ],
)
def test_the_catalogue_gets_durations_that_an_older_node_can_read(change, stored):
    assert keys.edited("db", {}, [change]) == stored


@pytest.mark.parametrize("locale", [{"LC_ALL": "C"}, {"PYTHONIOENCODING": "latin-1"}])
def test_help_is_printed_in_a_narrow_locale(locale):
    command = [sys.executable, "-X", "utf8=0", "-m", "repl.cli.main", "snapshot", "create", "-h"]
    assert subprocess.check_output(command, env=os.environ | locale).startswith(b"Usage")
