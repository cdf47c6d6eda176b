"""The daemon's jobs: their program, and that the daemon needs no `replctl`."""

import asyncio
import json
import os
import re
import subprocess
from pathlib import Path

import pytest

from repl.api import jobs
from repl.backup.store.directory import Directory
from repl.backup.store.store import Store
from repl.messages.errors import ReplError
from repl.node import job as program
from repl.node.supervisor.backups import child
from repl.system.spawn import own_environment, own_program

ROOT = Path(__file__).parents[2]


@pytest.mark.parametrize("package", ["node", "attach", "backup", "api", "health"])
def test_neither_the_daemon_nor_a_job_names_a_program_of_the_cli(package):
    files = list((ROOT / "repl" / package).rglob("*.py"))
    named = re.compile(r'repl\.cli\b|"replctl"' if package == "node" else r"repl\.cli\b")
    assert files and [each for each in files if named.search(each.read_text())] == []


def test_a_job_survives_the_command_line():
    job = jobs.MakeBackup("r0", "-x", '/a "$b"\udcff', keep={"last": 2}, read_back_percent=0.5)
    words = job.command(Path("/control"))[-2:]
    assert "".join(words).isascii() and jobs.Job.parse(*words) == job


@pytest.mark.parametrize("field", ["callers_store_id", "known_store_id"])
def test_a_backup_refuses_a_store_with_another_id(field, tmp_path, capsys):
    Store.init(Directory(tmp_path), None)
    job = jobs.MakeBackup("r0", "run", str(tmp_path), **{field: "another"})
    assert program.main(*job.command(tmp_path / "absent")[-3:]) == 5
    assert json.loads(capsys.readouterr().out)["error"]["code"] == "STORE_DIFFERS"


def test_the_daemon_gets_the_error_of_its_child(tmp_path):
    with pytest.raises(ReplError) as raised:
        asyncio.run(child.run(tmp_path / "absent", jobs.RemoveTable("r0")))
    assert raised.value.code == "DAEMON_UNREACHABLE"


@pytest.mark.slow
@pytest.mark.parametrize(
    "words", ["create r1 --from=r0@a --only-copy=1", "import r0 --only-edit-files"]
)
def test_the_spellings_of_0_3_reach_for_their_daemon(words, tmp_path):
    command = [*own_program("repl.cli.background"), str(os.getpid()), "--json"]
    command += [f"--socket={tmp_path}/absent", *words.split()]
    done = subprocess.run(command, env=own_environment(), capture_output=True, check=False)
    assert json.loads(done.stdout)["error"]["code"] == "DAEMON_UNREACHABLE"
