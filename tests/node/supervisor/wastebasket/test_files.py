"""Putting a replica away, bringing it back and erasing it, with a crash at each step."""

import contextlib
import itertools
import os
import secrets
from dataclasses import replace
from pathlib import Path

import pytest

from repl.cluster.catalogue.model.entries import (
    BACKUP_SOURCE,
    IMAGE_SOURCE,
    Creation,
    Deletion,
    PlacedReplica,
    Retired,
    Revival,
    VolumeEntry,
)
from repl.cluster.catalogue.model.wastebasket import HealthProof, PurgeOrder, Worth
from repl.cluster.catalogue.requests import orders
from repl.core.model.lineage import Generation, Origin
from repl.core.model.outbox import Commit
from repl.disk.replica.open import open_replica
from repl.messages.errors import Refused
from repl.node.supervisor.wastebasket import door, files

SIZE_BYTES, AT = 2 << 20, 300 << 10
ENTRY_ID, VOLUME_ID, GENERATION_ID = 11, 22, 33
ORDER = PurgeOrder(ENTRY_ID)


class Killed(BaseException):
    pass


class Site:
    """A stopped replica of `db` on alpha, with a file of each kind."""

    def __init__(self, root, **changes):
        (root / "disk").mkdir(parents=True)
        self.root, self.state_dir = root, str(root / "state")
        (root / "state").mkdir()
        self.replica = PlacedReplica("alpha", 5, str(root / "disk/db.00000005.img"))
        replicas = self.replica, PlacedReplica("beta", 6, "/other")
        self.held = VolumeEntry(ENTRY_ID, "db", SIZE_BYTES, replicas, volume_id=VOLUME_ID)
        with contextlib.closing(self.open("db", self.replica.backing)) as opened:
            first = Generation(
                1, GENERATION_ID, 9, (9, opened.record.node_id), True, Origin.JOINED, 0
            )
            opened.commit(Commit(1, replace(opened.record.create(VOLUME_ID, first), **changes)))
        with open(self.replica.backing, "r+b") as backing:
            os.pwrite(backing.fileno(), b"data", AT)
        for name in ("snapshots/db@alpha@07/delta", "digests/db", "undo/db/1.whole"):
            (path := root / "state" / name).parent.mkdir(parents=True)
            path.write_text(name)

    def open(self, name, backing):
        return open_replica(
            self.state_dir, name, SIZE_BYTES, backing, (), lambda: secrets.randbits(62) + 9
        )

    def put_away(self, *, is_retired=False):
        entry = replace(self.held, is_deleted=True, deletion=Deletion(generation=GENERATION_ID))
        if is_retired:
            entry = replace(self.held, retired=(Retired(self.replica),))
        files.put_away(self.state_dir, "alpha", self.held, entry)

    def bring_back(self):
        replica = PlacedReplica("alpha", 7, str(self.root / "disk/new.00000007.img"))
        entry = VolumeEntry(12, "new", SIZE_BYTES, (replica,), volume_id=23)
        files.bring_back(self.state_dir, "alpha", 5, replace(entry, revival=Revival("alpha", 5)))

    def erase(self, warrant=ORDER):
        door.resume(self.state_dir)
        for item in files.read_all(self.state_dir, {}).values():
            door.erase(self.state_dir, item.kept, warrant)

    def files(self):
        return sorted(str(p.relative_to(self.root)) for p in self.root.rglob("*") if p.is_file())


def with_each_crash(tmp_path, monkeypatch, prepare, work):
    """Yield a site for each step of `work`, at which it was killed and then repeated."""
    for steps in itertools.count(1):
        prepare(site := Site(tmp_path / str(steps)))
        left = itertools.count(steps - 1, -1)

        def dying(call, *arguments, left=left, **options):
            call(*arguments, **options)
            if not next(left):
                raise Killed

        with monkeypatch.context() as patched, contextlib.suppress(Killed):
            for call in (os.rename, os.unlink, os.mkdir, os.rmdir):
                patched.setattr(os, call.__name__, lambda *a, call=call, **k: dying(call, *a, **k))
            work(site)
            assert steps > 4
            return
        work(site)
        yield site


@pytest.mark.parametrize("crashing", ["put_away", "bring_back"])
def test_a_replica_comes_back_whole_whichever_step_is_interrupted(tmp_path, monkeypatch, crashing):
    prepare = Site.put_away if crashing == "bring_back" else lambda _site: None
    for site in with_each_crash(tmp_path, monkeypatch, prepare, getattr(Site, crashing)):
        site.bring_back()
        assert site.files() == [
            "disk/new.00000007.img",
            "state/digests/new",
            "state/snapshots/new@alpha@07/delta",
            "state/undo/new/1.whole",
            "state/volumes/new.meta",
        ]
        with contextlib.closing(
            site.open("new", str(site.root / "disk/new.00000007.img"))
        ) as opened:
            assert (opened.record.volume_id, opened.record.alone) == (23, True)
            assert os.pread(opened.backing.fileno(), 4, AT) == b"data"


def test_an_interrupted_erasure_leaves_no_file(tmp_path, monkeypatch):
    for site in with_each_crash(tmp_path, monkeypatch, Site.put_away, Site.erase):
        assert site.files() == []


