"""Pairs with `export = "any"`, and clients that must never notice a change of the primary."""

import contextlib

from repl.api.client import Client
from repl.api.commands import COMMANDS
from tests.support import libnbd
from tests.support.daemon import MIB, VolumeSpec
from tests.support.ledger import Ledger
from tests.support.ledger_client import LedgerClient, RestingClient

SIZE_BYTES = 16 * MIB
BLOCKS = SIZE_BYTES // 4096
ANY = VolumeSpec("r0", SIZE_BYTES, ('export = "any"',))
#: The halves of the volume, for one writer on each node.
HALVES = {"alpha": range(BLOCKS // 2), "beta": range(BLOCKS // 2, BLOCKS)}


def new_ledger():
    return Ledger(BLOCKS, seed=30)


@contextlib.contextmanager
def riding(node, ledger, *, paced=False, **options):
    """Write on the node's half, over one connection that must last and must get no error."""
    options = {"flush_every": 50, "fua_every": 23, "zero_every": 17, "depth": 16} | options
    options.setdefault("region", HALVES[node.name])
    kind = RestingClient if paced else LedgerClient
    with kind(ledger, node.uri(), seed=ledger.last_version, **options) as client:
        client.wait_acknowledged(50)
        yield client
        client.wait_acknowledged(50)
    assert (client.connections, client.connection_losses, client.error_replies) == (1, [], [])


def act(node, verb, **arguments):
    """Run a command as `replctl` does, without the cost of a process."""
    return Client(str(node.control)).run(COMMANDS[verb](**arguments), "r0")


def forwarding(node):
    return node.volume()["forwarding"]


def wait_route(node, route):
    def has_route(volume):
        return (volume.get("forwarding") or {}).get("route") == route

    return node.wait_volume(has_route, f"has the route {route}")["forwarding"]


def kill_and_take_over(pair, primary):
    """Kill the primary, promote its peer, and return that."""
    survivor = pair.other(primary)
    primary.kill()
    survivor.wait_alone()
    act(survivor, "promote", peer_dead=primary.name)
    return survivor


def connected(uri, *contexts):
    handle = libnbd.load().NBD()
    handle.set_uri_allow_local_file(True)
    for context in contexts:
        handle.add_meta_context(context)
    handle.connect_uri(uri)
    return handle


def is_closed(handle):
    """Send a read, and return whether the server has closed the connection instead of a reply."""
    try:
        handle.pread(512, 0)
    except libnbd.load().Error:
        assert handle.aio_is_dead() or handle.aio_is_closed(), "the client got an error reply"
        return True
    return False


def assert_closed_for(node, handle, reason):
    node.wait_volume(lambda v: v["forwarding"]["last_closed"], "has closed a client")
    assert forwarding(node)["closed_total"] == {reason: 1}
    assert is_closed(handle)
