"""Sampled content refuses another disk or an older image, and never the right disk."""

import contextlib
import itertools
import os
import random
import subprocess
from dataclasses import replace
from pathlib import Path

import pytest

from repl.core.model.outbox import Commit, MapName, MapPage
from repl.core.model.pins import Pins, Trust
from repl.disk.replica import open as opening
from repl.disk.replica.backing import Backing
from repl.disk.replica.block_identity import attachment_of
from repl.disk.replica.open import adopt_replica, open_replica
from repl.messages.errors import Refused
from tests.disk.replica.test_open import GENERATION
from tests.support.daemon import MIB
from tests.support.small_disk import loop_device_on, needs_loop

SIZE_BYTES = 16 * MIB


def new_pins():
    pins = Pins()
    pins.is_zeroes = lambda data, start, end: not any(data[start:end])
    return pins


class Replica:
    """Acts as the core does: an intent before each write, a sync before it is cleared."""

    def __init__(self, folder, path, peers=()):
        self.arguments = (str(folder), "r0", SIZE_BYTES, str(path), peers, lambda: 1)
        self.pins = new_pins()
        self.files = adopt_replica(*self.arguments, discard=False)
        self.numbers = itertools.count(1)
        self.commit(clean=False)
        self.commit(lineage=(replace(GENERATION, members=(1, 2) if peers else (1,)),))

    def commit(self, *, idle=False, **changes):
        intents = self.files.maps.intents
        pages = [MapPage(MapName.INTENTS, "", n, intents.page(n)) for n in intents.take_changed()]
        record = replace(self.files.metadata.record, **changes) if changes else None
        commit = Commit(next(self.numbers), record, pages, pins=self.pins.on_commit_begins())
        self.pins.on_commit_done(self.files.commit(commit, idle))

    def write(self, offset, data):
        if self.files.maps.intents.mark(offset, len(data)):
            self.commit()
        while not self.pins.admits(offset, len(data), data):
            self.commit()
        self.files.backing.pwrite(data, offset)
        self.pins.note(offset)

    def pin(self):
        self.pins.begin_round(lambda _start, _end: False)
        self.files.backing.sync()
        self.pins.end_round()
        self.commit()

    def mark_everything(self):
        self.files.maps.intents.mark_all()
        self.commit()

    def rest(self, offset=0, length=SIZE_BYTES):
        self.files.backing.sync()
        self.files.maps.intents.clear(offset, length)
        self.commit()

    def end(self, *, clean):
        if clean:
            self.commit(clean=True, idle=True)
        self.files.close()

    def start(self):
        self.files, self.pins = open_replica(*self.arguments), new_pins()
        self.commit(clean=False)

    def assert_refused(self):
        with pytest.raises(Refused) as caught:
            open_replica(*self.arguments).close()
        assert caught.value.code == "BACKING_FOREIGN"


def blank(path):
    path.touch()
    os.truncate(path, SIZE_BYTES)
    return path


def overwrite(path, offset, data):
    with path.open("r+b") as file:
        file.seek(offset)
        file.write(data)


def one_block(replica):
    replica.write(5 * MIB + 300 * 1024, b"x" * 4096)


def one_block_at_rest(replica):
    one_block(replica)
    replica.rest()


def one_block_then_zeroes(replica):
    one_block_at_rest(replica)
    for piece in range(40):
        replica.write(8 * MIB + piece * 65536, bytes(4096))
        replica.rest()


def everything(replica):
    replica.write(0, random.Random(1).randbytes(SIZE_BYTES))