def test_each_new_name_is_durable_before_the_next_step(tmp_path, monkeypatch):
    site, unsynced = Site(tmp_path), set()

    def changing(call):
        def change(*arguments, **options):
            assert not unsynced
            call(*arguments, **options)
            unsynced.update(os.path.dirname(each) for each in arguments if isinstance(each, str))

        return change

    for call in (os.rename, os.mkdir):
        monkeypatch.setattr(os, call.__name__, changing(call))
    monkeypatch.setattr(
        os, "fsync", lambda fd: unsynced.discard(os.readlink(f"/proc/self/fd/{fd}"))
    )
    site.put_away()
    site.bring_back()
    assert not unsynced


@pytest.mark.parametrize(
    ("changes", "worth"),
    [
        ({}, Worth.CURRENT),
        ({"clean": False, "boot_id": "an earlier boot"}, Worth.OLDER),
        ({"inconsistent": True, "everything_suspect": True}, Worth.OLDER),
        ({"inconsistent": True, "source_generation": 4}, Worth.INCOMPLETE),
    ],
)
def test_only_a_whole_replica_of_the_final_generation_is_current(tmp_path, changes, worth):
    (site := Site(tmp_path, **changes)).put_away()
    assert [each.kept.worth for each in files.read_all(site.state_dir, {}).values()] == [worth]


def worth_after_deletion(site, entry):
    tombstone = orders.tombstone(entry, Deletion(generation=GENERATION_ID))
    files.put_away(site.state_dir, "alpha", site.held, tombstone)
    (item,) = files.read_all(site.state_dir, {}).values()
    return item.kept.worth


@pytest.mark.parametrize("source", [f"{IMAGE_SOURCE}alpha:/a.raw", "old@then", f"{BACKUP_SOURCE}1"])
def test_a_volume_that_is_deleted_before_it_has_its_data_is_incomplete(tmp_path, source):
    site = Site(tmp_path)
    site.held = replace(site.held, creation=Creation(source=source, is_guarded=True))
    assert worth_after_deletion(site, site.held) is Worth.INCOMPLETE


@pytest.mark.parametrize("outdated", ["node", "etcd"])
def test_an_entry_that_has_missed_the_end_of_a_copy_devalues_no_replica(tmp_path, outdated):
    site = Site(tmp_path)
    finished = site.held
    unfinished = replace(finished, creation=Creation(source="old@then", is_guarded=True))
    site.held = unfinished if outdated == "node" else finished
    deleted = finished if outdated == "node" else unfinished
    assert worth_after_deletion(site, deleted) is Worth.CURRENT


@pytest.mark.parametrize(
    ("warrant", "changes", "is_erased"),
    [
        (PurgeOrder(ENTRY_ID), {}, True),
        (PurgeOrder(ENTRY_ID + 1), {}, False),
        (HealthProof(VOLUME_ID, (44, GENERATION_ID), frozenset()), {}, True),
        (HealthProof(VOLUME_ID, (44,), frozenset()), {}, False),
        (HealthProof(VOLUME_ID + 1, (GENERATION_ID,), frozenset()), {}, False),
        (HealthProof(VOLUME_ID, (GENERATION_ID,), frozenset()), {"snapshots_id": 8}, False),
    ],
)
def test_only_a_warrant_for_this_replica_erases_it(tmp_path, warrant, changes, is_erased):
    site = Site(tmp_path, **changes)
    (tmp_path / "state/undo/db/1.whole").unlink()
    site.put_away(is_retired=True)
    before = site.files()
    with contextlib.nullcontext() if is_erased else pytest.raises(Refused):
        site.erase(warrant)
    assert site.files() == ([] if is_erased else before)


@pytest.mark.parametrize("name", ["1.whole", "1.superseded"])
def test_the_health_of_a_volume_erases_no_undo_version(tmp_path, name):
    site = Site(tmp_path)
    (tmp_path / "state/undo/db/1.whole").rename(tmp_path / "state/undo/db" / name)
    site.put_away(is_retired=True)
    with pytest.raises(Refused) as refusal:
        site.erase(HealthProof(VOLUME_ID, (GENERATION_ID,), frozenset()))
    assert "undo version 1" in refusal.value.why


def test_another_file_at_the_same_path_is_not_erased(tmp_path):
    (site := Site(tmp_path)).put_away()
    (other := tmp_path / "other").write_bytes(b"x" * SIZE_BYTES)
    other.rename(site.replica.backing)
    site.erase()
    assert Path(site.replica.backing).read_bytes() == b"x" * SIZE_BYTES


def retire_for_a_restore(site):
    """Put the replica away for an entry that a restore has given a new volume id."""
    entry = replace(site.held, volume_id=VOLUME_ID + 1, retired=(Retired(site.replica),))
    files.put_away(site.state_dir, "alpha", site.held, entry)


def test_a_replica_that_returns_after_a_restore_comes_back_with_its_snapshots(tmp_path):
    site = Site(tmp_path)
    retire_for_a_restore(site)
    assert [each.kept.id for each in files.read_all(site.state_dir, {}).values()] == [5]
    site.bring_back()
    assert "state/snapshots/new@alpha@07/delta" in site.files()


def test_the_health_of_a_restored_volume_erases_no_replica_from_before(tmp_path):
    site = Site(tmp_path)
    retire_for_a_restore(site)
    with pytest.raises(Refused):
        site.erase(HealthProof(VOLUME_ID + 1, (GENERATION_ID,), frozenset()))


def test_a_restore_leaves_no_copy_to_wait_for_if_the_backing_is_gone(tmp_path):
    site = Site(tmp_path)
    os.unlink(site.replica.backing)
    retire_for_a_restore(site)
    assert not files.read_all(site.state_dir, {})
