"""What `replctl` says when a command succeeds, asks, warns or is misused."""

from __future__ import annotations

import subprocess
from unittest.mock import Mock

import pytest

from repl.cli.commands.events import line
from repl.cli.main import main
from repl.messages import errors
from tests.cli import recorded
from tests.cli.commands.test_config_check import check, make_unusable_backings
from tests.cli.commands.test_events import event, ndjson
from tests.cli.commands.test_failover import with_engine
from tests.cli.commands.test_resync import strangers
from tests.cli.commands.test_role import NOT_SPOKEN, PROMOTE, at_a_terminal, mount_on, posted
from tests.cli.conftest import Operator
from tests.cli.test_main import REPLCTL
from tests.support.small_disk import needs_loop, small_disk

DEMOTE = "/v1/volumes/r0/demote"

# Usage


@pytest.mark.parametrize(
    ("arguments", "what"),
    [
        ([], "Missing command."),
        (["statsu"], "No such command 'statsu'"),
        (["resync", "r0"], "needs an action"),
        (["resync", "r0", "stop"], "Invalid value for '[pause|resume|limit]'"),
        (["resync", "r0", "limit"], "limit needs a rate."),
        (["resync", "r0", "limit", "9"], "The limit cannot be used."),
        (["resync", "r0", "limit", "0B/s"], "zero"),
        (["resync", "r0", "pause", "9MB/s"], "pause takes no rate."),
        (["resync", "r0", "--full"], "together"),
        (["resync", "r0", "--from", "b"], "together"),
        (["resync", "r0", "pause", "--full", "--from", "b"], "together"),
        (["continue"], "Missing argument 'VOL'"),
        (["events", "--after", "-1"], "Invalid value for '--after'"),
        (["promote"], "Missing argument 'VOL'"),
        (["status", "r0", "r1"], "Got unexpected extra argument (r1)"),
        (["--bogus", "status"], "No such option '--bogus'"),
        (["status", "--bogus"], "No such option '--bogus'"),
        (["status", "--socket", ""], "'' cannot be a Unix socket."),
        (["wait", "r0"], "Missing option '--for'"),
        (["wait", "r0", "--for", "never"], "Invalid value for '--for'"),
        (["wait", "r0", "--for", "primary", "--timeout", "-1"], "Invalid value"),
        (["wait", "r0", "--for", "primary", "--timeout", "x"], "Invalid value"),
        (["start", "r0"], "No such command 'start'"),
        (["reload"], "No such command 'reload'"),
        (["explain", "DEGRADED"], "not a code"),
        (["volume"], "Missing command."),
        (["volume", "adapt", "r0"], "No such command 'adapt'"),
        (["--socket", "", "status"], "'' cannot be a Unix socket."),
        (["--socket", "/" + "s" * 107, "status"], "cannot be a Unix socket."),
        (["--socket"], "Option '--socket' requires an argument"),
    ],
)
def test_usage_error_says_what_is_wrong(capsys, arguments: list[str], what: str) -> None:
    main(arguments)
    assert what in capsys.readouterr().err.splitlines()[0]


@pytest.mark.parametrize(
    ("command", "words"),
    [
        ("status a/b", "a name is 1 to 63 letters"),
        ("resync r0 limit 0B/s", "or: replctl resync r0 limit none"),
        ("--help", "7 not confirmed"),
        ("--help", "10 degraded"),
        ("version", "No repld responds"),
    ],
)
def test_without_a_daemon(capsys, tmp_path, command: str, words: str) -> None:
    result = Operator(str(tmp_path / "absent.sock"), capsys)(*command.split())
    assert words in " ".join((result.out + result.err).split())


@pytest.mark.parametrize("command", ["mount r0 mnt", "umount mnt", "attach r0"])
def test_working_directory_that_is_gone_is_named(capsys, tmp_path, monkeypatch, command) -> None:
    (tmp_path / "gone").mkdir()
    monkeypatch.chdir(tmp_path / "gone")
    (tmp_path / "gone").rmdir()
    assert "working directory" in Operator("repld.sock", capsys)(*command.split()).err


def test_output_that_cannot_be_written_is_named(daemon) -> None:
    daemon.serve_status(recorded.status(recorded.volume()))
    command = [*REPLCTL, "--socket", daemon.socket_path, "status"]
    with open("/dev/full", "wb") as full:
        done = subprocess.run(command, stdout=full, stderr=subprocess.PIPE, text=True, timeout=60)
    assert done.stderr.startswith("Cannot write the output.  [UNEXPECTED]")


# Roles, and what an operator confirms


