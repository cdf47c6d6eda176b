"""A worker's arming reaches its successor unchanged."""

import os
import struct
import tempfile

import pytest

from repl.core.model.failover import PACEMAKER, Arming, FailoverPolicy, LogPosition
from repl.node import arming_memory


def test_last_arming_is_loaded_with_or_without_a_position():
    fd = arming_memory.create()
    try:
        assert arming_memory.load(fd) is None
        position = LogPosition((1 << 64) - 1, 0, 3, 4, 5)
        for arming in (Arming(1, True, 2, False, position), Arming(1, False, 2, True)):
            arming_memory.store(fd, arming)
            assert arming_memory.load(fd) == arming
    finally:
        os.close(fd)


ETCD = FailoverPolicy("etcd", "voters")
ARMING = Arming(1, True, 2, False, LogPosition(1, 2, 3, 4, 5), alive_s=7.5, fingerprint=9)


@pytest.mark.parametrize(
    ("policies", "boot_id", "is_kept"),
    [
        ([ETCD], "boot", True),
        ([ETCD], "another boot", False),
        ([ETCD], "", False),
        ([FailoverPolicy("etcd", "other voters")], "boot", False),
        ([FailoverPolicy(PACEMAKER, PACEMAKER), ETCD], "boot", False),
        ([FailoverPolicy(), ETCD], "boot", False),
    ],
)
def test_later_daemon_inherits_only_in_the_same_boot_with_the_same_etcd(policies, boot_id, is_kept):
    with tempfile.TemporaryDirectory(dir="/dev/shm") as run_dir:
        arming_memory.KeptArming(run_dir, "r0", ETCD, "boot").store(ARMING)
        *_, last = [arming_memory.KeptArming(run_dir, "r0", each, boot_id) for each in policies]
        assert last.load() == (ARMING._replace(is_armed=False) if is_kept else None)


def test_memory_of_an_older_worker_is_read():
    with open(arming_memory.create(), "rb") as memory:
        os.pwrite(memory.fileno(), struct.pack("=Q?Q?5Q", 1, True, 2, False, 1, 2, 3, 4, 5), 0)
        assert arming_memory.load(memory.fileno()) == Arming(*ARMING[:5])
