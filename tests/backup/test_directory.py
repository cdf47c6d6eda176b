"""The directory backend on disks that go away or are full, and on shares.

FUSE, tmpfs and ext4 are real. What NFS and SMB clients do is imitated with a patched `os`.
"""

import errno
import os
import shutil
import stat
import subprocess
from pathlib import Path

import pytest

from repl.backup.store import directory, filesystem
from repl.backup.store.directory import Directory
from repl.messages.errors import ReplError
from tests.backup.scene import back_up, code_of, new_store, published, watched
from tests.support.failing_disk import FailingDisk
from tests.support.probes import not_root
from tests.support.small_disk import full_ext4_with, small_disk

needs_root = pytest.mark.skipif(not_root(), reason="needs root")
CHUNK = "chunks/3f/name"
CALLS = {
    "get": lambda it: it.get("backups/absent"),
    "has": lambda it: it.has("chunks/00/absent"),
    "keys": lambda it: list(it.keys("drafts")),
    "all keys": lambda it: list(it.keys("")),
    "put": lambda it: it.put("backups/new", b"data"),
    "create": lambda it: it.create("config", b"data"),
    "delete": lambda it: it.delete(CHUNK),
}


@pytest.fixture(autouse=True)
def no_pauses(monkeypatch):
    monkeypatch.setattr(directory, "PAUSES_S", (0, 0, 0))


@pytest.fixture
def backend(store):
    store.backend.put(CHUNK, b"data")
    return store.backend


def fail(monkeypatch, call, number, *, times=1, when=lambda *_: True, is_done=False):
    """Let a function of `os` fail. With `is_done`, it has its effect all the same."""
    real, left = getattr(os, call), iter(range(times))

    def failing(*arguments, **options):
        if not when(*arguments) or next(left, None) is None:
            return real(*arguments, **options)
        if is_done:
            real(*arguments, **options)
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr(os, call, failing)


def named(name):
    return lambda path, *_: Path(path).name == name


def is_folder(descriptor):
    return stat.S_ISDIR(os.fstat(descriptor).st_mode)


@needs_root
def test_a_mount_that_caches_attributes_hides_no_delete(tmp_path):
    with FailingDisk.make(tmp_path) as disk:
        here = new_store(Directory(disk.mount)).backend
        here.put(CHUNK, b"data")
        assert here.has(CHUNK)
        Directory(disk.shown).delete(CHUNK)
        assert (here.has(CHUNK), here.get(CHUNK), list(here.keys("chunks"))) == (False, None, [])


@pytest.mark.parametrize("number", [errno.ENOENT, errno.ESTALE])
@pytest.mark.parametrize("name", ["index", "ab12", "name"])
def test_a_cached_absence_or_a_stale_handle_hides_no_object(backend, monkeypatch, name, number):
    backend.put(key := "index/ab12/name", b"data")

    def cached():
        fail(monkeypatch, "open", number, when=lambda path, *_: name in str(path))
        return backend

    assert list(cached().keys("index/ab12")) == [key]
    assert cached().get(key) == b"data"
    assert cached().has(key)
    cached().delete(key)
    assert not Path(backend.location, key).exists()


def test_a_stale_handle_of_a_chunk_is_looked_up_again(backend, monkeypatch):
    fail(monkeypatch, "open", errno.ESTALE, when=named("name"))
    assert backend.has(CHUNK)


@pytest.mark.parametrize("number", [errno.ENOENT, errno.ESTALE, errno.EIO])
def test_a_listed_file_that_never_opens_is_not_called_missing(backend, monkeypatch, number):
    fail(monkeypatch, "open", number, times=99, when=named("name"))
    assert code_of(backend.get, CHUNK) == "STORE_FAILED"


@pytest.mark.parametrize(
    ("kind", "options", "cause"),
    [
        ("nfs4", "rw,vers=4.2,soft,lookupcache=pos", None),
        ("nfs", "rw,vers=3,nocto,hard", "nocto"),
        ("nfs4", "rw,softerr,softreval", "softreval"),
        ("cifs", "rw,cache=strict,actimeo=1,closetimeo=1", None),
        ("cifs", "rw,cache=loose", "cache=loose"),
        ("smb3", "rw,cache=singleclient", "cache=singleclient"),
        ("cifs", "rw,cache=strict,nostrictsync", "nostrictsync"),
        ("9p", "rw,cache=loose", None),
    ],
)
def test_an_unsafe_mount_is_only_read(backend, tmp_path, monkeypatch, kind, options, cause):
    lines = filesystem.MOUNTS.read_text().splitlines()
    table = "".join(f"{line.partition(' - ')[0]} - {kind} nas:/a {options}\n" for line in lines)
    monkeypatch.setattr(filesystem, "MOUNTS", tmp_path / "mounts")
    filesystem.MOUNTS.write_text(f"0 1 0:1 / /other rw - nfs nas:/b rw,nocto\n{table}")
    share = Directory(Path(backend.location))
    assert share.get(CHUNK) == b"data"
    for change in (CALLS[name] for name in ("put", "create", "delete")):
        if cause:
            with pytest.raises(ReplError) as raised:
                change(share)
            assert raised.value.code == "STORE_FAILED" and cause in raised.value.why
        else:
            change(share)


