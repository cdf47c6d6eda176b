"""The page cache keeps a block that the disk has misread once, on real daemons."""

import mmap
import os
import shutil

import pytest

from tests.e2e.snapshots import steps
from tests.e2e.verify.test_checked_reads import forget_cached, set_read_check
from tests.e2e.verify.test_damage import BLOCK, DATA, block_at, block_of, read, start_covered, write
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


def start_and_misread(pair, monkeypatch, mode="heal"):
    monkeypatch.setenv("REPL_TEST_CACHE", "writeback")
    alpha, image = pair.alpha, pair.folder / "image"
    disk = OwnFilesystem.make(pair.folder / "disk", 64 * MIB, image)
    alpha.disk_folder = pair.mounts.enter_context(disk).mount
    set_read_check(pair, mode)
    start_covered(pair)
    with alpha.backing().open("rb") as file:
        os.fsync(file.fileno())
    return misread_into_cache(image, alpha.backing())


def rebuild_beta(pair):
    pair.beta.stop()
    shutil.rmtree(pair.beta.state_dir)
    pair.beta.backing().unlink()
    pair.beta.start()
    pair.wait_in_sync()


@pytest.mark.parametrize("mode", ["heal", "strict"])
def test_a_read_gets_past_a_wrong_page_that_cannot_be_dropped(small_pair, monkeypatch, mode):
    with start_and_misread(small_pair, monkeypatch, mode):
        assert read(small_pair.alpha, UNSAMPLED) == block_at(UNSAMPLED)
        assert read(small_pair.alpha, 512, len(DATA) - 1024) == DATA[512:-512]


def test_a_partial_write_keeps_nothing_of_a_wrong_page_that_a_read_has_met(small_pair, monkeypatch):
    alpha, good = small_pair.alpha, block_at(UNSAMPLED)
    with start_and_misread(small_pair, monkeypatch):
        assert read(alpha, UNSAMPLED) == good
        write(alpha, UNSAMPLED + BLOCK - 3, b"new")
    assert read(alpha, UNSAMPLED) == good[:-3] + b"new"
    small_pair.assert_copies_equal()


@pytest.mark.parametrize("reader", ["snapshot", "save", "resync"])
def test_a_partial_write_keeps_nothing_of_a_wrong_page_that_the_node_has_met(
    small_pair, monkeypatch, reader
):
    alpha, good = small_pair.alpha, block_at(UNSAMPLED)
    start_and_misread(small_pair, monkeypatch).close()
    if reader == "resync":
        rebuild_beta(small_pair)
    else:
        steps.create(alpha, "old")
    if reader == "snapshot":
        steps.read(alpha, "r0@old")
    write(alpha, UNSAMPLED + BLOCK - 3, b"new")
    assert read(alpha, UNSAMPLED) == good[:-3] + b"new"


def test_a_wrong_page_beside_a_write_does_not_get_the_backing_refused(small_pair, monkeypatch):
    alpha = small_pair.alpha
    start_and_misread(small_pair, monkeypatch).close()
    write(alpha, UNSAMPLED + BLOCK, b"x" * BLOCK)
    alpha.stop()
    forget_cached(alpha.backing())
    alpha.start()
    small_pair.wait_in_sync()
    assert "BACKING_FOREIGN" not in alpha.log_text()


def test_a_resync_gets_past_a_wrong_page_that_cannot_be_dropped(small_pair, monkeypatch):
    with start_and_misread(small_pair, monkeypatch):
        rebuild_beta(small_pair)
    assert block_of(small_pair.beta, UNSAMPLED) == block_at(UNSAMPLED)


def test_a_snapshot_reads_past_a_wrong_page_that_cannot_be_dropped(small_pair, monkeypatch):
    with start_and_misread(small_pair, monkeypatch):
        small_pair.beta.stop()
        steps.create(small_pair.alpha, "old")
        assert steps.read(small_pair.alpha, "r0@old")[: len(DATA)] == DATA


def test_a_snapshot_saves_the_disks_block_and_not_a_wrong_page(small_pair, monkeypatch):
    alpha = small_pair.alpha
    with start_and_misread(small_pair, monkeypatch):
        small_pair.beta.stop()
        steps.create(alpha, "old")
        steps.write(alpha, (UNSAMPLED, BLOCK))
    assert steps.read(alpha, "r0@old")[: len(DATA)] == DATA
