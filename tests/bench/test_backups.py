"""The figures of backups, at a tiny scale."""

import pytest

from bench import fio
from bench.fio import MIB
from bench.operations import backups
from bench.operations.figure import row
from bench.processes import ContenderBroke, missing_command
from tests.support.small_disk import needs_loop

MISSING = fio.missing() or missing_command("restic")
pytestmark = [
    pytest.mark.slow,
    needs_loop,
    pytest.mark.skipif(bool(fio.missing() or missing_command("restic")), reason="fio and restic"),
]

TINY = backups.Scale(16 * MIB, huge_bytes=2 * backups.GIB, rounds=1, client_s=1)


def test_every_figure_gets_a_sample_and_its_target(tmp_path, monkeypatch):
    # So small a backup ends before the client does.
    monkeypatch.setattr(backups, "_require_running", lambda _process: None)
    figures = backups.measure(tmp_path, TINY)
    print(*map(row, figures), sep="\n")
    assert all(min(figure.samples) > 0 for figure in figures)
    floors, ceilings = [each.at_least for each in figures], [each.at_most for each in figures]
    assert list(filter(None, floors)) == [1, 5, 1, 0.7, 0.7]
    assert sorted(filter(None, ceilings)) == [2, 2, 5, *[256] * 8]


def test_no_figure_comes_of_a_restored_image_that_differs(tmp_path, monkeypatch):
    restore = backups._Ours.restore

    def spoiling(ours, image):
        ran = restore(ours, image)
        with image.open("r+b") as file:
            file.write(b"spoilt")
        return ran

    monkeypatch.setattr(backups._Ours, "restore", spoiling)
    with pytest.raises(ContenderBroke, match="cmp"):
        backups.measure(tmp_path, TINY)
