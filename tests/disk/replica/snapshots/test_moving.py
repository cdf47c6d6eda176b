"""A changed `snapshot_dir` costs no snapshot, whichever step fails or is the last."""

import contextlib
import errno
import itertools
import os
import shutil
import sys
from pathlib import Path

import pytest

from repl.core.model.snapshot_index import SnapshotIndex
from repl.disk.delta.files import DiskFolder
from repl.disk.replica.snapshots import directories, records
from repl.disk.replica.snapshots.moving import AreaMove
from repl.disk.replica.snapshots.place import snapshot_dir_of

MIB = 1 << 20
AREA_ID = 0xA1
SERIAL = 5
AREA = f"db@alpha@{AREA_ID:016x}"
#: The area of an earlier volume of that name.
NAMESAKE = f"db@alpha@{AREA_ID + 1:016x}"
#: The calls that can change a file or a directory.
CHANGES = (os.open, os.mkdir, os.rename, os.replace, os.unlink, os.rmdir, os.fsync)


class Killed(BaseException):
    """The process has ended."""


def content_of(folder):
    return {path.name: path.read_bytes() for path in folder.iterdir()}


def make_area(folder, area_id=AREA_ID, serial=SERIAL):
    folder.mkdir(parents=True)
    records.write_index(DiskFolder(str(folder)), area_id, SnapshotIndex(serial=serial))
    with (folder / "1.delta").open("wb") as delta:
        delta.write(b"head")
        delta.seek(64 << 10)
        delta.write(b"log" * 3000)
        delta.truncate(128 << 10)


class Scene:
    """A replica that has run with its area in `old`."""

    def __init__(self, folder, old="old"):
        self.state_dir = folder / "state"
        (self.state_dir / "volumes").mkdir(parents=True)
        self.old = old and str(folder / old)
        self.new = str(folder / "new")
        os.mkdir(self.new)
        self.free_bytes = 100 * MIB
        make_area(self.area_in(self.old))
        make_area(self.path_of(self.old) / NAMESAKE, AREA_ID + 1)
        self.content = content_of(self.area_in(self.old))
        self.start(self.old)

    def path_of(self, setting):
        return Path(snapshot_dir_of(setting, str(self.state_dir)))

    def area_in(self, setting):
        return self.path_of(setting) / AREA

    def open(self, setting):
        """Do what a worker does before it serves."""
        state_dir = str(self.state_dir)
        move = AreaMove(state_dir, "db", setting, AREA_ID, SERIAL, lambda: self.free_bytes)
        if move.is_needed:
            move.run()
        else:
            move.skip()
        return move

    def start(self, setting):
        move = self.open(setting)
        move.remove_leftovers()
        return move

    def serve(self, move):
        """Check the area that a worker would use, and let it change as under writes."""
        area = self.area_in(move.directory)
        assert content_of(area) == self.content
        with (area / "1.delta").open("ab") as delta:
            delta.write(b"saved")
        self.content = content_of(area)

    def assert_only_in(self, setting):
        found = {path for each in (self.old, self.new) for path in self.path_of(each).iterdir()}
        assert found == {self.area_in(setting), self.path_of(self.old) / NAMESAKE}
        assert content_of(self.area_in(setting)) == self.content


@pytest.fixture
def apart(monkeypatch):
    """Each directory is a filesystem of its own."""
    rename = os.rename

    def within_one_directory(old, new):
        if os.path.dirname(old) != os.path.dirname(new):
            raise OSError(errno.EXDEV, os.strerror(errno.EXDEV))
        rename(old, new)

    monkeypatch.setattr(os, "rename", within_one_directory)


@pytest.fixture(params=["together", "apart"])
def _either_way(request):
    if request.param == "apart":
        request.getfixturevalue("apart")


@pytest.fixture
def scene(tmp_path):
    return Scene(tmp_path)


@contextlib.contextmanager
def failing(step, error, calls):
    """Raise the error in place of one of these calls. Yield a list that then gets an element."""
    count = itertools.count()
    failed = []

    def on_call(_frame, event, function):
        if event == "c_call" and function in calls and next(count) == step:
            failed.append(function)
            raise error

    sys.setprofile(on_call)
    try:
        yield failed
    finally:
        sys.setprofile(None)


@pytest.mark.usefixtures("_either_way")
@pytest.mark.parametrize("old", ["old", ""])
def test_the_area_moves_there_and_back(tmp_path, old):
    scene = Scene(tmp_path, old)
    for setting in (scene.new, scene.old):
        scene.serve(scene.start(setting))
        scene.assert_only_in(setting)


@pytest.mark.usefixtures("apart")
def test_a_copy_keeps_its_holes_and_stays_private(scene):
    scene.start(scene.new)
    found = (scene.area_in(scene.new) / "1.delta").stat()
    assert found.st_blocks * 512 < found.st_size // 2
    assert found.st_mode & 0o077 == scene.area_in(scene.new).stat().st_mode & 0o077 == 0


