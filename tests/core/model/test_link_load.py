"""The core sizes its own work by the reported send windows."""

from __future__ import annotations

import pytest

from repl.core.model.link_load import SMALL_READS_MAX, LinkLoad
from repl.core.wire import PAYLOAD_BYTES_MAX

KIB = 1 << 10


def test_without_a_report_nothing_is_limited() -> None:
    load = LinkLoad()
    assert load.piece_bytes("beta") == PAYLOAD_BYTES_MAX
    assert load.takes_read("beta", 1000)
    assert load.ask()


@pytest.mark.parametrize(
    ("window_kib", "piece_kib"), [(20, 16), (63, 16), (64, 32), (140, 64), (512, 256), (65536, 256)]
)
def test_a_piece_is_about_half_of_the_window(window_kib: int, piece_kib: int) -> None:
    load = LinkLoad()
    load.set_window("beta", window_kib * KIB, 0)
    assert load.piece_bytes("beta") == piece_kib * KIB


def test_a_resync_on_a_slow_link_asks_for_few_chunks_ahead() -> None:
    load = LinkLoad()
    load.set_window("beta", 20 * KIB, 0)
    assert load.takes_read("beta", SMALL_READS_MAX - 1)
    assert not load.takes_read("beta", SMALL_READS_MAX)


def test_a_link_is_flooded_only_while_it_is_far_behind() -> None:
    load = LinkLoad()
    load.set_window("gamma", 20 * KIB, -4096 * KIB)
    assert load.flooded == {"gamma"}
    load.set_window("gamma", 20 * KIB, -1024 * KIB)
    assert not load.flooded
