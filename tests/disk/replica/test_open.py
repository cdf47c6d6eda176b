"""Every combination of metadata and backing: what is opened, what is made, what is refused."""

from __future__ import annotations

import itertools
import os
import stat
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

import pytest

from nbdserver.linux import fallocate
from repl.core.model.lineage import Generation, Origin
from repl.core.model.outbox import Commit, MapName, MapPage
from repl.disk.replica import open as opening
from repl.disk.replica.backing import TAG_ATTRIBUTE, Backing
from repl.disk.replica.metadata import file as metafile
from repl.disk.replica.metadata.commit import Metadata
from repl.disk.replica.open import ReplicaFiles, adopt_replica, open_replica
from repl.messages.errors import PermissionRefused, Refused, ReplError

SIZE_BYTES = 8 << 20
GENERATION = Generation(1, 5, 1, (1,), True, Origin.ADOPTED, 0)


@dataclass
class Site:
    """One node's folders, and what is open in them."""

    root: Path
    numbers: Iterator[int] = field(default_factory=lambda: itertools.count(100))
    stores: list[ReplicaFiles] = field(default_factory=list)
    size_bytes: int = SIZE_BYTES
    peers: tuple[str, ...] = ("beta",)

    @property
    def state_dir(self) -> str:
        return str(self.root / "state")

    @property
    def meta(self) -> Path:
        return self.root / "state" / "volumes" / "r0.meta"

    @property
    def image(self) -> Path:
        return self.root / "disk" / "r0.img"

    def open(self) -> ReplicaFiles:
        return self._kept(
            open_replica(
                self.state_dir, "r0", self.size_bytes, str(self.image), self.peers, self._id
            )
        )

    def adopt(self, *, discard: bool) -> ReplicaFiles:
        return self._kept(
            adopt_replica(
                self.state_dir,
                "r0",
                self.size_bytes,
                str(self.image),
                self.peers,
                self._id,
                discard=discard,
            )
        )

    def _id(self) -> int:
        return next(self.numbers)

    def _kept(self, files: ReplicaFiles) -> ReplicaFiles:
        self.stores.append(files)
        return files

    def close(self) -> None:
        while self.stores:
            self.stores.pop().close()

    def refusal(self, call: Callable[[], ReplicaFiles]) -> ReplError:
        """The refusal of a call that may leave nothing behind: no file, no lock, no descriptor."""
        files, descriptors = self.files(), len(os.listdir("/proc/self/fd"))
        with pytest.raises(ReplError) as caught:
            call()
        assert self.files() == files
        assert len(os.listdir("/proc/self/fd")) <= descriptors
        assert caught.value.next_step
        return caught.value

    def files(self) -> dict[str, int]:
        found = [path for path in self.root.rglob("*") if path.is_file()]
        return {str(path): path.stat().st_size for path in found}

    def use(self) -> None:
        """Open, make a first generation as the core does, write something, and close."""
        files = self.open()
        record = replace(files.record, lineage=(GENERATION,), known_zeroes=False)
        files.metadata.carry_out(files.metadata.prepare(Commit(1, record)))
        files.backing.pwritev([b"data"], 4096)
        files.backing.sync()
        self.close()


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    made = Site(tmp_path)
    (tmp_path / "state").mkdir()
    made.image.parent.mkdir()
    yield made
    made.close()


def test_a_new_volume_gets_metadata_and_a_sparse_backing(site: Site) -> None:
    files = site.open()
    assert files.record.fresh
    assert files.record.known_zeroes
    assert [peer.name for peer in files.record.peers] == ["beta"]
    assert files.reports == []
    status = site.image.stat()
    assert (status.st_size, status.st_blocks) == (SIZE_BYTES, 0)
    assert stat.S_IMODE(site.meta.stat().st_mode) == 0o600
    assert stat.S_IMODE(status.st_mode) == 0o600
    assert sorted(os.listdir(site.meta.parent)) == ["r0.meta"]


