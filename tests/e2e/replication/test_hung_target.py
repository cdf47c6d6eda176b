"""The target of a resync is no member, so its hang does not stop the clients."""

from __future__ import annotations

import pytest

from tests.e2e.snapshots import steps
from tests.support.daemon import MIB, VolumeSpec
from tests.support.pair import Pair, is_in_sync

#: More than the sockets of both nodes take.
SIZE_BYTES = 24 * MIB


@pytest.mark.slow
def test_writes_are_answered_before_a_hung_target_is_dropped():
    volume = VolumeSpec("r0", SIZE_BYTES, ('resync_rate_limit = "100K"',))
    with Pair.make((volume,), {"peer_timeout_s": 15.0}) as pair:
        alpha, beta = pair.nodes
        pair.start_in_sync(primary=alpha)
        beta.stop()
        steps.write(alpha, (0, SIZE_BYTES))
        beta.start()
        alpha.wait_volume(lambda status: status["peers"][0]["resync"], "resyncs its peer")
        disconnections = alpha.events("PEER_DISCONNECTED")

        beta.freeze()
        try:
            content = steps.write(alpha, *[(at, MIB) for at in range(0, SIZE_BYTES, MIB)])
            assert alpha.events("PEER_DISCONNECTED") == disconnections
        finally:
            beta.thaw()

        for node in pair.nodes:
            node.ctl_ok("resync", "r0", "limit", "none")
        alpha.wait_volume(is_in_sync, "is in sync")
        assert beta.backing().read_bytes() == content
