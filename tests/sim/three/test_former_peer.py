"""A primary whose former peer has shown a newer generation, and has given it up as the third."""

import pytest

from tests.sim.three.cases import FAILOVER_S, in_sync

pytestmark = pytest.mark.slow


def test_a_generation_that_was_given_up_prevents_no_later_takeover() -> None:
    with in_sync() as three:
        a, b, c = three.a, three.b, three.c
        three.write(a)
        three.hide_etcd(a)
        three.delay(a, b, 60.0)
        three.part(c, a, b)
        three.submit(a)
        three.until(lambda: not a.core.record.generation.follower)
        three.part(a, b)
        three.until(lambda: b.serving)
        three.rejoin(a, b)
        three.until(lambda: b.core.state.contact.superseded)
        three.part(a, b)
        three.rejoin(b, c)
        three.await_pair(b, c)
        three.world.trio.parted.clear()
        three.until(lambda: three.world.trio.is_in_sync)
        b.demote(lambda _verdict: None)
        three.until(lambda: not b.core.is_primary)
        three.await_pair(c, b)
        three.write(c)
        three.run(FAILOVER_S)
        three.power_off(c)
        three.until(lambda: b.serving)
