"""An answer to a prompt counts only for the volume and the snapshot that it was asked about."""

from unittest import mock

import pytest

from repl.messages.errors import NotConfirmed
from tests.cli import recorded
from tests.cli.commands.test_confirmations import DONE, at_stake
from tests.cli.commands.test_role import at_a_terminal

ROLLBACK = ("snapshot", "rollback", "r0", "monday")
RESTORE = ("backup", "restore", "far", "latest", "--volume=r0")
COMMANDS = [
    ROLLBACK,
    RESTORE,
    ("snapshot", "rollback", "r0", "--abandon"),
    ("volume", "adopt", "r0", "--discard"),
    ("volume", "adopt", "r0", "--lose-data"),
    ("volume", "grow", "r0", "100G", "--overwrite=beta"),
    ("attach", "r0", "--take-over"),
    ("mount", "r0", "/srv/r0", "--take-over"),
    ("guest", "take-over", "r0"),
    ("move", "r0", "--from=alpha"),
    ("set", "r0", "snapshot_size=0", "--confirm="),
]


class Started(BaseException):
    """The command has gone on to change the volume."""


def serve(daemon, entry_id="1", volume_id="1", snapshot_id="1", **fields):
    volume = recorded.volume(entry_id=entry_id, volume_id=volume_id, **fields)
    daemon.serve_status(recorded.status(volume))
    snapshot = {"name": "monday", "id": snapshot_id, "made_at_s": 1, "size_bytes": 1}
    daemon.on("GET", "/v1/volumes/r0/snapshots", (200, {"snapshots": [snapshot]}))
    daemon.on("GET", "/v1/cluster", (200, {"volumes": [{"name": "r0", "id": entry_id}]}))
    daemon.on("POST", "/v1/cluster/move", at_stake("r0@monday"), DONE)
    daemon.on("POST", "/v1/cluster/set", DONE)


@pytest.fixture
def answer(daemon, replctl, monkeypatch):
    """Run a command, and confirm it while the ids change. Return whether it has gone on."""
    monkeypatch.setattr("repl.cli.overwrites.describe_stake", mock.Mock(return_value=""))
    monkeypatch.setattr("repl.cli.commands.restore._overwrite", mock.Mock())
    monkeypatch.setattr("repl.cli.stores.resolve", mock.Mock())
    monkeypatch.setattr("repl.backup.restoring.instants.warnings_for_one", lambda *_: [])
    monkeypatch.setattr("repl.backup.restoring.passed_names.require_right_volume", mock.Mock())
    monkeypatch.setattr("repl.backup.history.choosing.named", lambda *_: mock.Mock(size_bytes=1))
    monkeypatch.setattr("repl.backup.restoring.apply.Target.of", mock.Mock(side_effect=Started))
    monkeypatch.setattr("repl.attach.operations.attach", mock.Mock(side_effect=Started))
    monkeypatch.setattr("repl.attach.operations.attachments", mock.Mock())
    monkeypatch.setattr("repl.attach.operations.mount", mock.Mock(side_effect=Started))
    monkeypatch.setattr("repl.libvirt.virsh.find_guest", mock.Mock())
    disks = mock.Mock(volumes=lambda: ["r0"], take_over=mock.Mock(side_effect=Started))
    monkeypatch.setattr("repl.cli.commands.guest._disks_with_volumes", lambda *_: disks)

    def run(words, before, after):
        def type_name():
            serve(daemon, **after)
            daemon.requests.clear()
            return "r0\n"

        serve(daemon, **before)
        at_a_terminal(monkeypatch, "")
        typing = mock.Mock(side_effect=type_name)
        monkeypatch.setattr("sys.stdin", mock.Mock(readline=typing))
        try:
            exit_status = replctl(*words).exit_status
        except Started:
            return True
        typing.assert_called()
        has_gone_on = any(method == "POST" for method, _path, _body in daemon.requests)
        assert has_gone_on or exit_status == NotConfirmed.exit_status
        return has_gone_on

    return run


@pytest.mark.parametrize("words", COMMANDS, ids=" ".join)
def test_the_volume_that_was_asked_about_is_changed(answer, words):
    assert answer(words, {}, {})


@pytest.mark.parametrize("words", COMMANDS, ids=" ".join)
def test_a_volume_that_gets_the_name_during_the_prompt_is_left_alone(answer, words):
    assert not answer(words, {}, {"entry_id": "2"})


def test_a_volume_of_the_files_is_known_by_its_volume_id(answer):
    assert not answer(RESTORE, {"entry_id": ""}, {"entry_id": "", "volume_id": "2"})


def test_a_snapshot_that_is_taken_anew_during_the_prompt_is_not_rolled_back_to(answer):
    assert not answer(ROLLBACK, {}, {"snapshot_id": "2"})


@pytest.mark.parametrize("words", [ROLLBACK, RESTORE], ids=" ".join)
def test_data_that_was_restored_during_the_prompt_is_not_replaced(answer, words):
    line = {"id": "1", "parent": "", "root": "1"}
    assert not answer(words, {"line": line}, {"line": line, "overwrite_id": "2"})


@pytest.mark.parametrize(
    "words", ["attach r0 --take-over", "mount r0 /srv/r0 --take-over", "guest take-over r0"]
)
def test_a_node_that_got_the_volume_during_the_prompt_keeps_it(answer, words):
    before = {"holder": {"node": "beta", "number": 1}}
    after = {"holder": {"node": "gamma", "number": 2}}
    assert not answer(words.split(), before, after)


def test_a_replica_that_was_primary_during_the_prompt_is_not_discarded(answer):
    after = {"generation": {"counter": 9, "id": "9"}}
    assert not answer(("volume", "adopt", "r0", "--discard"), {}, after)
