"""A cluster whose nodes over-commit real filesystems, and clients that write until told to stop."""

import contextlib
import os
import threading

from tests.support import libnbd
from tests.support.daemon import MIB, wait_for
from tests.support.listing import cluster_of, wait_all_up
from tests.support.nodes import Nodes
from tests.support.own_filesystem import OwnFilesystem

PIECE_BYTES = 512 << 10
DEADLINE_S = 120


@contextlib.contextmanager
def thin_nodes(kind, sizes_bytes=(512 * MIB, 512 * MIB), ratio=4, **options):
    """Yield running nodes, and by name their filesystems."""
    with contextlib.ExitStack() as stack:
        made = Nodes.make(len(sizes_bytes), cluster=(f"overcommit = {ratio}",), **options)
        nodes = stack.enter_context(made)
        disks = {}
        for node, size_bytes in zip(nodes, sizes_bytes, strict=True):
            disk = OwnFilesystem.make(node.backings, size_bytes, kind=kind)
            disks[node.name] = stack.enter_context(disk)
            node.write_config()
            stack.callback(lambda node=node: node.process and node.kill())
        nodes.start()
        wait_all_up(nodes.all)
        yield nodes, disks


def wait_disk(asked, node, condition):
    """Wait until a node's first disk is listed in some state, and return it."""

    def seen():
        (listed,) = (each for each in cluster_of(asked)["nodes"] if each["name"] == node.name)
        assert condition(listed["disks"][0]), listed["disks"][0]
        return listed["disks"][0]

    return wait_for(seen, what=f"the disk of {node.name}", deadline_s=DEADLINE_S)


def read_all(uri):
    handle = libnbd.load().NBD()
    handle.connect_uri(uri)
    data = b"".join(handle.pread(MIB, offset) for offset in range(0, handle.get_size(), MIB))
    handle.shutdown()
    return data


class Writer(threading.Thread):
    """A client that overwrites a volume once from its start, and keeps what was acknowledged."""

    def __init__(self, uri, length_bytes):
        super().__init__(daemon=True)
        self._uri = uri
        self._length_bytes = length_bytes
        self.written = bytearray()
        self.must_stop = threading.Event()
        self._error = None
        self.start()

    def run(self):
        try:
            handle = libnbd.load().NBD()
            handle.connect_uri(self._uri)
            while len(self.written) < self._length_bytes and not self.must_stop.is_set():
                piece = os.urandom(PIECE_BYTES)
                handle.pwrite(piece, len(self.written))
                self.written += piece
            handle.shutdown()
        except Exception as error:  # `finish` raises it in the test
            self._error = error

    def finish(self):
        """Wait for the end, and raise if the client has seen an error."""
        self.join(DEADLINE_S)
        assert not self.is_alive(), f"a write to {self._uri} still waits"
        if self._error is not None:
            raise self._error

    def over(self, before):
        """Return what a volume holds now that had this content before."""
        return bytes(self.written) + before[len(self.written) :]
