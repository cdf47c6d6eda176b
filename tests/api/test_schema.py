"""The status schema: what `conform` keeps, and that it lists the counters that the daemon sends."""

import dataclasses
import subprocess
import sys

import pytest

from nbdserver.counters import HandshakeCounters, TransmissionCounters
from repl.api.schema import UNKNOWN, NegotiationStatus, VolumeNbdStatus, VolumeStatus, conform
from tests.cli import recorded


@pytest.mark.parametrize("volume", [recorded.volume(), recorded.resyncing(), recorded.closed()])
def test_a_valid_status_is_kept_whole(volume):
    assert recorded.fits(VolumeStatus, volume)


@pytest.mark.parametrize("size", [-1, True, "1", None, float("nan"), float("inf"), 10**400, [1]])
def test_a_value_that_is_no_amount_is_zero_if_required_and_else_left_out(size):
    volume = conform(VolumeStatus, {"size_bytes": size, "intent_bytes": size})
    assert volume["size_bytes"] == 0 and "intent_bytes" not in volume


def test_unknown_fields_and_invalid_elements_are_left_out_at_any_depth():
    given = {"new": 1, "peers": [3, {"new": 1}], "nbd": {"limits": {"idle_s": 2, "odd": "x"}}}
    valid = {"peers": [{}], "nbd": {"limits": {"idle_s": 2}}}
    assert conform(VolumeStatus, given) == conform(VolumeStatus, valid)
    assert recorded.fits(VolumeStatus, valid)


@pytest.mark.parametrize("given", [{}, None, [], recorded.hostile() | {"name": 3}])
def test_every_required_field_can_be_read_whatever_was_sent(given):
    volume = conform(VolumeStatus, given)
    assert volume.keys() == VolumeStatus.__required_keys__
    assert (volume["name"], volume["role"], volume["problem"]) == (UNKNOWN, UNKNOWN, None)
    assert volume["generation"] == {"counter": 0, "id": ""}
    assert conform(VolumeStatus, volume) == volume


@pytest.mark.parametrize(
    ("schema", "counters"),
    [(NegotiationStatus, HandshakeCounters()), (VolumeNbdStatus, TransmissionCounters())],
)
def test_every_counter_of_nbdserver_is_in_the_schema(schema, counters):
    assert recorded.fits(schema, dataclasses.asdict(counters))


@pytest.mark.parametrize(
    ("modules", "forbidden"),
    [
        (
            "repl.api.client, repl.api.commands, repl.health.health, repl.api.placeholders",
            ("repl.node.", "repl.cli.", "repl.core.", "repl.node.http.", "pydantic.", "asyncio."),
        ),
        ("repl.node.supervisor.daemon", ("repl.node.worker.",)),
    ],
)
def test_each_side_imports_only_what_both_share(modules, forbidden):
    code = f"import sys, {modules}; print(*sys.modules)"
    loaded = subprocess.check_output([sys.executable, "-c", code], text=True, timeout=120).split()
    assert [name for name in loaded if f"{name}.".startswith(forbidden)] == []