@needs_loop
@pytest.mark.parametrize("clean", [True, False], ids=["stopped", "crashed"])
@pytest.mark.parametrize("other_holds", ["ext4", "zeroes"])
@pytest.mark.parametrize("use", [one_block, one_block_at_rest, one_block_then_zeroes, everything])
def test_another_device_without_a_serial_is_refused(tmp_path, monkeypatch, use, other_holds, clean):
    if clean or use in (one_block_at_rest, one_block_then_zeroes):
        # The content alone must tell, as if the other disk were in the same slot.
        monkeypatch.setattr(opening, "attachment_of", lambda path: "one slot")
    right, other, link = blank(tmp_path / "right"), blank(tmp_path / "other"), tmp_path / "disk"
    if other_holds == "ext4":
        subprocess.run(["mkfs.ext4", "-q", other], check=True)
    before = other.read_bytes()

    @contextlib.contextmanager
    def attached(image):
        with loop_device_on(image) as device:
            link.unlink(missing_ok=True)
            link.symlink_to(device)
            yield

    with attached(right):
        replica = Replica(tmp_path, link)
        use(replica)
        replica.end(clean=clean)
    with attached(other):
        replica.assert_refused()
    assert other.read_bytes() == before
    with attached(right):
        replica.start()
        replica.end(clean=True)
        assert replica.files.reports == []
        assert "BACKING_UNVERIFIED" not in dict(replica.files.warnings)


@needs_loop
def test_a_device_that_moved_during_a_crash_is_recognised_by_data_under_an_intent(tmp_path):
    right, link = blank(tmp_path / "right"), tmp_path / "disk"
    with loop_device_on(right) as device:
        link.symlink_to(device)
        replica = Replica(tmp_path, link)
        one_block(replica)
        replica.pin()
        replica.end(clean=False)
    (tmp_path / "moved").write_bytes(right.read_bytes())
    with loop_device_on(tmp_path / "moved") as device:
        link.unlink()
        link.symlink_to(device)
        replica.start()
        replica.end(clean=True)


@pytest.mark.parametrize("clean", [True, False], ids=["stopped", "crashed"])
@pytest.mark.parametrize("change", ["restored", "cut and regrown"])
def test_a_file_that_lost_its_last_writes_is_refused(tmp_path, change, clean):
    image = blank(tmp_path / "r0.img")
    replica = Replica(tmp_path, image)
    everything(replica)
    replica.rest()
    backup = image.read_bytes()
    (one_block if clean else one_block_at_rest)(replica)
    replica.end(clean=clean)
    if change == "restored":
        image.write_bytes(backup)
    else:
        os.truncate(image, 4 * MIB)
        os.truncate(image, SIZE_BYTES)
    replica.assert_refused()


