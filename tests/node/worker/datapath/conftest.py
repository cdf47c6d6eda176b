"""The fixture that runs a test of a `ServedEngine` on both paths."""

import asyncio
from collections.abc import Iterator

import pytest

from repl.node.worker.datapath.lane.event_loop import new_watched_loop
from tests.node.served_engine import Run


@pytest.fixture(params=["python", "lane"])
def run(request: pytest.FixtureRequest) -> Iterator[Run]:
    """Stands in for `asyncio.run`, and runs a test a second time with the lane."""
    factory = new_watched_loop if request.param == "lane" else None
    with asyncio.Runner(loop_factory=factory) as runner:
        yield runner.run
