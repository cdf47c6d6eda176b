"""Clients cannot grow a worker past `total_bytes` through the lane."""

import contextlib
import re
from pathlib import Path

import pytest

from nbdserver.buffers import CHUNK_BYTES
from nbdserver.protocol import Reply
from tests.nbdserver import raw_client
from tests.nbdserver.raw_client import RawClient
from tests.nbdserver.tls_client import client_context, start_tls
from tests.support.certificates import make_certificates, make_client
from tests.support.daemon import MIB, VolumeSpec
from tests.support.lane import DIRECT, counts_of
from tests.support.pair import Pair

TOTAL_BYTES = 64 * MIB
CLIENTS = 40
READS = 16
#: Beyond `total_bytes`, each client may always have one request of 1 MiB.
HELD_BYTES_MAX = TOTAL_BYTES + CLIENTS * CHUNK_BYTES
#: The lane's slots, and what the allocator and the connections need.
OTHER_BYTES_MAX = 64 * MIB


def block(number):
    return bytes([number + 1]) * MIB


def memory_bytes(node, field):
    status = Path(f"/proc/{node.worker_pid()}/status").read_text()
    return int(re.search(rf"{field}:\s+(\d+) kB", status)[1]) << 10


def connect(node):
    client = RawClient.to_tcp(node.nbd_port).greet()
    if node.tls_folder is not None:
        context = client_context(node.tls_folder / "ca.crt", node.tls_folder / "client")
        client = start_tls(client, context)
    client.send(raw_client.go(b"r0"))
    while (reply := client.option_reply()).type != Reply.ACK:
        assert reply.type == Reply.INFO, reply
    return client


@pytest.fixture(params=["plain", pytest.param("tls", marks=pytest.mark.slow)])
def primary(request):
    with Pair.make((VolumeSpec("r0", 2 * READS * MIB, (DIRECT, 'writers = "many"')),)) as pair:
        limits = f"limits = {{ total_bytes = {TOTAL_BYTES}, reply_stall_s = 3600 }}"
        pair.alpha.nbd_options = (limits,)
        if request.param == "tls":
            folder = make_certificates(pair.folder / "tls", "alpha", "beta")
            make_client(folder, "client")
            pair.alpha.nbd_options += ('tls = "required"',)
            for node in pair.nodes:
                node.tls_folder = folder
        for node in pair.nodes:
            node.write_config()
        pair.start_in_sync(primary=pair.alpha)
        with connect(pair.alpha) as client:
            for number in range(READS):
                assert client.ask(raw_client.write(number * MIB, block(number))) == 0
        yield pair.alpha


def test_clients_that_read_no_replies_stay_within_the_limit_and_others_are_served(primary):
    before_bytes = memory_bytes(primary, "VmRSS")
    carried = counts_of(primary).carried
    reads = b"".join(raw_client.read(number * MIB, MIB, number) for number in range(READS))
    with contextlib.ExitStack() as stack:
        good = stack.enter_context(connect(primary))
        deaf = [stack.enter_context(connect(primary)) for _ in range(CLIENTS)]
        for client in deaf:
            client.send(reads)
            # The lane sleeps and rests now and then, so give each client its own chance.
            assert good.ask_read(0, MIB) == block(0)
        assert good.ask(raw_client.write(READS * MIB, block(99))) == 0
        assert good.ask_read(READS * MIB, MIB) == block(99)

        assert counts_of(primary).carried > carried
        assert memory_bytes(primary, "VmHWM") - before_bytes < HELD_BYTES_MAX + OTHER_BYTES_MAX
        # The lane's slots hold a part of the replies, whose size differs from run to run.
        assert TOTAL_BYTES // 4 < primary.volume()["nbd"]["bytes_held"] <= HELD_BYTES_MAX
    primary.wait_volume(lambda v: v["nbd"]["bytes_held"] == 0, "has released all memory")
