"""`replctl volume grow` on real daemons: under writes, across crashes, and what it refuses."""

import json
import os
import signal
import subprocess
import sys

import pytest

from repl.disk.replica.metadata.dump import dump_json
from tests.e2e.conftest import BLOCK_BYTES, SMALL_BYTES
from tests.e2e.disks.test_wrong_disk import start_on_devices
from tests.e2e.judging import assert_no_error_reached, assert_promises_kept
from tests.support import libnbd
from tests.support.attached import refusal
from tests.support.daemon import MIB, ROOT, VolumeSpec
from tests.support.ledger import Ledger
from tests.support.ledger_client import LedgerClient, RestingClient
from tests.support.pair import Pair
from tests.support.released import released_tree
from tests.support.small_disk import needs_loop

GROWN_BYTES = 2 * SMALL_BYTES
OLD_SPACE = range(SMALL_BYTES // BLOCK_BYTES)
TIB = 1 << 40
slow = pytest.mark.slow


@pytest.fixture
def ledger():
    return Ledger(GROWN_BYTES // BLOCK_BYTES, seed=31, block_bytes=BLOCK_BYTES)


def grow(node, size, overwrite=""):
    options = ("--overwrite", overwrite, "--confirm", "r0") if overwrite else ()
    return json.loads(node.ctl_ok("--json", "volume", "grow", "r0", str(size), *options))


def connect(node):
    handle = libnbd.load().NBD()
    handle.set_strict_mode(0)
    handle.connect_uri(node.uri())
    return handle


def write_everywhere(node, ledger):
    with LedgerClient(ledger, node.uri(), seed=2, flush_every=20) as client:
        client.wait_acknowledged(300)
    assert_no_error_reached(client)


def stored_size(node):
    return dump_json(str(node.state_dir), "r0")["facts"]["size_bytes"]


def append_old_bytes(path):
    with open(path, "r+b") as file:
        file.seek(SMALL_BYTES)
        file.write(os.urandom(GROWN_BYTES - SMALL_BYTES))


@pytest.mark.covers("drbd/resize")
@pytest.mark.parametrize("leader", ["beta", pytest.param("alpha", marks=slow)])
def test_a_volume_grows_under_writes_and_keeps_its_connections(small_pair, ledger, leader):
    pair, alpha = small_pair, small_pair.alpha
    pair.start_in_sync(primary=alpha)
    append_old_bytes(pair.beta.backing())
    generation, old_client = alpha.volume()["generation"], connect(alpha)
    disconnections = alpha.ctl_ok("events").count("PEER_DISCONNECTED")
    with LedgerClient(ledger, alpha.uri(), region=OLD_SPACE, flush_every=20) as client:
        client.wait_acknowledged(200)
        reply = grow(getattr(pair, leader), "+16M", overwrite="beta")
        client.wait_acknowledged(200)
    assert (reply["before_bytes"], reply["size_bytes"]) == (SMALL_BYTES, GROWN_BYTES)
    assert (client.connections, client.error_replies) == (1, [])
    assert alpha.volume()["generation"] == generation
    assert alpha.ctl_ok("events").count("PEER_DISCONNECTED") == disconnections
    with pytest.raises(libnbd.load().Error):
        old_client.pread(512, SMALL_BYTES)
    assert connect(alpha).get_size() == GROWN_BYTES
    write_everywhere(alpha, ledger)
    assert_promises_kept(pair, alpha, ledger)
    assert grow(alpha, GROWN_BYTES)["size_bytes"] == GROWN_BYTES
    assert refusal(pair.beta, "volume", "grow", "r0", "17M")["code"] == "GROW_SMALLER"


@pytest.mark.slow
@pytest.mark.covers("drbd/attach-while-connected-resize")
def test_a_peer_that_was_away_catches_up_and_the_size_outlives_a_restart(small_pair, ledger):
    pair, (alpha, beta) = small_pair, small_pair.nodes
    pair.start_in_sync(primary=alpha)
    beta.kill()
    os.truncate(beta.backing(), GROWN_BYTES - MIB)
    assert grow(alpha, GROWN_BYTES)["size_bytes"] == GROWN_BYTES
    write_everywhere(alpha, ledger)
    alpha.kill()
    pair.start()
    alpha.wait_primary()
    assert_promises_kept(pair, alpha, ledger)
    assert beta.volume()["size_bytes"] == GROWN_BYTES


@slow
@pytest.mark.covers("drbd/resize-one")
def test_a_replaced_replica_takes_the_grown_size(small_pair, ledger):
    pair, (alpha, beta) = small_pair, small_pair.nodes
    pair.start_in_sync(primary=alpha)
    grow(alpha, GROWN_BYTES)
    write_everywhere(alpha, ledger)
    beta.stop()
    beta.backing().unlink()
    beta.start()
    beta.wait_closed()
    beta.ctl_ok("volume", "adopt", "r0", "--discard", "--confirm", "r0")
    assert_promises_kept(pair, alpha, ledger)


@slow
@pytest.mark.parametrize("victim", ["alpha", "beta"])
@pytest.mark.parametrize("event", ["REPLICA_RESIZED", "VOLUME_GROWN"])
@pytest.mark.covers("field/reset-after-grow")
def test_repeating_the_command_finishes_a_grow_after_a_crash(small_pair, ledger, victim, event):
    pair, alpha = small_pair, small_pair.alpha
    pair.start_in_sync(primary=alpha)
    worker = getattr(pair, victim).worker_pid()
    command = ["-m", "repl.cli.main", "--socket", str(alpha.control)]
    options = {"cwd": ROOT, "stdout": subprocess.PIPE, "text": True}
    with (
        LedgerClient(ledger, alpha.uri(), region=OLD_SPACE, reconnect=True) as client,
        subprocess.Popen([sys.executable, *command, "events", "--follow"], **options) as events,
        subprocess.Popen([sys.executable, *command, "volume", "grow", "r0", "32M"], **options),
    ):
        assert any(event in line for line in events.stdout)
        os.kill(worker, signal.SIGKILL)
        events.kill()
        client.wait_acknowledged(200)
    alpha.wait_primary()
    pair.wait_in_sync()
    assert grow(alpha, "32M")["size_bytes"] == GROWN_BYTES
    write_everywhere(alpha, ledger)
    assert_promises_kept(pair, alpha, ledger)


@slow
def test_forwarded_clients_ride_through_a_grow_and_new_ones_get_the_size(ledger):
    with Pair.make((VolumeSpec("r0", SMALL_BYTES, ('export = "any"',)),)) as pair:
        pair.start_in_sync(primary=pair.alpha)
        with RestingClient(ledger, pair.beta.uri(), region=OLD_SPACE) as client:
            client.wait_acknowledged(200)
            grow(pair.alpha, GROWN_BYTES)
            client.wait_acknowledged(200)
        assert (client.connections, client.error_replies) == (1, [])
        write_everywhere(pair.beta, ledger)
        assert_promises_kept(pair, pair.alpha, ledger)


@slow
@pytest.mark.covers("drbd/resize-after-new-current")
def test_dirty_bits_survive_a_grow_that_changes_their_block_size():
    with Pair.make((VolumeSpec("r0", TIB),)) as pair:
        alpha, beta = pair.nodes
        pair.start_in_sync(primary=alpha)
        beta.stop()
        written = {offset: os.urandom(4096) for offset in (4096, 5 * MIB + 8192, TIB - 4096)}
        handle = connect(alpha)
        for offset, data in written.items():
            handle.pwrite(data, offset)
        grow(alpha, "2T")
        written[2 * TIB - 4096] = os.urandom(4096)
        connect(alpha).pwrite(written[2 * TIB - 4096], 2 * TIB - 4096)
        beta.start()
        pair.wait_in_sync()
        assert alpha.peer_of()["resync_sent_bytes_total"] < MIB
        with open(beta.backing(), "rb") as file:
            assert {at: os.pread(file.fileno(), 4096, at) for at in written} == written


@needs_loop
@slow
def test_a_device_must_hold_the_size_and_its_old_bytes_are_zeroed(small_pair, ledger):
    pair, (alpha, beta) = small_pair, small_pair.nodes
    images = start_on_devices(pair, (GROWN_BYTES, SMALL_BYTES))
    append_old_bytes(alpha.backing())
    before = alpha.backing().read_bytes()
    error = refusal(alpha, "volume", "grow", "r0", "32M")
    assert error["code"] == "GROW_NO_ROOM" and "beta" in error["why"]
    assert [stored_size(node) for node in pair.nodes] == [SMALL_BYTES] * 2
    assert alpha.backing().read_bytes() == before

    alpha.ctl_ok("disconnect", "r0")
    grow(alpha, "32M", overwrite="alpha")
    write_everywhere(alpha, ledger)
    alpha.ctl_ok("connect", "r0")
    found = beta.wait_volume(lambda v: (v.get("growth") or {}).get("problem"), "cannot grow")
    assert found["growth"]["problem"]["code"] == "GROW_NO_ROOM"
    alpha.wait_volume(lambda volume: str(beta.backing()) in volume["why"], "names the cause")

    append_old_bytes(images[1])
    subprocess.run(["losetup", "--set-capacity", beta.backing()], check=True)
    beta.wait_volume(lambda v: v["growth"]["problem"]["code"] == "GROW_NOT_BLANK", "finds data")
    grow(beta, "32M", overwrite="beta")
    pair.wait_in_sync()
    ledger.judge_file(beta.backing())
    assert alpha.backing().read_bytes() == beta.backing().read_bytes()


@slow
def test_a_size_that_is_none_is_a_usage_error(small_pair):
    alpha = small_pair.alpha
    small_pair.start_in_sync(primary=alpha)
    for size in ("", "+", "-1G", "much", "+-5", "0", "65T", "+64T", "9" * 5000):
        done = alpha.ctl("volume", "grow", "r0", size)
        assert done.returncode == 2 and "Traceback" not in done.stderr, (size, done.stderr)
    assert stored_size(alpha) == SMALL_BYTES


@slow
def test_a_verify_outlives_a_grow_and_the_next_one_covers_the_new_space(small_pair):
    pair, (alpha, beta) = small_pair, small_pair.nodes
    pair.start_in_sync(primary=alpha)
    connect(alpha).pwrite(os.urandom(SMALL_BYTES), 0)
    alpha.ctl_ok("verify", "r0", "--rate", "1M", "--background")
    grow(beta, GROWN_BYTES)
    alpha.ctl_ok("verify", "r0", "--rate", "1G")
    append_old_bytes(beta.backing())
    assert alpha.ctl("verify", "r0").returncode == 10
    alpha.ctl("verify", "r0", "--repair", "--from", "alpha", "--confirm", "r0")
    pair.assert_copies_equal()


@slow
def test_a_split_brain_between_two_sizes_is_resolved(small_pair):
    pair, (alpha, beta) = small_pair, small_pair.nodes
    pair.start_in_sync(primary=alpha)
    beta.kill()
    grow(alpha, GROWN_BYTES)
    connect(alpha).pwrite(b"alpha", GROWN_BYTES - 5)
    alpha.stop()
    beta.start()
    beta.wait_open()
    beta.promote("r0", "--peer-dead", "alpha")
    connect(beta).pwrite(b"beta", 0)
    alpha.start()
    beta.wait_volume(lambda v: v["peers"][0]["connection_state"] == "split-brain", "is split")
    beta.ctl_ok("splitbrain", "resolve", "r0", "--keep", "beta", "--confirm", "r0")
    pair.wait_in_sync()
    assert alpha.backing().read_bytes() == b"beta".ljust(GROWN_BYTES, b"\0")
    pair.assert_copies_equal()
    alpha.ctl_ok("undo", "image", "r0", str(alpha.folder / "undone"))
    assert (alpha.folder / "undone").read_bytes() == b"alpha".rjust(GROWN_BYTES, b"\0")


@slow
def test_a_peer_of_the_last_release_is_too_old(small_pair):
    small_pair.beta.root = released_tree()
    small_pair.start_in_sync(primary=small_pair.alpha)
    assert refusal(small_pair.alpha, "volume", "grow", "r0", "32M")["code"] == "PEER_TOO_OLD"
    assert small_pair.alpha.backing().stat().st_size == SMALL_BYTES
