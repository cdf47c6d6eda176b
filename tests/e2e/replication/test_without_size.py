"""A volume without `size` takes that of the smaller backing at the first contact."""

import subprocess

import pytest

from tests.e2e.conftest import SMALL_BYTES
from tests.e2e.disks.test_wrong_disk import image_of, plug_in, start_on_devices
from tests.e2e.growth.test_grow import GROWN_BYTES, append_old_bytes, connect, stored_size
from tests.support.daemon import MIB
from tests.support.small_disk import needs_loop

pytestmark = needs_loop
slow = pytest.mark.slow


def without_size(pair):
    for node in pair.nodes:
        node.write_config(node.config_text().replace(f"size = {SMALL_BYTES}\n", ""))


@pytest.mark.slow
@pytest.mark.parametrize(
    "sizes",
    [(20 * MIB, SMALL_BYTES + 1536), (SMALL_BYTES, 20 * MIB)],
    ids=["adopted-is-larger", "adopted-is-smaller"],
)
@pytest.mark.covers("field/no-size")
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
@pytest.mark.parametrize("content", ["filesystem", "unknown", "written"])
def test_without_a_size_a_smaller_peer_cuts_off_no_data(small_pair, content):
    pair, (alpha, beta) = small_pair, small_pair.nodes
    without_size(pair)
    image = image_of(alpha.backing(), GROWN_BYTES)
    if content == "filesystem":
        subprocess.run(["mkfs.ext4", "-q", image], check=True)
    elif content == "unknown":
        append_old_bytes(image)
    plug_in(pair, beta, image_of(beta.folder / "image", SMALL_BYTES))
    pair.start()
    for node in pair.nodes:
        node.wait_closed()
    alpha.ctl_ok("volume", "adopt", "r0")
    if content == "written":
        alpha.promote("r0", "--peer-dead", "beta")
        connect(alpha).pwrite(b"last", GROWN_BYTES - 4)
    before = image.read_bytes()
    beta.ctl_ok("volume", "adopt", "r0", "--discard", "--confirm", "r0")
    refuser = beta if content == "written" else alpha
    found = refuser.wait_volume(lambda v: (v.get("growth") or {}).get("problem"), "refuses")
    assert found["growth"]["problem"]["code"] == "GROW_NO_ROOM"
    assert (stored_size(alpha), image.read_bytes()) == (GROWN_BYTES, before)