@pytest.mark.parametrize(
    ("command", "reply", "sentence"),
    [
        ("promote", {"reason": "beta agreed"}, "r0 is primary on this node: beta agreed.\n"),
        ("promote", {}, "r0 is primary on this node.\n"),
        ("demote", {}, "r0 is secondary on this node.\n"),
    ],
)
def test_change_of_role_is_reported(daemon, replctl, command, reply, sentence) -> None:
    daemon.on("POST", f"/v1/volumes/r0/{command}", (200, reply))
    assert replctl(command, "r0").err == sentence


CUT_OFF = recorded.cut_off()
UNKNOWN = recorded.closed(code="BACKING_UNKNOWN")


@pytest.mark.parametrize(
    ("command", "volume", "words"),
    [
        ("promote r0 --lose-data", CUT_OFF, "is consistent"),
        ("promote r0 --lose-data", CUT_OFF, "Type the volume's name to continue (r0): "),
        ("promote r0 --lose-data r0", CUT_OFF | {"released": True}, "Do not promote beta"),
        ("mount r0 mnt --promote --peer-dead beta", CUT_OFF, "You confirm: beta "),
        ("volume adopt r0 --discard --confirm r0", UNKNOWN, "will be overwritten"),
        (
            "volume adopt r0 --discard",
            UNKNOWN,
            "Everything in the backing of r0 on this node will be overwritten.",
        ),
        ("volume adopt r0 --discard", UNKNOWN, "This node's snapshots of r0 will be deleted"),
        (
            "resync r0 --full --from beta",
            strangers(),
            "every block that differs from beta's is overwritten here",
        ),
    ],
)
def test_stake_is_named(daemon, replctl, monkeypatch, tmp_path, command, volume, words) -> None:
    (tmp_path / "mnt").mkdir()
    monkeypatch.chdir(tmp_path)
    daemon.serve_status(recorded.status(volume) | {"nbd": None})
    daemon.on("GET", "/v1/volumes/r0/undo", (200, {"rooms": {}}))
    daemon.on("POST", "/v1/volumes/r0/adopt", (200, {}))
    refusal = 409, {"error": errors.Refused("No.", code="PEER_IS_CONNECTED").to_json()}
    daemon.on("POST", PROMOTE, refusal if command.startswith("mount") else (200, {}))
    screen = at_a_terminal(monkeypatch, "no\n")
    replctl(*command.split())
    assert words in screen.getvalue()


def gone(**changed: object) -> dict[str, object]:
    """Return a secondary that is cut off. `changed` goes into its peer."""
    return recorded.cut_off() | {"peers": [recorded.cut_off()["peers"][0] | changed]}


REMOVED = {"peers": [], "removed_members": [{"name": "beta", "contact_lost_time_s": 1_790_000_000}]}


@pytest.mark.parametrize(
    ("fields", "words"),
    [
        (gone(), "and acknowledged no write after contact was lost at 2026-"),
        (gone() | {"released": True}, "will not be promoted"),
        (NOT_SPOKEN, "will not be promoted"),
        *(
            (gone(contact_lost_time_s=moment), "(this node does not know when).")
            for moment in (None, 1e300, -1, "yesterday")
        ),
        (
            gone(contact_lost_time_s=None, contact_lost_before_s=1_790_000_000),
            "(this node does not know when: before 2026-09-2",
        ),
        (gone(connection_state="refused"), "after contact was lost at 2026-09-2"),
        (gone() | REMOVED, "after contact was lost at 2026-09-2"),
        (recorded.volume(), "(this node has contact with it now)."),
    ],
)
def test_peer_dead_says_what_is_confirmed(daemon, replctl, monkeypatch, fields, words) -> None:
    monkeypatch.setattr("repl.cli.commands.role.WORKER_STATUS_TIMEOUT_S", 0.0)
    daemon.serve_status(recorded.status(fields))
    refusal = errors.Refused("Cannot promote r0.", "it is not dead", code="PEER_IS_CONNECTED")
    daemon.on("POST", PROMOTE, (409, {"error": refusal.to_json()}))
    result = replctl("promote", "r0", "--peer-dead", "beta")
    said = result.err.splitlines()[0]
    assert said.startswith("You confirm: beta is down") and words in said
    assert result.exit_status == 5 and len(posted(daemon)) == 1


@pytest.mark.parametrize(
    ("volume", "said"),
    [
        (with_engine("r0", "DEMOTED"), "promotes itself"),
        (with_engine("r0", "DEMOTED", "PAUSED"), "is paused"),
        (with_engine("r0", "PEER_NOT_IN_SYNC"), "replctl promote r0"),
        (with_engine(peers=[recorded.peer(role="primary")]), "beta is primary"),
        (recorded.volume(), None),
    ],
)
def test_demote_says_whether_the_peer_takes_over(daemon, replctl, volume, said):
    daemon.serve_status(recorded.status(volume))
    daemon.on("POST", DEMOTE, (200, {}))
    result = replctl("demote", "r0")
    _, *more = result.err.splitlines()
    assert result.exit_status == 0
    assert [said in line for line in more] == ([True] if said else [])