@needs_root
@pytest.mark.parametrize("before", ["chunks", "drafts", "backups"])
def test_a_backup_never_goes_to_the_disk_below_a_mount_point(tmp_path, before):
    point = tmp_path / "point"
    point.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "none", point], check=True)

    def unmount(method="put", key=before):
        if method == "put" and key.startswith(before) and point.is_mount():
            subprocess.run(["umount", "--lazy", point], check=True)

    try:
        store = new_store(Directory(point))
        assert subprocess.run(["umount", point], capture_output=True, check=False).returncode
        assert code_of(back_up, watched(store, unmount), "abc") == "STORE_FAILED"
        assert {code_of(call, store.backend) for call in CALLS.values()} == {"STORE_FAILED"}
        assert not os.listdir(point)
    finally:
        unmount()


def replace(root):
    shutil.copytree(root.rename(root.with_name("moved")), root)


def empty(root):
    for each in root.iterdir():
        each.rename(root.with_name(each.name))


@pytest.mark.parametrize("vanish", [shutil.rmtree, replace, empty])
def test_a_store_that_has_vanished_is_not_an_empty_one(backend, vanish):
    reader = Directory(root := Path(backend.location))
    assert reader.has(CHUNK)
    vanish(root)
    before = set(root.parent.rglob("*"))
    codes = {code_of(call, each) for call in CALLS.values() for each in (backend, reader)}
    assert codes == {"STORE_FAILED"}
    assert set(root.parent.rglob("*")) == before


def test_a_backend_holds_one_descriptor_while_it_lives(backend):
    def held():
        links = (os.path.realpath(each) for each in Path("/proc/self/fd").iterdir())
        return sum(each.startswith(backend.location) for each in links)

    other = Directory(Path(backend.location))
    for call in CALLS.values():
        call(other)
    assert held() == 2
    del other
    assert held() == 1


@pytest.mark.parametrize("number", [errno.EINVAL, errno.ENOTSUP, errno.ENOSYS, errno.EBADF])
def test_the_filesystem_is_synced_if_a_folder_cannot_be(tmp_path, monkeypatch, number):
    synced = []
    fail(monkeypatch, "fsync", number, times=999, when=is_folder)
    monkeypatch.setattr(filesystem, "sync_all", synced.append)
    store = new_store(Directory(tmp_path / "store"))
    assert len(synced) == 1
    back_up(store, "ab")
    assert published(store) == ["ab"]


def test_a_failed_sync_of_a_filesystem_is_reported():
    with pytest.raises(OSError, match="Bad file descriptor"):
        filesystem.sync_all(-1)


def test_a_failed_sync_is_not_forgotten(backend, monkeypatch):
    fail(monkeypatch, "fsync", errno.EIO, times=9)
    assert [code_of(backend.sync) for _ in range(9)] == ["STORE_FAILED"] * 9
    backend.sync()


@pytest.mark.parametrize(
    ("call", "number", "is_done"),
    [
        # No hard links.
        *(("link", each, False) for each in (errno.EPERM, errno.ENOTSUP, errno.EACCES)),
        # NFS repeats a request whose reply was lost.
        ("link", errno.EEXIST, True),
        ("replace", errno.ENOENT, True),
        # SMB refuses while another client has the file open.
        ("replace", errno.EACCES, False),
        ("replace", errno.EBUSY, False),
        ("unlink", errno.EBUSY, False),
    ],
)
def test_a_change_passes_the_habits_of_a_share(backend, monkeypatch, call, number, is_done):
    fail(monkeypatch, call, number, times=2, is_done=is_done)
    backend.delete(CHUNK)
    assert backend.create(CHUNK, b"first")
    assert not backend.create(CHUNK, b"second")
    assert backend.get(CHUNK) == b"first"
    backend.put(CHUNK, b"third")
    assert backend.get(CHUNK) == b"third"
    assert not list(backend.keys("tmp"))


def test_a_put_whose_file_was_taken_away_fails(backend, monkeypatch):
    fail(monkeypatch, "replace", errno.ENOENT)
    assert code_of(backend.put, CHUNK, b"other") == "STORE_FAILED"


def test_what_a_nas_adds_is_no_object(tmp_path):
    for name in (".snapshot/hourly.0/config", "@eaDir/a", "#recycle/b", "tmp/.nfs00000a1b00000002"):
        (tmp_path / name).parent.mkdir(parents=True)
        (tmp_path / name).touch()
    backend = new_store(Directory(tmp_path)).backend
    assert sorted(backend.keys("")) == ["config", "config-copy"]


@needs_root
def test_a_full_disk_is_listed_and_deleted_from(tmp_path):
    with small_disk(tmp_path / "disk") as disk, full_ext4_with(disk, "file", b"x") as file:
        filler = file.with_name("filler")
        os.truncate(filler, filler.stat().st_size - (64 << 10))
        backend = new_store(Directory(file.with_name("store"))).backend
        puts = (backend.put(f"{CHUNK}{number}", b"data") for number in range(99))
        assert code_of(list, puts) == "STORE_FULL" and not os.statvfs(file).f_bavail
        keys = list(backend.keys("chunks"))
        assert keys
        for key in keys:
            backend.delete(key)
        backend.sync()
        backend.put(CHUNK, b"data")
