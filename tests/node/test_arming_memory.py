"""A worker's arming reaches its successor unchanged."""

import os

from repl.core.model.failover import Arming, LogPosition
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
