"""Cut the power at every step of making and adopting a volume: it opens without a question."""

from __future__ import annotations

import itertools
import os
from pathlib import Path

import pytest

from repl.disk.replica.metadata import file as metafile
from tests.disk.replica.power_loss_folder import Killed, PowerLossFolder
from tests.disk.replica.test_open import Site

SIZE_BYTES = 1 << 20


def new_site(root: Path) -> Site:
    for folder in (root, root / "state", root / "disk"):
        folder.mkdir()
    return Site(root, size_bytes=SIZE_BYTES)


def node_id_in(root: Path, monkeypatch: pytest.MonkeyPatch) -> int:
    """Open what a cut left, which must be a volume that was never written; return its node's id."""
    site = Site(root, size_bytes=SIZE_BYTES)
    with monkeypatch.context() as unsynced:
        for name in ("fsync", "fdatasync"):
            unsynced.setattr(os, name, lambda fd: None)  # it is only looked at
        files = site.open()
    assert files.record.fresh and not files.metadata.stamp.creating
    assert site.image.stat().st_size == SIZE_BYTES
    site.close()
    return files.record.node_id


def test_a_volume_opens_by_itself_after_power_was_lost_while_it_was_made(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    site = new_site(tmp_path / "site")
    folder = PowerLossFolder(site.root)
    with monkeypatch.context() as recording:
        folder.install(recording)
        node_id = site.open().record.node_id
    site.close()
    for left in folder.cuts(tmp_path):
        node_id_in(left, monkeypatch)
    # From now on it may hold data: it is the same one.
    assert {node_id_in(left, monkeypatch) for left in folder.cuts_at_the_end(tmp_path)} == {node_id}


def test_a_volume_whose_making_was_killed_outlives_a_loss_of_power_once_it_is_open(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for steps in itertools.count(1):
        site = new_site(tmp_path / f"killed-after-{steps}")
        folder = PowerLossFolder(site.root)
        with monkeypatch.context() as recording:
            folder.install(recording, killed_after=steps)
            recording.setattr(os, "unlink", lambda path: None)  # nobody tidies up
            try:
                site.open()
            except Killed:
                node_id = site.open().record.node_id
            else:
                break
        site.close()
        for left in folder.cuts_at_the_end(tmp_path / f"after-{steps}"):
            assert node_id_in(left, monkeypatch) == node_id, f"killed after {steps} steps"
    site.close()
    assert steps > 20


def test_metadata_that_is_discarded_is_kept_whenever_power_is_lost(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    site = new_site(tmp_path / "site")
    site.use()
    old = site.meta.read_bytes()
    folder = PowerLossFolder(site.root)
    with monkeypatch.context() as recording:
        folder.install(recording)
        node_id = site.adopt(discard=True).record.node_id
    site.close()
    for left in folder.cuts(tmp_path):
        assert old in [path.read_bytes() for path in (left / "state" / "volumes").iterdir()]
    assert {node_id_in(left, monkeypatch) for left in folder.cuts_at_the_end(tmp_path)} == {node_id}


def test_a_metadata_file_has_its_name_only_when_all_of_it_is_on_the_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    root = tmp_path / "root"
    root.mkdir()
    folder = PowerLossFolder(root)
    with monkeypatch.context() as recording:
        folder.install(recording)
        # Whoever fills it need not sync it.
        metafile.create_locked(
            str(root / "r0.meta"), "r0", 4096, 4096, lambda file: file.pwrite(512, b"filled")
        ).close()
    for left in (*folder.cuts(tmp_path), *folder.cuts_at_the_end(tmp_path)):
        if (left / "r0.meta").exists():
            assert (left / "r0.meta").read_bytes() == (bytes(512) + b"filled").ljust(4096, b"\0")


def test_what_is_cached_of_metadata_is_written_before_it_is_forgotten(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """What is not written yet stays in the cache, and would be read in the disk's place."""
    site = new_site(tmp_path / "site")
    site.use()
    calls: list[str] = []
    monkeypatch.setattr(os, "fdatasync", lambda fd: calls.append("sync"))
    monkeypatch.setattr(os, "posix_fadvise", lambda *_: calls.append("forget"))
    file = metafile.open_locked(str(site.meta), "r0")
    assert file is not None
    file.close()
    assert calls == ["sync", "forget"]
