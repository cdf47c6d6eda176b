"""`replctl volume stop` and `start`: one volume leaves and returns while its daemon runs."""

import json
import signal
import subprocess

import pytest

from tests.e2e.judging import assert_promises_kept
from tests.support import libnbd
from tests.support.attached import refusal
from tests.support.daemon import VolumeSpec
from tests.support.ledger import Ledger
from tests.support.ledger_client import LedgerClient, RestingClient
from tests.support.pair import Pair
from tests.support.services import scripted_pair, wait_services

SIZE_BYTES = 4 << 20


@pytest.mark.slow
def test_stopped_primary_hands_over_refuses_everything_and_returns_as_secondary(small_pair):
    alpha, beta = small_pair.nodes
    ledger = Ledger(alpha.volumes[0].size_bytes // 4096, seed=3)
    small_pair.start_in_sync(primary=alpha)
    with RestingClient(ledger, alpha.uri(), depth=4, seed=1, reconnect=True) as client:
        client.wait_acknowledged(20)
        assert refusal(alpha, "volume", "stop", "r0")["code"] == "DEMOTE_CLIENTS"
        client.wait_acknowledged(20)
        alpha.ctl_ok("volume", "stop", "r0", "--drop-clients")
    stopped = json.loads(alpha.ctl_ok("--json", "volume", "stop", "r0"))["volume"]
    assert (stopped["problem"]["code"], stopped["worker_pid"]) == ("VOLUME_STOPPED", None)
    assert stopped["health"]["level"] == "degraded"
    assert refusal(alpha, "promote", "r0")["code"] == "VOLUME_STOPPED"
    refused = subprocess.run(["qemu-img", "info", alpha.uri()], capture_output=True, text=True)
    assert "replctl volume start r0" in refused.stderr

    beta.promote()
    with LedgerClient(ledger, beta.uri(), seed=2) as client:
        client.wait_acknowledged(20)
    for _ in range(2):
        started = json.loads(alpha.ctl_ok("--json", "volume", "start", "r0"))["volume"]
        assert (started["role"], started["worker_starts_total"]) == ("secondary", 2)
    assert_promises_kept(small_pair, beta, ledger)

    beta.ctl_ok("volume", "stop", "r0")
    alpha.wait_volume(lambda v: v["peers"][0].get("refusal_code") == "stopped", "is refused")
    alpha.promote()


@pytest.mark.slow
def test_stop_does_not_drop_the_clients_of_a_silent_worker_unasked():
    with Pair.make((VolumeSpec("r0", SIZE_BYTES),), {"worker_timeout_s": 300}) as pair:
        alpha = pair.alpha
        pair.start_in_sync(primary=alpha)
        client = libnbd.load().NBD()
        client.connect_uri(alpha.uri())
        alpha.wait_volume(lambda v: v["clients"], "has a client")
        alpha.signal_worker(signal.SIGSTOP)
        error = refusal(alpha, "volume", "stop", "r0")
        assert error["code"] == "DEMOTE_CLIENTS"
        alpha.signal_worker(signal.SIGCONT)
        client.pwrite(b"still served", 0)
        alpha.ctl_ok(*error["next"].rpartition("replctl ")[2].split())
        assert alpha.volume()["worker_state"] == "stopped"


@pytest.mark.slow
def test_stop_ends_a_worker_that_hangs_and_leaves_other_volumes_alone():
    with Pair.make((VolumeSpec("r0", SIZE_BYTES), VolumeSpec("r1", SIZE_BYTES))) as pair:
        alpha = pair.alpha
        pair.start_in_sync(primary=alpha, volumes=("r0", "r1"))
        alpha.signal_worker(signal.SIGSTOP)
        alpha.ctl_ok("volume", "stop", "r0", "--drop-clients")
        assert alpha.volume("r0")["worker_state"] == "stopped"
        assert (alpha.volume("r1")["serving"], alpha.volume("r1")["worker_starts_total"]) == (
            True,
            1,
        )
        assert alpha.stop() == 0


def test_volume_that_cannot_be_opened_stays_started_for_its_repair(small_pair):
    alpha = small_pair.alpha
    small_pair.start_in_sync()
    alpha.ctl_ok("volume", "stop", "r0")
    alpha.backing().unlink()
    failed = json.loads(alpha.ctl("--json", "volume", "start", "r0").stdout)
    assert failed["error"]["code"] == "BACKING_MISSING"
    alpha.ctl_ok("volume", "adopt", "r0", "--discard", "--confirm", "r0")
    small_pair.wait_in_sync()


@pytest.mark.slow
def test_services_stop_before_the_volume_and_follow_it_again_afterwards(small_pair):
    alpha = small_pair.alpha
    scripted_pair(small_pair, "a")
    small_pair.start_in_sync(primary=alpha)
    wait_services(alpha, "running")
    alpha.ctl_ok("volume", "stop", "r0")
    assert alpha.volume()["services"]["state"] == "stopped"
    alpha.ctl_ok("volume", "start", "r0")
    small_pair.wait_in_sync()
    alpha.promote()
    wait_services(alpha, "running")
