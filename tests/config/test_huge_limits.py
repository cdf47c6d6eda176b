"""A limit that is too large for a frame or a stored record is taken as the largest that fits."""

import pytest

from repl.config.settings import load_config
from repl.system.typed_json import INTEGER_MAX
from tests.config.test_backups import HEAD, HOURLY

HUGE = 10**40


def volume_with(tmp_path, lines):
    path = tmp_path / "repld.toml"
    path.write_text(HEAD + lines)
    return load_config(path).volumes["r0"]


@pytest.mark.parametrize(
    ("key", "field"), [("snapshot_size", "snapshot_bytes_max"), ("undo_size", "undo_bytes_max")]
)
def test_a_huge_limit_of_space_fits_a_frame(tmp_path, key, field):
    limit_bytes = getattr(volume_with(tmp_path, f"{key} = {HUGE}\n"), field)
    assert 1 << 50 < limit_bytes <= INTEGER_MAX


def test_a_huge_count_of_backups_fits_a_record(tmp_path):
    volume = volume_with(tmp_path, f"{HOURLY}keep = {{ last = {HUGE} }}\n")
    assert 1 << 50 < dict(volume.backup.keep)["last"] <= INTEGER_MAX
