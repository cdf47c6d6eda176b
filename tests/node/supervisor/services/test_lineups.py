"""The file with the lists of services that a node has missed."""

import asyncio
import json
from dataclasses import asdict, replace

import pytest

from repl.cluster.catalogue.requests.list_history import Lineup
from repl.config.services import stand_ins
from repl.messages.errors import ReplError
from repl.node.heard_lineups import HeardLineups
from repl.node.supervisor.services.lineups import FILE_NAME, Lineups, Told, notice_of

OWN = Lineup("alpha", "mounts", ("former",), ("1", "2"))
LINEUP = Lineup("alpha", "mounts", ("list",), ("1", "2", "3"))
LEADERS = {f"{7:016x}": {"lineups": [asdict(LINEUP)]}}
WITH_COUNTERS = {"mounts": "mounts", "own": "", "lists": ["list"], "services_counter": 3}


def loaded(folder):
    lineups = Lineups()
    asyncio.run(lineups.load(str(folder)))
    return lineups.awaited(7)


def test_a_stored_lineup_is_read(tmp_path):
    (tmp_path / FILE_NAME).write_text(json.dumps({"format": 4, "leaders": LEADERS}))
    assert loaded(tmp_path) == (LINEUP,)


def test_a_lineup_with_counters_is_read(tmp_path):
    leaders = {f"{7:016x}": WITH_COUNTERS | {"node": "alpha"}}
    (tmp_path / FILE_NAME).write_text(json.dumps({"format": 3, "leaders": leaders}))
    assert loaded(tmp_path) == (replace(LINEUP, changes=("3",)),)


def test_a_lineup_of_format_1_lets_no_older_list_stand_in(tmp_path):
    leaders = {f"{7:016x}": {"node": "alpha", "counter": 2, "mounts": "digest"}}
    (tmp_path / FILE_NAME).write_text(json.dumps({"format": 1, "leaders": leaders}))
    assert loaded(tmp_path) == (Lineup("alpha", "digest", ("unknown",), ("2",)),)


@pytest.mark.parametrize("content", [None, "", json.dumps({"format": 5, "leaders": LEADERS})])
def test_a_file_that_cannot_be_used_does_not_count_as_empty(tmp_path, content):
    if content is None:
        (tmp_path / FILE_NAME).mkdir()
    else:
        (tmp_path / FILE_NAME).write_text(content)
    with pytest.raises(ReplError, match="cannot be read"):
        loaded(tmp_path)


def hear(folder, lineup, *awaited, ours=None):
    theirs = notice_of(Told(lineup, awaited))
    HeardLineups(str(folder)).keep(7, "alpha", theirs, notice_of(ours or Told(OWN)))


def test_what_a_worker_has_heard_outlasts_two_starts(tmp_path):
    hear(tmp_path, LINEUP)
    assert [loaded(tmp_path) for _ in range(2)] == [(LINEUP,), (LINEUP,)]


def test_a_workers_file_with_counters_is_read(tmp_path):
    content = {"format": 2, "lineup": WITH_COUNTERS}
    (tmp_path / f"lineups.{7:016x}-digest.alpha.json").write_text(json.dumps(content))
    assert loaded(tmp_path) == (replace(LINEUP, changes=("3",)),)


@pytest.mark.parametrize("lineup", [OWN, replace(OWN, lists=("first",), changes=("1",))])
def test_a_worker_writes_nothing_for_a_change_that_its_entry_names(tmp_path, lineup):
    hear(tmp_path, lineup)
    assert not list(tmp_path.iterdir())


def test_a_worker_does_not_rely_on_a_lineup_that_the_supervisor_passes_on(tmp_path):
    hear(tmp_path, LINEUP, ours=Told(OWN, (LINEUP,)))
    assert loaded(tmp_path) == (LINEUP,)


def test_a_worker_needs_a_state_directory_for_a_changed_list(tmp_path):
    with pytest.raises(FileNotFoundError):
        hear(tmp_path / "absent", LINEUP)


def test_a_worker_needs_no_state_directory_for_an_appended_program(tmp_path):
    hear(tmp_path / "absent", replace(LINEUP, appends=1))


def test_what_a_worker_has_heard_replaces_no_later_lineup(tmp_path):
    later = replace(LINEUP, changes=(*LINEUP.changes, "4"))
    hear(tmp_path, later)
    loaded(tmp_path)
    hear(tmp_path, LINEUP)
    assert loaded(tmp_path) == (later,)


@pytest.mark.parametrize(("judged", "left"), [(LINEUP, ()), (OWN, (LINEUP,))])
def test_a_start_takes_only_the_lineups_that_the_supervisor_has_not_judged(tmp_path, judged, left):
    async def run():
        lineups = Lineups()
        await lineups.load(str(tmp_path))
        hear(tmp_path, LINEUP)
        lineups.relieve_worker(7, judged)
        await lineups._removals.wait()

    asyncio.run(run())
    assert loaded(tmp_path) == left


def test_a_worker_stores_its_own_list_from_a_later_change(tmp_path):
    later = replace(OWN, changes=("1", "2", "3", "4"))
    hear(tmp_path, later)
    assert loaded(tmp_path) == (later,)


def test_a_worker_writes_nothing_for_a_volume_without_services(tmp_path):
    plain = replace(OWN, lists=stand_ins(()), changes=("1",))
    hear(tmp_path, replace(plain, changes=("4",)), ours=Told(plain))
    assert not list(tmp_path.iterdir())


def test_a_worker_stores_a_lineup_that_is_passed_on(tmp_path):
    hear(tmp_path, OWN, LINEUP)
    assert loaded(tmp_path) == (LINEUP,)
