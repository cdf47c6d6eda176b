"""A replica that may lack acknowledged writes is not served because its peer lost its disks."""

import json
import shutil

import pytest

from tests.e2e.advice import run_advice
from tests.e2e.judging import assert_promises_kept
from tests.support.ledger_client import LedgerClient


def write(node, ledger, seed):
    with LedgerClient(ledger, node.uri(), seed=seed, flush_every=10) as client:
        client.wait_acknowledged(100)


def unmount(node):
    """Make it look as if the filesystem with the state directory and the backing is not mounted."""
    away = node.folder / "unmounted"
    away.mkdir()
    for path in (node.state_dir, node.backing()):
        path.rename(away / path.name)
    return away


def mount(node, folder):
    shutil.rmtree(node.state_dir)
    for path in (node.state_dir, node.backing()):
        (folder / path.name).replace(path)


def stale_beta_meets_blank_alpha(pair, ledger, beta_ends):
    pair.start_in_sync(primary=pair.alpha)
    write(pair.alpha, ledger, 1)
    getattr(pair.beta, beta_ends)()
    write(pair.alpha, ledger, 2)
    pair.alpha.stop()
    away = unmount(pair.alpha)
    pair.start()
    for node in pair.nodes:
        node.wait_volume(lambda v: v["peers"][0]["connection_state"] == "refused", "is refused")
        assert node.ctl("status", "--check").returncode != 0
    return away


@pytest.mark.slow
@pytest.mark.parametrize("beta_ends", ["kill", "stop"])
def test_blank_peer_is_no_evidence_and_its_old_disk_is_welcome_back(
    small_pair, small_ledger, beta_ends
):
    pair = small_pair
    away = stale_beta_meets_blank_alpha(pair, small_ledger, beta_ends)
    assert pair.beta.ctl("promote", "r0").returncode == 5
    assert pair.alpha.ctl("promote", "r0").returncode == 5
    assert pair.alpha.ctl("volume", "adopt", "r0").returncode == 5
    assert pair.alpha.backing().stat().st_blocks * 512 < 1 << 16, "nothing is copied to it"

    pair.alpha.stop()
    mount(pair.alpha, away)
    pair.alpha.start()
    pair.wait_in_sync()
    pair.beta.promote()
    assert_promises_kept(pair, pair.beta, small_ledger)


@pytest.mark.slow
def test_operator_can_confirm_that_the_old_disk_is_gone(small_pair, small_ledger):
    pair = small_pair
    stale_beta_meets_blank_alpha(pair, small_ledger, "kill")
    refusal = json.loads(pair.beta.ctl("--json", "promote", "r0").stdout)["error"]
    assert refusal["code"] == "PROMOTE_NO_EVIDENCE"
    assert pair.beta.volume()["next"] == refusal["next"]
    run_advice(pair.beta, refusal["next"])
    pair.beta.wait_primary()
    pair.wait_in_sync()
    pair.assert_copies_equal()


def test_snapshot_taken_while_connected_is_not_taken_for_current(small_pair, small_ledger):
    pair, beta = small_pair, small_pair.beta
    pair.start_in_sync(primary=pair.alpha)
    snapshot = beta.folder / "snapshot"
    beta.freeze()
    shutil.copytree(beta.state_dir, snapshot / beta.state_dir.name)
    shutil.copy2(beta.backing(), snapshot)
    beta.thaw()
    write(pair.alpha, small_ledger, 1)
    pair.alpha.wait_volume(lambda volume: not volume["intent_bytes"], "has no write intents")
    beta.kill()
    mount(beta, snapshot)
    beta.start()
    refused = beta.wait_volume(lambda v: v["peers"][0].get("phase") == "refused", "is refused")
    assert refused["peers"][0]["last_handshake"]["rule"] == "no-common-contact"
    beta.ctl_ok("resync", "r0", "--full", "--from", "alpha", "--confirm", "r0")
    assert_promises_kept(pair, pair.alpha, small_ledger)
