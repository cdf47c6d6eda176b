"""A start tells damage in the sampled blocks from an older image, and stores what it has found."""

import contextlib
import errno
import os
import random
from dataclasses import replace

import pytest
from crc32c import crc32c

from repl.core.model.coverage import Coverage
from repl.core.model.outbox import Commit, MapName, MapPage
from repl.core.model.pins import Trust
from repl.disk.replica import digests, rot
from repl.disk.replica.backing import Backing
from repl.disk.replica.digests import stored_digests_of
from repl.disk.replica.metadata.format import Sample
from repl.disk.replica.open import open_replica
from repl.disk.replica.results_file import ResultsFile
from repl.disk.replica.rot_listing import list_damage
from repl.messages.errors import Refused
from tests.disk.replica.power_loss_folder import PowerLossFolder
from tests.disk.replica.test_samples import SIZE_BYTES, Replica, blank, overwrite
from tests.support.daemon import MIB

BLOCK = 4096
OLD, HOT, LAST = 3 * MIB, 5 * MIB, 9 * MIB


@pytest.fixture(autouse=True)
def no_syncs(request, monkeypatch):
    if "power" not in request.node.name:
        monkeypatch.setattr(os, "fdatasync", lambda _fd: None)


@pytest.fixture
def image(tmp_path):
    return blank(tmp_path / "r0.img")


def data(seed):
    return random.Random(seed).randbytes(BLOCK)


def block_of(image, offset):
    with image.open("rb") as file:
        return os.pread(file.fileno(), BLOCK, offset)


def flip(image, offset, bits=1):
    overwrite(image, offset, bytes([block_of(image, offset)[0] ^ bits]))


def write_and_rest(replica, *writes):
    for offset, content in writes:
        replica.write(offset, content)
        replica.pin()
        replica.rest()


def used(image, peers=()):
    """Return a replica on which OLD is outlived by a change of HOT, and LAST is not."""
    replica = Replica(image.parent, image, peers)
    replica.write(OLD + BLOCK, data(0))
    write_and_rest(replica, (OLD, data(1)), (HOT, data(2)), (HOT, data(3)), (LAST, data(4)))
    return replica


def damage_found(replica):
    with contextlib.closing(open_replica(*replica.arguments)) as files:
        assert files.trust is not Trust.REFUTED
        return files.damaged


def make_unreadable(monkeypatch, bad):
    real = Backing.preadv

    def preadv(backing, buffers, offset):
        if offset <= bad < offset + sum(map(len, buffers)):
            raise OSError(errno.EIO, "bad sector")
        return real(backing, buffers, offset)

    monkeypatch.setattr(Backing, "preadv", preadv)


@pytest.mark.parametrize("clean", [True, False], ids=["stopped", "crashed"])
@pytest.mark.parametrize(
    ("changes", "opens"),
    [
        ({0: 1}, True),
        ({SIZE_BYTES - 1: 0x80}, True),
        ({LAST + 77: 4}, True),
        ({LAST + BLOCK: 4}, True),
        ({OLD: 0xFF}, True),
        ({0: 1, OLD: 2, LAST: 4}, True),
        ({0: 1, OLD: 0xFF}, True),
        # An older image may look like each of these.
        ({LAST: 3}, False),
        ({HOT: 3}, False),
        ({HOT: 1, LAST: 1}, False),
        ({HOT: 1, OLD: 0xFF}, False),
        # So may another program's writes, or an older state directory.
        ({OLD: 0xFF, OLD + BLOCK: 0xFF}, False),
        ({0: 0xFF, OLD: 0xFF}, False),
    ],
    ids=str,
)
def test_only_damage_that_no_older_image_explains_is_listed(image, changes, opens, clean):
    replica = used(image)
    replica.end(clean=clean)
    blocks = {at - at % BLOCK for at in changes}
    right = {at: stored_digests_of(block_of(image, at)) for at in blocks}
    for offset, bits in changes.items():
        flip(image, offset, bits)
    if opens:
        assert damage_found(replica) == right
    else:
        replica.assert_refused()


@pytest.mark.parametrize(
    "later",
    [
        [],
        [(HOT, data(3))],
        [(MIB * number, bytes(BLOCK)) for number in range(10, 16)],
        [(OLD, data(1)), (HOT, data(3)), (LAST, data(4))],
    ],
    ids=["nothing", "the same data", "zeroes over zeroes", "all data again"],
)
@pytest.mark.parametrize("lost", [0, OLD + BLOCK, 7 * MIB])
def test_later_writes_that_change_nothing_do_not_hide_one_lost_write(image, lost, later):
    replica = used(image)
    older = image.read_bytes()
    write_and_rest(replica, (lost, data(5)), *later)
    replica.end(clean=True)
    overwrite(image, 0, older)
    replica.assert_refused()


def test_a_block_that_was_changed_and_changed_back_is_not_outlived(image):
    replica = used(image)
    replica.write(OLD, data(5))
    replica.write(HOT, data(6))
    replica.rest(HOT, MIB)
    older = image.read_bytes()
    replica.write(OLD, data(1))
    replica.end(clean=True)
    overwrite(image, 0, older)
    replica.assert_refused()


