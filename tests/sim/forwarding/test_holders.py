"""With `export = "any"`, a seed's holders really write, so that their checkers have work."""

from __future__ import annotations

import pytest

from tests.sim.holders import Device
from tests.sim.ledger import WRITES, Op
from tests.sim.scenario import run_seed


@pytest.mark.slow
@pytest.mark.parametrize("feature", ["holders", "migrations"])
def test_devices_are_served_beside_a_gateway(feature: str, monkeypatch: pytest.MonkeyPatch) -> None:
    writers: set[Device] = set()
    answered = Device.answered

    def note_writer(device: Device, op: Op) -> None:
        if op.kind in WRITES and op.acked:
            writers.add(device)
        answered(device, op)

    monkeypatch.setattr(Device, "answered", note_writer)
    assert not run_seed(1, {"forwarding", feature}).failure
    assert writers
