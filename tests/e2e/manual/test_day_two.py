"""A mounted filesystem under the ledger goes through a reload, a grow, a verify and a new CA."""

import contextlib
import json
import os
import random
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.attached import attaching_pair, mount_point
from tests.support.certificates import make_certificates
from tests.support.daemon import MIB, wait_for
from tests.support.ledger import Ledger

#: XFS, because growing a mounted ext4 needs CAP_SYS_RESOURCE. The smallest XFS has 300 MiB.
SIZE_BYTES = 320 * MIB
BLOCKS = 4096


@contextlib.contextmanager
def written(path, ledger):
    """Write synced blocks into a file during the block. Yield a function that waits for more."""
    stop, choose = threading.Event(), random.Random(ledger.seed)

    def write(fd):
        while not stop.is_set():
            first = choose.randrange(BLOCKS - 8)
            version = ledger.begin(first, choose.randint(1, 8))
            os.pwrite(fd, ledger.payload(version), first * ledger.block_bytes)
            os.fdatasync(fd)
            ledger.acknowledge(version)

    def wait_for_more():
        goal = ledger.last_version + 20
        wait_for(lambda: ledger.last_version >= goal or writer.done(), what="more writes")
        assert not writer.done(), writer.exception()

    with path.open("wb") as file, ThreadPoolExecutor(1) as threads:
        file.truncate(BLOCKS * ledger.block_bytes)
        writer = threads.submit(write, file.fileno())
        try:
            yield wait_for_more
        finally:
            stop.set()
    writer.result()


def ask(node, *arguments):
    return json.loads(node.ctl_ok("--json", *arguments))


def certificates(pair):
    return {each["fingerprint"] for node in pair.nodes for each in node.status()["certificates"]}


def troubles(pair):
    """Return the warnings and errors among both nodes' events."""
    lines = [(node.state_dir / "events.ndjson").read_text().splitlines() for node in pair.nodes]
    events = [json.loads(line) for of_node in lines for line in of_node]
    return [event for event in events if event["severity"] in ("warning", "error")]


@pytest.mark.slow
def test_mounted_filesystem_notices_no_operation(tmp_path):
    pki, ledger = make_certificates(tmp_path / "pki", "alpha", "beta"), Ledger(BLOCKS, seed=3)
    with attaching_pair(SIZE_BYTES) as pair:
        alpha, beta = pair.nodes
        for node in pair.nodes:
            node.tls_folder = pki
            node.write_config()
        pair.start_in_sync(primary=alpha)
        folder = mount_point(alpha)
        alpha.ctl_ok("mount", "r0", str(folder), "--mkfs", "xfs")
        old_certificates, old_troubles = certificates(pair), troubles(pair)
        workers = [node.worker_pid() for node in pair.nodes]

        with written(folder / "ledger", ledger) as wait_for_more:
            wait_for_more()
            for node in pair.nodes:
                node.timeouts = {"peer_timeout_s": 20}
                node.write_config()
                assert ask(node, "config", "reload")["changes"]
                wait_for_more()

            ask(beta, "volume", "grow", "r0", "1G")
            found = os.statvfs(folder)
            assert found.f_blocks * found.f_frsize > 900 * MIB
            wait_for_more()

            assert ask(alpha, "verify", "r0")["differing_bytes"] == 0
            wait_for_more()

            for step in (["rotate", pki], ["renew", pki], ["rotate", pki, "--finish"]):
                alpha.ctl_ok("tls", *map(str, step))
                for node in pair.nodes:
                    ask(node, "config", "reload")
                    wait_for_more()

        assert troubles(pair) == old_troubles
        assert [node.worker_pid() for node in pair.nodes] == workers
        assert not certificates(pair) & old_certificates

        # The new certificates count only at a new connection.
        beta.ctl_ok("disconnect", "r0")
        beta.ctl_ok("connect", "r0")
        pair.wait_in_sync()
        alpha.ctl_ok("umount", str(folder), "--demote")
        beta.ctl_ok("mount", "r0", str(mount_point(beta)), "--promote")
        ledger.judge_file(mount_point(beta) / "ledger")
        beta.ctl_ok("umount", str(mount_point(beta)))
        pair.assert_copies_equal()
