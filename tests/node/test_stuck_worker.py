"""The advice for a worker that SIGKILL does not end."""

from unittest.mock import Mock

import pytest

from repl.node.supervisor.workers.worker_process import WorkerProcess


@pytest.mark.parametrize(
    ("role", "is_member", "pacemaker", "is_advised"),
    [
        ("primary", True, None, True),
        ("primary", False, None, False),
        ("secondary", True, None, False),
        ("primary", True, Mock(), False),
    ],
)
def test_promotion_is_advised_only_where_it_can_help(role, is_member, pacemaker, is_advised):
    last = {"role": role, "peers": [{"member": is_member}]}
    worker = Mock(_last_volume=last, serve_pacemaker=pacemaker)
    WorkerProcess._mark_stuck(worker)
    assert ("--peer-dead" in worker._problem.next_step) is is_advised
