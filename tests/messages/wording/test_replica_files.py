"""What a replica says of a backing or of metadata that it cannot trust."""

from __future__ import annotations

import os
from dataclasses import replace
from pathlib import Path

import pytest

from repl.disk.replica.metadata.dump import dump_text
from repl.disk.replica.stamp import difference
from repl.messages.errors import Refused
from tests.disk.replica.metadata.test_dump import files  # noqa: F401  (a fixture)
from tests.disk.replica.test_open import Site
from tests.disk.replica.test_samples import Replica, blank, one_block
from tests.disk.replica.test_stamp import BLOCK, FILE, PLAIN


@pytest.mark.parametrize(
    ("recorded", "found", "words"),
    [
        (FILE, replace(FILE, tag="bb"), "carries the id bb, not aa"),
        (FILE, replace(FILE, tag=""), "carries no id"),
        (PLAIN, replace(PLAIN, inode=6), "inode number 6, not 5"),
        (BLOCK, replace(BLOCK, serial="wwid:2"), "identifies itself as wwid:2"),
        (BLOCK, replace(BLOCK, serial=""), "identifies itself as nothing"),
        (BLOCK, FILE, "made for a block device, this is a regular file"),
    ],
)
def test_another_backing_is_described(recorded, found, words: str) -> None:
    assert words in difference(recorded, found)


def test_metadata_that_was_cut_short_is_called_so(tmp_path: Path) -> None:
    site = Site(tmp_path)
    site.image.parent.mkdir()
    site.use()
    os.truncate(site.meta, site.meta.stat().st_size // 2)
    assert "cut short" in site.refusal(site.open).why


def test_backing_with_other_content_may_be_a_restored_backup(tmp_path: Path) -> None:
    image = blank(tmp_path / "r0.img")
    replica = Replica(tmp_path, image)
    one_block(replica)
    replica.end(clean=True)
    image.write_bytes(bytes(image.stat().st_size))
    with pytest.raises(Refused) as refused:
        replica.start()
    assert "restored from a backup" in refused.value.why


def test_backing_that_was_cut_short_is_called_so(files) -> None:  # noqa: F811
    os.truncate(files.backing.path, 0)
    with pytest.raises(OSError, match="cut short"):
        files.backing.sync()


@pytest.mark.usefixtures("files")
def test_dump_names_history_maps_and_damage(tmp_path: Path) -> None:
    text = dump_text(str(tmp_path), "r0")
    for words in (
        "2023-11-14T22:13:20Z",
        "peer-dead",
        "(by an operator)",
        "members 9,12 answered",
        "dirty beta: 32 of 16384 blocks of 4096 bytes, 131072 bytes: 4096+8192",
    ):
        assert words in text
    assert text.endswith("reports\n  none\n")
    path = tmp_path / "volumes" / "r0.meta"
    found = bytearray(path.read_bytes())
    found[found.index(b"REPLPAGE") + 100] ^= 1
    path.write_bytes(found)
    text = dump_text(str(tmp_path), "r0")
    assert "dirty map of beta: 1 page torn" in text and "read as all set" in text
