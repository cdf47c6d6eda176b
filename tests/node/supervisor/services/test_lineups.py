"""The file with the lists of services that a node has missed."""

import asyncio
import json
from dataclasses import asdict, replace

import pytest

from repl.cluster.catalogue.model.entries import Catalogue, VolumeEntry
from repl.cluster.catalogue.model.reports import ClusterView
from repl.cluster.catalogue.requests.group_start import Lineup, is_entry_current
from repl.config.services import stand_ins
from repl.messages.errors import ReplError
from repl.node.heard_lineups import HeardLineups
from repl.node.supervisor.services.lineups import FILE_NAME, Lineups, notice_of

LINEUP = Lineup("alpha", "mounts", "own", ("list",), 2, 3)
LEADERS = {"07": asdict(LINEUP)}


def loaded(folder, view=None):
    lineups = Lineups()
    asyncio.run(lineups.load(str(folder), view))
    return lineups


def test_a_stored_lineup_is_read(tmp_path):
    (tmp_path / FILE_NAME).write_text(json.dumps({"format": 2, "leaders": LEADERS}))
    assert loaded(tmp_path).get("07") == LINEUP


def test_a_lineup_of_format_1_lets_no_older_list_stand_in(tmp_path):
    leaders = {"07": {"node": "alpha", "counter": 2, "mounts": "digest"}}
    (tmp_path / FILE_NAME).write_text(json.dumps({"format": 1, "leaders": leaders}))
    assert loaded(tmp_path).get("07") == Lineup("alpha", "digest", "", ("unknown",), 2, 2)


@pytest.mark.parametrize("content", [None, "", json.dumps({"format": 4, "leaders": LEADERS})])
def test_a_file_that_cannot_be_used_does_not_count_as_empty(tmp_path, content):
    if content is None:
        (tmp_path / FILE_NAME).mkdir()
    else:
        (tmp_path / FILE_NAME).write_text(content)
    with pytest.raises(ReplError, match="cannot be read"):
        loaded(tmp_path)


KEY = f"{7:016x}"
OWN = replace(LINEUP, lists=("former",), services_counter=2)


def hear(folder, lineup):
    theirs, ours = (notice_of(asdict(each) | {"is_in_use": True}) for each in (lineup, OWN))
    HeardLineups(str(folder)).keep(7, "alpha", theirs, ours)


def test_what_a_worker_has_heard_outlasts_two_starts(tmp_path):
    hear(tmp_path, LINEUP)
    assert [loaded(tmp_path).get(KEY) for _ in range(2)] == [LINEUP, LINEUP]


@pytest.mark.parametrize("name", [KEY, f"{KEY}-aside"])
def test_a_workers_file_of_format_1_is_read(tmp_path, name):
    fields = {key: value for key, value in asdict(LINEUP).items() if not key.endswith("_ms")}
    content = {"format": 1, "lineup": fields | {"is_in_use": False}}
    (tmp_path / f"lineups.{name}.alpha.json").write_text(json.dumps(content))
    assert loaded(tmp_path).get(KEY) == LINEUP


def test_a_worker_writes_nothing_for_its_own_list(tmp_path):
    hear(tmp_path, OWN)
    assert not list(tmp_path.iterdir())


def test_a_worker_does_not_rely_on_a_lineup_that_the_supervisor_passes_on(tmp_path):
    told = asdict(LINEUP) | {"is_in_use": False}
    ours = notice_of(told | {"is_passed_on": True})
    HeardLineups(str(tmp_path)).keep(7, "alpha", notice_of(told), ours)
    assert loaded(tmp_path).get(KEY) == LINEUP


def test_a_worker_needs_no_state_directory_for_its_own_list(tmp_path):
    hear(tmp_path / "absent", OWN)


def test_what_a_worker_has_heard_replaces_no_later_lineup(tmp_path):
    hear(tmp_path, LINEUP)
    loaded(tmp_path)
    hear(tmp_path, replace(OWN, lists=("first",), services_counter=1))
    assert loaded(tmp_path).get(KEY) == LINEUP


def test_guessed_counters_do_not_pass_what_only_a_worker_has_heard(tmp_path):
    entry = VolumeEntry(7, "db", 9, (), settings={"start": ["unit:app"]})
    hear(tmp_path, LINEUP)
    lineups = loaded(tmp_path, ClusterView(Catalogue().merged([entry]), {}, {}))
    assert not is_entry_current(entry, lineups.get(KEY))


@pytest.mark.parametrize(("judged", "left"), [(LINEUP, None), (OWN, LINEUP)])
def test_a_start_takes_only_the_lineups_that_the_supervisor_has_not_judged(tmp_path, judged, left):
    async def run():
        lineups = Lineups()
        await lineups.load(str(tmp_path), None)
        hear(tmp_path, LINEUP)
        lineups.relieve_worker(KEY, judged)
        await lineups._removals.wait()

    asyncio.run(run())
    assert loaded(tmp_path).get(KEY) == left


def test_a_worker_stores_its_own_list_from_a_later_change(tmp_path):
    later = replace(OWN, services_counter=4)
    hear(tmp_path, later)
    assert loaded(tmp_path).get(KEY) == later


def test_a_worker_writes_nothing_for_a_volume_without_services(tmp_path):
    plain = asdict(OWN) | {"lists": stand_ins(())}
    theirs = notice_of(plain | {"services_counter": 4})
    HeardLineups(str(tmp_path)).keep(7, "alpha", theirs, notice_of(plain))
    assert not list(tmp_path.iterdir())


def test_a_worker_keeps_a_lineup_after_the_peer_has_passed_back_its_own(tmp_path):
    hear(tmp_path, LINEUP)
    hear(tmp_path, OWN)
    assert loaded(tmp_path).get(KEY) == LINEUP


def test_a_worker_stores_the_senders_lineup_beside_one_that_is_passed_on(tmp_path):
    theirs = notice_of(asdict(OWN) | {"is_passed_on": True, "beside": asdict(LINEUP)})
    HeardLineups(str(tmp_path)).keep(7, "alpha", theirs, notice_of(asdict(OWN)))
    assert loaded(tmp_path).get(KEY) == LINEUP
