"""Which services of a restored volume may be enabled."""

import pytest

from repl.backup.restoring.enabling import Obstacle, lacking, usable

MOUNT = "mount:/srv/data"
UNIT = "unit:postgresql"
REDACTED = "command:/bin/app [removed]"


def test_a_service_without_its_secret_stops_only_itself_and_the_later_ones():
    assert usable("db", [MOUNT, REDACTED, UNIT], {}) == ([MOUNT], Obstacle(REDACTED))


@pytest.mark.parametrize(
    ("own", "other"),
    [
        (MOUNT, {"service": "mount:/srv//data/", "options": "noatime"}),
        ("ip:10.0.0.9/24", "ip:10.0.0.9/16 dev eth1"),
        (UNIT, "unit:postgresql.service"),
    ],
)
def test_what_two_volumes_claim_goes_to_neither(own, other):
    claims = {"a": [own], "b": [other]}
    assert usable("a", [own], claims) == ([], Obstacle(own, "b"))
    assert usable("b", [other], claims) == ([], Obstacle(other, "a"))


@pytest.mark.parametrize("service", ["command:/bin/app", "device", "of a later release"])
def test_two_volumes_may_share_what_is_not_exclusive(service):
    assert usable("a", [service], {"a": [service], "b": [service]}) == ([service], None)


@pytest.mark.parametrize(
    ("present", "rest"),
    [
        ([], [MOUNT, REDACTED, UNIT]),
        ([MOUNT], [REDACTED, UNIT]),
        ([MOUNT, "command:/bin/app --token sesame"], [UNIT]),
        (["mount:/srv/elsewhere"], []),
        ([MOUNT, "command:/bin/app a", UNIT, "device"], []),
    ],
)
def test_a_repeated_run_continues_the_list_unless_the_operator_has_made_another(present, rest):
    assert lacking([MOUNT, REDACTED, UNIT], present) == rest
