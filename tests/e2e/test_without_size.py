"""A volume without `size` takes that of the smaller backing at the first contact."""

import subprocess

import pytest

from tests.e2e.conftest import SMALL_BYTES
from tests.e2e.test_grow import GROWN_BYTES, connect, stored_size
from tests.e2e.test_wrong_disk import image_of, plug_in, start_on_devices
from tests.support.daemon import MIB
from tests.support.small_disk import needs_loop

pytestmark = needs_loop
slow = pytest.mark.slow


def without_size(pair):
    for node in pair.nodes:
        node.write_config(node.config_text().replace(f"size = {SMALL_BYTES}\n", ""))


@pytest.mark.parametrize(
    "sizes",
    [(20 * MIB, SMALL_BYTES + 1536), pytest.param((SMALL_BYTES, 20 * MIB), marks=slow)],
    ids=["adopted-is-larger", "adopted-is-smaller"],
)
def test_without_a_size_the_smaller_backing_decides_for_good(small_pair, sizes):
    pair = small_pair
    without_size(pair)
    start_on_devices(pair, sizes)
    assert [node.volume()["size_bytes"] for node in pair.nodes] == [SMALL_BYTES] * 2
    pair.beta.kill()
    pair.beta.start()
    pair.wait_in_sync()
    assert connect(pair.alpha).get_size() == stored_size(pair.beta) == SMALL_BYTES


@slow
def test_without_a_size_a_smaller_peer_does_not_cut_off_a_filesystem(small_pair):
    pair, (alpha, beta) = small_pair, small_pair.nodes
    without_size(pair)
    subprocess.run(["mkfs.ext4", "-q", image_of(alpha.backing(), GROWN_BYTES)], check=True)
    plug_in(pair, beta, image_of(beta.folder / "image", SMALL_BYTES))
    pair.start()
    for node in pair.nodes:
        node.wait_closed()
    alpha.ctl_ok("volume", "adopt", "r0")
    beta.ctl_ok("volume", "adopt", "r0", "--discard", "--confirm", "r0")
    found = alpha.wait_volume(lambda v: (v.get("growth") or {}).get("problem"), "cannot shrink")
    assert found["size_bytes"] == GROWN_BYTES
