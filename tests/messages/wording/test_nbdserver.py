"""What `nbdserver` tells its operator and its clients."""

from __future__ import annotations

from pathlib import Path

import pytest

from nbdserver import limits
from nbdserver import protocol as nbd
from nbdserver.cli.arguments import parse_arguments
from nbdserver.limits import LimitInvalid
from nbdserver.net.listeners import listen_on_unix
from tests.nbdserver.cli.test_arguments import NOWHERE, refused
from tests.nbdserver.cli.test_main import ended
from tests.nbdserver.wire.test_validation import SIZE, validate


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        ((), "[NAME=]FILE"),
        (("f",), "--listen HOST:PORT"),
        (("f", "--listen", "host:http"), "'http' is not a port"),
        (("f", "--listen", "host:70000"), "0 to 65535"),
        (("f", "--listen", ""), "0.0.0.0"),
        (("f", "--listen", ":10809"), "':10809' has no host"),
        (("f", "--listen", "[]:10809"), "'[]:10809' has no host"),
        (("f", "--listen", "10809"), "127.0.0.1:10809"),
        (("f", "--listen", "::1:10809"), "needs brackets, like [::1]:10809"),
        (("f", "--sokcet=s"), "--socket?"),
        (("f", "-r", "--socket=s"), "--read-only?"),
        (("f", "--listen", "::1:8000"), "needs brackets"),
        (("f", "--writers", "two"), "--writers"),
        (("f", "--port", "10809"), "--listen?"),
        (("f", "--xyzzy", "--socket=s"), "or try: python -m nbdserver disk.img --socket"),
        (("f", "g", "--name=x", "--socket=s"), "--name is for a single FILE"),
        (("y=f", "--name=x", "--socket=s"), "--name is for a single FILE"),
        (("a/f", "b/f", "--socket=s"), "write NAME=FILE"),
        (("f", "--name", "x" * 5000, "--socket=s"), "4096 bytes"),
        (("f", "--description", "x" * 5000, "--socket=s"), "4096 bytes"),
        (("f", "--block-size=0", "--socket=s"), "512,4096,1048576"),
        (("f", "--block-size=1,2,3,4", "--socket=s"), "512,4096,1048576"),
        (("f", "--limit=clients", "--socket=s"), "not NAME=VALUE"),
        (("f", "--limit=clients=0", "--socket=s"), "clients must be 1 to 65536"),
        (("f", "--limit=client=1", "--socket=s"), "unknown limit 'client'"),
    ],
)
def test_mistakes_are_refused_in_words_that_help(
    capsys: pytest.CaptureFixture[str], arguments: tuple[str, ...], words: str
) -> None:
    said = refused(capsys, *arguments)
    assert words in said
    what, why, next_step = said.splitlines()
    assert what.startswith("nbdserver: ")
    assert why.startswith("Why   ")
    assert next_step.startswith("Next  ")
    assert "--help" in next_step


def test_help_teaches_by_examples_and_says_what_is_not_protected(
    capsys: pytest.CaptureFixture[str],
) -> None:
    with pytest.raises(SystemExit) as ended:
        parse_arguments(["--help"], NOWHERE)
    assert ended.value.code == 0
    shown = capsys.readouterr().out
    for word in (
        "examples:",
        "nbdinfo",
        "nbd-client",
        "LISTEN_FDS",
        "nothing is encrypted",
        "SIGUSR1",
    ):
        assert word in shown


@pytest.mark.parametrize(
    ("name", "text", "words"),
    [
        ("clientz", "1", "'clientz'; the limits are: clients, "),
        ("clients", "0", "clients must be 1 to 65536"),
        ("held", "0", "held must be 1 to 65536"),
        ("clients", "2.5", "clients must be a whole number, not '2.5'"),
        ("clients", "1KiB", "whole number"),
        ("clients", "-1", "whole number"),
        ("total_bytes", "1MiB", "total_bytes must be 64 MiB to 1024 GiB"),
        ("total_bytes", "64 MB", 'bytes, like "64MiB", not'),
        ("handshake_deadline_s", "soon", "must be seconds"),
        ("handshake_deadline_s", "nan", "must be seconds"),
        ("handshake_deadline_s", "99999", "handshake_deadline_s must be 0.05 s to 3600 s"),
        ("in_flight_bytes", "1MiB", "32 MiB to"),
    ],
)
def test_value_that_cannot_be_is_refused_with_what_can(name: str, text: str, words: str) -> None:
    with pytest.raises(LimitInvalid) as refusal:
        limits.parse(name, text)
    assert words in str(refusal.value)


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        ("{0}/missing --socket {0}/s", ["does not exist"]),
        ("{0}/disk --socket {0}/disk", ["not a socket", "remove that file, or choose another"]),
        ("{0}/disk --socket {0}/busy", ["another program listens there", "stop the other program"]),
        ("{0}/disk --socket {0}/" + "s" * 108, ["over 107 bytes", "choose a shorter path"]),
        ("{0}/disk --socket {0}/none/s", ["create the socket's directory"]),
        ("{0}/disk --socket {0}/s --block-size=3", ["power of two"]),
    ],
)
def test_what_cannot_be_served_gets_its_cause_and_its_remedy(
    tmp_path: Path, arguments: str, words: list[str]
) -> None:
    (tmp_path / "disk").write_bytes(bytes(4096))
    with listen_on_unix(tmp_path / "busy"):
        _, said = ended(*arguments.format(tmp_path).split())
    assert all(each in said for each in words), said


@pytest.mark.parametrize(
    ("command", "text"),
    [
        (nbd.NBD_CMD_READ, f"READ of 4 bytes at {SIZE}: the export ends at {SIZE}"),
        (99, "command 99 is not supported by this server"),
    ],
)
def test_client_is_told_what_is_wrong_with_its_request(command: int, text: str) -> None:
    assert validate(command, 0, SIZE, 4).text == text
