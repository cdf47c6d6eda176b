"""A volume whose peer is taken out of its configuration for a while, and put back."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import pytest

from tests.support.daemon import MIB, Node, VolumeSpec
from tests.support.libnbd import load
from tests.support.pair import Pair

BLOCK = 4096


@pytest.fixture
def tiny_pair() -> Iterator[Pair]:
    with Pair.make((VolumeSpec("r0", 16 * MIB),)) as pair:
        pair.start_in_sync(primary=pair.alpha)
        yield pair


def write(node: Node, offset: int, fill: bytes) -> None:
    handle = load().NBD()
    handle.connect_uri(node.uri())
    handle.pwrite(fill * BLOCK, offset)
    handle.flush()
    handle.shutdown()


def left_alone(pair: Pair) -> list[str]:
    pair.beta.kill()
    write(pair.alpha, BLOCK, b"b")
    pair.alpha.stop()
    return []


def holding_the_release(pair: Pair) -> list[str]:
    pair.alpha.ctl_ok("demote", "r0")
    pair.beta.promote()
    pair.wait_in_sync()
    assert [pair.beta.stop(), pair.alpha.stop()] == [0, 0]
    return []


def vouched_for(pair: Pair) -> list[str]:
    pair.alpha.kill()
    pair.beta.kill()
    return ["--peer-dead", "beta"]


def with_loss_of_data(pair: Pair) -> list[str]:
    pair.alpha.kill()
    pair.beta.kill()
    return ["--lose-data", "r0"]


def assert_nothing_is_missed(pair: Pair, options: list[str], fill: bytes) -> None:
    """Promote alpha without its peer, write, and give it the peer back. Both are down at first."""
    alpha = pair.alpha
    peer, alpha.peer = alpha.peer, None
    alpha.write_config()
    alpha.start()
    if "--peer-dead" in options:
        alpha.wait_volume(lambda v: "--peer-dead beta" in v["next"], "asks for a word about beta")
    alpha.promote("r0", *options)
    write(alpha, MIB, fill)
    alpha.stop()
    alpha.peer = peer
    alpha.write_config()
    pair.start()
    pair.wait_in_sync()
    pair.assert_copies_equal()


@pytest.mark.parametrize(
    "partings",
    [
        pytest.param([vouched_for], id="vouched_for"),
        pytest.param(
            [with_loss_of_data, left_alone, holding_the_release],
            id="others",
            marks=pytest.mark.slow,
        ),
    ],
)
def test_peer_that_was_not_configured_for_a_while_misses_nothing(
    tiny_pair: Pair, partings: list[Callable[[Pair], list[str]]]
) -> None:
    for number, parted in enumerate(partings):
        print(parted.__name__)
        if number:
            tiny_pair.alpha.promote()
            tiny_pair.wait_in_sync()
        assert_nothing_is_missed(tiny_pair, parted(tiny_pair), b"%d" % number)
