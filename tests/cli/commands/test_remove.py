"""What `replctl volume remove` leaves of a file in `conf.d`."""

import pytest

from repl.config.file_edits import without_volume

TABLE = '[volumes.r1]  # goes\nsize = "1G"\n'
OLD = '\n# [volumes.old]\n# size = "2G"\n'


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
@pytest.mark.parametrize(
    ("text", "left"),
    [
        (TABLE, None),
        (f"\n[volumes]\n{TABLE}\n", None),
        (f"# Rack 4.\n{TABLE}", "# Rack 4.\n"),
        (TABLE + OLD, OLD),
        (f"{TABLE}[volumes.r2]\n", "[volumes.r2]\n"),
    ],
)
def test_file_is_deleted_only_without_other_keys_and_comments(tmp_path, text, left, encoding):
    main, fragment = tmp_path / "repld.toml", tmp_path / "conf.d/r1.toml"
    main.touch()
    fragment.parent.mkdir()
    fragment.write_text(text, encoding)
    assert without_volume(main, "r1") == {fragment: left and left.encode(encoding)}
