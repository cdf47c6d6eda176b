"""The page cache keeps a block that the disk has misread once, on real daemons."""

import mmap
import os

import pytest

from tests.e2e.verify.test_checked_reads import forget_cached, set_read_check
from tests.e2e.verify.test_damage import BLOCK, DATA, block_at, read, start_covered
from tests.e2e.verify.test_verify import UNSAMPLED
from tests.support.daemon import MIB
from tests.support.own_filesystem import OwnFilesystem
from tests.support.small_disk import needs_loop

pytestmark = [needs_loop, pytest.mark.slow]


def misread_into_cache(image, backing):
    """Return a mapping that keeps the wrong page cached, as writes to its folio would."""
    forget_cached(backing)
    with image.open("r+b") as file, mmap.mmap(file.fileno(), 0) as disk:
        at = disk.find(block_at(UNSAMPLED))
        disk[at : at + 3] = b"rot"
        with backing.open("rb") as cached:
            pages = mmap.mmap(cached.fileno(), 0, prot=mmap.PROT_READ)
        assert pages[UNSAMPLED : UNSAMPLED + 3] == b"rot"
        disk[at : at + BLOCK] = block_at(UNSAMPLED)
    return pages


@pytest.mark.parametrize("mode", ["heal", "strict"])
def test_a_read_gets_past_a_wrong_page_that_cannot_be_dropped(small_pair, monkeypatch, mode):
    monkeypatch.setenv("REPL_TEST_CACHE", "writeback")
    alpha, image = small_pair.alpha, small_pair.folder / "image"
    disk = OwnFilesystem.make(small_pair.folder / "disk", 64 * MIB, image)
    alpha.disk_folder = small_pair.mounts.enter_context(disk).mount
    set_read_check(small_pair, mode)
    start_covered(small_pair)
    with alpha.backing().open("rb") as file:
        os.fsync(file.fileno())
    with misread_into_cache(image, alpha.backing()):
        assert read(alpha, UNSAMPLED) == block_at(UNSAMPLED)
        assert read(alpha, 512, len(DATA) - 1024) == DATA[512:-512]
