"""No number in a request or on a command line causes an internal error, or harms a volume."""

from typing import get_args

import pytest

from repl.api.client import Client
from repl.api.commands import COMMANDS
from repl.api.declaration import arguments_of
from repl.messages.errors import ReplError
from tests.e2e.cluster.test_commands import DATA, start, transfer
from tests.e2e.cluster.test_wastebasket import create
from tests.support.daemon import VolumeSpec
from tests.support.listing import wait_healthy
from tests.support.nodes import Nodes

pytestmark = pytest.mark.slow

#: Around the widths of the stored fields, and beyond the range of a float.
NUMBERS = (2**63 - 4096, 2**63 - 1, 2**63, 2**64 - 4096, 2**64, 10**400, -1, -(2**63), -(10**400))
#: By verb: the arguments with which a request gets as far as its numbers.
FURTHER = {
    "create": {"name": "new"},
    "set": {"name": "db"},
    "cluster-restore-begin": {"name": "restored", "backup": "1", "store": "nas"},
    "make-room": {"volume": "db"},
    "node-resume": {"node": "beta"},
    "acquire": {"node": "beta"},
    "release": {"node": "beta"},
    "verify-repair": {"source": "alpha"},
}
COMMAND_LINES = (
    "create new N",
    "volume grow db N",
    "volume grow db +N",
    "volume grow r0 N",
    "set db snapshot_size=N",
    "set db resync_rate_limit=NB/s",
    "set db undo_size=N",
    "set db serve_after_outage_s=N",
    "verify db --rate NB/s",
    "verify db --for N",
    "verify db --older-than N",
    "set db snapshots={hourly=N}",
    "undo delete db N --confirm db",
    "undo image db image --number N",
    "events --after N",
    "events --last N",
    "wait db --for in-sync --timeout N",
    "resync db limit NB/s",
    "verify db --offset N",
    "verify db --length N",
    "move db --cancel --timeout N",
)


@pytest.fixture(scope="module")
def alpha():
    """The primary of the catalogue's volume db, and of the volume r0 in files."""
    with Nodes.make(2, lease_s=2) as nodes:
        nodes.share(*nodes, VolumeSpec("r0", 8 << 20))
        alpha, _beta = start(nodes)
        create(alpha)
        transfer(alpha, "db", DATA)
        alpha.wait_volume(lambda volume: volume["promotable"]["ok"], "can be promoted")
        alpha.promote()
        workers = [node.worker_pid(name) for node in nodes for name in ("db", "r0")]
        yield alpha
        assert [node.worker_pid(name) for node in nodes for name in ("db", "r0")] == workers
        assert not any("Traceback" in node.log_text() for node in nodes)


def assert_unharmed(alpha):
    wait_healthy(alpha, "db")
    assert transfer(alpha, "db") == DATA
    assert not alpha.events("PEER_BROKE_PROTOCOL")


def integer_arguments():
    for verb, command in COMMANDS.items():
        for name, argument in arguments_of(command).items():
            if command.route and int in (argument.kind, *get_args(argument.kind)):
                yield verb, name


@pytest.mark.parametrize(("verb", "name"), list(integer_arguments()))
def test_a_request_with_any_integer_is_answered(alpha, verb, name):
    command = COMMANDS[verb]
    further = FURTHER.get(verb, {})
    if verb == "make-room":
        further |= {"path": str(alpha.backings)}
    client = Client(str(alpha.control))
    failures = {}
    for volume in ("db", "r0") if "NAME" in command.route else ("",):
        for number in NUMBERS:
            try:
                client.run(command(**further, **{name: number}), volume)
            except ReplError as error:
                if error.code in ("UNEXPECTED", "TIMED_OUT"):
                    failures[volume, number] = error.code
    assert not failures
    assert_unharmed(alpha)


@pytest.mark.parametrize("line", COMMAND_LINES)
def test_a_command_line_with_any_integer_ends_cleanly(alpha, line):
    for number in (2**63, 10**40, 10**400):
        done = alpha.ctl(*line.replace("N", str(number)).split())
        assert "Traceback" not in done.stderr and "[UNEXPECTED]" not in done.stderr
    assert_unharmed(alpha)
