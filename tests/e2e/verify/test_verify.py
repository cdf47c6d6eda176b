"""`replctl verify` on real daemons: under writes, across restarts, and with damaged disks."""

from __future__ import annotations

import json
import os
import signal
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.e2e.conftest import SMALL_BYTES
from tests.e2e.judging import assert_no_error_reached, assert_promises_kept
from tests.e2e.replication.test_operators import fill
from tests.support.cache_modes import cache_mode, default_cache_only, in_modes  # noqa: F401 (a fixture)
from tests.support.daemon import MIB, Json, Node, VolumeSpec
from tests.support.failing_disk import FailingDisk
from tests.support.ledger import Ledger
from tests.support.ledger_client import LedgerClient
from tests.support.pair import Pair
from tests.support.released import released_tree

REPAIR = ("--repair", "--confirm", "r0", "--from")
#: No write begins here, unless by a split. So the next start seldom notices damage.
UNSAMPLED = 7 * MIB + (128 << 10)


def verify(node: Node, *options: str, exit_status: int = 0) -> Json:
    # A repair takes several round trips for each range, and one test has a thousand.
    done = node.ctl("--json", "verify", "r0", *options, deadline_s=240)
    assert done.returncode == exit_status, done.stdout + done.stderr
    return json.loads(done.stdout)


def damage(node: Node, offset: int, data: bytes = b"rot") -> None:
    with node.backing().open("r+b", buffering=0) as image:
        os.pwrite(image.fileno(), data, offset)
        os.fsync(image.fileno())


def spans(found: Json) -> list[tuple[int, int]]:
    return [(each["offset"], each["length"]) for each in found["ranges"]]


def wait_differing(pair: Pair, count_bytes: int) -> None:
    for node in pair.nodes:
        node.wait_volume(
            lambda v: (v.get("verify") or {}).get("differing_bytes") == count_bytes,
            f"shows {count_bytes} differing bytes",
        )


def start_filled(pair: Pair) -> None:
    """Leave 8 MiB of data without intents, which a restart would compare and overwrite."""
    pair.start_in_sync(primary=pair.alpha)
    fill(pair.alpha, 8, 3)
    for node in pair.nodes:
        node.wait_volume(lambda v: not v["hot_extents"], "has no intent")