def test_a_closed_volume_opens_again_as_it_was(site: Site) -> None:
    node_id = site.open().record.node_id
    site.close()
    site.use()
    files = site.open()
    assert files.record.node_id == node_id
    assert files.record.lineage == (GENERATION,)
    assert not files.record.known_zeroes
    buffer = bytearray(4)
    files.backing.preadv([buffer], 4096)
    assert buffer == b"data"


def test_a_second_opening_is_refused_while_the_first_lasts(site: Site) -> None:
    site.open()
    assert site.refusal(site.open).code == "BACKING_IN_USE"
    assert site.refusal(lambda: site.adopt(discard=True)).code == "BACKING_IN_USE"


def test_metadata_without_its_backing_is_refused_and_nothing_is_made(site: Site) -> None:
    site.use()
    site.image.unlink()
    assert site.refusal(site.open).code == "BACKING_MISSING"
    site.image.parent.rmdir()
    assert site.refusal(site.open).code == "BACKING_MISSING"


@pytest.mark.parametrize("size_bytes", [0, 4096, SIZE_BYTES - 1])
def test_a_backing_that_is_too_small_is_refused(site: Site, size_bytes: int) -> None:
    site.use()
    os.truncate(site.image, size_bytes)
    assert site.refusal(site.open).code == "BACKING_SIZE"


@pytest.mark.parametrize("adopted", [False, True])
def test_a_larger_file_serves_at_the_volumes_size_and_keeps_its_tail(site: Site, adopted: bool):
    if not adopted:
        site.use()
    with site.image.open("ab") as image:
        image.truncate(SIZE_BYTES + 4096)
        image.write(b"tail" * 1000)
    files = site.adopt(discard=False) if adopted else site.open()
    assert ("BACKING_LARGER" in dict(files.warnings)) == adopted
    backing = files.backing
    assert backing.size_bytes == SIZE_BYTES
    assert backing.zeroes_fast()
    backing.punch(0, SIZE_BYTES)
    assert backing.next_data(0) is None
    backing.pwrite(b"last", SIZE_BYTES - 4)
    assert backing.next_data(SIZE_BYTES - 4096) == (SIZE_BYTES - 4096, SIZE_BYTES)
    backing.sync()
    assert site.image.read_bytes()[SIZE_BYTES + 4096 :] == b"tail" * 1000


@pytest.mark.parametrize("discard", [None, True])
@pytest.mark.parametrize("name", ["sbd1", "disk/by-id/mistyped"])
def test_no_file_is_made_in_dev(site: Site, name: str, discard: bool | None) -> None:
    path = Path(f"/dev/{name}-{os.getpid()}")
    arguments = (site.state_dir, "r0", SIZE_BYTES, str(path), (), lambda: 1)
    call = partial(adopt_replica, discard=True) if discard else open_replica
    try:
        refusal = site.refusal(lambda: call(*arguments))
        assert refusal.code == "BACKING_UNREADABLE" and str(path) in refusal.what + refusal.why
        assert not path.exists()
    finally:
        path.unlink(missing_ok=True)


def test_a_file_made_anew_in_the_backings_place_is_refused(site: Site) -> None:
    site.use()
    site.image.unlink()
    site.image.touch()
    os.truncate(site.image, SIZE_BYTES)
    assert site.refusal(site.open).code == "BACKING_FOREIGN"


@pytest.mark.covers("drbd/rename")
def test_another_volumes_backing_is_refused(site: Site) -> None:
    site.use()
    os.setxattr(site.image, TAG_ATTRIBUTE, b"feed")
    refusal = site.refusal(site.open)
    assert refusal.code == "BACKING_FOREIGN"
    assert "feed" in refusal.why


def test_a_backing_moved_with_its_attribute_is_recognised_and_remembered(site: Site) -> None:
    site.use()
    tag = os.getxattr(site.image, TAG_ATTRIBUTE)
    moved = site.image.with_name("moved")
    moved.write_bytes(site.image.read_bytes())
    os.setxattr(moved, TAG_ATTRIBUTE, tag)
    os.replace(moved, site.image)
    files = site.open()
    assert files.metadata.stamp.inode == site.image.stat().st_ino
    assert files.metadata.stamp.tag == tag.decode()


