"""The shells' completion offers verbs, and the names that the daemon has now."""

import socket

import pytest

from repl.cli import completion
from repl.cli.main import main
from tests.api import three
from tests.cli import recorded


@pytest.fixture
def offered(monkeypatch, capfd):
    def complete(line):
        monkeypatch.setenv("_REPLCTL_COMPLETE", "bash_complete")
        monkeypatch.setenv("COMP_WORDS", line)
        monkeypatch.setenv("COMP_CWORD", str(line.count(" ")))
        with pytest.raises(SystemExit, match="0"):
            main([])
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
    ],
)
def test_verbs_volumes_and_nodes_are_offered(daemon, offered, monkeypatch, words, names):
    monkeypatch.setattr(completion, "WAIT_S", 60)
    daemon.serve_status(recorded.status(*map(recorded.volume, ("r1", "r0", "db", "r $(x)"))))
    assert offered(f"replctl --socket {daemon.socket_path} {words}") == names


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
