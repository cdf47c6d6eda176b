"""A machine loses its power under a real `repld`: what was not synced is gone, and the node knows.

The processes are killed, the backing goes back to what it was at its last sync, and the next boot
has another id. The metadata keeps what was written and not synced, which is one way it can go.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import pytest

from tests.e2e.judging import assert_no_error_reached, assert_promises_kept
from tests.support.cache_modes import cache_mode, default_cache_only  # noqa: F401 (a fixture)
from tests.support.daemon import Json, Node, wait_for
from tests.support.failing_disk import FailingDisk
from tests.support.ledger import Ledger
from tests.support.ledger_client import LedgerClient, judge_over_nbd
from tests.support.libnbd import load
from tests.support.pair import Pair
from tests.support.rebooting import RebootingNode

LOAD: dict[str, Any] = {"region": range(2048), "zero_every": 17}


@dataclass
class Machine(RebootingNode):
    """A node whose machine can lose its power."""

    disk: FailingDisk | None = None

    def lose_power(self) -> None:
        """Nothing runs any more, and what was not synced is gone."""
        assert self.disk is not None
        self.kill_machine()
        self.disk.lose_power()


Powered = tuple[Pair, Machine, Machine]


@pytest.fixture
def powered(small_pair: Pair) -> Iterator[Powered]:
    """A pair in sync on two machines; alpha is primary."""
    pair = small_pair
    alpha, beta = machines = [Machine(**vars(node)) for node in pair.nodes]
    pair.alpha, pair.beta = alpha, beta
    with contextlib.ExitStack() as disks:
        for machine in machines:
            disk = disks.enter_context(FailingDisk.make(machine.folder / "disk"))
            disk.remember_syncs()
            machine.disk, machine.disk_folder = disk, disk.mount
            machine.write_config()
            # Before the disk goes, so that no process waits for it.
            disks.callback(machine.clean_up)
        pair.start_in_sync(primary=alpha)
        yield pair, alpha, beta


def flush(node: Node) -> None:
    handle = load().NBD()
    handle.connect_uri(node.uri())
    handle.flush()
    handle.shutdown()


def written(node: Node, ledger: Ledger) -> None:
    """Write for a while, and let the last answers come."""
    with LedgerClient(ledger, node.uri(), **LOAD) as client:
        client.wait_acknowledged(200)
    assert_no_error_reached(client)


def assert_refused(node: Node, code: str, *options: str) -> None:
    refused = node.ctl("promote", "r0", *options)
    assert refused.returncode == 5 and f"[{code}]" in refused.stderr, refused.stderr


def lost_by_the_primary(powered: Powered, ledger: Ledger) -> None:
    """alpha loses its power in the midst of writes, and beta's processes die after it."""
    pair, alpha, beta = powered
    client = LedgerClient(ledger, alpha.uri(), **LOAD).start()
    client.wait_acknowledged(200)
    alpha.lose_power()
    beta.kill()
    client.join()
    assert_no_error_reached(client)
    assert not pair.copies_equal(), "alpha lost nothing"


@pytest.mark.covers("drbd/resync-based-on-disk-states", "hazards/wrong-crash-mark")
def test_wrong_crash_mark(powered: Powered, small_ledger: Ledger) -> None:
    """Neither node was stopped in order; the one that lost its cache is not the source."""
    pair, alpha, _ = powered
    lost_by_the_primary(powered, small_ledger)
    pair.start()
    alpha.wait_primary()
    assert_promises_kept(pair, alpha, small_ledger)


