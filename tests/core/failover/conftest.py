"""Simulated pairs for the tests of automatic failover."""

from pathlib import Path

import pytest

from tests.sim.geometry import Geometry, applied
from tests.sim.script import Script


@pytest.fixture
def script():
    """A simulated pair that has not started. `script.play` takes the lines of a script."""
    with applied(Geometry()):
        yield Script(Path("inline"))


@pytest.fixture
def ready(script):
    """A pair with an engine and no blocker. alpha is primary."""
    script.play("engine alpha beta", "start alpha beta", "expect ready")
    return script
