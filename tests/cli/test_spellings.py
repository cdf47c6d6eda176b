"""The overview of the commands, and the spellings that people try."""

import os
import subprocess
import sys

import pytest

from repl.cli.main import cli, main
from repl.cli.verbs import SPELLINGS, TASKS
from repl.cluster.catalogue import keys


def test_the_overview_has_each_verb_once_and_fits_a_screen(capsys, monkeypatch):
    shown = [verb for rows in TASKS.values() for verbs in rows for verb in verbs.split(", ")]
    assert sorted(shown) == sorted(cli.commands)
    monkeypatch.setenv("COLUMNS", "80")
    assert main(["--help"]) == 0
    assert len(capsys.readouterr().out.splitlines()) <= 50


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
