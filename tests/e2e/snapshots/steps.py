"""What the tests of snapshots do with a node."""

import contextlib
import random

from repl.api.client import Client
from repl.api.commands import (
    RestoreBegin,
    RestoreFinish,
    RestoreWrite,
    SnapshotCreate,
    SnapshotDelete,
    SnapshotList,
    SnapshotRollback,
)
from repl.messages.errors import ReplError
from tests.support import libnbd
from tests.support.daemon import MIB, wait_for

SIZE_BYTES = 16 * MIB
BOTH = ["alpha", "beta"]


@contextlib.contextmanager
def connected(node, export="r0", contexts=()):
    handle = libnbd.load().NBD()
    for context in contexts:
        handle.add_meta_context(context)
    handle.connect_uri(node.uri(export))
    try:
        yield handle
    finally:
        with contextlib.suppress(libnbd.load().Error):
            handle.shutdown()


def write(node, *spans, volume="r0"):
    """Write random bytes to each (offset, length), durably. Return the volume's content."""
    with connected(node, volume) as handle:
        for offset, length in spans:
            handle.pwrite(random.randbytes(length), offset)
        handle.flush()
    return read(node, volume)


def erase(node, volume):
    with connected(node, volume) as handle:
        handle.trim(handle.get_size(), 0)
        handle.flush()


def read(node, export):
    with connected(node, export) as handle:
        size_bytes = handle.get_size()
        starts = range(0, size_bytes, 4 * MIB)
        return b"".join(handle.pread(min(4 * MIB, size_bytes - at), at) for at in starts)


def marked(node, export, context):
    """Return the ranges (start, end) of an export in which bit 0 of a context is set."""
    found, offset = [], 0
    with connected(node, export, [context]) as handle:
        while offset < handle.get_size():
            entries = []
            collect = lambda _name, _at, more, _error: entries.extend(more) or 0  # noqa: B023, E731
            handle.block_status(handle.get_size() - offset, offset, collect)
            for length, flags in zip(entries[::2], entries[1::2], strict=True):
                if flags & 1:
                    start = found.pop()[0] if found and found[-1][1] == offset else offset
                    found.append((start, offset + length))
                offset += length
    return found


def run(node, command, volume="r0"):
    return Client(str(node.control)).run(command, volume)


def code_of(node, command, volume="r0"):
    """Return the code with which a command is refused, or None."""
    try:
        run(node, command, volume)
    except ReplError as error:
        return error.code
    return None


def create(node, name, volume="r0"):
    return run(node, SnapshotCreate(name=name), volume)


def delete(node, name):
    return run(node, SnapshotDelete(name=name))


def roll_back(node, name):
    """Return the name of the snapshot that undoes the rollback."""
    while not (reply := run(node, SnapshotRollback(name=name)))["done"]:
        name = reply.get("ticket") or name
    return reply["undo"]


def restore_by_hand(node, volume, backup_id, standby=""):
    """Write one block as a restore, and leave its snapshots."""
    begun = run(node, RestoreBegin(), volume)
    ticket = begun["ticket"]
    with connected(node, begun["export"]) as writer:
        run(node, RestoreWrite(ticket=ticket), volume)
        writer.pwrite(b"x" * 4096, 0)
        run(node, RestoreFinish(ticket=ticket, backup=backup_id, standby=standby), volume)


def holders(node, volume="r0"):
    """Return the nodes that hold each snapshot, by its name."""
    listed = run(node, SnapshotList(), volume)["snapshots"]
    return {each["name"]: each["nodes"] for each in listed}


def assert_on_both(pair, contents):
    """Wait until both nodes hold exactly these snapshots, and compare each one's bytes."""
    for node in pair.nodes:
        wanted = dict.fromkeys(contents, BOTH)
        wait_for(lambda: holders(node) == wanted, what=f"{node.name} lists {wanted}")  # noqa: B023
        for name, content in contents.items():
            assert read(node, f"r0@{name}") == content, f"{name} differs on {node.name}"


def spoil(node, saved):
    """Damage the block that begins like `saved`, in the node's oldest delta that has one."""
    paths = (each for each in node.state_dir.rglob("*.delta") if saved[:64] in each.read_bytes())
    path = min(paths, key=lambda each: int(each.stem))
    with open(path, "r+b") as file:
        file.seek(file.read().index(saved[:64]))
        file.write(b"rotten")
