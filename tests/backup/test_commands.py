"""The commands of `replctl backup` that need no daemon."""

import json
import os
import shlex
from pathlib import Path

import pytest

from repl.backup.history import carried
from repl.backup.store.directory import Directory
from repl.backup.store.keys import read_key
from repl.backup.store.store import Store
from repl.cli.main import main
from tests.backup.scene import back_up, content, file_of, published


@pytest.fixture
def run(capsys, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def run(line):
        status = main(["--socket", "absent.sock", "--json", "backup", *shlex.split(line)])
        reply = json.loads(capsys.readouterr().out)
        assert bool(status) == ("error" in reply)
        return reply

    return run


@pytest.fixture
def filled(run):
    assert run("init store --key-file key --chunk-size 64KiB")["key_created"]
    store = Store.open(Directory(Path("store")), read_key(Path("key")))
    return store, [back_up(store, letters).id for letters in ("ab", "ac")]


def test_the_life_of_a_store(run, filled):
    store, ids = filled
    assert os.stat("key").st_mode & 0o777 == 0o600
    assert not run("init second --key-file key")["key_created"]
    assert [each["id"] for each in run("list store --key-file key")["backups"]] == ids
    run(f"restore store {ids[0]} image --key-file key")
    assert Path("image").read_bytes() == content("ab")
    assert run("prune store --key-file key")["deleted"] == []
    assert run("prune store --key-file key --keep-last 1 --volume r1")["deleted"] == []
    assert run("prune store --key-file key --keep-last 1 --dry-run")["deleted"] == ids[:1]
    assert published(store) == ["ab", "ac"]
    assert run("prune store --key-file key --keep-daily 7")["deleted_chunks"] == 2
    assert run("check store --key-file key --read-data")["chunks"] == 1
    store.delete(list(store.backend.keys("chunks")))
    assert run("check store --key-file key")["error"]["code"] == "BACKUP_DAMAGED"


def test_a_prune_keeps_the_last_whole_backup_beside_a_damaged_newer_one(run, filled):
    store, ids = filled
    (page,) = store.manifest(ids[1]).stored_pages()
    file_of(store, store.page(page)[0]).unlink()
    assert run("check store --key-file key")["error"]["code"] == "BACKUP_DAMAGED"
    listed = run("list store --key-file key")["backups"]
    assert [each["is_damaged"] for each in listed] == [False, True]
    assert run("prune store --key-file key --keep-last 1")["deleted"] == []


def test_a_backup_carries_no_secret():
    table = {
        "start": [
            {"service": "mount:/srv", "options": "noatime,pass=sesame,password=sesame"},
            "command:/bin/app --token sesame",
            "unit:postgresql",
        ],
        "snapshot_before": ["/bin/flush", "sesame"],
        "snapshot_after": ["/bin/thaw"],
        "snapshots": {"daily": 3},
    }
    kept = carried.without_secrets(table)
    assert "sesame" not in json.dumps(kept) and "noatime" in json.dumps(kept)
    assert [key for key in kept if carried.lacks_secret(kept[key])] == ["start", "snapshot_before"]


def test_a_configured_name_needs_no_options_and_no_daemon(run, monkeypatch):
    Path("etc").mkdir()
    Path("etc/repld.toml").write_text(
        '[node]\nname = "a"\n[nbd]\nsocket = "s"\n[stores.far]\nurl = "place"\nkey_file = "key"'
    )
    monkeypatch.setattr("repl.backup.access.CONFIG_DEFAULT", "etc/repld.toml")
    assert run("init far")["store"] == str(Path("etc/place").absolute())
    run("init ./far --key-file other")
    backup_id = back_up(Store.open(Directory(Path("etc/place")), read_key("etc/key")), "a").id
    for line in ("list far", "check far", "prune far", f"restore far {backup_id} image"):
        assert "error" not in run(line), line
    assert run("list far --key-file other")["error"]["code"] == "BACKUP_WRONG_KEY"


BAD = {
    "init new": "USAGE",
    "init new --no-key --key-file key": "USAGE",
    "init new --key-file new/key": "USAGE",
    "init new --no-key --chunk-size 3MiB": "USAGE",
    "init '' --no-key": "USAGE",
    "init ftp://x --no-key": "USAGE",
    "init store --key-file new": "STORE_EXISTS",
    "init . --no-key": "STORE_EXISTS",
    "init key --no-key": "STORE_FAILED",
    "init absent/new --no-key": "STORE_FAILED",
    "init new --key-file absent/key": "BACKUP_KEY_FILE",
    "init new --key-file store/config": "BACKUP_KEY_FILE",
    "list absent --key-file key": "NO_SUCH_STORE",
    "list ./absent --key-file key": "NO_SUCH_STORE",
    "list store": "BACKUP_WRONG_KEY",
    "list store --key-file wrong": "BACKUP_WRONG_KEY",
    "list plain --key-file key": "BACKUP_WRONG_KEY",
    "list store --key-file store": "BACKUP_KEY_FILE",
    "create r0 store --key-file key": "DAEMON_UNREACHABLE",
    "create r0 store --key-file key --rate 0MiB/s": "USAGE",
    "restore store ../config image --key-file key": "NO_SUCH_BACKUP",
    "restore store ID key --key-file key": "RESTORE_FILE",
    "restore store ID absent/image --key-file key": "RESTORE_FILE",
    "mount store nothing . --key-file key": "NO_SUCH_BACKUP",
    "prune store --key-file key --keep-daily 0": "USAGE",
    "prune store --key-file key --delete ID --delete nothing": "NO_SUCH_BACKUP",
}


def test_bad_input_is_explained_and_changes_nothing(run, filled):
    def files():
        return {path: path.is_file() and path.read_bytes() for path in Path().rglob("*")}

    run("init plain --no-key")
    run("init other --key-file wrong")
    before = files()
    for line, code in BAD.items():
        error = run(line.replace("ID", filled[1][0]))["error"]
        assert (line, error["code"]) == (line, code)
        assert error["why"] and error["next"], line
        assert files() == before, line
