"""A holder on another node, whose TLS ends in the primary's worker."""

import contextlib
import mmap
import os
import random
import signal
from pathlib import Path

import pytest

from repl.api.client import Client
from repl.api.commands import Acquire
from repl.system.tls.ca import fingerprint_of_pem
from tests.e2e.holder.scene import BLOCKS, DEADLINE_S, DeviceWriter, attaching_nodes, wait_ready
from tests.e2e.holder.test_in_files import reply_to
from tests.support.attached import BY_FUSE, BY_NBDFUSE
from tests.support.daemon import MIB, VolumeSpec, process_group_members, wait_for
from tests.support.released import RELEASE_0_5, is_running, released_tree

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

LARGE_BYTES = 8 * MIB


@contextlib.contextmanager
def pair(*options):
    with attaching_nodes(2) as nodes:
        nodes.share(*nodes, VolumeSpec(options=options))
        yield nodes


def acquire(node):
    return Client(str(node.control)).run(Acquire(node=node.name), "r0")["ticket"]


def attach(node, way=BY_FUSE):
    acquire(node)
    return node.ctl_ok("attach", "r0", *way).strip()


def proxies_of(node):
    def is_proxy(pid):
        with contextlib.suppress(OSError):
            return b"nbdserver.tls_proxy" in Path(f"/proc/{pid}/cmdline").read_bytes()

    return list(filter(is_proxy, process_group_members(node.groups[-1])))


def read_large(device):
    with (
        open(os.open(device, os.O_RDONLY | os.O_DIRECT), "rb", buffering=0) as file,
        mmap.mmap(-1, LARGE_BYTES) as aligned,
    ):
        assert os.preadv(file.fileno(), [aligned], MIB) == LARGE_BYTES
        return bytes(aligned)


def assert_large_transfers_work(device, seed):
    data = random.Random(seed).randbytes(LARGE_BYTES)
    with open(device, "r+b") as file:
        file.seek(MIB)
        file.write(data)
        file.flush()
        os.fsync(file.fileno())
    assert read_large(device) == data
    return data


@pytest.mark.parametrize(
    ("way", "cache"), [(BY_FUSE, "direct"), (BY_FUSE, "writeback"), (BY_NBDFUSE, "direct")]
)
def test_no_request_passes_a_proxy_also_after_the_worker_has_died(way, cache):
    with pair(f'cache = "{cache}"') as nodes:
        nodes.start()
        primary, holder = wait_ready(*nodes)
        device = attach(holder, way)
        with DeviceWriter(device, 1) as writer:
            writer.wait_acknowledged(BLOCKS)
            proxies = proxies_of(primary)
            assert proxies, "those for NBD clients"
            for pid in proxies:
                os.kill(pid, signal.SIGSTOP)
            try:
                writer.wait_acknowledged()
                assert_large_transfers_work(device, 1)
            finally:
                for pid in proxies:
                    os.kill(pid, signal.SIGCONT)
            if cache == "direct":
                wait_for(lambda: primary.volume()["lane"]["carried"], DEADLINE_S, "the lane")
            primary.signal_worker(signal.SIGKILL)
            writer.wait_acknowledged(2 * BLOCKS)
        writer.ledger.judge_file(Path(device))


def test_a_holder_also_reads_a_snapshot():
    with pair() as nodes:
        nodes.start()
        primary, holder = wait_ready(*nodes)
        device = attach(holder)
        data = assert_large_transfers_work(device, 1)
        primary.ctl_ok("snapshot", "create", "r0", "before")
        assert_large_transfers_work(device, 2)
        snapshot = holder.ctl_ok("attach", "r0@before", *BY_FUSE).strip()
        assert read_large(snapshot) == data


def test_a_new_pin_applies_to_the_next_connection_and_unusable_files_do_not():
    with pair() as nodes:
        nodes.start()
        primary, holder = wait_ready(*nodes)
        me = holder.name
        ticket = acquire(holder)
        for pinned, is_admitted in ((primary.name, False), (me, True)):
            pin = fingerprint_of_pem((primary.tls_folder / f"{pinned}.crt").read_bytes())
            table = f"[peers.{me}]\n"
            text = primary.config_text().replace(table, f'{table}fingerprint = "{pin}"\n')
            primary.write_config(text)
            primary.ctl_ok("config", "reload")
            assert (reply_to(primary, me, me, ticket) is not None) == is_admitted
        primary.wait_logged(f"its certificate is not that of {me}")
        (primary.tls_folder / f"{primary.name}.key").write_text("")
        assert "ticket" in reply_to(primary, me, me, ticket)


@pytest.mark.parametrize("is_holder_old", [True, False])
def test_the_other_node_runs_release_0_5(is_holder_old):
    with pair() as nodes:
        old, new = nodes
        old.root = released_tree(RELEASE_0_5)
        nodes.start()
        primary, holder = (new, old) if is_holder_old else (old, new)
        if wait_ready(*nodes)[0] is not primary:
            primary.ctl_ok("switch", "r0")
            wait_ready(*nodes)
        assert is_running(old, RELEASE_0_5)
        device = attach(holder)
        with DeviceWriter(device, 1) as writer:
            assert_large_transfers_work(device, 1)
            for _ in range(2):
                holder.ctl_ok("switch", "r0")
                writer.wait_acknowledged(BLOCKS)
                wait_ready(*nodes)
            assert_large_transfers_work(device, 2)
        writer.ledger.judge_file(Path(device))
