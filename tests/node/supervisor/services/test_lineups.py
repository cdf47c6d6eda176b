"""The file with the lists of services that a node has missed."""

import asyncio
import json

import pytest

from repl.node.supervisor.services.lineups import FILE_NAME, FORMAT, Lineups


@pytest.mark.parametrize(("stored_format", "is_read"), [(FORMAT, True), (FORMAT + 1, False)])
def test_only_a_file_of_the_known_format_is_read(tmp_path, stored_format, is_read):
    leaders = {f"{7:016x}": {"node": "alpha", "counter": 2, "mounts": "digest"}}
    (tmp_path / FILE_NAME).write_text(json.dumps({"format": stored_format, "leaders": leaders}))
    lineups = Lineups()
    asyncio.run(lineups.load(str(tmp_path)))
    assert (lineups.get(7) is not None) == is_read