@pytest.mark.covers("drbd/verify", "field/false-verify")
@in_modes("damaged", ("direct", "alpha"), pytest.param("writeback", "beta", marks=pytest.mark.slow))
def test_verify_finds_only_the_damage_under_writes_and_repair_ends_it(
    small_pair: Pair, small_ledger: Ledger, damaged: str
) -> None:
    pair, bad = small_pair, getattr(small_pair, damaged)
    pair.start_in_sync(primary=pair.alpha)
    generation = pair.alpha.volume()["generation"]
    damage(bad, MIB + 100)  # beside the client's blocks, in the same piece
    damage(bad, 12 * MIB - 1)
    region = range(MIB // 4096 + 1, MIB // 4096 + 200)
    with LedgerClient(small_ledger, pair.alpha.uri(), region=region, depth=4) as client:
        client.wait_acknowledged(50)
        found = verify(pair.beta, exit_status=10)
        assert spans(found) == [(MIB, 4096), (12 * MIB - 4096, 8192)]
        assert (found["differing_bytes"], found["complete"]) == (12288, True)
        wait_differing(pair, 12288)
        assert bad.backing().read_bytes()[MIB + 100 : MIB + 103] == b"rot"
        repaired = verify(pair.alpha, *REPAIR, pair.other(bad).name)
        assert repaired["run"]["repaired_bytes"] == 12288
        wait_differing(pair, 0)
        client.wait_acknowledged(50)
    assert_no_error_reached(client)
    assert pair.alpha.volume()["generation"]["id"] == generation["id"], "redundancy was kept"
    assert_promises_kept(pair, pair.alpha, small_ledger)


@pytest.mark.slow
@default_cache_only
def test_difference_survives_restarts_and_a_repair_of_sampled_blocks_opens(
    small_pair: Pair,
) -> None:
    pair, alpha, beta = small_pair, *small_pair.nodes
    start_filled(pair)
    alpha.ctl_ok("demote", "r0")
    damage(beta, UNSAMPLED)
    assert spans(verify(alpha, exit_status=10)) == [(UNSAMPLED, 4096)]
    wait_differing(pair, 4096)
    verify(beta, "--show", exit_status=10)
    for node in pair.nodes:
        node.kill()
    beta.start()
    assert beta.wait_volume(lambda v: "verify" in v, "is open")["verify"]["differing_bytes"] == 4096
    assert verify(beta, exit_status=5)["error"]["code"] == "PEER_NOT_IN_SYNC"
    (stored,) = (alpha.state_dir / "verify").iterdir()
    stored.write_text("{")
    alpha.start()
    wait_differing(pair, 4096)
    # The first block is always sampled. The operator chooses its new content.
    damage(beta, 0)
    assert spans(verify(beta, "--length", "1", exit_status=10)) == [(0, 4096)]
    assert beta.ctl("verify", "r0", "--repair", "--from", "beta").returncode == 7
    verify(beta, *REPAIR, "beta")
    pair.assert_copies_equal()
    assert json.loads(alpha.ctl_ok("--json", "undo", "list", "r0"))["versions"]
    alpha.kill()
    alpha.start()
    pair.wait_in_sync()
    assert verify(alpha, *REPAIR, "beta", exit_status=5)["error"]["code"] == "NOTHING_TO_REPAIR"


@pytest.mark.slow
@default_cache_only
def test_verify_is_limited_stopped_and_resumed_and_outlives_faults(small_pair: Pair) -> None:
    pair, alpha, beta = small_pair, *small_pair.nodes
    start_filled(pair)

    def done_bytes(volume: Json) -> int:
        return ((volume.get("verify") or {}).get("run") or {}).get("done_bytes", 0)

    timed_out = verify(beta, "--rate", "64KiB/s", "--for", "2s", exit_status=6)
    assert timed_out["run"]["state"] == "stopped" and not timed_out["verified_s"]
    verify(beta, "--resume", "--rate", "64KiB/s", "--background")
    beta.wait_volume(lambda v: done_bytes(v) > timed_out["run"]["done_bytes"], "goes on")
    refused = verify(alpha, "--offset", "1M", exit_status=5)
    assert refused["error"]["code"] == "VERIFY_RUNNING"
    for fault in (lambda: alpha.signal_worker(signal.SIGKILL), beta.kill):
        before = done_bytes(beta.volume())
        fault()
        if beta.process is None:
            beta.start()
        beta.wait_volume(lambda v, at=before: done_bytes(v) > at + 65536, "goes on")
    # Not before the restarts: one may find the damage by a pin, and end the run with a full resync.
    damage(beta, UNSAMPLED)
    beta.ctl_ok("disconnect", "r0")
    assert verify(beta, "--stop")["run"]["state"] == "stopped"
    beta.ctl_ok("connect", "r0")
    alpha.wait_volume(lambda v: v["verify"]["run"]["state"] == "stopped", "learns of the stop")
    pair.wait_in_sync()
    found = verify(alpha, "--resume", exit_status=10)
    assert spans(found) == [(UNSAMPLED, 4096)] and found["verified_s"]
    assert found["run"]["started_s"] == timed_out["run"]["started_s"]
    assert alpha.events("VERIFY_STARTED")[-1]["offset"] > 0


@pytest.mark.slow
def test_timers_on_both_nodes_verify_a_huge_sparse_volume_once() -> None:
    with Pair.make((VolumeSpec("r0", 4 << 40),)) as pair, ThreadPoolExecutor(2) as threads:
        pair.start_in_sync()
        damage(pair.alpha, 3 << 40, bytes(8192))  # zeroes equal a hole
        command = ("--json", "verify", "--all", "--older-than", "14d")
        replies = [*threads.map(lambda node: node.ctl_ok(*command), pair.nodes)]
        replies.append(pair.beta.ctl_ok(*command))
        runs = [json.loads(reply)["volumes"][0]["run"] for reply in replies]
        assert {(run["id"], run["done_bytes"]) for run in runs} == {(runs[0]["id"], 4 << 40)}
        assert len(pair.alpha.events("VERIFY_FINISHED")) == 1


@pytest.mark.slow
@default_cache_only
def test_very_many_differences_are_counted_exactly_and_listed_in_bounds(small_pair: Pair) -> None:
    small_pair.start_in_sync(primary=small_pair.alpha)
    damage(small_pair.beta, 2 * MIB, (b"x" * 4096 + bytes(4096)) * 1500)
    for _ in range(2):
        found = verify(small_pair.beta, exit_status=10)
        assert found["differing_bytes"] == 1500 * 4096 and len(found["ranges"]) <= 1000
    assert len(small_pair.alpha.ctl("verify", "r0", "--show").stdout.splitlines()) < 30
    assert verify(small_pair.beta, *REPAIR, "alpha")["run"]["repaired_bytes"] == 1500 * 4096
    small_pair.assert_copies_equal()


@pytest.mark.slow
@in_modes("damaged", ("direct", "beta"), ("writeback", "alpha"))
def test_unreadable_sector_is_rewritten_and_the_replica_stays(damaged: str) -> None:
    with Pair.make((VolumeSpec("r0", SMALL_BYTES),)) as pair:
        bad = getattr(pair, damaged)
        disk = pair.mounts.enter_context(FailingDisk.make(pair.folder / "disk"))
        bad.disk_folder = disk.mount
        bad.write_config()
        start_filled(pair)
        disk.spoil(range(3 * MIB + 512, 3 * MIB + 1024))
        assert verify(pair.beta)["differing_bytes"] == 0
        assert not disk.bad_sectors
        (event,) = bad.events("SECTOR_REPAIRED")
        assert (event["offset"], event["length"]) == (3 * MIB, 4096)
        pair.wait_in_sync()
        pair.assert_copies_equal()


@pytest.mark.slow
@default_cache_only
def test_peer_of_the_last_release_is_refused_and_stays_connected(small_pair: Pair) -> None:
    config = small_pair.beta.config_text().splitlines(keepends=True)
    small_pair.beta.write_config("".join(line for line in config if not line.startswith("cache")))
    small_pair.beta.root = released_tree()
    small_pair.start_in_sync(primary=small_pair.alpha)
    assert verify(small_pair.alpha, exit_status=5)["error"]["code"] == "PEER_TOO_OLD"
    assert not small_pair.alpha.events("PEER_DISCONNECTED")


@pytest.mark.covers("drbd/verify-target-becomes-inconsistent")
@pytest.mark.slow
@pytest.mark.covers("field/silent-overwrite")
@default_cache_only
def test_full_resync_ends_a_verify_and_reports_what_differed(small_pair: Pair) -> None:
    pair, alpha, beta = small_pair, *small_pair.nodes
    start_filled(pair)
    damage(alpha, 3 * MIB)
    verify(beta, exit_status=10)
    verify(beta, "--rate", "4KiB/s", "--background")
    beta.ctl_ok("resync", "r0", "--full", "--from", "alpha")
    wait_differing(pair, 0)
    pair.wait_in_sync()
    for node in pair.nodes:
        (event,) = node.events("FULL_RESYNC_COMPARED")
        assert (event["target"], spans(event)) == ("beta", [(3 * MIB, 4096)])
        assert node.volume()["verify"]["run"]["state"] == "stopped"
    assert json.loads(beta.ctl_ok("--json", "undo", "list", "r0"))["versions"]


@pytest.mark.slow
@default_cache_only
def test_verify_of_the_whole_volume_covers_what_it_grows_by(small_pair: Pair) -> None:
    alpha, beta = small_pair.nodes
    small_pair.start_in_sync(primary=alpha)
    fill(alpha, 8, 3)
    verify(beta, "--rate", "4KiB/s", "--background")
    alpha.ctl_ok("volume", "grow", "r0", "32M")
    damage(beta, 20 * MIB)
    found = verify(beta, "--rate", "1G", exit_status=10)
    assert (spans(found), found["run"]["done_bytes"]) == ([(20 * MIB, 4096)], 32 * MIB)
