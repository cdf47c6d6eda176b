"""Silent damage on real daemons: it is named, healed, and kept from clients and resyncs."""

from __future__ import annotations

import errno
import random

import nbd
import pytest

from tests.e2e.test_verify import damage, start_filled, verify
from tests.support.daemon import MIB

BLOCK = 4096
#: No write begins here, so damage does not make the next start refuse the backing.
UNSAMPLED = 7 * MIB + (128 << 10)


def block_of(node, offset):
    with node.backing().open("rb") as image:
        image.seek(offset)
        return image.read(BLOCK)


def start_covered(pair):
    start_filled(pair)
    verify(pair.alpha)
    for node in pair.nodes:
        node.wait_volume(lambda v: v["digests"]["covered_share"] == 1, "is covered")


def test_damage_on_both_nodes_is_named_and_healed(small_pair):
    alpha, beta = small_pair.nodes
    start_covered(small_pair)
    before = alpha.backing().read_bytes()
    blocks = random.Random(1).sample(range(0, 12 * MIB, 2 * BLOCK), 100)
    where = {offset: (alpha, beta)[index % 2] for index, offset in enumerate(blocks)}
    for offset, node in where.items():
        damage(node, offset + 100)
    found = verify(beta, exit_status=10)
    named = {each["offset"]: each["damaged_on"] for each in found["ranges"]}
    assert named == {offset: node.name for offset, node in where.items()}
    client = nbd.NBD()
    client.connect_uri(alpha.uri())
    assert client.pread(12 * MIB, 0) == before[: 12 * MIB]
    client.shutdown()
    assert alpha.backing().read_bytes() != before
    assert not verify(alpha, "--heal")["ranges"]
    assert alpha.backing().read_bytes() == before == beta.backing().read_bytes()


def test_a_resync_heals_its_source_and_leaves_lost_blocks_out(small_pair):
    alpha, beta = small_pair.nodes
    start_covered(small_pair)
    healed, lost = UNSAMPLED, UNSAMPLED + 2 * BLOCK
    good = block_of(alpha, healed)
    damage(alpha, healed)
    damage(alpha, lost)
    damage(beta, lost, b"other")
    assert len(verify(alpha, "--alone", exit_status=10)["ranges"]) == 2
    beta.ctl_ok("resync", "r0", "--full", "--from", "alpha")
    alpha.wait_volume(lambda v: v["verify"]["lost_bytes"] == BLOCK, "lists the loss")
    small_pair.wait_in_sync()
    assert block_of(alpha, healed) == block_of(beta, healed) == good
    assert block_of(beta, lost).startswith(b"other")
    client = nbd.NBD()
    client.connect_uri(alpha.uri())
    with pytest.raises(nbd.Error) as failure:
        client.pread(BLOCK, lost)
    assert failure.value.errnum == errno.EIO
    client.pwrite(good, lost)
    assert client.pread(BLOCK, lost) == good
    client.shutdown()
    verify(alpha)