@pytest.mark.slow
@pytest.mark.usefixtures("_either_way")
@pytest.mark.parametrize("goes_back", [False, True])
@pytest.mark.parametrize(
    "error", [Killed(), *(OSError(each, "failed") for each in (errno.EIO, errno.EMFILE))], ids=repr
)
def test_no_step_that_fails_or_is_the_last_costs_the_area(tmp_path, error, goes_back):
    calls = CHANGES if isinstance(error, Killed) else (*CHANGES, os.listdir, os.stat, os.lseek)
    for step in itertools.count():
        scene = Scene(tmp_path / str(step))
        move = None
        with failing(step, error, calls) as failed, contextlib.suppress(Killed, OSError):
            move = scene.open(scene.new)
            move.remove_leftovers()
        if move is not None:
            scene.serve(move)
        setting = scene.old if goes_back else scene.new
        scene.serve(scene.start(setting))
        scene.assert_only_in(setting)
        if not failed:
            assert step > 15
            return


@pytest.mark.usefixtures("apart")
@pytest.mark.parametrize("obstacle", ["full", "fills up", "missing"])
def test_the_area_stays_in_use_until_the_target_takes_it(scene, obstacle, monkeypatch):
    def fill_up(*arguments, mkdir=os.mkdir):
        scene.free_bytes = 0
        mkdir(*arguments)

    with monkeypatch.context() as patch:
        if obstacle == "full":
            scene.free_bytes = 4096
        elif obstacle == "fills up":
            patch.setattr(os, "mkdir", fill_up)
        else:
            os.rmdir(scene.new)
        move = scene.start(scene.new)
    assert move.error.errno == (errno.ENOENT if obstacle == "missing" else errno.ENOSPC)
    scene.serve(move)
    assert os.path.exists(scene.new) == (obstacle != "missing")
    os.makedirs(scene.new, exist_ok=True)
    scene.assert_only_in(scene.old)

    scene.free_bytes = MIB
    scene.serve(scene.start(scene.new))
    scene.assert_only_in(scene.new)


def test_another_name_of_the_same_directory_deletes_nothing(scene):
    link = f"{scene.old}-link"
    os.symlink(scene.old, link)
    for _ in range(2):
        scene.serve(scene.start(link))
    scene.assert_only_in(scene.old)


@pytest.mark.parametrize("by_hand", [shutil.move, shutil.copytree])
def test_an_operator_may_still_move_or_copy_the_files(scene, by_hand):
    by_hand(scene.area_in(scene.old), scene.area_in(scene.new))
    scene.serve(scene.start(scene.new))
    scene.assert_only_in(scene.new)


def test_an_earlier_copy_in_the_target_is_replaced(scene):
    shutil.copytree(scene.area_in(scene.old), scene.area_in(scene.new))
    scene.serve(scene.start(scene.old))
    scene.start(scene.new)
    scene.assert_only_in(scene.new)


@pytest.mark.usefixtures("apart")
def test_a_superseded_copy_is_neither_used_nor_deleted_while_the_newer_one_is_away(scene):
    scene.serve(scene.open(scene.new))
    shutil.move(scene.new, f"{scene.new}-unmounted")
    for setting in (scene.new, scene.old):
        assert scene.start(setting).directory == scene.new
        assert scene.area_in(scene.old).exists()


def test_a_directory_with_the_areas_name_and_another_id_is_not_the_area(scene):
    shutil.move(scene.area_in(scene.old), scene.area_in(scene.new))
    make_area(scene.area_in(scene.old), AREA_ID + 1)
    scene.serve(scene.open(scene.new))


def test_a_copy_that_is_older_than_the_metadata_is_not_the_area(scene):
    shutil.move(scene.area_in(scene.old), scene.area_in(scene.new))
    make_area(scene.area_in(scene.old), serial=SERIAL - 1)
    scene.serve(scene.open(scene.new))


@pytest.mark.parametrize("has_run_in_new", [False, True])
def test_a_change_from_the_default_under_an_earlier_release_is_completed(tmp_path, has_run_in_new):
    scene = Scene(tmp_path, "")
    if has_run_in_new:
        shutil.copytree(scene.area_in(""), scene.area_in(scene.new))
        (scene.area_in("") / "1.delta").write_bytes(b"stale")
    os.unlink(directories.path_of(str(scene.state_dir), "db"))
    scene.serve(scene.start(scene.new))
    scene.assert_only_in(scene.new)


@pytest.mark.usefixtures("apart")
def test_each_step_is_durable_before_the_next_relies_on_it(scene, monkeypatch):
    """A power cut may undo what is not synced, so this checks the order of the syncs."""
    steps = []

    def note(owner, name, describe):
        call = getattr(owner, name)

        def noted(*arguments):
            steps.append(describe(*arguments))
            call(*arguments)

        monkeypatch.setattr(owner, name, noted)

    note(os, "fsync", lambda fd: Path(os.readlink(f"/proc/self/fd/{fd}")).name)
    note(os, "rename", lambda old, _new: f"rename {Path(old).suffix}")
    note(shutil, "rmtree", lambda _path: "delete")
    note(directories, "store", lambda _dir, _name, state: (state.current, bool(state.leftovers)))
    scene.start("")

    def in_order(*wanted):
        rest = iter(steps)
        return all(each in rest for each in wanted)

    for synced in ("state", "1.delta", "catalogue", f"{AREA}.moving"):
        assert in_order(synced, "rename .moving"), steps
    assert in_order("rename .moving", "snapshots", ("", True), "delete", "old"), steps
    assert in_order("delete", "old", ("", False)), steps
