"""What uses a volume apart from its clients."""

import pytest

from repl.api.usage import activity_of

ROLLING_BACK = {"snapshots": {"rollback": {"problem": None}}}


@pytest.mark.parametrize(
    ("fields", "is_used"),
    [
        ({}, False),
        ({"snapshot_clients": 1}, True),
        ({"backup": {"running": None}}, False),
        ({"backup": {"running": {"done_bytes": 0}}}, True),
        (ROLLING_BACK, True),
        (ROLLING_BACK | {"role": "secondary"}, False),
        (ROLLING_BACK | {"is_creating": True}, False),
        (ROLLING_BACK | {"alone": {"since_s": 0}}, False),
        ({"snapshots": {"rollback": {"problem": {"code": "SNAPSHOT_DAMAGED"}}}}, False),
    ],
)
def test_a_rollback_that_cannot_go_on_does_not_prevent_a_deletion(fields, is_used):
    assert bool(activity_of({"role": "primary"} | fields)) == is_used
