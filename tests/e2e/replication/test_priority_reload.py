"""A reload gives a running resync another `resync_priority`."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.e2e.replication.test_operators import fill
from tests.support.daemon import VolumeSpec
from tests.support.pair import Pair

SLOW = 'resync_rate_limit = "100K"'


def wait_priority(node, priority):
    def has_it(volume):
        return (volume["peers"][0]["resync"] or {}).get("priority") == priority

    node.wait_volume(has_it, f"resyncs with the priority {priority}")


@pytest.mark.slow
def test_a_reload_changes_the_priority_of_a_running_resync():
    with Pair.make((VolumeSpec(options=(SLOW,)),)) as pair:
        alpha = pair.alpha
        pair.start_in_sync(primary=alpha)
        alpha.ctl_ok("disconnect", "r0")
        fill(alpha, 16, 1)
        alpha.ctl_ok("connect", "r0")
        wait_priority(alpha, "balanced")
        worker = alpha.worker_pid()

        options = (SLOW, 'resync_priority = "clients"')
        alpha.volumes = (replace(alpha.volumes[0], options=options),)
        alpha.write_config()
        alpha.ctl_ok("config", "reload")
        for node in pair.nodes:
            wait_priority(node, "clients")
        assert alpha.worker_pid() == worker
