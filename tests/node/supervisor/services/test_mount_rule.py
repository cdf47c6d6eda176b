"""The mount rule holds under every order of events, and each of its steps is needed."""

import pytest

from repl.node.supervisor.services.mount_rule import take_and_mount
from tests.node.supervisor.services.mount_model import Violation, explore


def test_no_replaced_primary_writes_after_its_successor_or_keeps_the_volume_from_it():
    assert explore(take_and_mount) > 100


@pytest.mark.parametrize(
    ("steps", "check"),
    [
        ("flush_leader take_hold mount_device", "order"),
        ("flush_leader take_hold mount_device flush_leader", "order"),
        ("flush_leader take_hold flush_leader take_hold mount_device", "order"),
        ("take_hold flush_leader mount_device", "rest"),
    ],
)
def test_the_model_finds_the_fault_in_another_order_of_steps(steps, check):
    async def rule(node):
        for step in steps.split():
            await getattr(node, step)()

    with pytest.raises(Violation, match=f"^{check}:"):
        explore(rule)