@pytest.mark.covers("drbd/pre-existing-data", "hazards/metadata-lost")
@pytest.mark.parametrize("content", ["data", "hole", "empty"])
def test_a_backing_without_metadata_is_unknown_whatever_it_holds(site: Site, content: str) -> None:
    site.image.write_bytes(b"precious" if content == "data" else b"")
    if content != "empty":
        os.truncate(site.image, SIZE_BYTES)
    refusal = site.refusal(site.open)
    assert refusal.code == "BACKING_UNKNOWN"
    assert "replctl volume adopt r0" in refusal.next_step
    assert "--discard" in refusal.next_step


@pytest.mark.parametrize("factor", [0, 0.5, 1, 2])
def test_the_stored_size_wins_over_the_configured_one(site: Site, factor: float) -> None:
    site.use()
    stored_bytes, site.size_bytes = site.size_bytes, int(site.size_bytes * factor)
    files = site.open()
    assert files.record.size_bytes == site.image.stat().st_size == stored_bytes
    assert ("SIZE_DIFFERS" in dict(files.warnings)) == (factor in (0.5, 2))


@pytest.mark.parametrize("factor", [0.5, 2])
def test_only_a_volume_of_the_files_is_told_of_its_size_key(site: Site, factor: float) -> None:
    site.use()
    site.size_bytes = int(site.size_bytes * factor)
    for_all, _, for_files = dict(site.open().warnings)["SIZE_DIFFERS"].partition("of the files")
    assert "volumes.r0.size" not in for_all
    assert ("volumes.r0.size" in for_files) == (factor < 1)


def test_without_a_size_no_backing_is_made(site: Site) -> None:
    site.size_bytes = 0
    assert site.refusal(site.open).code == "BACKING_SIZE"


def test_a_missing_folder_of_a_new_backing_is_named(site: Site) -> None:
    site.image.parent.rmdir()
    refusal = site.refusal(site.open)
    assert refusal.code == "BACKING_UNREADABLE"
    assert f"mkdir -p {site.image.parent}" in refusal.next_step


def test_a_folder_without_permission_leaves_nothing_behind(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "access", lambda path, mode: False)
    with pytest.raises(PermissionRefused):
        site.open()
    assert site.files() == {}


