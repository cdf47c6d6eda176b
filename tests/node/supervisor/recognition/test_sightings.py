"""The file in which a node remembers where it has seen its peers."""

import asyncio

import pytest

from repl.link.recognition import Place, Sighting
from repl.node.supervisor.recognition.sightings import FILE_NAME, Sightings

SEEN = Sighting(("10.0.0.2:7790",), 7, (Place("192.0.2.1", "10.0.0.2:7790"),), was_reached=True)


def run_daemon(folder, sighting=None):
    """Return what a daemon knows of beta at its end."""

    async def run():
        sightings = Sightings(str(folder))
        await sightings.load()
        if sighting is not None:
            sightings.put("beta", sighting)
        await sightings._storing.wait()
        return sightings.get("beta")

    return asyncio.run(run())


def test_sighting_outlives_a_restart(tmp_path):
    run_daemon(tmp_path, SEEN)
    assert run_daemon(tmp_path) == SEEN


@pytest.mark.parametrize(
    "content",
    [
        b"",
        b"\xff",
        b"[]",
        b'{"format": 1, "peers": {"beta": 3}}',
        b'{"format": 2, "peers": {"beta": {"configured": []}}}',
    ],
)
def test_unusable_file_counts_as_empty(tmp_path, content):
    (tmp_path / FILE_NAME).write_bytes(content)
    assert run_daemon(tmp_path) is None


def test_sighting_that_cannot_be_stored_still_counts(tmp_path):
    assert run_daemon(tmp_path / "missing", SEEN) == SEEN
