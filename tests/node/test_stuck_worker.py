"""The advice for a worker that SIGKILL does not end."""

import pytest

from repl.node.supervisor.workers.silence import stuck_error


@pytest.mark.parametrize(
    ("role", "is_member", "is_pacemaker", "is_advised"),
    [
        ("primary", True, False, True),
        ("primary", False, False, False),
        ("secondary", True, False, False),
        ("primary", True, True, False),
    ],
)
def test_promotion_is_advised_only_where_it_can_help(role, is_member, is_pacemaker, is_advised):
    last = {"name": "r0", "role": role, "peers": [{"member": is_member}]}
    error = stuck_error(last, "alpha", is_pacemaker)
    assert ("--peer-dead" in error.next_step) is is_advised