def test_a_size_that_the_filesystem_refuses_leaves_nothing_behind(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(self: Backing, size_bytes: int) -> None:
        raise OSError(27, "File too large")

    monkeypatch.setattr(Backing, "set_size", refuse)
    with pytest.raises(ReplError) as caught:
        site.open()
    assert caught.value.code == "BACKING_UNREADABLE"
    assert site.files() == {}


def test_a_full_filesystem_is_noticed_when_the_metadata_is_made(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(fd: int, offset: int, length: int) -> bool:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(fallocate, "reserve", full)
    with pytest.raises(ReplError, match="No space left"):
        site.open()
    assert site.files() == {}


def test_corrupt_metadata_is_refused_and_can_be_discarded(site: Site) -> None:
    site.use()
    damaged = bytearray(site.meta.read_bytes())
    damaged[: 192 << 10] = bytes(192 << 10)
    site.meta.write_bytes(damaged)
    assert site.refusal(site.open).code == "METADATA_CORRUPT"
    assert site.adopt(discard=True).record.fresh


@pytest.mark.parametrize(("area_id", "digests_id", "lost_pages"), [(0, 0, 4), (5, 0, 3), (0, 6, 1)])
def test_truncated_metadata_is_refused(
    site: Site, area_id: int, digests_id: int, lost_pages: int
) -> None:
    """The last three pages are maps that count only with a snapshot area, or with digests."""
    site.use()
    files = site.open()
    files.commit(Commit(1, files.record.with_snapshots(area_id, 0, 0).with_digests(digests_id, 0)))
    site.close()
    os.truncate(site.meta, site.meta.stat().st_size - lost_pages * 4096)
    refusal = site.refusal(site.open)
    assert refusal.code == "METADATA_CORRUPT"
    assert str(site.meta.stat().st_size) in refusal.why


def test_a_new_peer_gets_a_record_and_a_former_one_keeps_its_own(site: Site) -> None:
    site.use()
    site.peers = ("gamma",)
    files = site.open()
    assert [peer.name for peer in files.record.peers] == ["beta", "gamma"]
    assert set(files.maps.dirty) == {"beta", "gamma"}
    bits = b"\x01" + bytes(4031)
    page = MapPage(MapName.DIRTY, "gamma", 0, bits)
    files.metadata.carry_out(files.metadata.prepare(Commit(1, files.record, [page])))
    site.close()
    files = site.open()
    assert [peer.name for peer in files.record.peers] == ["beta", "gamma"]
    assert files.maps.dirty["gamma"].count == 1


@pytest.mark.covers("field/fixed-peer-count")
@pytest.mark.covers("field/fixed-peer-count")
def test_a_fifth_peer_gets_a_retired_slot_without_its_bits(site: Site) -> None:
    for name in "abcde":
        site.peers = (name,)
        files = site.open()
        assert files.maps.dirty[name].count == 0
        page = MapPage(MapName.DIRTY, name, 0, b"\x01" + bytes(4031))
        files.commit(Commit(1, files.record, [page] if name != "e" else []))
        site.close()
    files = site.open()
    assert [peer.name for peer in files.record.peers] == list("bcde")
    assert [files.maps.dirty[name].count for name in "bcde"] == [1, 1, 1, 0]
    site.close()
    site.peers = tuple("abcde")
    assert site.refusal(site.open).code == "METADATA_MISMATCH"


# A crash while the volume is being made.


class Crash(BaseException):
    """The process ends here."""


STEPS = ["fill", "create", "write_tag", "set_size", "finish"]


@pytest.mark.parametrize("moment", ["before", "after"])
@pytest.mark.parametrize("step", STEPS)
def test_a_making_that_was_interrupted_is_finished_by_the_next_opening(
    site: Site, monkeypatch: pytest.MonkeyPatch, step: str, moment: str
) -> None:
    owner, name = {
        "fill": (opening, "_fill"),
        "create": (Backing, "create"),
        "write_tag": (Backing, "write_tag"),
        "set_size": (Backing, "set_size"),
        "finish": (Metadata, "carry_out"),
    }[step]
    real = getattr(owner, name)

    def crash(*args: object) -> None:
        if moment == "after":
            result = real(*args)
            if isinstance(result, Backing):
                result.close()
        raise Crash

    monkeypatch.setattr(owner, name, crash)
    with pytest.raises(Crash):
        site.open()
    monkeypatch.undo()
    files = site.open()
    assert files.record.known_zeroes
    assert site.image.stat().st_size == SIZE_BYTES
    assert not files.metadata.stamp.creating
    site.close()
    site.image.unlink()
    assert site.refusal(site.open).code == "BACKING_MISSING"


def test_a_foreign_file_that_turned_up_during_the_making_is_not_taken(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    def crash(path: str, name: str) -> Backing:
        raise Crash

    monkeypatch.setattr(Backing, "create", crash)
    with pytest.raises(Crash):
        site.open()
    monkeypatch.undo()
    site.image.write_bytes(b"precious" * (SIZE_BYTES // 8))
    assert site.refusal(site.open).code == "BACKING_UNKNOWN"
    assert site.image.read_bytes()[:8] == b"precious"


# Adoption.


def test_an_unknown_backing_is_adopted_with_its_data(site: Site) -> None:
    site.image.write_bytes(b"precious" * (SIZE_BYTES // 8))
    files = site.adopt(discard=False)
    assert files.record.fresh
    assert not files.record.known_zeroes
    site.close()
    assert site.image.read_bytes()[:8] == b"precious"
    site.open()


@pytest.mark.parametrize("discard", [False, True])
def test_an_adopted_backing_is_read_from_its_disk(
    site: Site, monkeypatch: pytest.MonkeyPatch, discard: bool
) -> None:
    forgotten: list[str] = []
    monkeypatch.setattr(Backing, "forget_cached", lambda backing: forgotten.append(backing.path))
    site.image.write_bytes(bytes(SIZE_BYTES))
    site.adopt(discard=discard)
    assert forgotten == [str(site.image)]


def test_adoption_needs_a_backing_of_the_right_size(site: Site) -> None:
    adopt, discard = partial(site.adopt, discard=False), partial(site.adopt, discard=True)
    assert site.refusal(adopt).code == "BACKING_MISSING"
    site.image.write_bytes(b"x")
    assert site.refusal(adopt).code == "BACKING_SIZE"
    assert site.refusal(discard).code == "BACKING_SIZE"


def test_adopting_a_volume_that_has_data_is_refused(site: Site) -> None:
    site.use()
    assert site.refusal(lambda: site.adopt(discard=False)).code == "ADOPT_NOT_NEEDED"


def test_adopting_a_fresh_volume_opens_it(site: Site) -> None:
    node_id = site.open().record.node_id
    site.close()
    assert site.adopt(discard=False).record.node_id == node_id


@pytest.mark.covers("drbd/day0-uuid-diskful-primary", "field/constant-identity")
def test_discarding_retires_the_metadata_and_makes_a_new_node_id(site: Site) -> None:
    site.use()
    old = site.meta.read_bytes()
    node_ids = set()
    for _ in range(2):
        files = site.adopt(discard=True)
        assert files.record.fresh
        assert not files.record.known_zeroes
        node_ids.add(files.record.node_id)
        site.close()
    assert len(node_ids) == 2
    assert site.meta.with_name("r0.meta.retired-1").read_bytes() == old
    assert sorted(os.listdir(site.meta.parent)) == [
        "r0.meta",
        "r0.meta.retired-1",
        "r0.meta.retired-2",
    ]


def test_a_new_disk_under_old_metadata_is_made_by_discarding(site: Site) -> None:
    site.use()
    site.image.unlink()
    files = site.adopt(discard=True)
    assert files.record.fresh
    assert not files.record.known_zeroes
    assert site.image.stat().st_size == SIZE_BYTES


def test_a_foreign_backing_can_be_discarded(site: Site) -> None:
    site.use()
    site.image.unlink()
    site.image.write_bytes(b"z" * SIZE_BYTES)
    site.adopt(discard=True)
    site.close()
    assert site.open().record.fresh


# The metadata file itself.


def test_of_two_processes_that_make_the_metadata_at_once_one_is_refused(tmp_path: Path) -> None:
    path = str(tmp_path / "r0.meta")

    def race(file: metafile.DiskMetadataFile) -> None:
        with pytest.raises(Refused) as caught:
            metafile.create_locked(path, "r0", 4096, 4096, lambda file: None)
        assert caught.value.code == "BACKING_IN_USE"

    file = metafile.create_locked(path, "r0", 4096, 4096, race)
    with pytest.raises(Refused):
        metafile.create_locked(path, "r0", 4096, 4096, lambda file: None)
    file.close()
    assert os.listdir(tmp_path) == ["r0.meta"]


def test_what_a_killed_process_left_half_made_is_made_anew(site: Site) -> None:
    site.meta.parent.mkdir()
    site.meta.with_name("r0.meta.new").write_bytes(b"rubbish" * 100_000)
    assert site.open().reports == []
    assert os.listdir(site.meta.parent) == ["r0.meta"]


@pytest.mark.covers("field/failed-flush")
def test_a_failed_metadata_sync_is_never_tried_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = str(tmp_path / "r0.meta")
    file = metafile.create_locked(path, "r0", 4096, 4096, lambda file: None)

    def fail(fd: int) -> None:
        raise OSError(5, "the disk said no")

    monkeypatch.setattr(os, "fdatasync", fail)
    with pytest.raises(OSError, match="said no"):
        file.sync()
    monkeypatch.undo()
    with pytest.raises(OSError, match=path):
        file.sync()
    file.close()
