"""A move or a rebuild of real daemons continues its copy after an interruption."""

from __future__ import annotations

import pytest

from repl.api.client import Client
from repl.api.commands import ResyncLimit
from tests.e2e.cluster.test_commands import start
from tests.e2e.cluster.test_moves import begin_move
from tests.e2e.snapshots import steps
from tests.support.daemon import MIB, Node, VolumeSpec, wait_for
from tests.support.listing import ctl, wait_healthy, wait_listed
from tests.support.nodes import Nodes
from tests.support.pair import is_in_sync
from tests.support.placed import Trio, wait_move

pytestmark = pytest.mark.slow

SIZE_BYTES = 24 * MIB
#: The newcomer syncs every 5 s, so a copy at this rate is seen half done.
SLOW_BYTES_PER_S = MIB


def limit(node: Node, rate_bytes_per_s: int, volume: str = "r0") -> None:
    Client(str(node.control)).run(ResyncLimit(rate_bytes_per_s=rate_bytes_per_s), volume)


def wait_partly_copied(primary: Node, volume: str = "r0") -> None:
    def has_progress(status) -> bool:
        progress = (status.get("move") or {}).get("progress")
        return bool(progress) and progress["done_bytes"] >= 2 * MIB

    primary.wait_volume(has_progress, "has copied a part", volume)


def last_copy(source: Node, newcomer: Node) -> dict:
    return [each for each in source.events("RESYNC_STARTED") if each["peer"] == newcomer.name][-1]


def write_first_block(primary: Node, volume: str = "r0") -> bytes:
    """Change a block that the newcomer already has. Return the volume's content."""
    return steps.write(primary, (0, 4096), volume=volume)


def drop_the_link(trio: Trio) -> bytes:
    trio.gamma.ctl_ok("disconnect", "r0")
    content = write_first_block(trio.alpha)
    trio.gamma.ctl_ok("connect", "r0")
    return content


def kill_the_newcomer(trio: Trio) -> bytes:
    trio.gamma.kill()
    content = write_first_block(trio.alpha)
    trio.gamma.start()
    return content


def kill_the_primary(trio: Trio) -> bytes:
    trio.gamma.stop()
    content = write_first_block(trio.alpha)
    trio.alpha.kill()
    trio.alpha.start()
    trio.alpha.wait_primary()
    trio.gamma.start()
    return content


def let_the_other_node_serve(trio: Trio) -> bytes:
    trio.alpha.stop()
    trio.beta.promote()
    content = write_first_block(trio.beta)
    trio.alpha.start()
    trio.beta.wait_volume(is_in_sync, "is in sync")
    trio.beta.ctl_ok("demote", "r0")
    trio.alpha.promote()
    return content


@pytest.mark.parametrize(
    "interrupt", [drop_the_link, kill_the_newcomer, kill_the_primary, let_the_other_node_serve]
)
def test_a_move_continues_where_it_was_and_has_the_writes_since(interrupt):
    with Trio.make(VolumeSpec("r0", SIZE_BYTES)) as trio:
        alpha, gamma = trio.alpha, trio.gamma
        trio.pair(alpha, trio.beta).start_in_sync(primary=alpha)
        steps.write(alpha, (0, SIZE_BYTES))
        wait_for(lambda: not alpha.volume()["intent_bytes"])
        limit(alpha, SLOW_BYTES_PER_S)
        begin_move(alpha, trio.beta, gamma)
        wait_partly_copied(alpha)
        content = interrupt(trio)
        wait_for(lambda: gamma.volume()["peers"][0]["resync"] or alpha.volume()["move"]["progress"])
        limit(alpha, 0)
        wait_move(alpha, "done")
        assert last_copy(alpha, gamma)["rule"] == "copy-resumes"
        assert gamma.backing().read_bytes() == content


def test_a_rebuild_in_a_cluster_continues_after_a_restart_of_each_daemon():
    with Nodes.make(3, cluster=("replace_after = 1",), lease_s=2) as nodes:
        alpha, beta, gamma = start(nodes)
        ctl(alpha, "create", "db", str(SIZE_BYTES), "--nodes=alpha,beta")
        wait_healthy(alpha, "db")
        ctl(alpha, "set", "db", "resync_rate_limit=1M")
        steps.write(alpha, (0, SIZE_BYTES), volume="db")
        beta.kill()
        wait_partly_copied(alpha, "db")
        for node in (gamma, alpha):
            node.stop()
            node.start()
            alpha.wait_primary("db")
            wait_partly_copied(alpha, "db")
        started = last_copy(alpha, gamma)
        assert started["rule"] == "copy-resumes"
        assert started["bytes"] < SIZE_BYTES
        content = write_first_block(alpha, "db")
        limit(alpha, 0, "db")
        wait_listed(alpha, "db", lambda volume: set(volume["nodes"]) == {"alpha", "gamma"})
        assert next(gamma.backings.glob("db.*")).read_bytes() == content
