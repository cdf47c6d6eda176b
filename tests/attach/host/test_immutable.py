"""The immutable attribute on a bare mount point."""

import os
import subprocess

import pytest

from repl.attach.host import immutable
from repl.attach.host.immutable import protect_hidden, protect_if_bare, unprotect, unprotect_hidden
from tests.support.attached import own_mounts
from tests.support.immutable import make_removable
from tests.support.probes import no_immutable_attribute


@pytest.fixture
def point(tmp_path):
    (point := tmp_path / "point").mkdir()
    if no_immutable_attribute():
        pytest.skip("this user or filesystem cannot set the attribute")
    yield point
    make_removable(point)


def test_bare_directory_refuses_writes_and_a_mount_on_it_takes_them(point):
    protect_if_bare(str(point))
    with own_mounts():
        subprocess.run(["mount", "-t", "tmpfs", "none", point], check=True)
        protect_if_bare(str(point))
        (point / "file").touch()
        subprocess.run(["umount", point], check=True)
    with pytest.raises(PermissionError):
        (point / "file").touch()
    assert protect_if_bare(str(point))
    unprotect(str(point))
    point.rmdir()


def test_directory_with_files_or_a_missing_one_is_left_alone(point):
    (point / "stray").touch()
    protect_if_bare(str(point))
    protect_if_bare(str(point / "missing"))
    (point / "stray").unlink()
    assert not os.listdir(point)


@pytest.fixture
def rows(point):
    (point / "base").mkdir()
    (rows := point / "base" / "rows").touch()
    return rows


def test_files_under_a_mount_refuse_writes_until_that_is_undone(point, rows):
    with own_mounts():
        subprocess.run(["mount", "-t", "tmpfs", "none", point], check=True)
        protect_hidden(str(point))
        (point / "file").touch()
        subprocess.run(["umount", point], check=True)
    assert not any(os.access(each, os.W_OK) for each in (point, rows.parent, rows))
    unprotect_hidden(str(point))
    assert all(os.access(each, os.W_OK) for each in (point, rows.parent, rows))


def test_read_only_view_of_the_daemons_unit_does_not_prevent_it(point, rows):
    with own_mounts():
        subprocess.run(["mount", "-o", "bind,ro", point.parent, point.parent], check=True)
        protect_hidden(str(point))
        assert not os.access(point.parent, os.W_OK)
    assert not os.access(rows, os.W_OK)


def test_links_lead_the_attribute_to_no_other_file(point, tmp_path):
    (outside := tmp_path / "outside").touch()
    (point / "hard").hardlink_to(outside)
    (point / "soft").symlink_to(outside)
    (point / "folder").symlink_to(tmp_path)
    protect_hidden(str(point))
    assert os.access(outside, os.W_OK) and os.access(tmp_path, os.W_OK)


def test_attribute_that_an_operator_has_set_stays(point, rows):
    subprocess.run(["chattr", "+i", rows], check=True)
    protect_hidden(str(point))
    unprotect_hidden(str(point))
    assert not os.access(rows, os.W_OK)


def test_tree_with_a_file_that_is_being_written_is_left_alone(point, rows):
    with rows.open("w"):
        protect_hidden(str(point))
    assert os.access(point, os.W_OK) and os.access(rows, os.W_OK)


def test_large_tree_is_left_alone(point, rows, monkeypatch):
    monkeypatch.setattr(immutable, "HIDDEN_FILES_MAX", 2)
    protect_hidden(str(point))
    assert os.access(point, os.W_OK)
