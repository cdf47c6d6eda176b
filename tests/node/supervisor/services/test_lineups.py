"""The file with the lists of services that a node has missed."""

import asyncio
import json
from dataclasses import asdict

import pytest

from repl.cluster.catalogue.requests.group_start import Lineup
from repl.messages.errors import ReplError
from repl.node.supervisor.services.lineups import FILE_NAME, Lineups

LINEUP = Lineup("alpha", "mounts", "own", ("list",), 2, 3)
LEADERS = {"07": asdict(LINEUP)}


def loaded(folder):
    lineups = Lineups()
    asyncio.run(lineups.load(str(folder)))
    return lineups


def test_a_stored_lineup_is_read(tmp_path):
    (tmp_path / FILE_NAME).write_text(json.dumps({"format": 2, "leaders": LEADERS}))
    assert loaded(tmp_path).get("07") == LINEUP


def test_a_lineup_of_format_1_lets_no_older_list_stand_in(tmp_path):
    leaders = {"07": {"node": "alpha", "counter": 2, "mounts": "digest"}}
    (tmp_path / FILE_NAME).write_text(json.dumps({"format": 1, "leaders": leaders}))
    assert loaded(tmp_path).get("07") == Lineup("alpha", "digest", "", ("unknown",), 2, 2)


@pytest.mark.parametrize("content", [None, "", json.dumps({"format": 3, "leaders": LEADERS})])
def test_a_file_that_cannot_be_used_does_not_count_as_empty(tmp_path, content):
    if content is None:
        (tmp_path / FILE_NAME).mkdir()
    else:
        (tmp_path / FILE_NAME).write_text(content)
    with pytest.raises(ReplError, match="cannot be read"):
        loaded(tmp_path)