@pytest.mark.parametrize(("codes", "said"), [((), "cut off"), (("PEER_HAS_CLAIM",), "continued")])
def test_peer_dead_warns_of_what_etcd_may_have_granted(daemon, replctl, codes, said):
    daemon.serve_status(recorded.status(with_engine("r0", *codes)))
    daemon.on("POST", PROMOTE, (200, {}))
    assert said in replctl("promote", "r0", "--peer-dead", "beta").err


@pytest.mark.parametrize(
    ("answer", "words"),
    [
        ((200, {}), "/dev/loop9, mounted on /srv/data"),
        (
            (409, {"error": errors.Refused("No.", "pid 7", code="DEMOTE_CLIENTS").to_json()}),
            "its device on this node is /dev/loop9, mounted on /srv/data",
        ),
    ],
)
def test_demote_describes_the_local_device(daemon, replctl, monkeypatch, answer, words) -> None:
    daemon.on("POST", DEMOTE, answer)
    mount_on(monkeypatch, "/srv/data")
    flags = ["--drop-clients"] if answer[0] == 200 else []
    assert words in replctl("demote", "r0", *flags).err.splitlines()[1]


# Waiting and following


@pytest.mark.parametrize(
    ("state", "volume", "why"),
    [
        ("connected", recorded.alone(), "r0: not connected to beta"),
        ("in-sync", recorded.resyncing(), "beta was away"),
        ("in-sync", recorded.split_brain(), "both nodes were primary"),
        ("promotable", CUT_OFF, "beta was primary and may"),
        ("promotable", recorded.volume(promotable=None), "the daemon does not say"),
        ("primary", CUT_OFF, "its role is secondary"),
        ("primary", recorded.secondary("r0"), "its role is secondary"),
        ("primary", recorded.closed(), "The backing"),
    ],
)
def test_wait_says_why_it_timed_out(daemon, replctl, state, volume, why) -> None:
    daemon.serve_status(recorded.status(volume))
    result = replctl("--json", "wait", "r0", "--for", state, "--timeout", "0")
    assert result.error()["why"].startswith(why)


def test_follower_says_that_it_waits_for_a_lost_daemon(daemon, replctl, monkeypatch) -> None:
    daemon.on("GET", "/v1/events?", ndjson())
    daemon.on("GET", "/v1/events?follow=1&after=0", b"")
    monkeypatch.setattr("time.sleep", Mock(side_effect=[None, KeyboardInterrupt]))
    assert "Waiting for it." in replctl("events", "--follow").err


def test_event_tells_of_those_that_were_suppressed() -> None:
    assert line(event(1, suppressed=80)).endswith("(and 80 more like it before)")


# config check


@pytest.mark.parametrize(
    ("backing", "cause"),
    [
        ("folder", "is a folder"),
        ("absent/r0.img", "there is no folder"),
        ("~/r0.img", "~ is not expanded"),
        ("$HOME/r0.img", "$HOME is not expanded"),
        ("/dev/sbd1", "there is no device /dev/sbd1"),
        ("/dev/disk/by-id/mistyped", "there is no device"),
        ("/dev/null", "neither a regular file nor a block device"),
        ("dangling", "is a link to"),
        ("small.img", "has 5 bytes"),
        ("small.img/r0.img", "Not a directory"),
    ],
)
def test_unusable_backing_is_described(replctl, tmp_path, backing: str, cause: str) -> None:
    make_unusable_backings(tmp_path)
    assert cause in check(replctl, tmp_path, backing).error()["why"]


@needs_loop
def test_backing_in_ram_is_named(replctl, tmp_path) -> None:
    with small_disk(tmp_path / "ram") as ram:
        assert f"volume r0: the backing {ram}" in check(replctl, tmp_path, ram / "r0.img").out


def test_valid_configuration_is_summed_up(replctl, tmp_path) -> None:
    check(replctl, tmp_path, "r0.img")
    file = tmp_path / "repld.toml"
    result = replctl("config", "check", str(file))
    assert result.out == f"{file} is valid: node alpha; volumes r0; peers none.\n"


def test_mistakes_are_listed_with_their_remedies(replctl, tmp_path) -> None:
    file = tmp_path / "repld.toml"
    file.write_text('[node]\nnam = "alpha"\n')
    result = replctl("config", "check", str(file))
    assert result.err.splitlines() == [
        f"Cannot use the configuration {file}: 3 problems.  [CONFIG_INVALID]",
        f'Why   {file}: node.name: required; add  name = "NAME"',
        f"      {file}: node.nam: unknown key; did you mean 'name'?",
        f"      {file}: nbd: required; add  a [nbd] table with socket or listen",
        f"Next  correct it, then:  replctl config check {file}",
    ]