@pytest.mark.covers("hazards/mark-lost-by-clean-stop")
@pytest.mark.slow
@default_cache_only
def test_mark_lost_by_clean_stop(powered: Powered, small_ledger: Ledger) -> None:
    """However often it is stopped in order, the copy that lacks writes is not served."""
    pair, alpha, beta = powered
    lost_by_the_primary(powered, small_ledger)
    alpha.start()
    for _ in range(2):
        assert_refused(alpha, "PROMOTE_CACHE_LOST")
        assert_refused(alpha, "PROMOTE_CACHE_LOST", "--peer-dead", "beta")
        assert alpha.stop() == 0
        alpha.start()
    beta.start()
    pair.wait_in_sync()
    wait_for(lambda: alpha.ctl("promote", "r0").returncode == 0, what="alpha is promoted")
    assert_promises_kept(pair, alpha, small_ledger)


@pytest.mark.covers("hazards/promoted-mid-settle")
@pytest.mark.slow
@default_cache_only
def test_promoted_mid_settle(powered: Powered, small_ledger: Ledger) -> None:
    """The target of a settle lacks writes until that has ended, and is not promoted before."""
    pair, alpha, beta = powered
    lost_by_the_primary(powered, small_ledger)
    assert beta.disk is not None
    beta.timeouts = {"disk_timeout_s": 120}  # the held reads include the probes of the disk
    beta.write_config()
    beta.start()
    beta.wait_open()  # opening reads the samples
    beta.disk.hold("read")
    alpha.start()
    wait_for(lambda: alpha.peer_of()["replication_state"] == "settling", what="the settle begins")
    beta.disk.wait_held("read")
    assert_refused(alpha, "PROMOTE_SETTLING")
    beta.disk.release()
    alpha.wait_primary()
    assert_promises_kept(pair, alpha, small_ledger)


@pytest.mark.covers("hazards/idle-double-power-cut")
@pytest.mark.slow
def test_idle_double_power_cut(powered: Powered, small_ledger: Ledger) -> None:
    """Two marks and nothing that differs: the two settle, and the primary resumes by itself."""
    pair, alpha, beta = powered
    written(alpha, small_ledger)
    flush(alpha)

    def rests(volume: Json) -> bool:
        return not volume["hot_extents"]

    for machine in (alpha, beta):
        machine.wait_volume(rests, "has no intents")
    alpha.lose_power()
    beta.lose_power()
    pair.start()
    alpha.wait_primary()
    assert_promises_kept(pair, alpha, small_ledger)


@pytest.mark.covers("hazards/lone-power-cut")
@pytest.mark.slow
def test_lone_power_cut(powered: Powered, small_ledger: Ledger) -> None:
    """Nobody else has what a lone survivor lost: its mark bars nothing."""
    pair, alpha, beta = powered
    beta.kill()
    written(alpha, small_ledger)
    flush(alpha)
    alpha.lose_power()
    alpha.start()
    alpha.wait_primary()
    judge_over_nbd(small_ledger, alpha.uri())
    beta.start()
    assert_promises_kept(pair, alpha, small_ledger)


@pytest.mark.covers("hazards/descendant-loses-cache")
@pytest.mark.slow
def test_descendant_loses_cache(powered: Powered, small_ledger: Ledger) -> None:
    """beta's copy overwrites alpha's: what alpha acknowledged was durable on beta before that."""
    pair, alpha, beta = powered
    client = LedgerClient(small_ledger, alpha.uri(), **LOAD).start()
    client.wait_acknowledged(200)
    alpha.kill()
    client.join()
    beta.wait_alone()
    beta.promote("r0", "--peer-dead", "alpha")
    beta.lose_power()
    pair.start()
    beta.wait_primary()
    assert_promises_kept(pair, beta, small_ledger)


@pytest.mark.covers("hazards/join-without-sync")
@pytest.mark.slow
def test_join_without_sync(powered: Powered, small_ledger: Ledger) -> None:
    """All that was copied to beta is durable there when beta is a member."""
    pair, alpha, beta = powered
    beta.kill()
    written(alpha, small_ledger)
    beta.start()
    pair.wait_in_sync()
    beta.lose_power()
    small_ledger.judge_file(beta.backing())
    beta.start()
    assert_promises_kept(pair, alpha, small_ledger)
