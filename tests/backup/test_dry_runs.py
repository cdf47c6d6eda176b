"""The dry runs of `replctl backup` that need no daemon."""

from pathlib import Path

import pytest

from repl.cli.main import main
from tests.backup import test_commands
from tests.backup.scene import back_up_namesake, file_of, published

run = test_commands.run
filled = test_commands.filled


def test_a_dry_run_of_a_prune_has_its_released_fields_and_the_preview(run, filled):
    store, ids = filled
    reply = run("prune store --key-file key --keep-last 1 --dry-run")
    assert (reply["deleted"], reply["dry_run"]) == (ids[:1], True)
    (backup,) = reply["preview"]["backups"]
    assert (backup["id"], backup["volume"]) == (ids[0], store.manifest(ids[0]).volume)
    assert published(store) == ["ab", "ac"]


def test_a_dry_run_refuses_a_prune_that_a_damaged_backup_prevents(run, filled):
    store, ids = filled
    (page,) = store.manifest(ids[1]).stored_pages()
    file_of(store, page).unlink()
    prune = f"prune store --key-file key --delete {ids[0]}"
    assert run(f"{prune} --dry-run")["error"] == run(prune)["error"]


def test_a_dry_run_of_a_restore_writes_no_file(run, filled):
    _store, ids = filled
    assert run(f"restore store {ids[0]} image --key-file key --dry-run")["id"] == ids[0]
    assert not Path("image").exists()


def test_a_dry_run_refuses_a_restore_into_a_file_that_exists(run, filled):
    _store, ids = filled
    Path("image").touch()
    restore = f"restore store {ids[0]} image --key-file key"
    assert run(f"{restore} --dry-run")["error"] == run(restore)["error"]


@pytest.mark.parametrize("is_terminal", [True, False])
def test_a_dry_run_prints_bare_ids_only_for_a_script(filled, capsys, monkeypatch, is_terminal):
    _store, ids = filled
    monkeypatch.setattr("sys.stdout.isatty", lambda: is_terminal)
    prune = ["backup", "prune", "store", "--key-file", "key", "--keep-last", "1", "--dry-run"]
    assert main(["--socket", "absent.sock", *prune]) == 0
    printed = capsys.readouterr()
    assert ids[0] in printed.err
    assert printed.out.split() == ([] if is_terminal else ids[:1])


def test_a_dry_run_says_that_its_rules_reach_several_volumes_of_one_name(run, filled):
    store, _ids = filled
    back_up_namesake(store, "de")
    reply = run("prune store --key-file key --volume r0 --keep-last 1 --dry-run")
    (warning,) = reply["warnings"]
    assert "r0 is the name of several volumes" in warning
