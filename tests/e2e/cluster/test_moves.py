"""A replica of real daemons is moved or replaced while a client writes."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator

import pytest

from repl.core.model.retirement import is_dispensable
from repl.disk.replica.metadata.commit import Metadata
from repl.disk.replica.metadata.file import metadata_path, open_for_reading
from tests.e2e.conftest import SMALL_BYTES
from tests.e2e.judging import assert_no_error_reached, assert_promises_kept
from tests.e2e.snapshots import steps
from tests.e2e.verify.test_damage import assert_unreadable, start_covered
from tests.e2e.verify.test_verify import UNSAMPLED, damage, verify
from tests.support.daemon import Node, VolumeSpec
from tests.support.etcd import Voters, wait_ready
from tests.support.ledger import Ledger
from tests.support.ledger_client import LedgerClient, RestingClient, judge_over_nbd
from tests.support.placed import Trio, place, wait_move

VOLUME = VolumeSpec("r0", SMALL_BYTES)


@pytest.fixture
def trio() -> Iterator[Trio]:
    with Trio.make(VOLUME) as made:
        yield made


def begin_move(staying: Node, leaving: Node, newcomer: Node, **fields: bool) -> None:
    volume_id = int(staying.volume()["volume_id"], 16)
    place(newcomer, staying, may_create=False, volume_id=volume_id)
    newcomer.start(wait=False)
    place(staying, leaving, newcomer=newcomer.name, volume_id=volume_id, **fields)


def is_removable(retired: Node, primary: Node) -> bool:
    file = open_for_reading(metadata_path(str(retired.state_dir), "r0"))
    try:
        record = Metadata.load(file, "r0").record
    finally:
        file.close()
    return is_dispensable(record, [int(each, 16) for each in primary.volume()["lineage"]])


def assert_never_alone(primary: Node) -> None:
    assert {len(each["members"]) for each in primary.events("SET_CHANGED")} == {2}


def test_a_move_keeps_its_client_and_two_replicas(trio: Trio, small_ledger: Ledger) -> None:
    alpha, beta, gamma = trio.alpha, trio.beta, trio.gamma
    trio.pair(alpha, beta).start_in_sync(primary=alpha)
    with RestingClient(small_ledger, alpha.uri(), flush_every=25, zero_every=19) as client:
        client.wait_acknowledged(200)
        begin_move(alpha, beta, gamma)
        move = wait_move(alpha, "done")
        client.wait_acknowledged(100)
        assert (move["from"], move["to"], alpha.peer_of()["name"]) == ("beta", "gamma", "gamma")
        beta.wait_volume(lambda v: v["promotable"]["code"] == "PROMOTE_OUTDATED", "is retired")
        place(alpha, gamma)
        client.wait_acknowledged(100)
    assert client.connections == 1
    assert_no_error_reached(client)
    assert_never_alone(alpha)
    assert_promises_kept(trio.pair(alpha, gamma), alpha, small_ledger)
    assert alpha.volume()["move"] is None
    assert alpha.volume()["health"]["level"] == "ok"
    beta.kill()
    assert is_removable(beta, alpha)


@pytest.mark.slow
def test_a_replica_moves_there_and_back_under_full_load_with_its_snapshots(
    trio: Trio, small_ledger: Ledger
) -> None:
    alpha, leaving, newcomer = trio.alpha, trio.beta, trio.gamma
    trio.pair(alpha, leaving).start_in_sync(primary=alpha)
    with LedgerClient(small_ledger, alpha.uri()) as client:
        client.wait_acknowledged(500)
    alpha.ctl_ok("snapshot", "create", "r0", "old")
    at_snapshot = small_ledger.twin()
    with LedgerClient(small_ledger, alpha.uri(), flush_every=25, fua_every=7, seed=1) as client:
        for _ in range(3):
            client.wait_acknowledged(500)
            begin_move(alpha, leaving, newcomer)
            wait_move(alpha, "done")
            leaving.kill()
            shutil.rmtree(leaving.state_dir)
            leaving.backing().unlink()
            judge_over_nbd(at_snapshot, newcomer.uri("r0@old"))
            leaving, newcomer = newcomer, leaving
    assert client.connections == 1
    assert_never_alone(alpha)
    assert_promises_kept(trio.pair(alpha, leaving), alpha, small_ledger)


@pytest.mark.slow
def test_a_move_takes_along_the_snapshots_that_both_nodes_doubt(trio: Trio) -> None:
    alpha, beta, gamma = trio.alpha, trio.beta, trio.gamma
    pair = trio.pair(alpha, beta)
    pair.start_in_sync(primary=alpha)
    content = steps.write(alpha, (0, SMALL_BYTES))
    steps.create(alpha, "old")
    # No sample and no pin outlasts this, so both backings are unproven after the crash.
    with steps.connected(alpha) as handle:
        handle.zero(SMALL_BYTES, 0)
        for node in pair.nodes:
            node.kill()
    pair.start()
    alpha.wait_primary()
    pair.wait_in_sync()
    assert all(node.events("BACKING_DOUBTED") for node in pair.nodes)
    begin_move(alpha, beta, gamma)
    wait_move(alpha, "done")
    assert steps.read(gamma, "r0@old") == content


@pytest.mark.slow
def test_everything_follows_the_new_peer_under_the_old_settings(small_ledger: Ledger) -> None:
    volume = VolumeSpec("r0", SMALL_BYTES, ('export = "any"',))
    with Trio.make(volume) as trio:
        alpha, beta, gamma = trio.alpha, trio.beta, trio.gamma
        trio.pair(alpha, beta).start_in_sync(primary=alpha)
        begin_move(alpha, beta, gamma)
        wait_move(alpha, "done")
        pair = trio.pair(alpha, gamma)
        with RestingClient(small_ledger, gamma.uri(), flush_every=25) as client:
            client.wait_acknowledged(100)
            alpha.ctl_ok("snapshot", "create", "r0", "after")
            alpha.ctl_ok("verify", "r0")
            alpha.ctl_ok("switch", "r0", "--to", "gamma")
            client.wait_acknowledged(100)
            alpha.kill()
            client.wait_acknowledged(100)
            alpha.start()
            wait_move(alpha, "done")
            pair.wait_in_sync()
        assert client.connections == 1
        (snapshot,) = json.loads(alpha.ctl_ok("--json", "snapshot", "list", "r0"))["snapshots"]
        assert snapshot["nodes"] == ["alpha", "gamma"]
        assert_promises_kept(pair, gamma, small_ledger)
        alpha.ctl_ok("volume", "grow", "r0", "32MiB")
        gamma.wait_volume(lambda v: v["size_bytes"] == 32 << 20, "has grown")


@pytest.mark.slow
def test_a_frozen_newcomer_holds_no_client_back_and_can_be_cancelled(
    trio: Trio, small_ledger: Ledger
) -> None:
    alpha, beta, gamma = trio.alpha, trio.beta, trio.gamma
    alpha.timeouts = {"peer_timeout_s": 300}
    alpha.write_config()
    trio.pair(alpha, beta).start_in_sync(primary=alpha)
    alpha.ctl_ok("resync", "r0", "pause")
    with LedgerClient(small_ledger, alpha.uri(), run_blocks=32) as client:
        begin_move(alpha, beta, gamma)
        wait_move(alpha, "copying")
        assert gamma.volume()["promotable"]["code"] == "PROMOTE_FRESH"
        gamma.freeze()
        client.wait_acknowledged(3000)  # far more than all buffers hold
        assert alpha.volume()["move"]["state"] == "copying"
        place(alpha, beta, newcomer="gamma", is_move_cancelled=True)
        wait_move(alpha, "cancelled")
        place(alpha, beta)
        client.wait_acknowledged(100)
    assert_never_alone(alpha)
    assert_promises_kept(trio.pair(alpha, beta), alpha, small_ledger)
    gamma.kill()
    assert is_removable(gamma, alpha)


@pytest.mark.slow
def test_a_dead_primary_is_replaced_and_the_new_pair_fails_over(small_ledger: Ledger) -> None:
    with Voters.make() as voters, Trio.make(VOLUME, voters.options(1.0)) as trio:
        trio.pair(trio.alpha, trio.beta).start()
        dead = wait_ready(trio.pair(trio.alpha, trio.beta))
        staying, gamma = trio.pair(trio.alpha, trio.beta).other(dead), trio.gamma
        uris = [node.uri() for node in (dead, staying, gamma)]
        with RestingClient(small_ledger, uris, reconnect=True, flush_every=25) as client:
            client.wait_acknowledged(100)
            dead.kill()
            begin_move(staying, dead, gamma, is_replacement=True)
            wait_move(staying, "done")
            pair = trio.pair(staying, gamma)
            assert wait_ready(pair) is staying
            assert is_removable(dead, staying)
            dead.start()
            dead.wait_volume(lambda v: v["disk_state"] == "outdated", "is retired")
            assert staying.volume()["health"]["level"] == "ok"
            client.wait_acknowledged(100)
            staying.kill()
            gamma.wait_primary()
            client.wait_acknowledged(100)
            staying.start()
        assert_no_error_reached(client)
        assert_promises_kept(pair, gamma, small_ledger)
        assert wait_move(staying, "done")
        assert dead.volume()["role"] == "secondary"


@pytest.mark.slow
def test_a_block_that_is_lost_before_a_replacement_stays_lost(trio: Trio) -> None:
    alpha, beta, gamma = trio.alpha, trio.beta, trio.gamma
    start_covered(trio.pair(alpha, beta))
    beta.stop()
    damage(alpha, UNSAMPLED)
    begin_move(alpha, beta, gamma, is_replacement=True)
    wait_move(alpha, "done")
    assert_unreadable(alpha, UNSAMPLED)
    found = verify(gamma, "--heal", exit_status=10)
    assert (found["lost_bytes"], found["differing_bytes"]) == (4096, 4096)


@pytest.mark.slow
def test_a_newcomer_that_is_left_alone_at_once_serves_no_zeroes(trio: Trio) -> None:
    alpha, beta, gamma = trio.alpha, trio.beta, trio.gamma
    start_covered(trio.pair(alpha, beta))
    beta.stop()
    damage(alpha, UNSAMPLED)
    begin_move(alpha, beta, gamma, is_replacement=True)
    wait_move(alpha, "done")
    alpha.kill()
    gamma.promote("r0", "--peer-dead", "alpha")
    assert_unreadable(gamma, UNSAMPLED)
