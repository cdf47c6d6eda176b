"""What a node makes of the mark in a directory for backings."""

import os

import pytest

from repl.config import disk_marks
from repl.config.disk_marks import MARK_NAME


@pytest.fixture
def place(tmp_path):
    (tmp_path / "disk").mkdir()
    return str(tmp_path), "alpha", str(tmp_path / "disk")


@pytest.mark.parametrize(
    ("content", "state"),
    [
        (None, "unmarked"),
        (b'{"format": 1, "node": "alpha", "id": "01", "later": true}', "ok"),
        (b'{"format": 1, "node": "beta", "id": "01"}', "foreign"),
        (b'{"format": 2, "node": "alpha", "id": "01"}', "foreign"),
        (b'{"format": 1, "node": "alpha", "id": 1}', "foreign"),
        (b"\xff\x00", "foreign"),
        (b"[]", "foreign"),
        (b"", "foreign"),
    ],
)
def test_only_this_nodes_mark_makes_a_disk(place, tmp_path, content, state):
    if content is not None:
        (tmp_path / "disk" / MARK_NAME).write_bytes(content)
    assert disk_marks.check(*place)[0] == state
    disk_marks.mark(*place)
    assert disk_marks.check(*place)[0] == "ok"


def test_an_older_mark_under_the_mount_point_does_not_pass_for_the_disk(place, tmp_path):
    (mark := tmp_path / "disk" / MARK_NAME).write_bytes(below := disk_marks.new_mark("alpha"))
    assert disk_marks.check(*place)[0] == "ok"
    disk_marks.mark(*place)
    mark.write_bytes(below)
    assert disk_marks.check(*place)[0] == "foreign"


def test_a_mark_that_cannot_be_read_is_a_failed_disk(place, tmp_path):
    os.symlink(MARK_NAME, tmp_path / "disk" / MARK_NAME)
    assert disk_marks.check(*place)[0] == "failed"
