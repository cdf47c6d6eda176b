"""The backup stores and a schedule's state that release 0.4 has left go on under today's code."""

import contextlib
import io
import json
import subprocess
import sys

import pytest

from repl.cli.main import main
from tests.compat import archives
from tests.compat.stored_cluster import content_of
from tests.compat.stored_recovery import SCHEDULED, STORES, archive_of, restored
from tests.compat.test_stored import contains
from tests.e2e.snapshots import steps
from tests.support.listing import ctl, listed, wait_all_up, wait_healthy
from tests.support.released import RELEASE_0_3, RELEASE_0_4, released_tree

#: The fields of `backup list` that do not depend on the clock.
LASTING_FIELDS = ("id", "volume", "node", "made_at_s", "size_bytes", "line")
each_store = pytest.mark.parametrize("store", STORES, ids=str)


@pytest.fixture
def facts(tmp_path):
    return archives.extract(archive_of(RELEASE_0_4), tmp_path)


@pytest.fixture(scope="module")
def cluster():
    with restored(RELEASE_0_4) as (nodes, facts):
        nodes.start()
        wait_all_up(nodes.all)
        for name in facts["volumes"]:
            wait_healthy(nodes["alpha"], name)
        yield nodes, facts


def backup(*arguments):
    """Run `replctl --json backup ...` in this process, and return its result."""
    with contextlib.redirect_stdout(io.StringIO()) as printed:
        exit_status = main(["--json", "backup", *map(str, arguments)])
    assert exit_status == 0, printed.getvalue()
    return json.loads(printed.getvalue())


def backup_by_release(release, *arguments):
    command = [sys.executable, "-m", "repl.cli.main", "backup", *map(str, arguments)]
    subprocess.run(command, cwd=released_tree(release), check=True)


@each_store
def test_a_store_has_the_format_and_the_key_of_its_name(facts, tmp_path, store):
    config = json.loads((tmp_path / str(store) / "config").read_text().splitlines()[0])
    assert (config["format"], config["encrypted"]) == (store.format, store.has_key)


@each_store
def test_backups_are_listed_as_the_release_has_listed_them(facts, tmp_path, store):
    rows_then = facts["listings"][str(store)]
    expected = [{field: row[field] for field in LASTING_FIELDS} for row in rows_then]
    assert contains(backup("list", *store.arguments(tmp_path))["backups"], expected)


@each_store
def test_a_check_finds_a_store_whole(facts, tmp_path, store):
    checked = backup("check", *store.arguments(tmp_path), "--read-data")
    assert checked["backups"] == len(facts["listings"][str(store)])


@each_store
def test_each_backup_restores(facts, tmp_path, store):
    for day, backup_id in facts["backups"][str(store)].items():
        backup("restore", *store.arguments(tmp_path), backup_id, tmp_path / day)
        assert (tmp_path / day).read_bytes() == content_of(day)


def test_a_prune_keeps_the_latest_backup_whole(facts, tmp_path):
    arguments = SCHEDULED.arguments(tmp_path)
    backup("prune", *arguments, "--keep-last=1")
    left = [row["id"] for row in backup("list", *arguments)["backups"] if row["volume"] == "db"]
    assert left == [facts["backups"][str(SCHEDULED)]["tuesday"]]
    backup("restore", *arguments, "db@latest", tmp_path / "image")
    assert (tmp_path / "image").read_bytes() == content_of("tuesday")


@pytest.mark.slow
def test_the_catalogue_has_the_volumes_and_the_schedule(cluster):
    nodes, facts = cluster
    volumes = listed(nodes["gamma"])
    assert volumes.keys() == facts["volumes"].keys()
    for name, then in facts["volumes"].items():
        assert contains(volumes[name], {key: then[key] for key in ("id", "nodes", "settings")})


@pytest.mark.slow
@pytest.mark.parametrize(("name", "day"), [("again", "monday"), ("far", "tuesday")])
def test_a_volume_that_came_from_a_backup_is_served(cluster, name, day):
    nodes, _facts = cluster
    assert steps.read(nodes[listed(nodes["alpha"], name)["primary"]], name) == content_of(day)


@pytest.mark.slow
@each_store
def test_the_releases_restore_what_today_adds_to_their_store(cluster, tmp_path, store):
    nodes, _facts = cluster
    made = ctl(nodes["alpha"], "backup", "create", "db", str(store))["id"]
    for release in (RELEASE_0_3, RELEASE_0_4) if store.format == 1 else (RELEASE_0_4,):
        arguments = store.arguments(nodes.folder)
        backup_by_release(release, "check", *arguments, "--read-data")
        backup_by_release(release, "restore", *arguments, made, tmp_path / release)
        assert (tmp_path / release).read_bytes() == content_of("today")


@pytest.mark.slow
def test_a_schedule_remembers_its_last_backup_while_its_store_is_away():
    with restored(RELEASE_0_4) as (nodes, facts):
        (nodes.folder / str(SCHEDULED)).rename(nodes.folder / "away")
        last_id = facts["backups"][str(SCHEDULED)]["tuesday"]
        nodes.start()
        for name in ("alpha", "beta"):
            nodes[name].wait_volume(
                lambda volume: (volume.get("backup") or {}).get("last_id") == last_id,
                "remembers its last backup",
                "db",
            )
