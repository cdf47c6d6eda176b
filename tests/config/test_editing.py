"""Removing a volume's table changes no other line, or is refused."""

import pytest

from repl.config.editing import without_volume

BEFORE = b'# caf\xe9\n[node]\nname = "alpha"  # [volumes.r1]\n\n'
AFTER = b'\n# The next one.\n[volumes.r10]\nsize = "1G"\n'


@pytest.mark.parametrize("line_end", [b"\n", b"\r\n"])
@pytest.mark.parametrize("after", [AFTER, b""])
@pytest.mark.parametrize(
    "table",
    [
        b'[volumes.r1]\nsize = "1G"\n',
        b'  [ volumes . "r1" ] # mine\n# why\n\nstart = [\n  "device",\n]\n',
        b'[volumes.r1]\n[volumes.r1.backing]\nalpha = "/a"\n',
    ],
)
def test_only_the_volumes_lines_go(table, after, line_end):
    data = (BEFORE + table + after).replace(b"\n", line_end)
    assert without_volume(data, "r1") == (BEFORE + after).replace(b"\n", line_end)


@pytest.mark.parametrize(
    "data",
    [
        b'[volumes]\nr1 = {size = "1G"}\n',
        b'volumes.r1.size = "1G"\n',
        b'[volumes.r1]\nbacking = """\n[x]\n"""\n',
        '[volumes.r1]\nsize = "1G"\n'.encode("utf-16"),
    ],
)
def test_another_form_is_refused(data):
    with pytest.raises(ValueError, match="r1"):
        without_volume(data, "r1")