@pytest.mark.parametrize("seed", range(4))
def test_no_older_image_passes_for_damage(image, seed):
    choice, replica = random.Random(seed), Replica(image.parent, image)
    places = [0, BLOCK, MIB, OLD, OLD + BLOCK, OLD + 65536, HOT, LAST]
    content, history = dict.fromkeys(places, bytes(BLOCK)), []
    for step in range(30):
        offset, action = choice.choice(places), choice.random()
        if action < 0.6:
            history.append(dict(content))
            content[offset] = choice.choice((content[offset], data(step), data(step)))
            replica.write(offset, content[offset])
        elif action < 0.7:
            replica.pin()
        elif action < 0.9:
            replica.rest(offset // MIB * MIB, MIB)
        else:
            replica.end(clean=action > 0.95)
            replica.start()
    replica.end(clean=True)
    refusals = 0
    for older in history:
        for offset, block in older.items():
            overwrite(image, offset, block)
        try:
            assert damage_found(replica) == {}, "only an image that fits every sample may pass"
        except Refused:
            refusals += 1
    assert refusals


@pytest.mark.parametrize(
    ("bad", "offset", "bits", "opens"),
    [
        (OLD, LAST, 1, True),
        (LAST, OLD, 0xFF, True),
        (HOT, OLD, 0xFF, False),
        (LAST, HOT, 1, False),
    ],
)
def test_an_unreadable_sample_proves_nothing(image, monkeypatch, bad, offset, bits, opens):
    replica = used(image)
    replica.end(clean=True)
    make_unreadable(monkeypatch, bad)
    assert damage_found(replica) == {}
    flip(image, offset, bits)
    if opens:
        assert list(damage_found(replica)) == [offset]
    else:
        replica.assert_refused()


@pytest.mark.parametrize("is_tagged", [True, False])
@pytest.mark.parametrize(
    ("written", "opens"), [(data(1), True), (b"\1" + bytes(BLOCK - 1), False)], ids=["rot", "blank"]
)
def test_a_volume_with_one_block_of_data(image, monkeypatch, written, opens, is_tagged):
    if not is_tagged:
        monkeypatch.setattr(Backing, "write_tag", lambda *_: None)
    replica = Replica(image.parent, image)
    replica.write(OLD, written)
    replica.end(clean=True)
    flip(image, OLD)
    if opens:
        assert list(damage_found(replica)) == [OLD]
    else:
        replica.assert_refused()


def test_a_disk_that_nothing_identifies_is_refused(image, monkeypatch):
    monkeypatch.setattr(Backing, "write_tag", lambda *_: None)
    replica = Replica(image.parent, image)
    replica.end(clean=True)
    flip(image, 0)
    replica.assert_refused()


def test_a_flipped_pin_under_an_intent_is_damage_and_no_evidence(image):
    replica = used(image, ("beta",))
    replica.mark_everything()
    replica.end(clean=False)
    flip(image, LAST)
    with contextlib.closing(open_replica(*replica.arguments)) as files:
        assert (files.trust, list(files.damaged)) == (Trust.DATED, [LAST])


def test_a_sample_of_an_older_format_shows_only_a_flipped_bit():
    right = random.Random(1).randbytes(1 << 16)
    sample = Sample(MIB, crc32c(right))
    intact = rot.Reading(Sample(0, crc32c(b"x"), since=3, after=2), b"x")
    for at, bits in ((0, 1), (5000, 16), (65535, 128), (5000, 3)):
        found = bytearray(right)
        found[at] ^= bits
        start = at - at % BLOCK
        blocks = {MIB + start: stored_digests_of(right[start : start + BLOCK])}
        expected = None if bits == 3 else rot.Rot(blocks, is_recognised=True)
        assert rot.explain([rot.Reading(sample, bytes(found)), intact]) == expected


def test_a_checksum_that_only_resembles_a_flipped_bit_is_no_damage():
    found, resembled = data(1), bytearray(data(1))
    resembled[9] ^= 1
    sample = Sample(0, crc32c(resembled), stored_digests_of(data(2)).hex())
    assert rot.explain([rot.Reading(sample, found)]) is None


def test_no_power_loss_separates_found_damage_from_its_proof(tmp_path, monkeypatch):
    root = tmp_path / "site"
    root.mkdir()
    image = root / "r0.img"
    image.write_bytes(bytes(1 << 16))
    monkeypatch.setattr("tests.disk.replica.test_samples.SIZE_BYTES", 1 << 16)
    replica = Replica(root, image)
    replica.write(BLOCK, data(1))
    files = replica.files
    record = replace(files.metadata.record, clean=True).with_digests(7, 0)
    files.maps.uncovered.mark(BLOCK, BLOCK)
    page = MapPage(MapName.UNCOVERED, "", 0, files.maps.uncovered.page(0))
    files.commit(Commit(99, record, [page]), idle=True)
    files.close()
    flip(image, BLOCK)

    def start(folder):
        files = open_replica(str(folder), "r0", 0, str(folder / "r0.img"), (), lambda: 1)
        with contextlib.closing(files):
            list_damage(files, "r0", 1000)
        return files

    folder = PowerLossFolder(root)
    with monkeypatch.context() as recording:
        folder.install(recording)
        recording.setattr(ResultsFile, "store", lambda *_: None)  # the last step
        start(root)
    for name in ("fsync", "fdatasync"):
        monkeypatch.setattr(os, name, lambda _fd: None)
    for left in (*folder.cuts(tmp_path / "cuts"), *folder.cuts_at_the_end(tmp_path / "cuts")):
        files = start(left)
        damage = ResultsFile(str(left), 1).load()[0].damage_of(1)
        assert (damage.ranges, damage.found_bytes) == (((BLOCK, 2 * BLOCK, BLOCK),), BLOCK)
        file = digests.in_state_dir(str(left), "r0")
        assert file.open(7, files.record.digests_serial)
        files.maps.uncovered.clear(BLOCK, BLOCK)
        cover = Coverage(files.maps.uncovered, files.maps.tabled, 7).cover(0, 1 << 16)
        assert file.expected(cover).damaged(image.read_bytes()) == [(BLOCK, BLOCK)]
