"""The shells' completion offers verbs, and the names that the daemon has now."""

import os
import shlex
import socket
import subprocess
import sys

import pytest

from repl.cli import completion, outline
from repl.cli.main import main
from tests.api import three
from tests.cli import recorded

VERBS = sorted(outline.commands_in(""))
SNAPSHOTS = {"snapshots": [{"name": "second"}, {"name": "first"}, {"name": "$(x)"}]}


@pytest.fixture
def offered(monkeypatch, capfd):
    def complete(line):
        monkeypatch.setenv("_REPLCTL_COMPLETE", "bash_complete")
        monkeypatch.setenv("COMP_WORDS", line)
        monkeypatch.setenv("COMP_CWORD", str(line.count(" ")))
        assert main([]) == 0
        out, err = capfd.readouterr()
        assert not err
        return [each.removeprefix("plain,") for each in out.split()]

    return complete


@pytest.mark.parametrize(
    ("words", "names"),
    [
        ("prom", ["promote"]),
        ("promote ", ["db", "r0", "r1"]),
        ("metadata dump r", ["r0", "r1"]),
        ("promote r0 --peer-dead ", ["alpha", "beta"]),
        ("promote r0 --peer-dead alpha,", ["alpha,beta"]),
        ("grow d", ["db"]),
        ("snapshot ro", ["rollback"]),
        ("help snapshot ro", ["rollback"]),
        ("status --w", ["--watch"]),
        ("create db 1G --mkfs x", ["xfs"]),
        ("mount db /sr", ["dir,/sr"]),
        ("get db ca", ["cache"]),
        ("set db spin=true backup.e", ["backup.every="]),
        ("set db cache=", ["cache=direct", "cache=writeback"]),
        ("set db lane=f", ["lane=false"]),
        ("explain peer_sl", ["PEER_SLOW"]),
        ("explain node.lis", ["node.listen"]),
        ("snapshot delete db ", ["first", "second"]),
        ("snapshot rollback db@s", ["db@second"]),
        ("create new --from db@f", ["db@first"]),
        ("snapshot delete r0 ", []),
        ("nonsense ", VERBS),
    ],
)
def test_verbs_names_and_keys_are_offered(daemon, offered, monkeypatch, words, names):
    monkeypatch.setattr(completion, "WAIT_S", 60)
    daemon.serve_status(recorded.status(*map(recorded.volume, ("r1", "r0", "db", "r $(x)"))))
    daemon.on("GET", "/v1/volumes/db/snapshots", (200, SNAPSHOTS))
    assert offered(f"replctl --socket {daemon.socket_path} {words}") == names


def test_volumes_of_other_nodes_are_offered(daemon, offered, monkeypatch):
    monkeypatch.setattr(completion, "WAIT_S", 60)
    daemon.serve_status(recorded.status(recorded.volume()) | {"cluster": {}})
    daemon.on("GET", "/v1/cluster", (200, {"volumes": [{"name": "far"}, {"name": "r0"}]}))
    assert offered(f"replctl get --socket {daemon.socket_path} ") == ["far", "r0"]


def test_every_command_can_be_completed(offered, monkeypatch, tmp_path):
    monkeypatch.setenv("REPL_SOCKET", str(tmp_path / "absent"))
    for words, command in outline.read()["commands"].items():
        forms = {form for each in command["parameters"] for form in each.get("forms", ())}
        assert forms <= set(offered(" ".join(["replctl", *words.split(), "-"])))
        for each in command["parameters"]:
            assert set(each.get("sources", ())) <= {*completion.SOURCES, "file", "dir"}


def test_bash_gets_only_the_part_of_the_word_that_it_replaces(tmp_path):
    program = tmp_path / "replctl"
    program.write_text(f"#!/bin/sh\nexec {shlex.quote(sys.executable)} -m repl.cli.main\n")
    program.chmod(0o755)
    script = """
        eval "$(_REPLCTL_COMPLETE=bash_source replctl)"
        COMP_LINE='replctl set db cache=wr' COMP_POINT=23
        COMP_WORDS=(replctl set db cache = wr) COMP_CWORD=5
        _replctl_completion replctl wr =
        echo "${COMPREPLY[@]}"
    """
    environment = {**os.environ, "PATH": f"{tmp_path}:{os.environ['PATH']}"}
    assert subprocess.check_output(["bash", "-c", script], env=environment) == b"writeback\n"


def test_the_third_node_is_offered(daemon, offered, monkeypatch):
    monkeypatch.setattr(completion, "WAIT_S", 60)
    daemon.serve_status(recorded.status(three.primary()))
    assert offered(f"replctl --socket {daemon.socket_path} switch db --to g") == ["gamma"]


@pytest.mark.parametrize("is_listening", [False, True], ids=["down", "hung"])
def test_daemon_that_does_not_answer_offers_nothing(offered, monkeypatch, tmp_path, is_listening):
    monkeypatch.setattr(completion, "WAIT_S", 0.1)
    monkeypatch.setenv("REPL_SOCKET", str(tmp_path / "socket"))
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(tmp_path / "socket"))
        if is_listening:
            listener.listen()
        assert offered("replctl promote ") == []