@pytest.mark.parametrize("seed", range(4))
def test_no_power_loss_makes_the_right_disk_fail(tmp_path, monkeypatch, seed):
    monkeypatch.setattr(Backing, "write_tag", lambda *_: None)  # spreads the samples
    monkeypatch.setattr(os, "fdatasync", lambda fd: None)
    choice, image = random.Random(seed), blank(tmp_path / "r0.img")
    replica = Replica(tmp_path, image)
    unsynced = []
    for _ in range(150):
        step, offset = choice.random(), choice.randrange(SIZE_BYTES >> 18) << 18
        if step < 0.1:
            replica.pin()
            unsynced.clear()
        elif step < 0.6:
            old = bytearray(4096)
            replica.files.backing.preadv([old], offset)
            unsynced.append((offset, old))
            replica.write(offset, choice.choice((bytes(4096), choice.randbytes(4096))))
        elif step < 0.8:
            replica.rest(offset // MIB * MIB, min(6 * MIB, SIZE_BYTES - offset // MIB * MIB))
            unsynced.clear()
        else:
            replica.end(clean=step > 0.95)
            for at, old in reversed(unsynced):
                if step <= 0.95 and choice.random() < 0.5:
                    overwrite(image, at, old)
            unsynced.clear()
            replica.start()
    replica.end(clean=True)


def pinned_twice(replica):
    """Return the image from between two rounds of pinning."""
    replica.write(3 * MIB, b"a" * 4096)
    replica.pin()
    older = Path(replica.files.backing.path).read_bytes()
    replica.write(7 * MIB, b"b" * 4096)
    replica.pin()
    return older


def newest_pin_rewritten(replica):
    older = pinned_twice(replica)
    replica.write(7 * MIB, b"c" * 4096)
    return older


def all_pins_rewritten(replica):
    older = newest_pin_rewritten(replica)
    replica.write(3 * MIB, b"d" * 4096)
    return older


def only_sampled(replica):
    """No round has run, as after an adoption or an upgrade."""
    one_block_at_rest(replica)
    return bytes(SIZE_BYTES)


@pytest.mark.parametrize("peers", [(), ("beta",)], ids=["alone", "with-a-member"])
@pytest.mark.parametrize(
    ("use", "right", "older"),
    [
        (pinned_twice, Trust.PROVEN, Trust.REFUTED),
        (only_sampled, Trust.PROVEN, Trust.REFUTED),
        (newest_pin_rewritten, Trust.DATED, Trust.DATED),
        (all_pins_rewritten, Trust.UNPROVEN, Trust.UNPROVEN),
    ],
)
@pytest.mark.parametrize("found", ["right", "older", "blank"])
def test_a_crash_with_everything_marked_leaves_evidence(tmp_path, found, use, right, older, peers):
    image = blank(tmp_path / "r0.img")
    replica = Replica(tmp_path, image, peers)
    before = use(replica)
    replica.mark_everything()
    replica.end(clean=False)
    if found != "right":
        overwrite(image, 0, before if found == "older" else bytes(SIZE_BYTES))
    expected = {"right": right, "older": older, "blank": Trust.REFUTED}[found]
    if expected is Trust.REFUTED and not peers:
        replica.assert_refused()
    else:
        with contextlib.closing(open_replica(*replica.arguments)) as files:
            assert files.trust is expected


def test_a_refuted_backing_ends_its_whole_undo_version(tmp_path):
    image = blank(tmp_path / "r0.img")
    replica = Replica(tmp_path, image, ("beta",))
    replica.files.undo.bytes_max = MIB
    replica.files.undo.begin("full-resync")
    pinned_twice(replica)
    assert replica.files.undo.has_whole_version
    replica.mark_everything()
    replica.end(clean=False)
    overwrite(image, 0, bytes(SIZE_BYTES))
    with contextlib.closing(open_replica(*replica.arguments)) as files:
        assert files.trust is Trust.REFUTED and not files.undo.has_whole_version


def test_a_close_with_a_write_in_flight_does_not_clear_its_intent(tmp_path):
    replica = Replica(tmp_path, blank(tmp_path / "r0.img"))
    replica.write(0, b"first")
    replica.commit(clean=True, idle=False)
    replica.write(0, b"late")
    replica.files.close()
    replica.start()
    replica.end(clean=True)


def test_a_failed_disk_with_damage_opens_for_its_full_comparison(tmp_path):
    image = blank(tmp_path / "r0.img")
    replica = Replica(tmp_path, image)
    replica.commit(inconsistent=True, everything_suspect=True, digests_id=7)
    replica.end(clean=False)
    overwrite(image, 0, b"rot")
    replica.start()
    assert not replica.files.record.digests_id, "it may be another image"
    replica.commit(inconsistent=False, everything_suspect=False)
    replica.end(clean=True)
    replica.start()
    replica.end(clean=True)


def test_an_image_that_was_just_copied_is_synced_before_it_is_sampled(tmp_path, monkeypatch):
    image = blank(tmp_path / "r0.img")
    overwrite(image, 0, b"only in the page cache")
    synced = []
    monkeypatch.setattr(Backing, "sync", lambda backing: synced.append(backing))
    replica = Replica(tmp_path, image)
    replica.end(clean=False)
    if not synced:
        overwrite(image, 0, bytes(4096))  # what a power loss does
    replica.start()
    replica.end(clean=True)


@needs_loop
@pytest.mark.parametrize(
    ("before", "after", "elsewhere"),
    [
        ("00:05.0/virtio2/block/vdb", "00:05.0/virtio1/block/vda", "00:06.0/virtio2/block/vdb"),
        (
            "00:05.0/host2/target2:0:1/2:0:1:0/block/sdb",
            "00:05.0/host0/target0:0:1/0:0:1:0/block/sda",
            "00:05.0/host2/target2:0:2/2:0:2:0/block/sdb",
        ),
    ],
)
def test_renumbering_does_not_change_the_attachment(
    tmp_path, monkeypatch, before, after, elsewhere
):
    found = []
    with loop_device_on(blank(tmp_path / "image")) as device:
        number = os.stat(device).st_rdev
        link = tmp_path / f"{os.major(number)}:{os.minor(number)}"
        monkeypatch.setattr("repl.system.backing_layers.sysfs_folder", lambda _: str(link))
        for place in (before, after, elsewhere):
            link.unlink(missing_ok=True)
            link.symlink_to(tmp_path / place)
            found.append(attachment_of(device, str(tmp_path)))
    assert found[0] == found[1] != found[2]


def in_sectors(*numbers):
    """Return a block that has data in these sectors only."""
    return b"".join((b"x" if sector in numbers else b"\0") * 512 for sector in range(8))


@pytest.mark.parametrize(
    ("pinned", "writes", "is_blank_refused"),
    [
        ((0,), [(1,)], False),
        ((3,), [(0,)], False),
        ((0, 1), [(0,), (1,)], False),
        ((0, 3), [(0, 1), (0, 5)], True),
    ],
    ids=str,
)
def test_no_torn_write_makes_the_right_disk_look_blank(tmp_path, pinned, writes, is_blank_refused):
    image = blank(tmp_path / "r0.img")
    replica = Replica(tmp_path, image)
    replica.write(3 * MIB, in_sectors(*pinned))
    replica.pin()
    for sectors in writes:
        replica.write(3 * MIB, in_sectors(*sectors))
    replica.end(clean=False)
    # A power loss may leave any version of each sector.
    always_written = set(pinned).intersection(*writes)
    overwrite(image, 3 * MIB, in_sectors(*always_written))
    open_replica(*replica.arguments).close()
    if is_blank_refused:
        overwrite(image, 3 * MIB, bytes(4096))
        replica.assert_refused()


def test_a_commit_of_new_intents_alone_drops_the_samples_of_an_exempt_range(tmp_path):
    replica = Replica(tmp_path, blank(tmp_path / "disk"))
    one_block_at_rest(replica)
    assert replica.files.metadata.samples.pieces
    replica.files.exempt_from_samples([(0, SIZE_BYTES)])
    replica.write(2 * MIB, b"y" * 4096)
    assert not replica.files.metadata.samples.pieces
    replica.end(clean=False)


@pytest.mark.parametrize("length", [4096, 65536], ids=["pin", "piece"])
def test_a_misread_does_not_get_the_right_disk_refused(tmp_path, monkeypatch, length):
    replica, offset = Replica(tmp_path, blank(tmp_path / "disk")), 5 * MIB
    replica.write(offset, b"x" * 4096)
    preadv, misread = Backing.preadv, []

    def misread_once(backing, buffers, at):
        preadv(backing, buffers, at)
        if (at, len(buffers[0])) == (offset, length) and not misread:
            misread.append(at)
            buffers[0][:5] = b"wrong"

    monkeypatch.setattr(Backing, "preadv", misread_once)
    replica.pin()
    replica.rest()
    replica.end(clean=False)
    assert misread
    open_replica(*replica.arguments).close()


@needs_loop
def test_a_misread_that_stays_in_the_cache_is_not_pinned(tmp_path):
    image, offset = blank(tmp_path / "image"), 5 * MIB
    with loop_device_on(image) as device:
        replica = Replica(tmp_path, device)
        replica.write(3 * MIB, b"a" * 4096)
        replica.pin()
        replica.write(offset, b"x" * 4096)
        replica.files.backing.sync()
        replica.files.backing.forget_cached()
        overwrite(image, offset, b"wrong")
        replica.files.backing.preadv([bytearray(4096)], offset)
        overwrite(image, offset, b"xxxxx")
        replica.pin()
        replica.end(clean=False)
        open_replica(*replica.arguments).close()
